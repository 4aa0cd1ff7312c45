//! A replica's side of devices. The tests play `hsm-device-link`, so they decide when it answers.

use std::io::{Read, Write};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, Sender};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use aws_lc_rs::encoding::AsDer;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair, KeyPair};
use hsm_hosts::engines::UNSEAL_KEY;
use keycore_link::device::{self, Answer, FromEngine, FromLink, Request, Status, VERSION};
use keycore_link::{decode, frame, frame_length};
use keycore_wire::{
    Attributes, BindDevice, DeviceStatus, GenerateKey, IdempotencyKey, KeyAlgorithm, KeyInfo,
    KeyTemplate, ListDevices, Login, Operation, ReplyError, Secret, TlsSign, UnsealCluster,
    decode_reply,
};
use rustix::process::Signal;

use crate::fixture::{Daemon, TIMEOUT, await_some, send_signal};
use crate::peer::Peer;
use crate::timed_signatures::{connect_crypto_user, handshake, secret};

const DEVICE: &str = "[[device]]\nname = 'main'";

/// A link for a device with two sessions and one key.
struct Link {
    requests: Receiver<(u64, Request)>,
    writer: Arc<Mutex<UnixStream>>,
    status: Arc<Mutex<Status>>,
    key: EcdsaKeyPair,
    _stops_heartbeat: Sender<()>,
}

impl Link {
    /// Sends a hello. Returns the connection, and the engine's answer.
    fn greet(daemon: &Daemon, replica: u16, name: &str, version: u16) -> (UnixStream, FromEngine) {
        let path = device::socket_path(&daemon.env().path("run"), replica);
        let mut stream = UnixStream::connect(path).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let hello = FromLink::Hello { version, device: name.parse().unwrap() };
        stream.write_all(&frame(&hello).unwrap()).unwrap();
        let answer = receive(&mut stream).unwrap();
        (stream, answer)
    }

    /// Connects, and waits until the replica regards the device as usable.
    fn connect(daemon: &Daemon, replica: u16) -> Self {
        let (reader, answer) = Self::greet(daemon, replica, "main", VERSION);
        assert_eq!(answer, FromEngine::Hello { version: VERSION, replica });
        let writer = Arc::new(Mutex::new(reader.try_clone().unwrap()));
        // A link of 0.8.0 sends this answer, for which there is no request.
        send_answer(&writer, device::EXTENSIONS_ID, Answer::Done);
        let requests = read_requests(reader, Arc::clone(&writer));
        let status = Status {
            description: "test\u{1b}[2J".to_owned(),
            sessions: 2,
            max_wait: TIMEOUT,
            sign_timeout: TIMEOUT,
            ..Status::default()
        };
        let status = Arc::new(Mutex::new(status));
        let reported = Arc::clone(&status);
        let report = move || frame(&FromLink::Status(reported.lock().unwrap().clone())).unwrap();
        let (stops_heartbeat, stopped) = mpsc::channel();
        let heartbeat = Arc::clone(&writer);
        std::thread::spawn(move || {
            while heartbeat.lock().unwrap().write_all(&report()).is_ok()
                && stopped.recv_timeout(Duration::from_millis(200))
                    == Err(RecvTimeoutError::Timeout)
            {}
        });
        await_status(daemon, replica, |status| status.problem.is_none());
        let key = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_ASN1_SIGNING).unwrap();
        Self { requests, writer, status, key, _stops_heartbeat: stops_heartbeat }
    }

    fn next_request(&mut self) -> (u64, Request) {
        self.requests.recv_timeout(TIMEOUT).unwrap()
    }

    fn answer(&self, (id, request): (u64, Request)) {
        let answer = match request {
            Request::Generate { key, .. } => {
                let spki = self.key.public_key().as_der().unwrap().as_ref().to_vec();
                Answer::Key { key, spki: Some(spki), extractable: Some(false) }
            }
            Request::Sign { data, .. } => Answer::Signature(
                self.key.sign(&SystemRandom::new(), &data).unwrap().as_ref().into(),
            ),
            other => panic!("{other:?}"),
        };
        send_answer(&self.writer, id, answer);
    }

    fn serve_one(&mut self) {
        let request = self.next_request();
        self.answer(request);
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        let _already_closed = keycore_sync::lock(&self.writer).shutdown(Shutdown::Both);
    }
}

