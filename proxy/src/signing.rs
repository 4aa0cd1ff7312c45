//! Signs handshakes with keys that the proxy does not have. This room has the interface to the
//! holder of the keys, the facts that a handshake and its signer exchange, and the limit of
//! handshakes that are signed at once.

mod budget;
mod budgeted_key;
mod certificate_keys;
pub(crate) mod engine_keys;
mod engine_time;
pub(crate) mod in_progress;
pub(crate) mod keys;
mod objects;
mod proof;
pub(crate) mod upstream_handshake;

pub(crate) use budget::{BudgetLimits, SigningBudget};
pub(crate) use budgeted_key::WatchedKey;
pub use certificate_keys::CertificateKeys;
pub(crate) use certificate_keys::Signs;
pub(crate) use engine_time::{EngineTime, SignatureTime};
pub use objects::SharedObjects;
pub(crate) use objects::{Change, Changes};
#[cfg(test)]
pub(crate) use proof::verify;
pub(crate) use proof::verify_by_key;
pub use proof::{End, ProofError};
