//! The options of `hsm setup`, and their conversion into a [`Command`].

use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use hsm_certs::DnsName;
use keycore_wire::ClientName;

use super::commands::Command;
use super::commands::provision::ProvisionedMember;
use super::commands::remove_machine::WithoutMajority;
use super::commands::restore::Restore;
use super::host::lock::require_root;
use super::steps::answers::address::Address;
use super::steps::answers::site::is_wildcard;
use super::steps::engine_options::EngineOptions;
use super::steps::engines::device::{NewDevice, Variable};
use super::steps::engines::unseal::AutoUnseal;
use super::steps::key_cluster::machine_file::MachineFile;
use super::steps::remote::Remote;
use super::steps::remote::join_file::JoinFile;
use crate::backup::IdentityFiles;
use crate::connection::Connection;
use crate::error::CliError;
use crate::output::Output;

#[derive(Args)]
#[command(group = ArgGroup::new("new_unseal").args(["unseal", "restore"]).multiple(true))]
#[command(group = ArgGroup::new("backup_key").args(["identity", "shares"]).requires("restore"))]
#[command(group = ArgGroup::new("layout").args(["engines_only", "add_proxy", "remove_proxy", "join"]))]
#[command(group = ArgGroup::new("added").args(["add_proxy", "add_machine"]))]
pub(crate) struct Setup {
    /// File with the answers, in TOML; see docs/setup.md [default: /etc/hsm-proxy/setup.toml; if
    /// there is none, hsm prompts for them]
    #[arg(long, value_name = "FILE")]
    answers: Option<PathBuf>,

    /// Generate the sites' keys in a device: 'pkcs11:token=LABEL?module-path=LIBRARY' (RFC 7512),
    /// tpm, or aws-kms:REGION; see docs/devices.md
    #[arg(long, value_name = "URI")]
    device: Option<String>,

    /// Environment variable for the device's library, without secrets; may be repeated
    #[arg(long, value_name = "NAME=VALUE", requires = "device")]
    device_env: Vec<Variable>,

    /// File with the device's PIN, readable by its owner only; if omitted, hsm prompts for it
    #[arg(long, value_name = "FILE", requires = "device")]
    pin_file: Option<PathBuf>,

    /// Keep the unseal secret of new engines off the disk; see docs/auto-unseal.md
    #[arg(long, value_enum, value_name = "METHOD", requires_if("device", "device"))]
    unseal: Option<AutoUnseal>,

    /// Directory, such as on removable media, for the secret or shares that unseal the engines
    /// without the TPM or device; if omitted, they are shown on the terminal
    #[arg(long, value_name = "DIR", requires = "new_unseal")]
    recovery_dir: Option<PathBuf>,

    /// Restore this backup instead of creating a cluster, and start all sites; see docs/backup.md
    #[arg(long, value_name = "FILE", requires = "backup_key", conflicts_with = "device")]
    restore: Option<PathBuf>,

    /// Tar archive with the saved configuration; files that this machine has are kept
    #[arg(long, value_name = "ARCHIVE", requires = "restore")]
    saved: Option<PathBuf>,

    /// File with the identity that decrypts the backup: AGE-SECRET-KEY-…
    #[arg(long, value_name = "FILE")]
    identity: Option<PathBuf>,

    /// File with a custodian's share of that identity; once for each share
    #[arg(long = "share", value_name = "FILE")]
    shares: Vec<PathBuf>,

    /// Set up a key machine: engines for proxies on other machines; see docs/key-machine.md
    #[arg(long)]
    engines_only: bool,

