//! The engine's side of the link's protocol, and a link with a device.

use std::collections::HashMap;
use std::io::{Read, Write};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::time::Instant;

use aws_lc_rs::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use hsm_hosts::device::{DeviceLink, TestDevice};
use hsm_hosts::wait::{self, DEFAULT_TIMEOUT};
use hsm_hosts::{CommandOutput, run};
use keycore_link::device::{
    Answer, Failure, FromEngine, FromLink, KeyReference, Request, Status, VERSION, socket_path,
};
use keycore_wire::{Hash, KeyAlgorithm, SignMechanism};
use rustix::process::Signal;

/// Codes and constants of PKCS#11, for the test token's rules.
pub(crate) use cryptoki_sys as ck;

/// A link with one engine.
pub(crate) struct Setup {
    pub(crate) engine: Engine,
    pub(crate) link: DeviceLink,
    pub(crate) device: TestDevice,
}

impl Setup {
    /// Starts a link for the test token. `settings` are further lines of its configuration.
    pub(crate) fn start(faults: &str, settings: &str) -> Self {
        let device = TestDevice::test_token();
        device.faults(faults);
        Self::with_device(device, settings)
    }

    pub(crate) fn with_device(device: TestDevice, settings: &str) -> Self {
        let (link, engine) = connect(&device.path(""), &device.settings_with(settings));
        Self { engine, link, device }
    }

    /// Stops the link in order, and returns its device.
    pub(crate) fn stop(mut self) -> TestDevice {
        self.link.program.signal(Signal::TERM);
        assert_eq!(self.link.program.wait(DEFAULT_TIMEOUT), Some(0));
        self.device
    }

    /// Waits for exactly `count` restarts, since the link logs in the background.
    #[track_caller]
    pub(crate) fn await_restarts(&self, count: usize) {
        wait::eventually(&format!("{count} restarts"), || self.restarts() == count);
    }

    /// Returns how often the link has replaced its child.
    pub(crate) fn restarts(&self) -> usize {
        self.link.log().matches("restarting the library").count()
    }
}

pub(crate) fn connect(directory: &Path, settings: &str) -> (DeviceLink, Engine) {
    let link = DeviceLink::start(directory, "main", directory, settings);
    (link, Engine::accept(directory, 0))
}

/// Runs `check` without measuring the rate.
pub(crate) fn check(config: &Path, arguments: &[&str]) -> CommandOutput {
    run(DeviceLink::command("check", config).args(["--seconds", "0"]).args(arguments))
}

/// A replica's connection to the link.
pub(crate) struct Engine {
    stream: UnixStream,
    next_id: u64,
    answers: HashMap<u64, Result<Answer, Failure>>,
}

impl Engine {
    pub(crate) fn accept(directory: &Path, replica: u16) -> Self {
        let mut engine = Self::accept_silently(directory, replica);
        let hello = FromLink::Hello { version: VERSION, device: "main".parse().unwrap() };
        assert_eq!(engine.receive(), Some(hello));
        engine.send(&FromEngine::Hello { version: VERSION, replica });
        engine
    }

    /// Accepts the link's connection, without exchanging a message.
    pub(crate) fn accept_silently(directory: &Path, replica: u16) -> Self {
        let path = socket_path(directory, replica);
        let _ = std::fs::remove_file(&path);
        let listener = UnixListener::bind(path).unwrap();
        listener.set_nonblocking(true).unwrap();
        let (stream, _) =
            wait::until("the link connects", DEFAULT_TIMEOUT, || listener.accept().ok());
        stream.set_read_timeout(Some(DEFAULT_TIMEOUT)).unwrap();
        Self { stream, next_id: 0, answers: HashMap::new() }
    }

    pub(crate) fn send(&mut self, message: &FromEngine) {
        self.stream.write_all(&keycore_link::frame(message).unwrap()).unwrap();
    }

    /// Returns `None` if the link has closed the connection.
    pub(crate) fn receive(&mut self) -> Option<FromLink> {
        let mut prefix = [0; 4];
        self.stream.read_exact(&mut prefix).ok()?;
        let mut bytes = vec![0; keycore_link::frame_length(prefix).unwrap()];
        self.stream.read_exact(&mut bytes).unwrap();
        let message = keycore_link::decode(&bytes).unwrap();
        if let FromLink::Answer { id, result } = &message {
            assert!(self.answers.insert(*id, result.clone()).is_none(), "a second answer");
        }
        Some(message)
    }

    /// Sends a request, and returns its id.
    pub(crate) fn submit(&mut self, request: Request) -> u64 {
        self.next_id += 1;
        self.send(&FromEngine::Request { id: self.next_id, request });
        self.next_id
    }

    #[track_caller]
    pub(crate) fn answer(&mut self, id: u64) -> Result<Answer, Failure> {
        let deadline = Instant::now() + DEFAULT_TIMEOUT;
        while !self.answers.contains_key(&id) {
            assert!(self.receive().is_some() && Instant::now() < deadline, "no answer");
        }
        self.answers[&id].clone()
    }

    #[track_caller]
    pub(crate) fn call(&mut self, request: Request) -> Result<Answer, Failure> {
        let id = self.submit(request);
        self.answer(id)
    }

