//! Platform-specific access to the configuration file and the credential.

#[cfg(unix)]
mod unix;
#[cfg(windows)]
mod windows;

#[cfg(unix)]
pub use unix::use_credential;
#[cfg(unix)]
pub(crate) use unix::{credential, pin_library, set_settings_file, settings_file};
#[cfg(windows)]
pub(crate) use windows::{credential, pin_library, settings_file};
use zeroize::Zeroizing;

/// The name of the generic credential in Credential Manager.
pub(crate) const CREDENTIAL: &str = "hsm-ksp";

/// The credential of the account that the process runs as.
#[derive(Clone)]
pub(crate) struct Credential {
    pub(crate) user: String,
    /// The password, in the encoding of the tool that has stored it.
    pub(crate) password: Zeroizing<Vec<u8>>,
}
