//! The times that an engine reports for its signatures.

use std::io::Write;
use std::time::{Duration, Instant};

use keycore_wire::{
    ActivateCluster, Attributes, GenerateKey, IdempotencyKey, InitializeCluster, KeyAlgorithm,
    KeyTemplate, Login, Role, Secret, SignatureScheme, TimedSignature, TlsSign, TlsSignTimed,
    UserCreate, decode_reply,
};

use crate::fixture::Daemon;
use crate::peer::{Peer, request};

const COUNT: u32 = 64;

/// The event loop and its two workers can sign at the same time. The loop signs with P-256 keys,
/// unless the store has changed and the key must be looked up again.
const PARALLEL_SIGNERS: u32 = 3;

pub(crate) fn secret() -> Secret {
    Secret::new(b"a password of a test".to_vec())
}

/// Returns the content of a TLS 1.3 server's CertificateVerify.
pub(crate) fn handshake() -> Vec<u8> {
    [&[b' '; 64], &b"TLS 1.3, server CertificateVerify"[..], &[0], &[0xab; 32]].concat()
}

/// Returns the connection of a crypto user.
pub(crate) fn connect_crypto_user(daemon: &Daemon) -> Peer {
    let mut root = daemon.connect(0).greet();
    root.call(&InitializeCluster).unwrap();
    root.call(&ActivateCluster { admin: "root".parse().unwrap(), password: secret() }).unwrap();
    root.call(&Login { user: "root".parse().unwrap(), password: secret() }).unwrap();
    let name = "web".parse().unwrap();
    let role = Role::CryptoUser;
    let idempotency_key = IdempotencyKey([1; 16]);
    let password = Some(secret());
    root.call(&UserCreate { idempotency_key, name, role, password, peer_uid: None }).unwrap();
    let mut client = daemon.connect(0).greet();
    client.call(&Login { user: "web".parse().unwrap(), password: secret() }).unwrap();
    client
}

/// Generates a key, and returns a request to sign `message` with it.
pub(crate) fn sign_request<'a>(
    client: &mut Peer,
    algorithm: KeyAlgorithm,
    message: &'a [u8],
) -> TlsSignTimed<'a> {
    let label = algorithm.to_string();
    let template = KeyTemplate::new(label.parse().unwrap(), Attributes::TLS_SERVER);
    let idempotency_key = IdempotencyKey([label.bytes().fold(0, u8::wrapping_add); 16]);
    let key = client.call(&GenerateKey { idempotency_key, algorithm, template }).unwrap();
    let key = key.spki_sha256.unwrap();
    let scheme = algorithm.schemes()[0];
    let sign = TlsSignTimed(TlsSign { key, scheme, site: "www.example.org", message });
    // This request loads the key.
    client.call(&sign).unwrap();
    sign
}

/// Sends all requests for signatures at once. Returns the times that the engine reports, in the
/// order of the requests, and the total time measured here.
fn sign(client: &mut Peer, algorithm: KeyAlgorithm) -> (Vec<TimedSignature>, Duration) {
    let message = handshake();
    let sign = sign_request(client, algorithm, &message);
    let first = 1_000_000;
    let bytes: Vec<u8> = (first..first + COUNT).flat_map(|id| request(id, &sign)).collect();
    let start = Instant::now();
    client.stream.write_all(&bytes).unwrap();
    let mut replies: Vec<_> = (0..COUNT).map(|_| client.receive().unwrap().unwrap()).collect();
    let elapsed = start.elapsed();
    replies.sort_by_key(|(id, _)| *id);
    let signatures =
        replies.iter().map(|(_, body)| decode_reply::<TlsSignTimed<'_>>(body).unwrap()).collect();
    (signatures, elapsed)
}

fn micros(time: u32) -> Duration {
    Duration::from_micros(time.into())
}

#[test]
fn a_timed_signature_reports_queueing_and_computing_time() {
    let daemon = Daemon::start("replicas = 1");
    let mut client = connect_crypto_user(&daemon);
    for algorithm in [KeyAlgorithm::P256, KeyAlgorithm::Rsa2048] {
        assert!(algorithm.schemes()[0] != SignatureScheme::Ed25519);
        let (signatures, elapsed) = sign(&mut client, algorithm);
        let computing: Duration = signatures.iter().map(|timed| micros(timed.computing_us)).sum();
        for timed in &signatures {
            assert!(timed.computing_us > 0, "{timed:?}");
            assert!(
                micros(timed.queued_us) + micros(timed.computing_us) <= elapsed,
                "{timed:?} of {elapsed:?}"
            );
        }
        assert!(computing <= elapsed * PARALLEL_SIGNERS, "{computing:?} in {elapsed:?}");
        // The last signature has waited for those before it.
        let longest = signatures.iter().map(|timed| timed.queued_us).max().unwrap();
        let shortest = signatures.iter().map(|timed| timed.computing_us).min().unwrap();
        assert!(longest > shortest, "{longest} µs queued, {shortest} µs computing");
    }
}