    #[track_caller]
    pub(crate) fn await_status(&mut self, is_wanted: impl Fn(&Status) -> bool) -> Status {
        wait::until("the link reports the status", DEFAULT_TIMEOUT, || {
            match self.receive().unwrap() {
                FromLink::Status(status) => Some(status).filter(&is_wanted),
                _ => None,
            }
        })
    }

    /// Waits until a child has opened the device.
    #[track_caller]
    pub(crate) fn await_ready(&mut self) -> Status {
        self.await_status(|status| status.problem.is_none() && !status.description.is_empty())
    }

    #[track_caller]
    pub(crate) fn await_problem(&mut self, text: &str) -> String {
        let has_text =
            |status: &Status| status.problem.as_ref().is_some_and(|all| all.contains(text));
        self.await_status(has_text).problem.unwrap()
    }

    #[track_caller]
    pub(crate) fn generate(&mut self, number: u8, algorithm: KeyAlgorithm) -> Key {
        let answer = self.call(Request::Generate { key: reference(number), algorithm });
        Key::new(answer.unwrap(), algorithm)
    }

    #[track_caller]
    pub(crate) fn describe(&mut self, uri: &str) -> Result<Answer, Failure> {
        self.call(Request::Describe { uri: uri.into() })
    }

    /// Signs a new message with the key's usual mechanism, and verifies the signature.
    #[track_caller]
    pub(crate) fn sign(&mut self, key: &Key) -> Result<(), Failure> {
        self.sign_with(key, key.mechanism())
    }

    #[track_caller]
    pub(crate) fn sign_with(&mut self, key: &Key, mechanism: SignMechanism) -> Result<(), Failure> {
        let message = format!("message {}", self.next_id);
        let answer = self.call(key.request_with(mechanism, &message))?;
        assert!(key.verifies_with(mechanism, &message, &answer), "a wrong signature");
        Ok(())
    }
}

/// A key in the device.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Key {
    pub(crate) reference: KeyReference,
    pub(crate) spki: Vec<u8>,
    pub(crate) extractable: Option<bool>,
    algorithm: KeyAlgorithm,
}

impl Key {
    #[track_caller]
    pub(crate) fn new(answer: Answer, algorithm: KeyAlgorithm) -> Self {
        let Answer::Key { key, spki, extractable } = answer else { panic!("{answer:?}") };
        Self { reference: key, spki: spki.unwrap_or_default(), extractable, algorithm }
    }

    pub(crate) fn request(&self, message: &str) -> Request {
        self.request_with(self.mechanism(), message)
    }

    pub(crate) fn request_with(&self, mechanism: SignMechanism, message: &str) -> Request {
        let key = self.reference.clone();
        Request::Sign {
            key,
            algorithm: self.algorithm,
            mechanism,
            prehashed: false,
            data: message.into(),
        }
    }

    pub(crate) fn verifies(&self, message: &str, answer: &Answer) -> bool {
        self.verifies_with(self.mechanism(), message, answer)
    }

    fn verifies_with(&self, mechanism: SignMechanism, message: &str, answer: &Answer) -> bool {
        use KeyAlgorithm::{P256, P384, P521};
        use SignMechanism::{Ecdsa, RsaPkcs1, RsaPss};
        let algorithm: &dyn VerificationAlgorithm = match (self.algorithm, mechanism) {
            (P256, Ecdsa(Hash::Sha256, _)) => &signature::ECDSA_P256_SHA256_ASN1,
            (P256, Ecdsa(Hash::Sha384, _)) => &signature::ECDSA_P256_SHA384_ASN1,
            (P384, Ecdsa(Hash::Sha256, _)) => &signature::ECDSA_P384_SHA256_ASN1,
            (P384, Ecdsa(Hash::Sha384, _)) => &signature::ECDSA_P384_SHA384_ASN1,
            (P521, Ecdsa(Hash::Sha512, _)) => &signature::ECDSA_P521_SHA512_ASN1,
            (_, RsaPss(Hash::Sha256)) => &signature::RSA_PSS_2048_8192_SHA256,
            (_, RsaPkcs1(Hash::Sha512)) => &signature::RSA_PKCS1_2048_8192_SHA512,
            other => panic!("{other:?}"),
        };
        let Answer::Signature(signature) = answer else { panic!("{answer:?}") };
        UnparsedPublicKey::new(algorithm, &self.spki).verify(message.as_bytes(), signature).is_ok()
    }

    fn mechanism(&self) -> SignMechanism {
        SignMechanism::best(self.algorithm)
    }
}

/// Returns a reference like those that an engine chooses.
pub(crate) fn reference(number: u8) -> KeyReference {
    KeyReference { id: vec![number; 16], label: format!("key-{number}") }
}

/// Waits until the test token has logged at least `count` calls.
#[track_caller]
pub(crate) fn await_calls(device: &TestDevice, function: &str, count: usize) {
    wait::until(function, DEFAULT_TIMEOUT, || (device.calls(function) >= count).then_some(()));
}

/// Returns the reason of a refusal.
#[track_caller]
pub(crate) fn refusal<T: std::fmt::Debug>(result: Result<T, Failure>) -> String {
    match result {
        Err(Failure::Refused(reason)) => reason,
        other => panic!("not refused: {other:?}"),
    }
}
