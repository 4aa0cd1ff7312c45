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
use zeroize::Zeroizing;

use crate::account::Account;
use crate::backup::IdentityFiles;
use crate::connection::Connection;
use crate::error::CliError;
use crate::output::Output;

mod commands;
mod context;
mod host;
mod steps;

pub(crate) use commands::device::{AddDevice, CheckDevice, WrapUnseal};

use commands::provision::{self, ProvisionedMember};
use commands::remove_machine::{self, WithoutMajority};
use commands::restore::Restore;
use commands::{add_machine, join_machine, list};
use context::Context;
use host::service::{PROXY_CONFIGURATION, Service};
use host::trust::Owners;
use host::{files, program};
use steps::anchor_replacement;
use steps::answers::interview;
use steps::answers::key_machine::{self, Address, KeyAnswers, SAVED_KEY_ANSWERS};
use steps::answers::site::{Answers, NO_IMPORT_INTO_DEVICE, SAVED_ANSWERS, Source, UnsealAnswer};
use steps::cluster::{self, Cluster, Location};
use steps::engines::device::{NewDevice, Variable};
use steps::engines::link::Link;
use steps::engines::unseal::{self, AutoUnseal};
use steps::engines::{self, Requirements, Settings, network};
use steps::key_cluster::machine_file::MachineFile;
use steps::key_machine::anchor::{self, Anchor};
use steps::key_machine::clients::{self, Clients};
use steps::key_machine::{KeyMachine, client_directory};
use steps::proxy::web_server::WebServer;
use steps::proxy::{Proxy, certificate, loopback};
use steps::remote::join_file::JoinFile;
use steps::remote::{self, Remote};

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

