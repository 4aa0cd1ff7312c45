//! Multi-threaded signing through a PKCS#11 library.

use std::path::Path;
use std::time::{Duration, Instant};

use cryptoki::context::{CInitializeArgs, CInitializeFlags, Pkcs11};
use cryptoki::mechanism::Mechanism;
use cryptoki::object::{Attribute, ObjectClass, ObjectHandle};
use cryptoki::session::{Session, UserType};
use cryptoki::types::AuthPin;
use rustix::time::{ClockId, clock_gettime};
use serde_json::{Value, json};

use crate::{Algorithm, BenchResult, cluster};

/// The DER prefix of a SHA-256 `DigestInfo`, for RSASSA-PKCS1-v1_5 (RFC 8017, section 9.2).
const SHA256_DIGEST_INFO: [u8; 19] = [
    0x30, 0x31, 0x30, 0x0d, 0x06, 0x09, 0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x02, 0x01, 0x05,
    0x00, 0x04, 0x20,
];

/// A session for each thread, all with the same key.
pub(crate) struct Signers {
    sessions: Vec<Session>,
    key: ObjectHandle,
    algorithm: Algorithm,
    data: Vec<u8>,
}

impl Signers {
    /// Loads the library and logs in at its first token. The key has the label that the engines'
    /// benchmarks use.
    pub(crate) fn new(
        library: &Path,
        pin: &str,
        algorithm: Algorithm,
        threads: usize,
    ) -> BenchResult<Self> {
        let sessions = log_in(library, pin, threads)?;
        let first = sessions.first().ok_or("no threads")?;
        let label = cluster::label(algorithm);
        let template =
            [Attribute::Class(ObjectClass::PRIVATE_KEY), Attribute::Label(label.as_bytes().into())];
        let found = first.find_objects(&template)?;
        let key = *found.first().ok_or_else(|| format!("the token has no private key {label}"))?;
        let digest = [0x5a; 32];
        let data = match algorithm {
            Algorithm::P256 | Algorithm::P384 => digest.to_vec(),
            _ => [&SHA256_DIGEST_INFO[..], &digest].concat(),
        };
        Ok(Self { sessions, key, algorithm, data })
    }

    /// Signs on all threads for `time`. Reports the number of signatures, the elapsed time and the
    /// process's CPU time.
    pub(crate) fn run_for(&mut self, time: Duration) -> BenchResult<Value> {
        let started = Instant::now();
        let before = cpu_time()?;
        let deadline = started + time;
        let Self { sessions, key, algorithm, data } = self;
        let key = *key;
        let algorithm = *algorithm;
        let data = &data[..];
        let counts = std::thread::scope(|scope| {
            let signing: Vec<_> = sessions
                .iter_mut()
                .map(|session| {
                    scope.spawn(move || sign_until(session, key, algorithm, data, deadline))
                })
                .collect();
            signing
                .into_iter()
                .map(|thread| thread.join().unwrap_or_else(|_| Err("a thread panicked".into())))
                .collect::<Result<Vec<u64>, String>>()
        })?;
        Ok(json!({
            "signatures": counts.iter().sum::<u64>(),
            "seconds": started.elapsed().as_secs_f64(),
            "cpu_seconds": cpu_time()?.saturating_sub(before).as_secs_f64(),
        }))
    }
}

/// Loads a library, and returns a session of its first token for each thread.
pub(crate) fn log_in(library: &Path, pin: &str, threads: usize) -> BenchResult<Vec<Session>> {
    let library = Pkcs11::new(library)?;
    library.initialize(CInitializeArgs::new(CInitializeFlags::OS_LOCKING_OK))?;
    let slots = library.get_slots_with_initialized_token()?;
    let slot = *slots.first().ok_or("the library has no token")?;
    let sessions = (0..threads)
        .map(|_| library.open_ro_session(slot))
        .collect::<cryptoki::error::Result<Vec<_>>>()?;
    let first = sessions.first().ok_or("no threads")?;
    first.login(UserType::User, Some(&AuthPin::new(pin.into())))?;
    Ok(sessions)
}

fn sign_until(
    session: &mut Session,
    key: ObjectHandle,
    algorithm: Algorithm,
    data: &[u8],
    deadline: Instant,
) -> Result<u64, String> {
    let mechanism = match algorithm {
        Algorithm::P256 | Algorithm::P384 => Mechanism::Ecdsa,
        _ => Mechanism::RsaPkcs,
    };
    let mut signatures = 0;
    while Instant::now() < deadline {
        session.sign(&mechanism, key, data).map_err(|error| error.to_string())?;
        signatures += 1;
    }
    Ok(signatures)
}

pub(crate) fn cpu_time() -> BenchResult<Duration> {
    Ok(clock_gettime(ClockId::ProcessCPUTime).try_into()?)
}
