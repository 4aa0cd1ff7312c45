//! Decides whether a command is for `hsm-proxy dev`, or for the proxy of a configuration file.

use std::io::Write;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::DEFAULT_CONFIG;
use super::dev::{self, DEFAULT_STATE_DIR, DevError, Instance};
use crate::config::{Config, ConfigError, Places};
use crate::process::SwitchUserError;
use crate::process::reload::served_config;

/// The options that select a proxy.
#[derive(Debug, clap::Args)]
pub(super) struct Selection {
    /// Configuration file [default: /etc/hsm-proxy/hsm-proxy.toml].
    #[arg(long, value_name = "FILE")]
    pub(super) config: Option<PathBuf>,
    /// Use the `hsm-proxy dev` that runs with this state directory [default: .hsm-dev, if it is in
    /// use and the default configuration file does not exist].
    #[arg(long, value_name = "DIRECTORY", conflicts_with = "config")]
    state_dir: Option<PathBuf>,
}

/// The proxy that a command is for.
pub(super) enum Target {
    File(PathBuf),
    Dev(Box<Instance>),
}

#[derive(Debug, thiserror::Error)]
pub(super) enum TargetError {
    #[error(
        "this could mean the `hsm-proxy dev` that runs here, or the production proxy of {}, so \
         nothing was done. For dev, pass --state-dir {} and no --config; for production, run the \
         command outside that project",
        .0.display(),
        .1.display()
    )]
    Ambiguous(PathBuf, PathBuf),
    #[error(
        "this could mean the proxy of {0}, or the `hsm-proxy dev` of a parent directory, so \
         nothing was done; pass --config {0} or --state-dir {1}"
    )]
    OtherProject(PathBuf, PathBuf),
    #[error("{0}; name a file with --config, or a running `hsm-proxy dev` with --state-dir")]
    NoDefault(ConfigError),
    #[error("`hsm-proxy dev` does not use ACME: its certificates come from its local CA")]
    NoAcme,
    #[error(transparent)]
    Config(ConfigError),
    #[error(transparent)]
    Dev(#[from] DevError),
    #[error(transparent)]
    User(#[from] SwitchUserError),
}

impl TargetError {
    /// If this is about an invalid or missing configuration, returns the running proxy's answer
    /// that `ask` gets, and prints this error as a warning.
    ///
    /// # Errors
    ///
    /// This one, if it has another cause or no proxy answers.
    pub(super) fn ask_proxy<T>(self, ask: impl FnOnce() -> Option<T>) -> Result<T, Self> {
        let (Self::Config(cause) | Self::NoDefault(cause) | Self::Dev(DevError::Config(cause))) =
            &self
        else {
            return Err(self);
        };
        let Some(answer) = ask() else { return Err(self) };
        // There is nowhere to report a failed write.
        let _ = writeln!(
            std::io::stderr(),
            "warning: using the running proxy's configuration, because the one on disk is \
             invalid: {cause}"
        );
        Ok(answer)
    }
}

impl Selection {
    /// Returns the proxy for a command that contacts it, its engines or its CA.
    pub(super) fn target(&self) -> Result<Target, TargetError> {
        if let Some(file) = &self.config
            && let Some(state_dir) = running_state_dirs().find(|it| serves(it, file))
        {
            return Err(TargetError::Ambiguous(file.clone(), state_dir));
        }
        self.offline_target()
    }

    /// Returns the proxy for a command that only reads files, for which `--config` is unambiguous.
    pub(super) fn offline_target(&self) -> Result<Target, TargetError> {
        let state_dir = match (
            &self.state_dir,
            running_state_dirs().next().filter(|_| self.config.is_none()),
        ) {
            (Some(directory), _) => directory.clone(),
            (None, None) => return Ok(self.file_target()),
            (None, Some(found)) if may_have_default_config() => {
                return Err(TargetError::Ambiguous(DEFAULT_CONFIG.into(), found));
            }
            (None, Some(found)) => match other_project_file(&found) {
                Some(file) => return Err(TargetError::OtherProject(file, found)),
                None => found,
            },
        };
        Ok(Target::Dev(Box::new(Instance::find(&state_dir)?)))
    }

    /// Returns the proxy of the configuration file, whether or not `dev` runs.
    pub(super) fn file_target(&self) -> Target {
        Target::File(self.config.clone().unwrap_or_else(|| DEFAULT_CONFIG.into()))
    }
}

impl Target {
    /// The file that the configuration comes from.
    pub(super) fn file(&self) -> PathBuf {
        match self {
            Self::File(file) => file.clone(),
            Self::Dev(instance) => instance.file(),
        }
    }

    /// Like [`Self::file`], for a command that needs an ACME account.
    pub(super) fn acme_file(self) -> Result<PathBuf, TargetError> {
        match self {
            Self::File(file) => Ok(file),
            Self::Dev(_) => Err(TargetError::NoAcme),
        }
    }

    /// Loads the configuration for a command about ACME sites. While the file is invalid, it is
    /// that of the running proxy.
    pub(super) fn load_for_acme(self) -> Result<Config, TargetError> {
        let file = self.acme_file()?;
        Config::load(&file)
            .or_else(|error| TargetError::Config(error).ask_proxy(|| served_config(&file)))
    }

    /// Returns a configuration with the engines of the running proxy, without reading the file.
    pub(super) fn load_served(&self) -> Option<Config> {
        match self {
            Self::File(file) => served_config(file),
            Self::Dev(instance) => instance.without_file().ok(),
        }
    }

    /// The path by which the proxy receives requests for a reload.
    pub(super) fn reload_name(&self) -> PathBuf {
        match self {
            Self::File(file) => file.clone(),
            Self::Dev(instance) => instance.reload_name(),
        }
    }

    /// Changes to the working directory of `dev`, to read the files that its configuration names.
    pub(super) fn in_its_directory(self) -> Result<Self, TargetError> {
        if let Self::Dev(instance) = &self {
            instance.enter_directory()?;
        }
        Ok(self)
    }

    /// Loads the configuration. For `dev`, a host that was just added gets its certificate.
    pub(super) fn load(&mut self) -> Result<Config, TargetError> {
        match self {
            Self::File(file) => Config::load(file).map_err(|error| config_error(file, error)),
            Self::Dev(instance) => Ok(instance.load()?.config),
        }
    }

    /// Loads the configuration with the places of its tables, and contacts no engine.
    pub(super) fn read(&mut self) -> Result<(Config, Places), TargetError> {
        match self {
            Self::File(file) => {
                Config::load_with_places(file).map_err(|error| config_error(file, error))
            }
            Self::Dev(instance) => Ok(instance.read().map(|it| (it.config, it.places))?),
        }
    }
}

/// Returns the working directory and its parents, as relative paths.
fn directories_upward() -> impl Iterator<Item = PathBuf> {
    let depth = std::env::current_dir().map_or(1, |directory| directory.components().count());
    (0..depth).map(|up| "../".repeat(up).into())
}

/// Returns the default state directory of each `dev` that runs in the working directory or above.
fn running_state_dirs() -> impl Iterator<Item = PathBuf> {
    let state_dirs = directories_upward().map(|it| it.join(DEFAULT_STATE_DIR));
    state_dirs.filter(|it| has_related_owner(it) && dev::is_running(it))
}

/// Whether the directory belongs to this user, or to the owner of the working directory, who may be
/// using sudo. Anyone can start a `dev` in a shared parent such as /tmp.
fn has_related_owner(state_dir: &Path) -> bool {
    let owner = |path: &Path| path.metadata().ok().map(|it| it.uid());
    [Some(rustix::process::geteuid().as_raw()), owner(Path::new("."))].contains(&owner(state_dir))
}

fn serves(state_dir: &Path, file: &Path) -> bool {
    let served = Instance::find(state_dir).ok().and_then(|it| it.file().canonicalize().ok());
    served.is_some() && served == file.canonicalize().ok()
}

/// Returns a configuration file that is nearer than the `dev` of `state_dir`, and is not its own.
fn other_project_file(state_dir: &Path) -> Option<PathBuf> {
    directories_upward()
        .take_while(|it| Some(it.as_path()) != state_dir.parent())
        .map(|it| it.join("hsm-proxy.toml"))
        .find(|file| file.exists() && !serves(state_dir, file))
}

fn config_error(file: &Path, error: ConfigError) -> TargetError {
    if file == Path::new(DEFAULT_CONFIG) && !may_have_default_config() {
        return TargetError::NoDefault(error);
    }
    TargetError::Config(error)
}

/// Also true if this user can't enter the file's directory.
fn may_have_default_config() -> bool {
    Path::new(DEFAULT_CONFIG).try_exists().unwrap_or(true)
}
