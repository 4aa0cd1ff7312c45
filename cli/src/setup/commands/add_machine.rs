//! `hsm setup --add-machine`: shares this machine's store, and writes a join file. The membership
//! changes only when that file is used.

use std::path::Path;

use keycore_wire::{ClusterInfo, ClusterState};

use crate::error::CliError;
use crate::output::Output;
use crate::setup::context::Context;
use crate::setup::host::files;
use crate::setup::host::paths::{ENGINE_CONFIGURATION, SAVED_KEY_ANSWERS};
use crate::setup::host::trust::Kind;
use crate::setup::steps::answers::address::Address;
use crate::setup::steps::answers::key_machine::KeyAnswers;
use crate::setup::steps::certificates::pem::read_chain;
use crate::setup::steps::engines;
use crate::setup::steps::key_cluster::credentials::Credentials;
use crate::setup::steps::key_cluster::etcd::{self, Etcd};
use crate::setup::steps::key_cluster::machine_file::{MachineFile, Unseal};
use crate::setup::steps::key_cluster::members::Members;
use crate::setup::steps::key_cluster::store::{self, Standing, StoreLink};
use crate::setup::steps::key_cluster::{LocalMachine, authority, finish};
use crate::setup::steps::key_machine::clients::{Clients, not_a_key_machine};
use crate::setup::steps::key_machine::{PASSWORD_FILE, anchor};
use crate::{file, password};

pub(crate) fn run(address: &Address, out: &Path, context: &Context) -> Result<Output, CliError> {
    let local = &LocalMachine::open()?;
    if *address == local.address {
        let problem = format!("{address} is this machine");
        let advice = "give the address of the new machine";
        return Err(CliError::setup(CliError::USAGE, problem, advice));
    }
    check_can_share(local, context)?;
    let is_printed = file::is_standard_output(out);
    let is_written = !is_printed && files::exists(out);
    if is_written && !is_join_file_for(address, out) {
        return Err(CliError::KeyExists { path: out.to_owned() });
    }
    let unseal = unseal_source(local)?;
    // A new machine must know the admitted web machines, which 0.7.0 has only in a directory.
    Clients::open(&local.settings, &local.anchor(context))?.ensure_recorded()?;

    let etcd = match store::standing(&local.settings)? {
        Standing::Own | Standing::Publishing => share_store(local, context)?,
        Standing::Joining => {
            return Err(not_a_key_machine("hsm setup --join has not completed"));
        }
        Standing::Shared => Etcd::open(context)?,
    };
    if !etcd.has_majority() {
        return Err(CliError::setup(
            CliError::TEMPORARY,
            "this machine's etcd member is not part of a majority, so no machine can join",
            "start hsm-etcd on the key machines. If one is lost, first run hsm setup \
             --remove-machine ADDRESS --force",
        ));
    }
    let members = etcd.members()?;
    if members.voters().contains(&address) {
        return Err(CliError::setup(
            CliError::REFUSED,
            format!("{address} is already a key machine"),
            format!("to replace it, first run hsm setup --remove-machine {address}"),
        ));
    }
    store::await_contact(context)?;

    let secrecy = match unseal {
        Unseal::File(_) => "yields every key",
        Unseal::Tpm | Unseal::Custodians => "gives full access to the encrypted store",
    };
    let text = || {
        let credentials =
            authority::issue(&local.anchor(context), etcd.credentials.ca.clone(), address)?;
        Ok(machine_file(address, &members, credentials, unseal)?.to_text())
    };
    let advice = format!(
        "The join file {secrecy}. Copy it to {address}, run hsm setup --join with it there, \
         and delete both copies"
    );
    if is_printed {
        file::write("/dev/stdout".as_ref(), text()?.as_bytes(), files::PRIVATE, false)?;
        return Ok(Output::empty().note(advice));
    }
    let out = std::path::absolute(out).map_err(files::unwritable(out))?;
    files::ensure(&out, files::PRIVATE, context, text)?;
    Ok(finish(&advice, &members, context))
}

