//! Commit and propagation latency between machines that share a store.

use std::io::stdin;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use keycore_client::Error;
use keycore_client::blocking::Client;
use keycore_wire::{
    DeleteKey, KeyAlgorithm, KeyId, RefusalCode, SignatureScheme, SpkiSha256, TlsSign,
};
use serde_json::{Value, json};

use crate::pipeline::handshake_message;
use crate::{BenchResult, Engine, cluster};

/// Pause between two signatures with a key that is being deleted.
const PAUSE: Duration = Duration::from_millis(1);
/// The measurement fails if a deleted key still signs after this long.
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(100);

/// Generates keys for `duration`, one at a time on each engine, and reports the latency of each.
pub(crate) fn commits(
    engine: &Engine,
    others: &[PathBuf],
    duration: Duration,
) -> BenchResult<Value> {
    let mut clients = clients(engine, others)?;
    clients.push(cluster::client(engine)?);
    let started = Instant::now();
    let generate_keys = |client: &mut Client| {
        let mut millis = Vec::new();
        while started.elapsed() < duration {
            let requested_at = Instant::now();
            new_key(client)?;
            millis.push(as_millis(requested_at.elapsed()));
        }
        Ok(millis)
    };
    let (millis, ()) = run_concurrently(&mut clients, generate_keys, || ())?;
    Ok(json!({ "seconds": started.elapsed().as_secs_f64(), "millis": millis.concat() }))
}

/// Measures key revocation, driven by pairs of lines on stdin. The first line generates a key,
/// which the other engines must be able to use immediately. The second deletes it and reports the
/// time from that request to the last successful signature. The line `end` stops the loop.
pub(crate) fn revocations(engine: &Engine, others: &[PathBuf]) -> BenchResult<Value> {
    let mut owner = cluster::client(engine)?;
    let mut signers = clients(engine, others)?;
    let mut lines = stdin().lines();
    while lines.next().transpose()?.is_some_and(|line| line != "end") {
        let (key, public) = new_key(&mut owner)?;
        let created_at = Instant::now();
        signers.iter_mut().try_for_each(|client| sign(client, public))?;
        println!("{}", json!({ "first_signature_ms": as_millis(created_at.elapsed()) }));
        lines.next();
        let requested_at = Instant::now();
        let keep_signing = |client: &mut Client| last_signature(client, public, requested_at);
        let (last, deleted) =
            run_concurrently(&mut signers, keep_signing, || owner.call(&DeleteKey { key }))?;
        deleted?;
        println!("{}", json!({ "last_signature_ms": last.into_iter().max().map(as_millis) }));
    }
    Ok(json!({}))
}

/// Signs until the engine refuses. Returns when the last signature arrived.
fn last_signature(client: &mut Client, key: SpkiSha256, since: Instant) -> BenchResult<Duration> {
    let mut last = Duration::ZERO;
    while last < REVOCATION_TIMEOUT {
        match sign(client, key) {
            Ok(()) => last = since.elapsed(),
            Err(Error::Refused(refusal))
                if matches!(refusal.code, RefusalCode::NotFound | RefusalCode::CutOff) =>
            {
                return Ok(last);
            }
            Err(error) => return Err(error.into()),
        }
        std::thread::sleep(PAUSE);
    }
    Err("a deleted key is still signing".into())
}

/// Runs `task` for each client on its own thread, and `foreground` on the current one.
fn run_concurrently<T: Send, U>(
    clients: &mut [Client],
    task: impl Fn(&mut Client) -> BenchResult<T> + Sync,
    foreground: impl FnOnce() -> U,
) -> BenchResult<(Vec<T>, U)> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = clients
            .iter_mut()
            .map(|client| scope.spawn(|| task(client).map_err(|error| error.to_string())))
            .collect();
        let local_result = foreground();
        let results = threads
            .into_iter()
            .map(|thread| Ok(thread.join().map_err(|_| "a client panicked")??));
        Ok((results.collect::<BenchResult<_>>()?, local_result))
    })
}

fn clients(template: &Engine, sockets: &[PathBuf]) -> BenchResult<Vec<Client>> {
    let engine_at = |socket: &Path| Engine { socket: socket.to_owned(), ..template.clone() };
    sockets.iter().map(|socket| cluster::client(&engine_at(socket))).collect()
}

fn new_key(client: &mut Client) -> BenchResult<(KeyId, SpkiSha256)> {
    let label = format!("key-{:x}", u128::from_le_bytes(cluster::new_idempotency_key()?.0));
    let key = cluster::generate(client, KeyAlgorithm::P256, &label)?;
    Ok((key.id, key.spki_sha256.ok_or("not a key pair")?))
}

fn sign(client: &mut Client, key: SpkiSha256) -> Result<(), Error> {
    let scheme = SignatureScheme::EcdsaP256Sha256;
    let site = "www.example.com";
    client.call(&TlsSign { key, scheme, site, message: &handshake_message() }).map(drop)
}

fn as_millis(duration: Duration) -> f64 {
    duration.as_secs_f64() * 1e3
}
