//! The options of the commands that act as the proxy's service.

use std::path::{Path, PathBuf};

use super::DEFAULT_CONFIG;
use crate::process::{SwitchUserError, become_user};

/// The configuration and the user of a proxy.
#[derive(Debug, clap::Args)]
pub(super) struct Service {
    /// Configuration file [default: /etc/hsm-proxy/hsm-proxy.toml, for which root uses --as
    /// hsm-proxy].
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Run as this user, normally the service's, which may log in by its uid and can read fewer
    /// files than root. Requires root.
    #[arg(long = "as", value_name = "USER")]
    user: Option<String>,
}

impl Service {
    /// Switches to the service's user, and returns the configuration file.
    pub(super) fn enter(&self) -> Result<&Path, SwitchUserError> {
        let file = self.config.as_deref().unwrap_or(Path::new(DEFAULT_CONFIG));
        let is_service =
            self.config.is_none() && file.exists() && rustix::process::geteuid().is_root();
        if let Some(user) = self.user.as_deref().or(is_service.then_some("hsm-proxy")) {
            become_user(user)?;
        }
        Ok(file)
    }
}