fn check_can_share(local: &LocalMachine, context: &Context) -> Result<(), CliError> {
    if !local.settings.device.is_empty() {
        return Err(CliError::setup(
            CliError::REFUSED,
            "these engines use a device, to which setup can't give another machine access",
            "add the machine by hand, as in docs/machines.md and docs/devices.md",
        ));
    }
    let mut client = engines::connect(local.settings.sockets(), context.timeout)?;
    let status = client.call(&ClusterInfo)?;
    if status.state == ClusterState::Sealed {
        let advice = "run hsm cluster unseal, then this command again";
        return Err(CliError::setup(CliError::REFUSED, "the engines are sealed", advice));
    }
    match &status.certificate {
        Some(_) => local.anchor(context).check_is_trusted(),
        None => Err(not_a_key_machine("hsm setup has not completed")),
    }
}

/// Starts an etcd cluster of one member, and publishes the store in it.
fn share_store<'a>(local: &LocalMachine, context: &'a Context) -> Result<Etcd<'a>, CliError> {
    StoreLink::find_program()?;
    etcd::check_machine(&local.address)?;
    let etcd = if etcd::has_data() { Etcd::open(context)? } else { first_member(local, context)? };
    etcd.found(&local.address)?;
    let link = StoreLink::prepare(&local.engine_account, context)?;
    link.configure_engines(&local.settings, &local.address)?;
    store::reload_engines(&local.settings)?;
    link.start(&etcd.credentials, &[&etcd::loopback()])?;
    link.share("publish")?;
    context.created("the shared store");
    Ok(etcd)
}

/// Installs the credentials of the first member. Existing ones are from an interrupted run, or
/// from a saved configuration, which may be newer than the restored keys.
fn first_member<'a>(local: &LocalMachine, context: &'a Context) -> Result<Etcd<'a>, CliError> {
    let anchor = &local.anchor(context);
    let ca = authority::ensure(anchor, etcd::installed_ca())?;
    if let Ok(etcd) = Etcd::open(context) {
        let names = etcd.credentials.certificate.summary()?.names;
        let is_own = names.iter().any(|name| name == local.address.host());
        if is_own && etcd.credentials.ca.der() == ca.der() {
            return Ok(etcd);
        }
    }
    Etcd::install(&authority::issue(anchor, ca, &local.address)?, context)
}

/// Returns whether an earlier run of this command has written the file.
fn is_join_file_for(address: &Address, path: &Path) -> bool {
    let file = files::read_text(path).and_then(|text| MachineFile::parse(path, &text));
    match (file, etcd::installed_ca()) {
        (Ok(file), Some(ca)) => file.address == *address && file.credentials.ca.der() == ca.der(),
        _ => false,
    }
}

fn unseal_source(local: &LocalMachine) -> Result<Unseal, CliError> {
    if local.settings.has_custodians() {
        return Ok(Unseal::Custodians);
    }
    let Some(path) = local.settings.secret_file() else { return Ok(Unseal::Tpm) };
    local.engine_account.owners().check(path, Kind::Secret)?;
    Ok(Unseal::File(password::unseal_file(path)?))
}

fn machine_file(
    address: &Address,
    members: &Members,
    credentials: Credentials,
    unseal: Unseal,
) -> Result<MachineFile, CliError> {
    let password_file = Path::new(PASSWORD_FILE);
    let mut proxy_password = None;
    if files::exists(password_file) {
        proxy_password = Some(password::from_file(files::trusted(password_file, Kind::Secret)?)?);
    }
    let mut settings: toml::Table = files::read_toml(ENGINE_CONFIGURATION.as_ref())?;
    let backup = match settings.remove("backup") {
        Some(toml::Value::Table(table)) => table,
        _ => toml::Table::new(),
    };
    Ok(MachineFile {
        address: address.clone(),
        members: members.voters().into_iter().cloned().collect(),
        admin: KeyAnswers::read(SAVED_KEY_ANSWERS.as_ref())?.admin().name,
        trust_anchor: read_chain(anchor::FILE.as_ref())?,
        credentials,
        unseal,
        proxy_password,
        backup,
    })
}
