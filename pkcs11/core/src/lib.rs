//! What a PKCS#11 token does, without pointers: the safe half of `libhsm_pkcs11.so`.
//!
//! Each method of [`Module`] is one function of PKCS#11, with safe types instead of pointers. The
//! crate `hsm-pkcs11` reads and writes the callers' memory. `hsm-ksp`, the key storage provider of
//! Windows, calls the same methods.
//!
//! One lock guards all tables. It is held for changes of tables only, never while an engine is
//! asked, and it is taken before a fork: so a child finds the tables whole.

#![deny(missing_docs)]
#![cfg_attr(windows, allow(clippy::useless_conversion, reason = "CK_ULONG has 32 bits there"))]
#![cfg_attr(windows, allow(clippy::missing_const_for_thread_local, reason = "it is const already"))]

mod batch;
mod config;
mod connections;
mod fault;
mod log;
mod login;
mod mechanism;
mod memory;
mod module;
mod objects;
mod operations;
mod output;
mod remembered;
mod sessions;
mod slots;
mod system;
mod template;
mod tie;

pub use config::one_user::OneUser;
pub use fault::{Fault, Result};
pub use log::Level;
pub use mechanism::{Mechanism, MessageParameter, Parameter};
pub use module::Module;
pub use objects::AttributeAnswer;
pub use operations::Purpose;
pub use output::{Output, Room};
pub use remembered::Remembered;
pub use sessions::SessionInfo;
pub use slots::{MechanismInfo, TokenInfo};
pub use template::{Attribute, Template};
