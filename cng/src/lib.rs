//! `hsm_ksp.dll`: a key storage provider for CNG, on the safe core of the PKCS#11 library.
//!
//! * `table`: the functions that Windows calls; `arguments`, `lists`: their pointers. Only these
//!   three have `unsafe`
//! * `handles`: the providers and keys that callers have open
//! * `key`: a key's life from its creation on; `key_pair`: what the engines have of it
//! * `operations`, `properties`, `public_blob`, `algorithm`: translate CNG to PKCS#11
//! * `token`: settings and sessions; `login`; `system`: the registry and Credential Manager
//! * `failure`: statuses, the log, and the guard against panics
//!
//! All but `system` is the same on Linux, where tests call the table.

mod algorithm;
mod arguments;
mod caller_properties;
mod failure;
mod handles;
mod key;
mod key_pair;
mod lists;
mod lock;
mod login;
mod module;
mod operations;
mod properties;
mod public_blob;
mod system;
mod table;
mod token;

pub use failure::{Failure, guard};
#[cfg(unix)]
pub use system::use_credential;
pub use table::GetKeyStorageInterface;
#[cfg(unix)]
pub use token::use_settings;

/// The name that programs open the provider by.
pub const PROVIDER_NAME: &str = "hsm-proxy Key Storage Provider";
