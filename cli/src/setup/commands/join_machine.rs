//! `hsm setup --join` with the file of a key machine.

use std::path::Path;

use keycore_wire::{ClusterState, RefusalCode, Secret};

use crate::account::Account;
use crate::connection::Connection;
use crate::error::CliError;
use crate::output::Output;
use crate::password;
use crate::setup::context::Context;
use crate::setup::host::paths::{ENGINE_CONFIGURATION, SAVED_KEY_ANSWERS};
use crate::setup::host::service::Service;
use crate::setup::host::{files, program};
use crate::setup::steps::answers::key_machine::KeyAnswers;
use crate::setup::steps::certificates::pem::read_chain;
use crate::setup::steps::cluster;
use crate::setup::steps::engines::settings::Settings;
use crate::setup::steps::engines::{self, Requirements, unseal};
use crate::setup::steps::key_cluster::admission::Admission;
use crate::setup::steps::key_cluster::etcd::{self, Etcd};
use crate::setup::steps::key_cluster::machine_file::{MachineFile, Unseal, damaged};
use crate::setup::steps::key_cluster::members::Members;
use crate::setup::steps::key_cluster::probe::Probe;
use crate::setup::steps::key_cluster::retry::retry;
use crate::setup::steps::key_cluster::store::{self, Standing, StoreLink};
use crate::setup::steps::key_cluster::{LocalMachine, authority, finish, require_systemd};
use crate::setup::steps::key_machine::{self, anchor};
use crate::setup::steps::remote::check_may_hold_keys;

const ERASE_ADVICE: &str = "use a new machine, or erase this one's keys as under \"Erase a key \
                            machine\" in docs/key-recovery.md";

/// A key machine has no proxy, and this one gets its secret and its backups from the join file.
const REQUIREMENTS: Requirements<'static> = Requirements {
    proxy: None,
    web_server: None,
    link: None,
    unseal: None,
    recovery_dir: None,
    backup_recipient: None,
};

pub(crate) fn run(
    path: &Path,
    text: &str,
    connection: &Connection,
    context: &Context,
) -> Result<Output, CliError> {
    // Find mistakes before creating anything.
    check_may_hold_keys()?;
    let file = &MachineFile::parse(path, text)?;
    require_systemd()?;
    let engine_program = program::find("hsm-engine")?;
    StoreLink::find_program()?;
    let settings = Settings::read()?;
    check_is_blank_or_joining(file, &settings)?;
    let version = etcd::check_machine(&file.address)?;
    let probe = Probe::new(&file.credentials).ok_or_else(|| damaged(path, "its key"))?;
    let (admission, members) = Admission::contact(&file.address, &file.members, probe, context)?;
    let is_voter = check_membership(file, &members, &settings)?;
    if !is_voter {
        admission.check(&members, version)?;
    }
    let secret = new_secret(file, &settings)?;
    // A voter is repeating the command, and may be past the step that needs an admin.
    let password = if is_voter { None } else { Some(admin_password(file, connection)?) };

    // The engines start first, so that a machine on which they can't never gets a vote.
    let etcd =
        if is_voter { Etcd::open(context)? } else { Etcd::install(&file.credentials, context)? };
    let engine_account = Account::ensure("hsm-engine", None, context)?;
    let link = StoreLink::prepare(&engine_account, context)?;
    install_files(file, secret, context)?;
    let address = file.address.clone();
    let local = &LocalMachine { address, settings: Settings::read()?, engine_account };
    link.configure_engines(&local.settings, &local.address)?;
    local.settings.prepare_backups(&local.engine_account, context);
    let service = Service::engine(engine_program, &local.engine_account);
    engines::start(&service, &REQUIREMENTS, context)?;
    key_machine::await_listeners(&service, &local.settings, context)?;

    if is_voter {
        etcd.start()?;
    } else {
        admission.complete(&etcd)?;
    }
    let completed = || {
        link.start(&etcd.credentials, &[&etcd::loopback()])?;
        context.note(link.share("join")?);
        await_unsealed(local, &service, context)?;
        store::await_contact(context)?;
        ensure_anchor_login(local, password, connection, context)
    };
    completed().inspect_err(|_| {
        context.warn(format_args!(
            "this machine has a vote, but has not finished joining. Complete this command, or \
             run hsm setup --remove-machine {} on another key machine before you switch this \
             one off",
            file.address
        ));
    })?;
    if !files::is_inherited_descriptor(path) {
        context.warn(format_args!("delete {} here and where it was written", path.display()));
    }
    Ok(finish(&format!("{} has joined, and signs", file.address), &etcd.members()?, context))
}

