//! What takes time between machines that share a store: commits, and news of them.

use std::io::stdin;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use keycore_client::Error;
use keycore_client::blocking::Client;
use keycore_wire::{
    DeleteKey, KeyAlgorithm, KeyId, RefusalCode, SignatureScheme, SpkiSha256, TlsSign,
};
use serde_json::{Value, json};

use crate::pipeline::handshake;
use crate::{Engine, Outcome, cluster};

/// Pause between two signatures with a key that is being deleted.
const PAUSE: Duration = Duration::from_millis(1);
/// A deleted key that signs for so long ends the measurement.
const TOO_LONG: Duration = Duration::from_secs(100);

/// Makes keys for some time, one after the other at each engine. Reports what each has taken.
pub(crate) fn commits(engine: &Engine, others: &[PathBuf], time: Duration) -> Outcome<Value> {
    let mut clients = clients(engine, others)?;
    clients.push(cluster::client(engine)?);
    let began = Instant::now();
    let make = |client: &mut Client| {
        let mut millis = Vec::new();
        while began.elapsed() < time {
            let asked = Instant::now();
            new_key(client)?;
            millis.push(millis_of(asked.elapsed()));
        }
        Ok(millis)
    };
    let (millis, ()) = beside(&mut clients, make, || ())?;
    Ok(json!({ "seconds": began.elapsed().as_secs_f64(), "millis": millis.concat() }))
}

/// Takes pairs of lines from standard input. At the first it makes a key, with which the other
/// engines must sign at once. At the second it deletes the key, and reports the time from sending
/// that request to the last signature. The line `end` ends it.
pub(crate) fn revocations(engine: &Engine, others: &[PathBuf]) -> Outcome<Value> {
    let (mut owner, mut signers) = (cluster::client(engine)?, clients(engine, others)?);
    let mut lines = stdin().lines();
    while lines.next().transpose()?.is_some_and(|line| line != "end") {
        let (key, public) = new_key(&mut owner)?;
        let made = Instant::now();
        signers.iter_mut().try_for_each(|client| sign(client, public))?;
        println!("{}", json!({ "first_signature_ms": millis_of(made.elapsed()) }));
        lines.next();
        let asked = Instant::now();
        let sign_on = |client: &mut Client| last_signature(client, public, asked);
        let (last, deleted) = beside(&mut signers, sign_on, || owner.call(&DeleteKey { key }))?;
        deleted?;
        println!("{}", json!({ "last_signature_ms": last.into_iter().max().map(millis_of) }));
    }
    Ok(json!({}))
}

/// Signs until the engine refuses. Returns when the last signature arrived.
fn last_signature(client: &mut Client, key: SpkiSha256, since: Instant) -> Outcome<Duration> {
    let mut last = Duration::ZERO;
    while last < TOO_LONG {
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
    Err("a deleted key goes on signing".into())
}

/// Has each client do `work` on a thread of its own, and does `meanwhile` on this one.
fn beside<T: Send, U>(
    clients: &mut [Client],
    work: impl Fn(&mut Client) -> Outcome<T> + Sync,
    meanwhile: impl FnOnce() -> U,
) -> Outcome<(Vec<T>, U)> {
    std::thread::scope(|scope| {
        let threads: Vec<_> = clients
            .iter_mut()
            .map(|client| scope.spawn(|| work(client).map_err(|error| error.to_string())))
            .collect();
        let own = meanwhile();
        let ended =
            threads.into_iter().map(|it| Ok(it.join().map_err(|_| "a client panicked")??));
        Ok((ended.collect::<Outcome<_>>()?, own))
    })
}

fn clients(like: &Engine, sockets: &[PathBuf]) -> Outcome<Vec<Client>> {
    let at = |socket: &Path| Engine { socket: socket.to_owned(), ..like.clone() };
    sockets.iter().map(|socket| cluster::client(&at(socket))).collect()
}

fn new_key(client: &mut Client) -> Outcome<(KeyId, SpkiSha256)> {
    let label = format!("key-{:x}", u128::from_le_bytes(cluster::fresh()?.0));
    let key = cluster::generate(client, KeyAlgorithm::P256, &label)?;
    Ok((key.id, key.spki_sha256.ok_or("not a key pair")?))
}

fn sign(client: &mut Client, key: SpkiSha256) -> Result<(), Error> {
    let (scheme, site) = (SignatureScheme::EcdsaP256Sha256, "www.example.com");
    client.call(&TlsSign { key, scheme, site, message: &handshake() }).map(drop)
}

fn millis_of(time: Duration) -> f64 {
    time.as_secs_f64() * 1e3
}
