//! `hsm setup`: configures the installed programs to serve a first site. See `docs/setup.md`.
//!
//! The steps are idempotent and record no progress. Each inspects the machine and creates what is
//! missing, so a run can complete an interrupted or partly manual setup.

use std::fs::File;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use clap::{ArgGroup, Args};
use hsm_certs::DnsName;
use keycore_wire::DeviceName;

use crate::account::Account;
use crate::backup::IdentityFiles;
use crate::connection::Connection;
use crate::error::CliError;
use crate::output::Output;

mod access_log;
mod account;
mod anchor;
mod anchor_replacement;
mod answers;
mod backups;
mod certificate;
mod client_directory;
mod clients;
mod cluster;
mod context;
mod device;
mod device_commands;
mod diagnostics;
mod dns_helper;
mod draft;
mod engines;
mod files;
mod handshake;
mod interview;
mod join;
mod join_file;
mod key_answers;
mod key_cluster;
mod key_machine;
mod link;
mod listing;
mod loopback;
mod network;
mod nginx;
mod ports;
mod program;
mod proxy;
mod recovery;
mod restore;
mod saved;
mod service;
mod trust;
mod units;
mod unseal;
mod web_server;

pub(crate) use device_commands::{AddDevice, CheckDevice, WrapUnseal};

use anchor::Anchor;
use answers::{Answers, NO_IMPORT_INTO_DEVICE, SAVED_ANSWERS, Source, UnsealAnswer};
use clients::Clients;
use cluster::{Cluster, Location};
use context::Context;
use device::{NewDevice, Variable};
use engines::{Requirements, Settings};
use join::Remote;
use join_file::JoinFile;
use key_answers::{KeyAnswers, SAVED_KEY_ANSWERS};
use key_cluster::{KeyCluster, MachineFile, ProvisionedMember, WithoutMajority};
use key_machine::KeyMachine;
use link::Link;
use proxy::Proxy;
use restore::Restore;
use service::{PROXY_CONFIGURATION, Service};
use trust::Owners;
use unseal::AutoUnseal;
use web_server::WebServer;

const LOCK: &str = "/run/hsm-setup.lock";

/// The name of the device of `--device`.
const DEVICE_NAME: &str = "main";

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
    #[arg(long, value_name = "NAME", value_parser = clients::parse_name, requires = "out",
          conflicts_with_all = ["answers", "device", "new_unseal"])]
    add_proxy: Option<DnsName>,

    /// File for --add-proxy or --add-machine, readable by its owner only and never replaced, or -
    /// for standard output
    #[arg(long, value_name = "FILE", requires = "added",
          conflicts_with_all = ["engines_only", "remove_proxy", "remove_machine", "join"])]
    out: Option<PathBuf>,

    /// On a key machine, lock the web machine NAME out of all key machines
    #[arg(long, value_name = "NAME", value_parser = clients::parse_name,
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
    add_machine: Option<key_answers::Address>,

    /// On a key machine, remove another key machine from the cluster
    #[arg(long, value_name = "ADDRESS", group = "layout",
          conflicts_with_all = ["answers", "device", "new_unseal"])]
    remove_machine: Option<key_answers::Address>,

    /// With --remove-machine, continue alone if there is no majority; all other key machines must
    /// be off
    #[arg(long, requires = "remove_machine")]
    force: bool,

    #[command(flatten)]
    member: Option<ProvisionedMember>,
}

