//! Idempotency keys for requests that create something.

use keycore_wire::IdempotencyKey;

use crate::error::CliError;

/// Generates a random id, so that the engine executes a repeated request only once.
pub(crate) fn idempotency_key() -> Result<IdempotencyKey, CliError> {
    let mut bytes = [0; 16];
    aws_lc_rs::rand::fill(&mut bytes).map_err(|_| CliError::NoRandom)?;
    Ok(IdempotencyKey(bytes))
}
