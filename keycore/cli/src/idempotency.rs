//! Idempotency keys for requests that create something.

use keycore_wire::IdempotencyKey;

use crate::failure::Failure;

/// A random id for a request, so that the engine carries it out only once if it is sent twice.
pub(crate) fn idempotency_key() -> Result<IdempotencyKey, Failure> {
    let mut bytes = [0; 16];
    aws_lc_rs::rand::fill(&mut bytes).map_err(|_| Failure::NoRandom)?;
    Ok(IdempotencyKey(bytes))
}
