//! AES-GCM of 32 KiB through a PKCS#11 library.

use std::time::{Duration, Instant};

use clap::ValueEnum;
use cryptoki::mechanism::Mechanism;
use cryptoki::mechanism::aead::GcmParams;
use cryptoki::object::Attribute;
use cryptoki::session::Session;
use serde_json::{Value, json};

use crate::BenchResult;
use crate::library::cpu_time;

const MESSAGE_LEN: usize = 32 * 1024;

#[derive(Debug, Clone, Copy, ValueEnum)]
pub(crate) enum Direction {
    Encrypt,
    Decrypt,
}

/// Repeats the operation for `time`, with a new session key. Reports the number of operations, the
/// elapsed time and the process's CPU time.
pub(crate) fn run_for(
    session: &Session,
    direction: Direction,
    time: Duration,
) -> BenchResult<Value> {
    let template = [
        Attribute::Token(false),
        Attribute::ValueLen(32.into()),
        Attribute::Encrypt(true),
        Attribute::Decrypt(true),
    ];
    let key = session.generate_key(&Mechanism::AesKeyGen, &template)?;
    // The key encrypts only this message, so the IV can repeat.
    let message = vec![0x5a; MESSAGE_LEN];
    let mut iv = [1; 12];
    let mechanism = Mechanism::AesGcm(GcmParams::new(&mut iv, &[], 128.into())?);
    let sealed = session.encrypt(&mechanism, key, &message)?;
    if session.decrypt(&mechanism, key, &sealed)? != message {
        return Err("the decrypted message differs from the original".into());
    }
    let started = Instant::now();
    let before = cpu_time()?;
    let mut operations = 0_u64;
    while started.elapsed() < time {
        match direction {
            Direction::Encrypt => session.encrypt(&mechanism, key, &message)?,
            Direction::Decrypt => session.decrypt(&mechanism, key, &sealed)?,
        };
        operations += 1;
    }
    Ok(json!({
        "operations": operations,
        "seconds": started.elapsed().as_secs_f64(),
        "cpu_seconds": cpu_time()?.saturating_sub(before).as_secs_f64(),
    }))
}
