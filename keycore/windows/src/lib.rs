//! Safe wrappers for the Windows APIs that engine clients need. The crate is empty on other
//! systems.

#![cfg(windows)]
#![allow(unsafe_code, reason = "this crate keeps unsafe code out of the other crates")]
#![deny(missing_docs)]

mod access;
mod credential;
mod event_log;
mod provider;
mod registry;
mod wide;

pub use access::{Right, broad_group_with};
pub use credential::{Credential, credential};
pub use event_log::{Severity, report_event};
pub use provider::{keep_library_loaded, register_provider, unregister_provider};
pub use registry::machine_setting;