/// Answers the questions about the device itself, and passes the other requests to the test.
fn read_requests(
    mut reader: UnixStream,
    writer: Arc<Mutex<UnixStream>>,
) -> Receiver<(u64, Request)> {
    reader.set_read_timeout(None).unwrap();
    let (sender, requests) = mpsc::channel();
    std::thread::spawn(move || {
        while let Some(message) = receive(&mut reader) {
            let FromEngine::Request { id, request } = message else { panic!("{message:?}") };
            match request {
                Request::Identify => send_answer(&writer, id, Answer::Identity(None)),
                Request::ListTemporaryKeys => send_answer(&writer, id, Answer::Labels(Vec::new())),
                other => drop(sender.send((id, other))),
            }
        }
    });
    requests
}

fn send_answer(writer: &Mutex<UnixStream>, id: u64, answer: Answer) {
    let answer = frame(&FromLink::Answer { id, result: Ok(answer) }).unwrap();
    writer.lock().unwrap().write_all(&answer).unwrap();
}

/// Returns `None` when the connection is closed.
fn receive(stream: &mut UnixStream) -> Option<FromEngine> {
    let mut length = [0; 4];
    stream.read_exact(&mut length).ok()?;
    let mut bytes = vec![0; frame_length(length).unwrap()];
    stream.read_exact(&mut bytes).unwrap();
    Some(decode(&bytes).unwrap())
}

fn await_status(
    daemon: &Daemon,
    replica: u16,
    is_expected: impl Fn(&DeviceStatus) -> bool,
) -> DeviceStatus {
    let mut peer = daemon.connect(replica).greet();
    await_some("the device's state", || {
        peer.call(&ListDevices).unwrap().devices.pop().filter(&is_expected)
    })
}

fn log_in(daemon: &Daemon, user: &str) -> Peer {
    let mut peer = daemon.connect(0).greet();
    peer.call(&Login { user: user.parse().unwrap(), password: secret() }).unwrap();
    peer
}

fn generate(algorithm: KeyAlgorithm) -> GenerateKey {
    let template = KeyTemplate::new(algorithm.name().parse().unwrap(), Attributes::TLS_SERVER);
    let idempotency_key = IdempotencyKey([algorithm.name().as_bytes()[0]; 16]);
    GenerateKey { idempotency_key, algorithm, template }
}

fn sign<'a>(key: &KeyInfo, message: &'a [u8]) -> TlsSign<'a> {
    let scheme = key.algorithm.schemes()[0];
    TlsSign { key: key.spki_sha256.unwrap(), scheme, site: "www.example.org", message }
}

fn reply<T: Operation>(peer: &mut Peer) -> Result<T::Reply, ReplyError> {
    decode_reply::<T>(&peer.receive().unwrap().unwrap().1)
}

#[track_caller]
fn assert_refused(peer: &mut Peer, reason: &str) {
    let Err(ReplyError::Refused(refusal)) = reply::<TlsSign<'_>>(peer) else { panic!("signed") };
    assert!(refusal.is_device_unavailable() && refusal.detail.contains(reason), "{refusal}");
}

/// Binds the user of `web` to the device, and generates a key in it. Checks that a login, which is
/// a heavy job too, does not wait for that.
fn generate_in_device(daemon: &Daemon, web: &mut Peer, link: &mut Link) -> KeyInfo {
    let device = Some("main".parse().unwrap());
    let bind = BindDevice { user: "web".parse().unwrap(), device, usages: Attributes::TLS_BOUND };
    log_in(daemon, "root").call(&bind).unwrap();
    web.send(&generate(KeyAlgorithm::P256)).unwrap();
    let generation = link.next_request();
    log_in(daemon, "root");
    link.answer(generation);
    link.serve_one();
    reply::<GenerateKey>(web).unwrap()
}

