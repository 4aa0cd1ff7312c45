//! The random number generator of this process. AWS-LC reseeds it after a fork.

use cryptoki_sys::CKR_DEVICE_ERROR;

use crate::fault::{Fault, Result};

/// Fills a buffer with random bytes.
pub(crate) fn fill_random(bytes: &mut [u8]) -> Result<()> {
    aws_lc_rs::rand::fill(bytes)
        .map_err(|_| Fault::new(CKR_DEVICE_ERROR, "the random number generator has failed"))
}

/// Returns random bytes.
pub(crate) fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    fill_random(&mut bytes).map(|()| bytes)
}