fn admin_password(file: &MachineFile, connection: &Connection) -> Result<Secret, CliError> {
    match connection.password(connection.user.as_ref().unwrap_or(&file.admin)) {
        Err(CliError::NotLoggedIn { .. }) => Err(CliError::setup(
            CliError::USAGE,
            "a key machine needs an admin's password to join",
            "run this command in a terminal, or add --password-file FILE",
        )),
        password => password,
    }
}

/// Writes the files that every key machine has.
fn install_files(
    file: &MachineFile,
    secret: Option<Secret>,
    context: &Context,
) -> Result<(), CliError> {
    KeyAnswers::save(&file.address, &file.admin, context)?;
    files::ensure(anchor::FILE.as_ref(), files::PUBLIC, context, || Ok(file.trust_anchor.pem()))?;
    if let Some(password) = &file.proxy_password {
        let path = key_machine::PASSWORD_FILE.as_ref();
        files::ensure(path, files::PRIVATE, context, || Ok(password.expose()))?;
    }
    files::ensure(ENGINE_CONFIGURATION.as_ref(), files::PUBLIC, context, || {
        let mut text = String::new();
        if matches!(file.unseal, Unseal::Custodians) {
            text += "unseal = \"custodians\"\n";
        }
        for (key, value) in &file.backup {
            text += &format!("backup.{key} = {value}\n");
        }
        Ok(engines::new_configuration(&REQUIREMENTS, &text))
    })?;
    let settings = Settings::read()?;
    match (&file.unseal, secret, settings.secret_file()) {
        (Unseal::File(_), Some(secret), Some(path)) => {
            files::ensure(path, files::PRIVATE, context, || Ok(secret.expose()))
        }
        (Unseal::Tpm, Some(secret), _) => unseal::install_tpm_credential(&secret, context),
        _ if unseal::has_tpm_credential() => unseal::ensure_tpm_drop_in(context),
        _ => Ok(()),
    }
}

fn await_unsealed(
    local: &LocalMachine,
    service: &Service<'_>,
    context: &Context,
) -> Result<(), CliError> {
    let has_custodians = local.settings.has_custodians();
    let state = service.wait_until(context.timeout, || {
        let client = engines::connect(local.settings.sockets(), context.timeout);
        match client.map_err(|error| error.to_string())?.hello().state {
            ClusterState::Sealed if has_custodians => Ok(ClusterState::Sealed),
            ClusterState::Active => Ok(ClusterState::Active),
            _ => Err("the engines can't open the cluster's store. If the recovery secret was \
                      mistyped, see \"Encrypt the secret again\" in docs/auto-unseal.md"
                .to_owned()),
        }
    })?;
    if state == ClusterState::Sealed {
        let advice = "have the custodians run hsm cluster unseal here, then this command again";
        return Err(CliError::setup(CliError::TEMPORARY, "the engines are sealed", advice));
    }
    Ok(())
}

/// Lets this machine's engines log in as the trust anchor's user, and tests a signature. Uids
/// are per machine, and only an admin can set them.
fn ensure_anchor_login(
    local: &LocalMachine,
    password: Option<Secret>,
    connection: &Connection,
    context: &Context,
) -> Result<(), CliError> {
    let anchor = local.anchor(context);
    let outcome = retry(context.timeout, || match authority::test_signature(&anchor) {
        Err(error) if !error.is_refusal(RefusalCode::BadCredentials) => Err(error),
        outcome => Ok(outcome.is_ok()),
    });
    if outcome? {
        return Ok(());
    }
    local
        .as_admin(password, connection, context, |cluster, admin| {
            anchor.ensure_user(cluster, admin, &cluster::list(admin)?)
        })
        .map_err(|error| {
            let advice = format!(
                "run this command again, and type an admin's password, or add --user ADMIN \
             --password-file FILE. With a second factor or a quorum, first run hsm --user \
             ADMIN user set-peer-uid trust-anchor --peer-uid {} here",
                local.engine_account.uid
            );
            let problem = format!("an admin must let this machine use the trust anchor: {error}");
            CliError::setup(error.exit_code(), problem, advice)
        })?;
    retry(context.timeout, || authority::test_signature(&anchor))
}

