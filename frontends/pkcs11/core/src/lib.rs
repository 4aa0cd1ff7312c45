//! The token logic of the PKCS#11 library: the safe half of `libhsm_pkcs11.so`.
//!
//! Each method of [`Module`] is one PKCS#11 function, with safe types instead of pointers. The
//! crate `hsm-pkcs11` reads and writes the callers' memory. `hsm-ksp`, the Windows key storage
//! provider, calls the same methods.
//!
//! The modules form layers. Each imports only those listed after it:
//!
//! * `module`: the PKCS#11 functions, and all requests to the engines
//! * `state`: the slots, sessions, logins and connections behind the lock
//! * `operations`: signatures, ciphers and digests in progress
//! * `objects`: keys and other objects, their attributes, handles and cache
//! * `mechanism`, `template`, `config`, `fault`, `log` and other basic types
//!
//! One lock guards all state. It is never held during a call to an engine. It is acquired before a
//! fork, so that the child sees consistent state.

#![deny(missing_docs)]
#![cfg_attr(windows, allow(clippy::useless_conversion, reason = "CK_ULONG has 32 bits there"))]
#![cfg_attr(windows, allow(clippy::missing_const_for_thread_local, reason = "it is const already"))]

mod config;
mod ec_point;
mod fault;
mod level;
mod log;
mod mechanism;
mod module;
mod objects;
mod operations;
mod output;
mod random;
mod state;
mod system;
mod template;
mod vendor;

pub use config::single_user::SingleUserLogins;
pub use fault::{Fault, Result};
pub use keycore_wire::WipedVec;
pub use level::Level;
pub use mechanism::counter_kdf::{CounterKdf, KdfInput};
pub use mechanism::table::MechanismInfo;
pub use mechanism::{Mechanism, MessageParameter, Parameter};
pub use module::{Module, SessionInfo, TokenInfo};
pub use objects::AttributeAnswer;
pub use operations::Purpose;
pub use output::{BufferLen, Output};
pub use state::session::SessionData;
pub use template::{Attribute, Template};
pub use vendor::{
    CKM_CLOUDHSM_AES_GCM, CKM_CLOUDHSM_SP800_108_COUNTER_KDF, CKM_ML_DSA_EXTERNAL_MU,
};
