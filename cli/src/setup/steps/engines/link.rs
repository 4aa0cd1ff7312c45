//! The `hsm-device-link` of one device: its files, its service and its subcommands.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};

use keycore_wire::{ClusterId, DeviceName, Secret};

use crate::account::Account;
use crate::error::CliError;
use crate::file;
use crate::setup::context::Context;
use crate::setup::host::files;
use crate::setup::host::program::{self, command, output_with_input};
use crate::setup::host::service::Service;
use crate::setup::host::trust::Kind;

/// The name of the program, and of the user that all links run as.
pub(crate) const PROGRAM: &str = "hsm-device-link";

pub(crate) const CONFIGURATION_DIRECTORY: &str = "/etc/hsm-device-link";
pub(crate) const STATE_DIRECTORY: &str = "/var/lib/hsm-device-link";

/// The link of a device on this machine. It need not be configured yet.
pub(crate) struct Link {
    pub(crate) name: DeviceName,
    pub(crate) account: Account,
    program: PathBuf,
}

impl Link {
    /// Finds the executable.
    pub(crate) fn find_program() -> Result<PathBuf, CliError> {
        program::find(PROGRAM)
    }

    /// Creates the link's user and state directory, if they are missing.
    pub(crate) fn prepare(
        name: DeviceName,
        engine_account: &Account,
        context: &Context,
    ) -> Result<Self, CliError> {
        let program = Self::find_program()?;
        let account = Account::ensure(PROGRAM, Some(engine_account), context)?;
        account.ensure_directory(Path::new(STATE_DIRECTORY), 0o700)?;
        Ok(Self { name, account, program })
    }

    /// Returns the link of a device that is already configured.
    pub(crate) fn open(name: &DeviceName) -> Result<Self, CliError> {
        let missing = |problem: String| {
            let advice = format!("add the device first: hsm device add {name} URI");
            CliError::setup(CliError::READ, problem, advice)
        };
        let configuration = file_of(name, "toml");
        if !files::exists(&configuration) {
            let path = configuration.display();
            return Err(missing(format!("this machine has no device {name}: {path} is missing")));
        }
        files::trusted(&configuration, Kind::File)?;
        let account = Account::find(PROGRAM)
            .ok_or_else(|| missing(format!("there is no system user {PROGRAM}")))?;
        Ok(Self { name: name.clone(), account, program: Self::find_program()? })
    }

    /// Returns whether this machine has a configuration for the device.
    pub(crate) fn is_configured(name: &DeviceName) -> bool {
        files::exists(&file_of(name, "toml"))
    }

    pub(crate) fn configuration(&self) -> PathBuf {
        self.file("toml")
    }

    /// Returns the file with the wrapped unseal secret, at the link's default path.
    pub(crate) fn unseal_file(&self) -> PathBuf {
        self.file("unseal")
    }

    /// Returns the path of a file next to the configuration.
    pub(crate) fn file(&self, extension: &str) -> PathBuf {
        file_of(&self.name, extension)
    }

    /// Returns the table that admits this link in `engine.toml`.
    pub(crate) fn engine_table(&self) -> String {
        let Self { name, account, .. } = self;
        format!("[[device]]\nname = \"{name}\"\nlink-uid = {} # {PROGRAM}\n", account.uid)
    }

    pub(crate) fn service(&self) -> Service<'_> {
        Service::device_link(self.program.clone(), &self.account, &self.name, self.configuration())
    }

    /// Starts the service unless it is running. It needs neither the engines nor the device yet.
    pub(crate) fn ensure_running(&self, context: &Context) -> Result<(), CliError> {
        let service = self.service();
        let probe = || if service.is_started() { Ok(()) } else { Err("it is not running") };
        service.ensure(service.is_started(), context, probe)
    }

    /// Returns the command for a subcommand of the link.
    ///
    /// The subcommand loads the vendor's library, so it runs as the link's user, and in a new
    /// session without access to root's terminal.
    pub(crate) fn command(&self, subcommand: &str, configuration: &Path) -> Command {
        let mut link = command("setsid");
        link.arg("--wait").args(self.account.setpriv_arguments());
        link.arg(&self.program).args([subcommand, "--config"]).arg(configuration);
        link
    }

    /// Has the device wrap the unseal secret or shares, and returns the content of an unseal file.
    /// The link has already unwrapped it once.
    pub(crate) fn wrap_unseal(
        &self,
        cluster: ClusterId,
        key: Option<&str>,
        parts: &[Secret],
    ) -> Result<Vec<u8>, CliError> {
        let mut wrap = self.command("wrap-unseal", &self.configuration());
        wrap.arg(format!("--cluster={cluster}")).args(key.map(|key| format!("--key={key}")));
        // The secret may contain any byte, so each part is a line in hexadecimal.
        let length = parts.iter().map(|part| 2 * part.expose().len() + 1).sum();
        let mut input = zeroize::Zeroizing::new(String::with_capacity(length));
        for part in parts {
            data_encoding::HEXLOWER.encode_append(part.expose(), &mut input);
            input.push('\n');
        }
        let output = output_with_input(&mut wrap, input.as_bytes())?;
        if output.status.success() {
            return Ok(output.stdout);
        }
        Err(CliError::setup(
            CliError::REFUSED,
            format!("device {} can't wrap the unseal secret:\n{}", self.name, messages(&output)),
            "see docs/auto-unseal.md for the keys that it can use",
        ))
    }

    /// Gives the unseal file, if there is one, a second name that survives its replacement.
    /// Earlier copies are kept too, since only one of them may work.
    pub(crate) fn keep_unseal_file(&self) -> Result<Option<PathBuf>, CliError> {
        let path = self.unseal_file();
        if !files::exists(&path) {
            return Ok(None);
        }
        self.account.owners().check(&path, Kind::File)?;
        let mut names = (1..=u16::MAX).map(|number| self.file(&format!("unseal.old-{number}")));
        let copy = names.find(|name| !files::exists(name)).unwrap_or_else(|| path.clone());
        std::fs::hard_link(&path, &copy).map_err(files::unwritable(&copy))?;
        Ok(Some(copy))
    }

    /// Saves the result of [`Self::wrap_unseal`]. A running link finds it by itself.
    pub(crate) fn save_unseal_file(&self, content: &[u8]) -> Result<(), CliError> {
        let path = self.unseal_file();
        self.account.owners().check(&path, Kind::File)?;
        // Replace the file only when the link can read the new one.
        let draft = self.file("unseal.new");
        self.account.owners().check(&draft, Kind::File)?;
        file::write(&draft, content, files::PRIVATE, true)?;
        self.account.chown_from_root(&draft, Kind::Secret)?;
        files::rename(&draft, &path)
    }
}

pub(crate) fn file_of(name: &DeviceName, extension: &str) -> PathBuf {
    Path::new(CONFIGURATION_DIRECTORY).join(format!("{name}.{extension}"))
}

/// Returns what a subcommand wrote to standard error. Vendors' libraries write there too.
pub(crate) fn messages(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stderr);
    text.lines().map(keycore_files::printable).collect::<Vec<_>>().join("\n")
}
