//! `hsm setup --remove-machine`: takes a key machine out of etcd, and has the engines forget it.

use std::io::{self, IsTerminal};
use std::time::Duration;

use keycore_wire::{ForgetMachine, ListMachines, MachineStatus};

use crate::connection::Connection;
use crate::error::CliError;
use crate::output::Output;
use crate::setup::context::Context;
use crate::setup::steps::answers::address::Address;
use crate::setup::steps::key_cluster::etcd::{self, Etcd, etcdctl};
use crate::setup::steps::key_cluster::members::{Member, Members};
use crate::setup::steps::key_cluster::probe::Probe;
use crate::setup::steps::key_cluster::retry::retry;
use crate::setup::steps::key_cluster::{LocalMachine, finish, store};
use crate::{machines, prompt};

/// The engines forget a machine only after it has been silent for this long.
const SILENCE: Duration = Duration::from_secs(10);

/// The action if the members that run are no majority.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum WithoutMajority {
    Refuse,
    /// Continue with this machine alone.
    Force,
}

pub(crate) fn run(
    address: &Address,
    without_majority: WithoutMajority,
    connection: &Connection,
    context: &Context,
) -> Result<Output, CliError> {
    let local = &LocalMachine::open()?;
    if *address == local.address {
        let problem = format!("{address} is this machine");
        let advice = "run this command on a key machine that remains";
        return Err(CliError::setup(CliError::USAGE, problem, advice));
    }
    if !etcd::has_data() {
        return Err(no_such_machine(address, &local.address.to_string()));
    }
    let etcd = &Etcd::open(context)?;
    etcd.start()?;
    let has_majority = etcd.has_majority();
    // Only now, because a member that has just started lists past members while it recovers.
    let before = etcd.members()?;
    // An interrupted run may have removed only the member.
    let is_member = before.find(address).is_some();
    if !is_member && entries(local, &[address], context)?.is_empty() {
        return Err(no_such_machine(address, &before.list()));
    }

    let mut removed = vec![address];
    if !has_majority {
        let others = before.iter().map(Member::address).filter(|it| **it != local.address);
        let others: Vec<_> = others.collect();
        force(etcd, &before, &others, address, without_majority, context)?;
        removed.extend(others.into_iter().filter(|other| *other != address));
    }
    // After a forced restart, etcd before 3.5.25 may have kept a learner.
    for address in &removed {
        remove_member(etcd, address, context)?;
    }
    forget(local, &removed, connection, context)?;

    let names = removed.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ");
    context.warn(format_args!(
        "switch off {names}, or keep it off: it has a copy of the keys, and signs for up to {} \
         days without learning of changes. Erase it as in docs/key-recovery.md, which also says \
         what to replace if its disk may have been stolen",
        store::STALE_FOR_DAYS
    ));
    Ok(finish(&format!("removed {names}"), &etcd.members()?, context))
}

/// Makes this machine the only member, if the operator says that all `others` are off.
fn force(
    etcd: &Etcd<'_>,
    members: &Members,
    others: &[&Address],
    named: &Address,
    without_majority: WithoutMajority,
    context: &Context,
) -> Result<(), CliError> {
    let problem = format!("the key machines ({}) have no majority", members.list());
    if let Some(running) = others.iter().find(|other| Probe::is_listening(other)) {
        return Err(CliError::setup(
            CliError::TEMPORARY,
            format!("{problem}, although {running} runs its etcd member"),
            "start the missing machines, and see journalctl -u hsm-etcd. --force keeps only \
             this machine, so all others must be off: see \"If a machine fails\" in \
             docs/key-recovery.md",
        ));
    }
    if !others.contains(&named) {
        let advice = "start the other machines, or remove a lost one of that list with --force";
        return Err(CliError::setup(CliError::TEMPORARY, problem, advice));
    }
    let names = others.iter().map(ToString::to_string).collect::<Vec<_>>().join(" and ");
    if without_majority == WithoutMajority::Refuse {
        return Err(CliError::setup(
            CliError::TEMPORARY,
            format!("{problem}, so nothing was removed"),
            format!(
                "start {names}, or repair the network. To continue with this machine alone, \
                 make sure that all others are off, and add --force"
            ),
        ));
    }
    // In a script, --force alone is the operator's word.
    if io::stdin().is_terminal() && io::stderr().is_terminal() {
        prompt::confirm(&format!(
            "This removes {names}. If another key machine still accepts changes, the cluster \
             splits, and one side's changes are lost. Are all others off? Type yes: "
        ))?;
    }
    etcd.force_new_cluster()?;
    context.created(format_args!("etcd cluster without {names}"));
    Ok(())
}

fn remove_member(etcd: &Etcd<'_>, address: &Address, context: &Context) -> Result<(), CliError> {
    let attempt = || match etcd.members()?.find(address) {
        Some(member) => {
            etcdctl(&etcd::loopback(), &["member", "remove", &member.id()])?;
            context.created(format_args!("removal of etcd member {address}"));
            Ok(())
        }
        None => Ok(()),
    };
    retry(context.timeout, attempt).map_err(|error: CliError| {
        let advice = "etcd refuses if the machines that remain would have no majority. Start \
                      or remove those that are off, then run this command again";
        CliError::setup(CliError::TEMPORARY, error.to_string(), advice)
    })
}

/// Removes the machines' entries, uids and audit anchors from the store.
fn forget(
    local: &LocalMachine,
    removed: &[&Address],
    connection: &Connection,
    context: &Context,
) -> Result<(), CliError> {
    store::await_contact(context)?;
    for entry in entries(local, removed, context)? {
        let machine = entry.machine;
        local
            .as_admin(None, connection, context, |_, admin| {
                let forget = || admin.borrow_mut().call(&ForgetMachine { machine });
                // Wait outside the request, because each refusal is an audit record.
                let is_silent = || match entries(local, removed, context) {
                    Ok(all) if all.iter().all(has_been_silent) => Ok(()),
                    _ => Err(()),
                };
                let _ = retry(SILENCE + context.timeout, is_silent);
                Ok(forget().map(drop)?)
            })
            .map_err(|error| {
                let problem = format!(
                    "{} is out of etcd, but an admin must have the engines forget it: {error}",
                    machines::describe(&entry)
                );
                let advice = format!(
                    "run this command again, and type an admin's password, or add --user ADMIN \
                     --password-file FILE. With a second factor or a quorum, run hsm --user ADMIN \
                     cluster forget {machine} instead"
                );
                CliError::setup(error.exit_code(), problem, advice)
            })?;
        context.note(format_args!("forgot {}", machines::describe(&entry)));
    }
    Ok(())
}

/// Returns the other machines that advertise one of these addresses.
fn entries(
    local: &LocalMachine,
    addresses: &[&Address],
    context: &Context,
) -> Result<Vec<MachineStatus>, CliError> {
    let list = local.anchor(context).as_user(|engine| engine.call(&ListMachines))?;
    let prefixes: Vec<_> = addresses.iter().map(|it| format!("tcp://{it}:")).collect();
    let is_named = |url: &String| prefixes.iter().any(|prefix| url.starts_with(prefix));
    let mut entries = list.machines;
    entries.retain(|it| it.machine != list.own && it.addresses.iter().any(is_named));
    Ok(entries)
}

fn has_been_silent(entry: &MachineStatus) -> bool {
    entry.has_left() || u64::from(entry.silent_secs) > SILENCE.as_secs()
}

fn no_such_machine(address: &Address, machines: &str) -> CliError {
    let problem = format!("there is no key machine {address}");
    CliError::setup(CliError::REFUSED, problem, format!("key machines: {machines}"))
}