/// A command of `hsm setup`. `answers` is the file of `--answers`.
enum Command<'a> {
    /// No option: engines and a proxy on one machine.
    SingleMachine { answers: Option<&'a Path>, options: EngineOptions<'a> },
    /// `--engines-only`
    KeyMachine { answers: Option<&'a Path>, options: EngineOptions<'a> },
    /// `--join` with a file from `--add-proxy`, or no option on a machine that has joined.
    WebMachine {
        join: Option<(&'a Path, JoinFile)>,
        answers: Option<&'a Path>,
        options: EngineOptions<'a>,
    },
    /// `--restore`
    Restore(Restore<'a>),
    /// `--add-proxy`
    AddProxy { name: &'a DnsName, out: &'a Path },
    /// `--remove-proxy`
    RemoveProxy { name: &'a DnsName },
    /// `--list`
    List,
    /// `--add-machine`
    AddMachine { address: &'a Address, out: &'a Path },
    /// `--join` with a file from `--add-machine`, whose content is `text`.
    JoinMachine { path: &'a Path, text: Zeroizing<String> },
    /// `--remove-machine`
    RemoveMachine { address: &'a Address, without_majority: WithoutMajority },
    /// The hidden option `--member`
    Provision(&'a ProvisionedMember),
}

impl Command<'_> {
    fn run(self, connection: &Connection) -> Result<Output, CliError> {
        require_root("hsm setup")?;
        let _lock = match self {
            // It changes nothing, and so may run beside another command.
            Self::List => None,
            _ => Some(begin("hsm setup")?),
        };
        let context = &Context::new(connection.timeout());
        match self {
            Self::SingleMachine { answers, options } => single_machine(answers, &options, context),
            Self::KeyMachine { answers, options } => key_machine(answers, &options, context),
            Self::WebMachine { join, answers, options } => {
                web_machine(join.as_ref(), answers, &options, context)
            }
            Self::Restore(restore) => restore.run(connection, context),
            Self::AddProxy { name, out } => add_proxy(name, out, context),
            Self::RemoveProxy { name } => remove_proxy(name, context),
            Self::List => list::run(context),
            Self::AddMachine { address, out } => add_machine::run(address, out, context),
            Self::JoinMachine { path, text } => join_machine::run(path, &text, connection, context),
            Self::RemoveMachine { address, without_majority } => {
                remove_machine::run(address, without_majority, connection, context)
            }
            Self::Provision(member) => provision::run(member, context),
        }
    }
}

/// The options for the engines of this machine.
struct EngineOptions<'a> {
    device: Option<NewDevice>,
    unseal: Option<AutoUnseal>,
    recovery_dir: Option<&'a Path>,
}

impl EngineOptions<'_> {
    /// Checks `--unseal`, and returns whether the interview offers the TPM instead.
    fn check_unseal(&self, settings: &Settings) -> Result<bool, CliError> {
        if let Some(method) = self.unseal {
            return settings.check_unseal(method, self.recovery_dir).map(|()| false);
        }
        Ok(unseal::has_tpm()
            && !settings.has_store()
            && settings.check_unseal(AutoUnseal::Tpm, self.recovery_dir).is_ok())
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
}

fn single_machine(
    answers_file: Option<&Path>,
    options: &EngineOptions<'_>,
    context: &Context,
) -> Result<Output, CliError> {
    let engine_program = program::find("hsm-engine")?;
    let proxy_program = program::find("hsm-proxy")?;
    let device_name = options.device_name(PROXY_CONFIGURATION)?;
    let recovery_dir = options.recovery_dir;
    let engine_settings = Settings::read()?;
    let offers_tpm = options.check_unseal(&engine_settings)?;
    let engines = interview::Engines::Local { has_device: device_name.is_some(), offers_tpm };
    let answers = obtain_answers(answers_file, &proxy_program, engines, context)?;
    let unseal = options.unseal(answers.unseal, &engine_settings, context)?;

    // Find mistakes in the answers before creating anything or prompting for passwords.
    let mut proxy = Proxy::plan(&proxy_program, &answers, None, context)?;
    cluster::check_admin_name(&answers, proxy.user())?;
    let needs_import = answers.certificate_files().iter().any(|site| !files::exists(&site.copy));
    if device_name.is_some() && needs_import {
        return Err(CliError::setup(CliError::USAGE, NO_IMPORT_INTO_DEVICE, answers.advice()));
    }
    certificate::check_files(&answers)?;
    let web_server =
        answers.web_server.map(|kind| WebServer::plan(kind, proxy.user())).transpose()?;

    let (engine_account, proxy_account) = ensure_accounts(&answers, context)?;
    let engine_service = Service::engine(engine_program, &engine_account);
    let proxy_service = Service::proxy(proxy_program, &proxy_account);

    let link = device_name.map(|name| Link::prepare(name, &engine_account, context)).transpose()?;
    if let Some(link) = &link {
        let sockets = engine_settings.socket_dir.as_deref();
        let device = options.device.as_ref();
        let rate = device.map(|device| device.ensure(link, sockets, context)).transpose()?;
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
        Some(server) => server.ensure(&answers.hosts[0], proxy.user(), &engine_account, context),
        None => Ok(finish_site(&answers, &proxy, &url, context)),
    }
}

fn key_machine(
    answers_file: Option<&Path>,
    options: &EngineOptions<'_>,
    context: &Context,
) -> Result<Output, CliError> {
    check_may_hold_keys()?;
    let program = program::find("hsm-engine")?;
    let device_name = options.device_name(anchor::FILE)?;
    let settings = Settings::read()?;
    // A machine that was added by hand to a key machine's cluster may become its equal.
    if let Err(refusal) = network::check_has_no_other_clients(&settings)
        && !clients::are_recorded(&settings, context)?
    {
        return Err(refusal);
    }
    let offers_tpm = options.check_unseal(&settings)?;
    let answers = KeyAnswers::obtain(answers_file, offers_tpm, context)?;
    let unseal = options.unseal(answers.unseal, &settings, context)?;

    let engine_account = &Account::ensure("hsm-engine", None, context)?;
    let service = Service::engine(program, engine_account);
    let link = device_name.map(|name| Link::prepare(name, engine_account, context)).transpose()?;
    let link = link.as_ref();
    if let (Some(link), Some(device)) = (link, &options.device) {
        device.ensure(link, settings.socket_dir.as_deref(), context)?;
        context.warn(format_args!(
            "one client can use up the device unless each proxy limits it: see docs/devices.md"
        ));
    }
    let recovery_dir = options.recovery_dir;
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

fn web_machine(
    join: Option<&(&Path, JoinFile)>,
    answers_file: Option<&Path>,
    options: &EngineOptions<'_>,
    context: &Context,
) -> Result<Output, CliError> {
    if options.device.is_some() || options.unseal.is_some() {
        let problem = "--device and --unseal are for the key machine that this one has joined";
        return Err(CliError::Usage(problem.to_owned()));
    }
    let program = program::find("hsm-proxy")?;
    let remote = &match join {
        Some((path, file)) => Remote::from_join_file(path, file, context)?,
        None => Remote::from_installed(context)?,
    };
    let answers = obtain_answers(answers_file, &program, interview::Engines::Remote, context)?;
    if answers.web_server.is_some() {
        let problem = "`web-server` needs engines on this machine";
        return Err(CliError::setup(CliError::USAGE, problem, answers.advice()));
    }
    if let Some(file) = answers.admin_password_file.as_ref().filter(|it| it.exists()) {
        context
            .warn(format_args!("move {} off this machine, which needs no admin", file.display()));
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
    if let Some((_, file)) = join {
        remote::install(file, &account, context)?;
    }
    if proxy.uses_other_engines(remote) {
        return Err(proxy.missing_table());
    }
    remote::disable_local_engines(context)?;
    remote.warn_of_unused_password(context);
    certificate::ensure(&cluster, &account, &answers, None, context)?;
    let url = proxy.ensure(&Service::proxy(program, &account), context)?;
    remote.confirm_certificate(context)?;
    if let Some((path, _)) = join
        && !files::is_inherited_descriptor(path)
    {
        context.warn(format_args!("delete {} here and on the key machine", path.display()));
    }
    Ok(finish_site(&answers, &proxy, &url, context))
}

/// Reads `file`, or else the saved answers. Prompts if there are none.
fn obtain_answers(
    file: Option<&Path>,
    proxy: &Path,
    engines: interview::Engines,
    context: &Context,
) -> Result<Answers, CliError> {
    if let Some(path) = file {
        return Answers::read(path, proxy);
    }
    let path = Path::new(SAVED_ANSWERS);
    files::ensure(path, files::PUBLIC, context, || interview::run(proxy, engines))?;
    Answers::read(path, proxy)
}

fn add_proxy(name: &DnsName, out: &Path, context: &Context) -> Result<Output, CliError> {
    on_key_machine(context, |settings, anchor| {
        clients::add(&Clients::open(settings, anchor)?, name, out)
    })
}

fn remove_proxy(name: &DnsName, context: &Context) -> Result<Output, CliError> {
    on_key_machine(context, |settings, anchor| {
        if let Some(directory) = &settings.allow_clients
            && !files::exists(SAVED_KEY_ANSWERS.as_ref())
        {
            match clients::are_recorded(settings, context) {
                Ok(true) => {}
                Ok(false) => return client_directory::remove(directory, name, settings, context),
                Err(cause) => {
                    return client_directory::remove_offline(directory, name, &cause, context);
                }
            }
        }
        clients::remove(&Clients::open(settings, anchor)?, name)
    })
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