impl Setup {
    pub(crate) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        if let Some(backup) = &self.restore {
            return self.restore(backup, connection);
        }
        let context = &Context::new(connection.timeout());
        let key_cluster = KeyCluster { connection, context };
        if let Some(address) = &self.remove_machine {
            let _lock = begin_with_admin(connection)?;
            let action = if self.force { WithoutMajority::Force } else { WithoutMajority::Refuse };
            return key_cluster.remove(address, action);
        }
        let mut join_file = None;
        if let Some(path) = &self.join {
            require_root("hsm setup")?;
            let text = JoinFile::read_text(path)?;
            if MachineFile::is_one(&text) {
                if self.answers.is_some() {
                    let problem = "omit --answers: a key machine's join file has all answers";
                    return Err(CliError::Usage(problem.to_owned()));
                }
                let _lock = begin_with_admin(connection)?;
                check_may_hold_keys()?;
                return key_cluster.join(path, &MachineFile::parse(path, &text)?);
            }
            join_file = Some(JoinFile::parse(path, &text)?);
        }
        reject_connection_options(connection)?;
        if let Some(member) = &self.member {
            let _lock = begin("hsm setup")?;
            return key_cluster.provision(member);
        }
        if let (Some(address), Some(out)) = (&self.add_machine, &self.out) {
            let _lock = begin("hsm setup")?;
            return key_cluster.add(address, out);
        }
        let new_device = self.device.as_deref();
        let new_device = new_device
            .map(|uri| NewDevice::new(uri, &self.device_env, self.pin_file.as_deref()))
            .transpose()?;
        if self.list {
            require_root("hsm setup")?;
            return on_key_machine(context, listing::run);
        }
        let _lock = begin("hsm setup")?;
        if let Some(name) = self.add_proxy.as_ref().or(self.remove_proxy.as_ref()) {
            on_key_machine(context, |settings, anchor| {
                if let Some(directory) = &settings.allow_clients
                    && self.remove_proxy.is_some()
                    && !files::exists(SAVED_KEY_ANSWERS.as_ref())
                {
                    match clients::are_recorded(settings, context) {
                        Ok(true) => {}
                        Ok(false) => {
                            return client_directory::remove(directory, name, settings, context);
                        }
                        Err(cause) => {
                            return client_directory::remove_offline(
                                directory, name, &cause, context,
                            );
                        }
                    }
                }
                let clients = Clients::open(settings, anchor)?;
                match &self.out {
                    Some(out) => clients.add(name, out),
                    None => clients.remove(name),
                }
            })
        } else if self.engines_only {
            self.key_machine(new_device, context)
        } else if self.join.is_some() || Remote::is_installed() {
            self.web_machine(join_file.as_ref(), context)
        } else {
            self.single_machine(new_device, context)
        }
    }

    fn single_machine(
        &self,
        new_device: Option<NewDevice>,
        context: &Context,
    ) -> Result<Output, CliError> {
        let engine_program = program::find("hsm-engine")?;
        let proxy_program = program::find("hsm-proxy")?;
        let device_name = self.device_name(PROXY_CONFIGURATION)?;
        let recovery_dir = self.recovery_dir.as_deref();
        let engine_settings = Settings::read()?;
        let offers_tpm = self.check_unseal(&engine_settings)?;
        let engines = interview::Engines::Local { has_device: device_name.is_some(), offers_tpm };
        let answers = self.answers(&proxy_program, engines, context)?;
        let unseal = self.unseal(answers.unseal, &engine_settings, context)?;

        // Find mistakes in the answers before creating anything or prompting for passwords.
        let mut proxy = Proxy::plan(&proxy_program, &answers, None, context)?;
        cluster::check_admin_name(&answers, proxy.user())?;
        let needs_import =
            answers.certificate_files().iter().any(|site| !files::exists(&site.copy));
        if device_name.is_some() && needs_import {
            return Err(CliError::setup(CliError::USAGE, NO_IMPORT_INTO_DEVICE, answers.advice()));
        }
        certificate::check_files(&answers)?;
        let web_server =
            answers.web_server.map(|kind| WebServer::plan(kind, proxy.user())).transpose()?;

        let (engine_account, proxy_account) = ensure_accounts(&answers, context)?;
        let engine_service = Service::engine(engine_program, &engine_account);
        let proxy_service = Service::proxy(proxy_program, &proxy_account);

        let link =
            device_name.map(|name| Link::prepare(name, &engine_account, context)).transpose()?;
        if let Some(link) = &link {
            let sockets = engine_settings.socket_dir.as_deref();
            let rate =
                new_device.map(|device| device.ensure(link, sockets, context)).transpose()?;
            proxy.limit_clients(rate.flatten(), context);
        }
        let link = link.as_ref();
        let requirements = Requirements {
            proxy: Some(&proxy_account),
            web_server: web_server.as_ref().map(|server| &server.account),
            link,
            unseal,
            recovery_dir,
            backup_recipient: answers.backup_recipient,
        };
        let sockets = engines::ensure(&engine_service, &requirements, context)?;
        proxy.use_sockets(&sockets);
        let location = Location::Local { sockets: &sockets, proxy_account: Some(&proxy_account) };
        let cluster = Cluster { location, proxy_user: proxy.user(), link, context };
        cluster.await_device()?;
        let ca_password = cluster.ensure(&proxy_account, &answers)?;
        certificate::ensure(&cluster, &proxy_account, &answers, ca_password, context)?;
        let url = proxy.ensure(&proxy_service, context)?;
        match web_server {
            Some(server) => {
                server.ensure(&answers.hosts[0], proxy.user(), &engine_account, context)
            }
            None => Ok(finish_site(&answers, &proxy, &url, context)),
        }
    }

    fn key_machine(
        &self,
        new_device: Option<NewDevice>,
        context: &Context,
    ) -> Result<Output, CliError> {
        check_may_hold_keys()?;
        let program = program::find("hsm-engine")?;
        let device_name = self.device_name(anchor::FILE)?;
        let settings = Settings::read()?;
        // A machine that was added by hand to a key machine's cluster may become its equal.
        if let Err(refusal) = network::check_has_no_other_clients(&settings)
            && !clients::are_recorded(&settings, context)?
        {
            return Err(refusal);
        }
        let offers_tpm = self.check_unseal(&settings)?;
        let answers = KeyAnswers::obtain(self.answers.as_deref(), offers_tpm, context)?;
        let unseal = self.unseal(answers.unseal, &settings, context)?;

        let engine_account = &Account::ensure("hsm-engine", None, context)?;
        let service = Service::engine(program, engine_account);
        let link =
            device_name.map(|name| Link::prepare(name, engine_account, context)).transpose()?;
        let link = link.as_ref();
        if let (Some(link), Some(device)) = (link, new_device) {
            device.ensure(link, settings.socket_dir.as_deref(), context)?;
            context.warn(format_args!(
                "one client can use up the device unless each proxy limits it: see docs/devices.md"
            ));
        }
        let recovery_dir = self.recovery_dir.as_deref();
        let requirements = Requirements {
            proxy: None,
            web_server: None,
            link,
            unseal,
            recovery_dir,
            backup_recipient: answers.backup_recipient,
        };
        let sockets = &engines::ensure(&service, &requirements, context)?;
        let location = Location::Local { sockets, proxy_account: None };
        let proxy_user = &key_machine::proxy_user(sockets, context)?;
        let cluster = &Cluster { location, proxy_user, link, context };
        cluster.await_device()?;
        let anchor = &Anchor { engine_account, sockets, context };
        let machine = KeyMachine { cluster, anchor, answers: &answers };
        machine.ensure(None)?;
        let settings = Settings::read()?;
        let clients = Clients::open(&settings, anchor)?;
        clients.ensure_recorded()?;
        clients.warn_of_unconfirmed()?;
        let listening = key_machine::await_ports(&service, &answers, cluster)?;
        // Last, because it records that a run has completed.
        anchor_replacement::advance(&machine, &clients);
        let next = "For each web machine, run hsm setup --add-proxy NAME --out NAME.join";
        clients.finish(&format!("{listening}. {next}"))
    }

    fn web_machine(&self, file: Option<&JoinFile>, context: &Context) -> Result<Output, CliError> {
        if self.device.is_some() || self.unseal.is_some() {
            let problem = "--device and --unseal are for the key machine that this one has joined";
            return Err(CliError::Usage(problem.to_owned()));
        }
        let program = program::find("hsm-proxy")?;
        let remote = &match self.join.as_deref().zip(file) {
            Some((path, file)) => Remote::from_join_file(path, file, context)?,
            None => Remote::from_installed(context)?,
        };
        let answers = self.answers(&program, interview::Engines::Remote, context)?;
        if answers.web_server.is_some() {
            let problem = "`web-server` needs engines on this machine";
            return Err(CliError::setup(CliError::USAGE, problem, answers.advice()));
        }
        if let Some(file) = answers.admin_password_file.as_ref().filter(|it| it.exists()) {
            context.warn(format_args!(
                "move {} off this machine, which needs no admin",
                file.display()
            ));
        }
        let proxy = Proxy::plan(&program, &answers, Some(remote), context)?;
        certificate::check_files(&answers)?;
        let location = Location::Remote(remote);
        let cluster = Cluster { location, proxy_user: &remote.user, link: None, context };
        cluster.check_has_ca(&answers)?;
        if proxy.uses_other_engines(remote) {
            remote.check_replaces_local_engines(context)?;
        }

        // The proxy's unit names the engines' group.
        let (_, account) = ensure_accounts(&answers, context)?;
        if let Some(file) = file {
            join::install(file, &account, context)?;
        }
        if proxy.uses_other_engines(remote) {
            return Err(proxy.missing_table());
        }
        join::disable_local_engines(context)?;
        remote.warn_of_unused_password(context);
        certificate::ensure(&cluster, &account, &answers, None, context)?;
        let url = proxy.ensure(&Service::proxy(program, &account), context)?;
        remote.confirm_certificate(context)?;
        if let Some(path) = self.join.as_deref().filter(|it| !files::is_inherited_descriptor(it)) {
            context.warn(format_args!("delete {} here and on the key machine", path.display()));
        }
        Ok(finish_site(&answers, &proxy, &url, context))
    }

    fn restore(&self, backup: &Path, connection: &Connection) -> Result<Output, CliError> {
        reject_other_engines(connection)?;
        if self.unseal == Some(AutoUnseal::Device) {
            let problem = "omit --unseal device: a restore unseals as the saved engine.toml says";
            return Err(CliError::Usage(problem.to_owned()));
        }
        if self.answers.is_some() && !self.engines_only {
            let problem = "omit --answers: a restore uses the saved configuration";
            return Err(CliError::Usage(problem.to_owned()));
        }
        let _lock = begin("hsm setup")?;
        if self.engines_only {
            check_may_hold_keys()?;
        }
        let context = &Context::new(connection.timeout());
        let answers = self.answers.as_deref().map(KeyAnswers::read).transpose()?;
        let unseal = self.unseal(answers.and_then(|it| it.unseal), &Settings::read()?, context)?;
        let restore = Restore {
            backup,
            saved: self.saved.as_deref(),
            identity: &IdentityFiles {
                identity: self.identity.clone(),
                shares: self.shares.clone(),
            },
            unseal,
            recovery_dir: self.recovery_dir.as_deref(),
            is_key_machine: self.engines_only,
            answers: self.answers.as_deref(),
        };
        restore.run(connection, context)
    }

    /// Checks `--unseal`, and returns whether the interview offers the TPM instead.
    fn check_unseal(&self, settings: &Settings) -> Result<bool, CliError> {
        let recovery_dir = self.recovery_dir.as_deref();
        if let Some(method) = self.unseal {
            return settings.check_unseal(method, recovery_dir).map(|()| false);
        }
        Ok(unseal::has_tpm()
            && !settings.has_store()
            && settings.check_unseal(AutoUnseal::Tpm, recovery_dir).is_ok())
    }

    /// Returns the method of `--unseal`, or else that of the answers if the engines are new.
    fn unseal(
        &self,
        answer: Option<UnsealAnswer>,
        settings: &Settings,
        context: &Context,
    ) -> Result<Option<AutoUnseal>, CliError> {
        if answer.is_none() || self.unseal.is_some() {
            return Ok(self.unseal);
        }
        if settings.has_store() {
            unseal::warn_without_tpm(context);
            return Ok(None);
        }
        if !unseal::has_tpm_credential() && !std::io::stderr().is_terminal() {
            let problem = "there is no terminal to show the recovery secret on: add --unseal tpm \
                           --recovery-dir DIR";
            return Err(CliError::Usage(problem.to_owned()));
        }
        settings.check_unseal(AutoUnseal::Tpm, None).map(|()| Some(AutoUnseal::Tpm))
    }

    /// Returns the device for the sites' keys, if there is one. Setup creates `later_file` after it
    /// has bound the proxy's user to that device.
    fn device_name(&self, later_file: &str) -> Result<Option<DeviceName>, CliError> {
        let name = DEVICE_NAME.parse().expect("a valid name");
        // Completing an interrupted run without the option must not create a software key.
        let is_resumed = Link::is_configured(&name) && !files::exists(later_file.as_ref());
        if self.device.is_none() && !is_resumed {
            return Ok(None);
        }
        Link::find_program().map(|_| Some(name))
    }

    fn answers(
        &self,
        proxy: &Path,
        engines: interview::Engines,
        context: &Context,
    ) -> Result<Answers, CliError> {
        if let Some(path) = &self.answers {
            return Answers::read(path, proxy);
        }
        let path = Path::new(SAVED_ANSWERS);
        files::ensure(path, files::PUBLIC, context, || interview::run(proxy, engines))?;
        Answers::read(path, proxy)
    }
}

