//! The cluster of a benchmark: one admin, one crypto user and the user's keys.

use std::fs;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use keycore_client::blocking::Client;
use keycore_client::{Endpoint, Identity};
use keycore_wire::{
    ActivateCluster, Attributes, GenerateKey, IdempotencyKey, InitializeCluster, KeyAlgorithm,
    KeyInfo, KeyTemplate, ListKeys, MAX_PAGE, Role, Secret, SessionToken, SpkiSha256, UserCreate,
};

use crate::{Algorithm, BenchResult, Engine};

const ADMIN: &str = "admin";
pub(crate) const USER: &str = "web";

/// Not a secret: the cluster exists only in a temporary directory while the benchmark runs.
pub(crate) const PASSWORD: &str = "the benchmark's password";

/// Longer than it takes to generate an RSA key.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

/// Creates the cluster, its users and the keys that [`label`] names.
pub(crate) fn provision(engine: &Engine) -> BenchResult<()> {
    let mut client = connect(engine)?;
    client.call(&InitializeCluster)?;
    client.call(&ActivateCluster { admin: ADMIN.parse()?, password: password() })?;
    client.login(&identity(ADMIN)?)?;
    let name = USER.parse()?;
    let idempotency_key = new_idempotency_key()?;
    client.call(&UserCreate {
        idempotency_key,
        name,
        role: Role::CryptoUser,
        password: Some(password()),
        peer_uid: None,
    })?;
    client.login(&identity(USER)?)?;
    for algorithm in [Algorithm::P256, Algorithm::P384, Algorithm::Rsa2048, Algorithm::Rsa3072] {
        generate(&mut client, algorithm.into(), label(algorithm))?;
    }
    Ok(())
}

/// Generates the keys that [`further_label`] names, so that there are `count` of the algorithm.
pub(crate) fn more_keys(engine: &Engine, algorithm: Algorithm, count: u64) -> BenchResult<()> {
    let mut client = client(engine)?;
    for number in 1..count {
        generate(&mut client, algorithm.into(), &further_label(algorithm, number))?;
    }
    Ok(())
}

pub(crate) fn further_label(algorithm: Algorithm, number: u64) -> String {
    format!("{}-{number}", label(algorithm))
}

/// Returns the label of the key for an algorithm.
pub(crate) fn label(algorithm: Algorithm) -> &'static str {
    match algorithm {
        Algorithm::P256 => "p256",
        Algorithm::P384 => "p384",
        Algorithm::Rsa2048 => "rsa2048",
        Algorithm::Rsa3072 => "rsa3072",
        Algorithm::Rsa4096 => "rsa4096",
    }
}

/// Generates keys one at a time, so that each is a separate commit, as in normal operation.
pub(crate) fn fill(engine: &Engine, numbers: Range<u64>) -> BenchResult<()> {
    let mut client = client(engine)?;
    for number in numbers {
        generate(&mut client, KeyAlgorithm::P256, &numbered_label(number))?;
    }
    Ok(())
}

/// A connection that is logged in as the crypto user.
pub(crate) fn client(engine: &Engine) -> BenchResult<Client> {
    let mut client = connect(engine)?;
    client.login(&identity(USER)?)?;
    Ok(client)
}

/// A connection that is logged in as the admin.
pub(crate) fn admin(engine: &Engine) -> BenchResult<Client> {
    let mut client = connect(engine)?;
    client.login(&identity(ADMIN)?)?;
    Ok(client)
}

/// The public keys of all P-256 keys of the crypto user, in any order.
pub(crate) fn all_keys(engine: &Engine) -> BenchResult<Vec<SpkiSha256>> {
    let mut client = client(engine)?;
    let mut keys = Vec::new();
    let mut after = None;
    loop {
        let page = client.call(&ListKeys { after, limit: MAX_PAGE })?;
        after = page.keys.last().map(|key| key.id);
        let p256 = page.keys.iter().filter(|key| key.algorithm == KeyAlgorithm::P256);
        keys.extend(p256.filter_map(|key| key.spki_sha256));
        if !page.more {
            return Ok(keys);
        }
    }
}

/// Returns a session token of the crypto user, reusing that of an earlier run if there is one.
pub(crate) fn token(engine: &Engine) -> BenchResult<SessionToken> {
    if let Ok(cached) = fs::read(&engine.token) {
        return Ok(SessionToken(Secret::new(cached)));
    }
    let identity = identity(&engine.user)?;
    connect(engine)?.login(&identity)?;
    let token = identity.token().ok_or("the login returned no token")?;
    fs::write(&engine.token, token.0.expose())?;
    Ok(token)
}

pub(crate) fn numbered_label(number: u64) -> String {
    format!("key-{number:07}")
}

/// Generates a key for TLS servers.
pub(crate) fn generate(
    client: &mut Client,
    algorithm: KeyAlgorithm,
    label: &str,
) -> BenchResult<KeyInfo> {
    let idempotency_key = new_idempotency_key()?;
    let template = KeyTemplate::new(label.parse()?, Attributes::TLS_SERVER);
    Ok(client.call(&GenerateKey { idempotency_key, algorithm, template })?)
}

fn connect(engine: &Engine) -> BenchResult<Client> {
    Ok(Client::connect(&[Endpoint::Unix(engine.socket.clone())], TIMEOUT)?)
}

fn identity(user: &str) -> BenchResult<Arc<Identity>> {
    Ok(Identity::with_password(user.parse()?, password()))
}

fn password() -> Secret {
    Secret::new(PASSWORD.as_bytes().to_vec())
}

/// A random idempotency key.
pub(crate) fn new_idempotency_key() -> BenchResult<IdempotencyKey> {
    let mut key = [0; 16];
    aws_lc_rs::rand::fill(&mut key)?;
    Ok(IdempotencyKey(key))
}
