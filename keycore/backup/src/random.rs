//! Adapts aws-lc-rs's random generator to the `rand_core` traits, which `blahaj` requires.

use core::convert::Infallible;

use aws_lc_rs::rand;
use rand_core::{TryCryptoRng, TryRng};

/// A generator backed by aws-lc-rs. The traits can report a failure only by panicking, so it is
/// recorded instead. The caller must check [`Self::has_failed`] before using the output.
#[derive(Debug, Default)]
pub(crate) struct AwsLcRandom {
    failed: bool,
}

impl AwsLcRandom {
    /// Whether any call to the generator has failed.
    pub(crate) const fn has_failed(&self) -> bool {
        self.failed
    }
}

impl TryRng for AwsLcRandom {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        let mut bytes = [0; 4];
        self.try_fill_bytes(&mut bytes)?;
        Ok(u32::from_ne_bytes(bytes))
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        let mut bytes = [0; 8];
        self.try_fill_bytes(&mut bytes)?;
        Ok(u64::from_ne_bytes(bytes))
    }

    fn try_fill_bytes(&mut self, dest: &mut [u8]) -> Result<(), Infallible> {
        self.failed |= rand::fill(dest).is_err();
        Ok(())
    }
}

impl TryCryptoRng for AwsLcRandom {}
