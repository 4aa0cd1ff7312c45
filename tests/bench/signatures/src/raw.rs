//! Local signing with aws-lc-rs, the upper bound for an engine that uses it.

use std::hint::black_box;
use std::time::{Duration, Instant};

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::{KeyPair as RsaKeyPair, KeySize};
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1_SIGNING, ECDSA_P384_SHA384_ASN1_SIGNING, EcdsaKeyPair, RSA_PSS_SHA256,
};
use rustix::time::{ClockId, clock_gettime};

use crate::{Algorithm, BenchResult, pipeline};

/// Number of signatures between two checks of the deadline.
const BATCH: u64 = 16;

/// A private key that signs in this process, without an engine.
pub(crate) enum RawKey {
    Ecdsa(EcdsaKeyPair),
    Rsa(RsaKeyPair),
}

impl RawKey {
    pub(crate) fn generate(algorithm: Algorithm) -> BenchResult<Self> {
        Ok(match algorithm {
            Algorithm::P256 => {
                Self::Ecdsa(EcdsaKeyPair::generate(&ECDSA_P256_SHA256_ASN1_SIGNING)?)
            }
            Algorithm::P384 => {
                Self::Ecdsa(EcdsaKeyPair::generate(&ECDSA_P384_SHA384_ASN1_SIGNING)?)
            }
            Algorithm::Rsa2048 => Self::Rsa(RsaKeyPair::generate(KeySize::Rsa2048)?),
            Algorithm::Rsa3072 => Self::Rsa(RsaKeyPair::generate(KeySize::Rsa3072)?),
            Algorithm::Rsa4096 => Self::Rsa(RsaKeyPair::generate(KeySize::Rsa4096)?),
        })
    }

    /// Signs the message of one handshake.
    pub(crate) fn sign(&self) -> BenchResult<()> {
        let message = black_box(pipeline::handshake_message());
        match self {
            Self::Ecdsa(key) => drop(black_box(key.sign(&SystemRandom::new(), &message)?)),
            Self::Rsa(key) => {
                let mut signature = vec![0; key.public_modulus_len()];
                key.sign(&RSA_PSS_SHA256, &SystemRandom::new(), &message, &mut signature)?;
                black_box(signature);
            }
        }
        Ok(())
    }

    /// Signs for `time`. Returns the number of signatures and the CPU time that they took.
    pub(crate) fn run_for(&self, time: Duration) -> BenchResult<(u64, Duration)> {
        let before = cpu_time()?;
        let deadline = Instant::now() + time;
        let mut signatures = 0;
        while Instant::now() < deadline {
            for _ in 0..BATCH {
                self.sign()?;
            }
            signatures += BATCH;
        }
        Ok((signatures, cpu_time()?.saturating_sub(before)))
    }
}

/// Returns this thread's CPU time. `schedstat`, which xtask reads for sleeping threads, is updated
/// only on timer ticks while a thread runs.
fn cpu_time() -> BenchResult<Duration> {
    Ok(clock_gettime(ClockId::ThreadCPUTime).try_into()?)
}