/// Fails if this machine has keys or a role, other than from an earlier run with such a file.
fn check_is_blank_or_joining(file: &MachineFile, settings: &Settings) -> Result<(), CliError> {
    let refused = |problem: String| Err(CliError::setup(CliError::REFUSED, problem, ERASE_ADVICE));
    store::check_has_no_other(settings)?;
    if files::exists(SAVED_KEY_ANSWERS.as_ref()) {
        let own = KeyAnswers::read(SAVED_KEY_ANSWERS.as_ref())?.address;
        if own != file.address {
            return Err(CliError::setup(
                CliError::REFUSED,
                format!("this machine is {own}, and the join file is for {}", file.address),
                format!("run this command on {}", file.address),
            ));
        }
    }
    let is_joining = etcd::installed_ca().is_some_and(|ca| ca.der() == file.credentials.ca.der());
    if !is_joining && (settings.has_store() || etcd::has_data()) {
        return refused("this machine already has a key store".to_owned());
    }
    let anchor = Path::new(anchor::FILE);
    if files::exists(anchor) && read_chain(anchor)?.der() != file.trust_anchor.der() {
        return refused(format!("{} belongs to another cluster", anchor.display()));
    }
    if settings.allow_clients.is_some() {
        return Err(CliError::setup(
            CliError::REFUSED,
            "with `allow-clients`, this machine would admit other web machines than the cluster",
            format!("remove it from {ENGINE_CONFIGURATION}, and run this command again"),
        ));
    }
    Ok(())
}

/// Returns whether an earlier run has given this machine a vote.
fn check_membership(
    file: &MachineFile,
    members: &Members,
    settings: &Settings,
) -> Result<bool, CliError> {
    let address = &file.address;
    let is_voter = members.voters().contains(&address);
    if is_voter && !etcd::has_data() {
        return Err(CliError::setup(
            CliError::REFUSED,
            format!("this join file was used: {address} is a member, but its data is not here"),
            format!(
                "on another key machine, run hsm setup --remove-machine {address}, and then \
                 --add-machine for a new file"
            ),
        ));
    }
    if !is_voter && store::standing(settings)? != Standing::Own {
        let problem = "this machine was removed from the cluster, and has an outdated key store";
        return Err(CliError::setup(CliError::REFUSED, problem, ERASE_ADVICE));
    }
    Ok(is_voter)
}

/// Returns the unseal secret, unless this machine has it or needs none.
fn new_secret(file: &MachineFile, settings: &Settings) -> Result<Option<Secret>, CliError> {
    let Some(path) = settings.secret_file() else { return Ok(None) };
    if unseal::has_tpm_credential() {
        return Ok(None);
    }
    match &file.unseal {
        Unseal::Custodians => Ok(None),
        Unseal::File(secret) if !files::exists(path) => Ok(Some(secret.duplicate())),
        Unseal::File(secret) if password::unseal_file(path)?.expose() != secret.expose() => {
            Err(CliError::setup(
                CliError::WRITE,
                format!("{} has another unseal secret, and was left alone", path.display()),
                "move it away, and run this command again",
            ))
        }
        Unseal::File(_) => Ok(None),
        Unseal::Tpm if files::exists(path) => Ok(None),
        Unseal::Tpm => {
            let advice = format!(
                "on a machine with a TPM, run this command in a terminal, and type the recovery \
                 secret. Otherwise first install that secret as {} with mode 0600, where a copy of \
                 this disk exposes every key",
                path.display()
            );
            let problem = "the cluster keeps its unseal secret in TPMs, so the join file lacks it";
            if !unseal::has_tpm() {
                return Err(CliError::setup(CliError::REFUSED, problem, advice));
            }
            match password::prompt_twice("Recovery secret: ", "secrets", |_| Ok(())) {
                Err(CliError::NotLoggedIn { .. }) => {
                    Err(CliError::setup(CliError::USAGE, problem, advice))
                }
                typed => typed.map(Some),
            }
        }
    }
}