#[test]
fn a_link_is_told_why_it_is_rejected() {
    let daemon = Daemon::start(&format!("replicas = 1\n{DEVICE}"));
    let status = await_status(&daemon, 0, |_| true);
    assert_eq!(status.problem.unwrap(), "its hsm-device-link is not connected");
    let _link = Link::connect(&daemon, 0);
    for (name, version, reason) in [
        ("other", VERSION, "no [[device]] named other"),
        ("main", VERSION + 1, "install matching releases"),
        ("main", VERSION, "another hsm-device-link is connected"),
    ] {
        let (_, answer) = Link::greet(&daemon, 0, name, version);
        assert!(matches!(&answer, FromEngine::Rejected(it) if it.contains(reason)), "{answer:?}");
    }
    assert_eq!(await_status(&daemon, 0, |_| true).description, "test [2J");
}

#[test]
fn a_hung_device_delays_neither_software_keys_nor_logins() {
    let daemon = Daemon::start(&format!("replicas = 1\n{DEVICE}"));
    let mut link = Link::connect(&daemon, 0);
    let mut web = connect_crypto_user(&daemon);
    let software = web.call(&generate(KeyAlgorithm::Rsa3072)).unwrap();
    let key = generate_in_device(&daemon, &mut web, &mut link);
    let message = handshake();
    // More than the replica's two workers, and all of them miss the key cache.
    for _ in 0..5 {
        web.send(&sign(&key, &message)).unwrap();
    }
    let held = [link.next_request(), link.next_request()];
    await_status(&daemon, 0, |status| status.queue == 5);
    web.call(&sign(&software, &message)).unwrap();
    log_in(&daemon, "web");

    for request in held {
        link.answer(request);
        reply::<TlsSign<'_>>(&mut web).unwrap();
    }
    link.next_request();
    drop(link);
    for _ in 0..3 {
        assert_refused(&mut web, "hsm-device-link");
    }
    web.send(&sign(&key, &message)).unwrap();
    assert_refused(&mut web, "is not connected");
    let status = await_status(&daemon, 0, |status| status.queue == 0);
    assert_eq!((status.signatures, status.refused), (3, 4));
}

#[test]
fn requests_behind_a_hung_call_are_refused_so_that_clients_fail_over() {
    let daemon = Daemon::start(&format!("replicas = 1\n{DEVICE}"));
    let mut link = Link::connect(&daemon, 0);
    let mut web = connect_crypto_user(&daemon);
    let key = generate_in_device(&daemon, &mut web, &mut link);
    let message = handshake();
    for _ in 0..2 {
        web.send(&sign(&key, &message)).unwrap();
        link.next_request();
    }
    link.status.lock().unwrap().max_wait = Duration::from_millis(100);
    web.send(&sign(&key, &message)).unwrap();
    assert_refused(&mut web, "would wait longer than max-wait");
}

#[test]
fn a_reload_stops_no_replica_until_the_previous_one_is_unsealed() {
    let daemon = Daemon::start("");
    connect_crypto_user(&daemon);
    let before = [0, 1].map(|index| daemon.replica_pid(index).unwrap());
    let config = std::fs::read_to_string(daemon.env().config()).unwrap();
    let kept: Vec<_> = config.lines().filter(|line| !line.starts_with("unseal")).collect();
    let config = format!("{}\nunseal = 'device'\n{DEVICE}", kept.join("\n"));
    std::fs::write(daemon.env().config(), config).unwrap();
    send_signal(daemon.pid(), Signal::HUP);
    let sealed = daemon.await_replica(0, Some(before[0]));
    let _link = Link::connect(&daemon, 0);

    // A second reload makes the supervisor report its state, after it has seen replica 0 serve.
    daemon.await_log(&format!("pid={sealed} after_ms"));
    send_signal(daemon.pid(), Signal::HUP);
    daemon.await_log("no engine is restarted while this one waits for a device");
    assert_eq!(daemon.replica_pid(1), Some(before[1]));

    let unseal = |index, before| {
        let pid = daemon.await_replica(index, before);
        let link = (before.is_some()).then(|| Link::connect(&daemon, index));
        let part = Secret::new(UNSEAL_KEY.into());
        daemon.connect(index).greet().call(&UnsealCluster { part }).unwrap();
        (pid, link)
    };
    unseal(0, None);
    let _restarted = unseal(0, Some(sealed));
    daemon.await_replica(1, Some(before[1]));
}
