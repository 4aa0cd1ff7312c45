//! The options of the commands that act as the proxy's service.

use std::error::Error;
use std::io;
use std::path::Path;

use rustix::fs::Access;
use rustix::io::Errno;
use zeroize::Zeroizing;

use super::DEFAULT_CONFIG;
use super::target::{Selection, Target, TargetError};
use crate::file_io;
use crate::process::{become_user, is_other_user};

/// The user that `hsm setup` and the packages create for the proxy.
const SERVICE_USER: &str = "hsm-proxy";

/// The configuration and the user of a proxy.
#[derive(Debug, clap::Args)]
pub(super) struct Service {
    #[command(flatten)]
    selection: Selection,
    /// Run as this user, normally the service's, which may log in by its uid and can read fewer
    /// files than root. Requires root [default: hsm-proxy, if root uses the default configuration
    /// file].
    #[arg(long = "as", value_name = "USER", conflicts_with = "state_dir")]
    user: Option<String>,
}

impl Service {
    /// Switches to the service's user, and returns the proxy.
    pub(super) fn enter(&self) -> Result<Target, TargetError> {
        self.enter_with(Selection::target)
    }

    /// Like [`Self::enter`], for a command that only reads files.
    pub(super) fn enter_offline(&self) -> Result<Target, TargetError> {
        self.enter_with(Selection::offline_target)
    }

    /// Returns a tip if the command has run for the production proxy, but not as its user. It then
    /// fails on files and sockets that only the proxy may open. A file outside the default
    /// directory may be for another proxy, and gets no tip.
    pub(super) fn sudo_tip(&self) -> Option<String> {
        let Ok(Target::File(file)) = self.selection.offline_target() else { return None };
        let file = std::path::absolute(file).ok()?;
        let is_production = file.parent() == Path::new(DEFAULT_CONFIG).parent();
        let is_privileged = self.user.is_some() || rustix::process::geteuid().is_root();
        if !is_production || is_privileged || !is_other_user(SERVICE_USER) {
            return None;
        }
        let mut tip = "this user lacks the proxy's access to its files and to the engines, which \
                       can fail the check: run this with sudo"
            .to_owned();
        // With --config, root stays root, and would read files that the proxy can't.
        if self.selection.config.is_some() {
            tip += &format!(" and --as {SERVICE_USER}");
        }
        Some(tip)
    }

    /// Whether this user may not read the configuration, or the file that caused `error`.
    pub(super) fn lacks_permission(&self, error: &(dyn Error + 'static)) -> bool {
        let cause = error.source().and_then(|cause| cause.downcast_ref::<io::Error>());
        if let Some(cause) = cause {
            return cause.kind() == io::ErrorKind::PermissionDenied;
        }
        let file = self.selection.file_target().file();
        rustix::fs::access(file, Access::READ_OK) == Err(Errno::ACCESS)
    }

    /// Reads the file of `--config` before `--as` changes the user. Configuration management keeps
    /// its drafts in private directories.
    pub(super) fn read_draft(&self) -> Option<Zeroizing<String>> {
        let file = self.selection.config.as_deref()?;
        // A pipe can be read only once.
        if self.user.is_none() || file == Path::new(DEFAULT_CONFIG) || !file.is_file() {
            return None;
        }
        read_configuration(file)
    }

    fn enter_with(
        &self,
        select: fn(&Selection) -> Result<Target, TargetError>,
    ) -> Result<Target, TargetError> {
        if let Some(user) = &self.user {
            become_user(user)?;
            return Ok(self.selection.file_target());
        }
        let target = select(&self.selection)?;
        // The service may still run after its file was deleted.
        if self.selection.config.is_none()
            && rustix::process::geteuid().is_root()
            && matches!(&target, Target::File(file) if file.exists() || is_other_user(SERVICE_USER))
        {
            become_user(SERVICE_USER)?;
        }
        target.in_its_directory()
    }
}

pub(super) fn read_configuration(file: &Path) -> Option<Zeroizing<String>> {
    keycore_files::text(&file_io::read(file, keycore_files::MAX_CONFIG_FILE).ok()?).ok()
}