/// Runs a command that needs the engines of a key machine.
fn on_key_machine(
    context: &Context,
    command: impl FnOnce(&Settings, &Anchor<'_>) -> Result<Output, CliError>,
) -> Result<Output, CliError> {
    let settings = Settings::read()?;
    let Some(engine_account) = &Account::find("hsm-engine") else {
        return Err(clients::not_a_key_machine("it has no user hsm-engine"));
    };
    command(&settings, &Anchor { engine_account, sockets: settings.sockets(), context })
}

/// Returns the system users of the engines and of the proxy.
fn ensure_accounts(answers: &Answers, context: &Context) -> Result<(Account, Account), CliError> {
    let engine = Account::ensure("hsm-engine", None, context)?;
    let proxy = Account::ensure("hsm-proxy", Some(&engine), context)?;
    if let Source::Nginx(import) = &answers.source {
        import.check_readable(&proxy)?;
    }
    Ok((engine, proxy))
}

fn finish_site(answers: &Answers, proxy: &Proxy<'_>, url: &str, context: &Context) -> Output {
    if let Source::Nginx(import) = &answers.source {
        import.report_remaining_steps(proxy.listen(), context);
    }
    loopback::warn(&answers.to, context);
    context.finish(url)
}

fn check_may_hold_keys() -> Result<(), CliError> {
    if Remote::is_installed() {
        let problem = "this machine has joined a key machine, and must not hold keys itself";
        return Err(CliError::setup(CliError::REFUSED, problem, "use another machine"));
    }
    Ok(())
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

/// Like [`begin`], for a command that accepts an admin in `--user` and `--password-file`.
fn begin_with_admin(connection: &Connection) -> Result<File, CliError> {
    reject_other_engines(connection)?;
    begin("hsm setup")
}

fn require_root(command: &str) -> Result<(), CliError> {
    if rustix::process::geteuid().is_root() {
        return Ok(());
    }
    Err(CliError::setup(
        CliError::PERMISSION,
        format!("{command} uses system users and files in /etc, which requires root"),
        "run it with sudo; to try the proxy without root, use hsm-proxy dev",
    ))
}

/// Prepares a command that changes this machine. Other such commands are excluded until the
/// returned file is closed.
fn begin(command: &str) -> Result<File, CliError> {
    require_root(command)?;
    // The services' users must be able to read what root writes.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    let file = Owners::operators().open_append(Path::new(LOCK), files::PRIVATE)?;
    file.try_lock().map_err(|error| {
        CliError::setup(
            CliError::TEMPORARY,
            format!("can't lock {LOCK}: {error}"),
            "wait until the other hsm setup has finished",
        )
    })?;
    Ok(file)
}