    /// On a key machine, admit the web machine NAME, and write its join file to --out
    #[arg(long, value_name = "NAME", value_parser = parse_name, requires = "out",
          conflicts_with_all = ["answers", "device", "new_unseal"])]
    add_proxy: Option<DnsName>,

    /// File for --add-proxy or --add-machine, readable by its owner only and never replaced, or -
    /// for standard output
    #[arg(long, value_name = "FILE", requires = "added",
          conflicts_with_all = ["engines_only", "remove_proxy", "remove_machine", "join"])]
    out: Option<PathBuf>,

    /// On a key machine, lock the web machine NAME out of all key machines
    #[arg(long, value_name = "NAME", value_parser = parse_name,
          conflicts_with_all = ["answers", "device", "new_unseal"])]
    remove_proxy: Option<DnsName>,

    /// On a key machine, list the key machines and the web machines
    #[arg(long, group = "layout", conflicts_with_all = ["answers", "device", "new_unseal", "out"])]
    list: bool,

    /// Set up a web machine with a file from --add-proxy, or a key machine with one from
    /// --add-machine
    #[arg(long, value_name = "FILE", conflicts_with_all = ["device", "new_unseal"])]
    join: Option<PathBuf>,

    /// On a key machine, write the join file of a further key machine to --out
    #[arg(long, value_name = "ADDRESS", group = "layout", requires = "out",
          conflicts_with_all = ["answers", "device", "new_unseal"])]
    add_machine: Option<Address>,

    /// On a key machine, remove another key machine from the cluster
    #[arg(long, value_name = "ADDRESS", group = "layout",
          conflicts_with_all = ["answers", "device", "new_unseal"])]
    remove_machine: Option<Address>,

    /// With --remove-machine, continue alone if there is no majority; all other key machines must
    /// be off
    #[arg(long, requires = "remove_machine")]
    force: bool,

    #[command(flatten)]
    member: Option<ProvisionedMember>,
}

impl Setup {
    pub(crate) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        self.command(connection)?.run(connection)
    }

    /// Returns the command that the options select, after the checks that clap can't express.
    fn command(&self, connection: &Connection) -> Result<Command<'_>, CliError> {
        // These commands accept an admin in `--user` and `--password-file`.
        if let Some(backup) = &self.restore {
            reject_other_engines(connection)?;
            return self.restore(backup).map(Command::Restore);
        }
        if let Some(address) = &self.remove_machine {
            reject_other_engines(connection)?;
            let without_majority =
                if self.force { WithoutMajority::Force } else { WithoutMajority::Refuse };
            return Ok(Command::RemoveMachine { address, without_majority });
        }
        let mut join = None;
        if let Some(path) = self.join.as_deref() {
            // Only the file says which kind of machine joins.
            require_root("hsm setup")?;
            let text = JoinFile::read_text(path)?;
            if MachineFile::is_one(&text) {
                if self.answers.is_some() {
                    let problem = "omit --answers: a key machine's join file has all answers";
                    return Err(CliError::Usage(problem.to_owned()));
                }
                reject_other_engines(connection)?;
                return Ok(Command::JoinMachine { path, text });
            }
            join = Some((path, JoinFile::parse(path, &text)?));
        }

        reject_connection_options(connection)?;
        let answers = self.answers.as_deref();
        Ok(match self {
            Self { member: Some(member), .. } => Command::Provision(member),
            Self { add_machine: Some(address), out: Some(out), .. } => {
                Command::AddMachine { address, out }
            }
            Self { add_proxy: Some(name), out: Some(out), .. } => Command::AddProxy { name, out },
            Self { remove_proxy: Some(name), .. } => Command::RemoveProxy { name },
            Self { list: true, .. } => Command::List,
            Self { engines_only: true, .. } => {
                Command::KeyMachine { answers, options: self.engine_options()? }
            }
            _ if join.is_some() || Remote::is_installed() => {
                Command::WebMachine { join, answers, options: self.engine_options()? }
            }
            _ => Command::SingleMachine { answers, options: self.engine_options()? },
        })
    }

    fn engine_options(&self) -> Result<EngineOptions<'_>, CliError> {
        let device = match &self.device {
            Some(uri) => Some(NewDevice::new(uri, &self.device_env, self.pin_file.as_deref())?),
            None => None,
        };
        let recovery_dir = self.recovery_dir.as_deref();
        Ok(EngineOptions { device, unseal: self.unseal, recovery_dir })
    }

    fn restore<'a>(&'a self, backup: &'a Path) -> Result<Restore<'a>, CliError> {
        if self.unseal == Some(AutoUnseal::Device) {
            let problem = "omit --unseal device: a restore unseals as the saved engine.toml says";
            return Err(CliError::Usage(problem.to_owned()));
        }
        if self.answers.is_some() && !self.engines_only {
            let problem = "omit --answers: a restore uses the saved configuration";
            return Err(CliError::Usage(problem.to_owned()));
        }
        Ok(Restore {
            backup,
            saved: self.saved.as_deref(),
            identity: IdentityFiles {
                identity: self.identity.clone(),
                shares: self.shares.clone(),
            },
            options: self.engine_options()?,
            is_key_machine: self.engines_only,
            answers: self.answers.as_deref(),
        })
    }
}

