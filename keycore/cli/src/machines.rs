//! The machines of a cluster that shares its store, for commands that concern more than one.

use keycore_client::{Endpoint, Member};
use keycore_wire::{Contact, ListMachines, MachineList, MachineStatus, RefusalCode};
use serde_json::json;

use crate::connection::{Connection, LoggedIn};
use crate::failure::Failure;
use crate::output::{Answer, printable, shell_quote};

/// A machine reports every second. After this many seconds without a report it counts as silent.
const SILENT_SECS: u32 = 5;

/// The machines that a command has not asked, each with the reason.
#[derive(Default)]
pub(crate) struct NotAsked(Vec<(MachineStatus, String)>);

impl NotAsked {
    /// All machines but that of the engine in use.
    pub(crate) fn all_others(engine: &LoggedIn) -> Result<Self, Failure> {
        let Some(MachineList { own, machines, .. }) = list(engine)? else {
            return Ok(Self::default());
        };
        let advised = |machine: MachineStatus| {
            let advice = match Member::from(&machine).addresses().first() {
                Some(address) => {
                    format!("run this there, or with --engine {}", shell_quote(address.to_string()))
                }
                None => "run this there".to_owned(),
            };
            (machine, advice)
        };
        Ok(Self(machines.into_iter().filter(|it| it.machine != own).map(advised).collect()))
    }

    /// One line for each machine.
    pub(crate) fn describe(&self) -> Vec<String> {
        self.0.iter().map(|(machine, why)| format!("{}: {why}", describe(machine))).collect()
    }

    /// Says in `answer` that the `things` of these machines are missing.
    pub(crate) fn add_to(&self, answer: Answer, things: &str) -> Answer {
        if self.0.is_empty() {
            return answer;
        }
        let views = self
            .0
            .iter()
            .map(|(it, why)| json!({ "machine": it.machine, "name": it.name, "reason": why }));
        let answer = answer.with("machines_not_asked", views.collect());
        self.describe().iter().fold(answer, |answer, machine| {
            answer.note(format!("not asked, so its {things} are missing: {machine}"))
        })
    }
}

/// The machines; `None` if the store is not shared, or the engine is too old to share it.
pub(crate) fn list(engine: &LoggedIn) -> Result<Option<MachineList>, Failure> {
    match engine.call(&ListMachines) {
        Ok(list) => Ok(Some(list).filter(|list| list.contact != Contact::Alone)),
        Err(failure) => match failure.refusal() {
            Some(refusal) if refusal.code == RefusalCode::UnknownOperation => Ok(None),
            _ => Err(failure),
        },
    }
}

/// The engines that the options name, then those of all other machines that can be asked.
pub(crate) fn all_engines(
    connection: &Connection,
    engine: &LoggedIn,
) -> Result<(Vec<Endpoint>, NotAsked), Failure> {
    let (mut endpoints, mut not_asked) = (connection.endpoints()?, Vec::new());
    let Some(list) = list(engine)? else { return Ok((endpoints, NotAsked::default())) };
    let local = matches!(engine.endpoint(), Endpoint::Unix(_)).then_some(list.own);
    let access = connection.remote_access();
    for machine in
        list.machines.into_iter().filter(|it| Some(it.machine) != local && !it.has_left())
    {
        let why = match access.as_ref().map(|access| Member::from(&machine).endpoints(access)) {
            // Asking it would take the whole timeout.
            _ if list.contact == Contact::InTouch && is_silent(&machine) => {
                format!("it has been silent for {} s", machine.silent_secs)
            }
            Err(failure) => failure.to_string(),
            Ok(found) if found.is_empty() => "it advertises no address".to_owned(),
            Ok(mut found) => {
                found.retain(|endpoint| !endpoints.contains(endpoint));
                endpoints.extend(found);
                continue;
            }
        };
        not_asked.push((machine, why));
    }
    Ok((endpoints, NotAsked(not_asked)))
}

/// Whether it has missed several reports.
pub(crate) fn is_silent(machine: &MachineStatus) -> bool {
    machine.silent_secs >= SILENT_SECS
}

/// Its number and name.
pub(crate) fn describe(machine: &MachineStatus) -> String {
    format!("machine {} ({})", machine.machine, printable(&machine.name))
}

/// Two machines in contact, at revision 7.
#[cfg(test)]
pub(crate) fn sample() -> MachineList {
    let status = |machine| MachineStatus {
        machine,
        name: format!("host-{machine}"),
        zone: None,
        addresses: Vec::new(),
        applied: 7,
        engines: 2,
        clock_ahead_millis: 0,
        silent_secs: 0,
        stale_for_secs: 60,
    };
    MachineList {
        own: 0,
        revision: 7,
        contact: Contact::InTouch,
        machines: [0, 1].map(status).into(),
    }
}