/// Rejects the global connection options, which would otherwise be silently ignored.
fn reject_connection_options(connection: &Connection) -> Result<(), CliError> {
    if connection.has_engine_option()
        || connection.user.is_some()
        || connection.uses_peer_login()
        || connection.configured_password()?.is_some()
    {
        return Err(CliError::Usage(
            "hsm setup accepts no --engine, --user, --peer or password: it sets up this machine, \
             and the admin is set in the answers"
                .to_owned(),
        ));
    }
    Ok(())
}

fn reject_other_engines(connection: &Connection) -> Result<(), CliError> {
    if connection.has_engine_option() || connection.uses_peer_login() {
        let problem = "hsm setup accepts no --engine or --peer: it sets up this machine";
        return Err(CliError::Usage(problem.to_owned()));
    }
    Ok(())
}

/// Parses the name of a web machine, which becomes that of a certificate's subject.
fn parse_name(text: &str) -> Result<DnsName, &'static str> {
    match text.parse::<DnsName>() {
        Ok(name) if !is_wildcard(&name) && text.len() <= ClientName::MAX => Ok(name),
        _ => Err("expected a host name of up to 64 characters, such as web1"),
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Arguments {
        #[command(flatten)]
        connection: Connection,
        #[command(flatten)]
        setup: Setup,
    }

    /// Returns the name of the selected command, or the message of the error.
    fn select(options: &str) -> String {
        let words = std::iter::once("setup").chain(options.split(' '));
        let Arguments { connection, setup } = Arguments::try_parse_from(words).unwrap();
        let name = match setup.command(&connection) {
            Err(error) => return error.text(),
            Ok(Command::SingleMachine { .. } | Command::WebMachine { .. }) => "site",
            Ok(Command::KeyMachine { .. }) => "key machine",
            Ok(Command::Restore(restore)) if restore.is_key_machine => "restore key machine",
            Ok(Command::Restore(_)) => "restore",
            Ok(Command::AddProxy { .. }) => "add proxy",
            Ok(Command::RemoveProxy { .. }) => "remove proxy",
            Ok(Command::List) => "list",
            Ok(Command::AddMachine { .. }) => "add machine",
            Ok(Command::JoinMachine { .. }) => "join machine",
            Ok(Command::RemoveMachine { without_majority: WithoutMajority::Force, .. }) => "force",
            Ok(Command::RemoveMachine { .. }) => "remove machine",
            Ok(Command::Provision(_)) => "provision",
        };
        name.to_owned()
    }

    #[test]
    fn the_options_select_one_command() {
        for (options, expected) in [
            ("--answers a --device tpm", "site"),
            ("--engines-only --device tpm", "key machine"),
            ("--restore b --identity i --user root", "restore"),
            ("--restore b --identity i --engines-only --answers a", "restore key machine"),
            ("--add-proxy web1 --out f", "add proxy"),
            ("--remove-proxy web1", "remove proxy"),
            ("--list", "list"),
            ("--add-machine b --out f", "add machine"),
            ("--remove-machine b --user root", "remove machine"),
            ("--remove-machine b --force", "force"),
            ("--member a --member-peers b --member-certificates c", "provision"),
        ] {
            assert_eq!(select(options), expected, "{options}");
        }
    }

    #[test]
    fn options_that_would_be_ignored_are_rejected() {
        for (options, expected) in [
            ("--list --user root", "accepts no --engine, --user"),
            ("--engines-only --device other", "a device is"),
            ("--remove-machine b --engine /a.sock", "accepts no --engine or --peer"),
            ("--restore b --identity i --engine /a.sock", "accepts no --engine or --peer"),
            ("--restore b --identity i --answers a", "omit --answers"),
            ("--restore b --identity i --unseal device", "omit --unseal device"),
        ] {
            let message = select(options);
            assert!(message.contains(expected), "{options}: {message}");
        }
    }
}
