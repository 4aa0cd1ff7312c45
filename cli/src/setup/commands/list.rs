//! `hsm setup --list`: the key machines and the web machines of a cluster.

use keycore_files::printable;
use keycore_wire::ListMachines;
use serde_json::json;

use crate::cluster::{contact_name, machine_state};
use crate::error::CliError;
use crate::output::Output;
use crate::setup::context::Context;
use crate::setup::host::paths::SAVED_KEY_ANSWERS;
use crate::setup::steps::answers::key_machine::KeyAnswers;
use crate::setup::steps::client_list;
use crate::setup::steps::engines::settings::Settings;
use crate::setup::steps::key_machine::anchor::Anchor;
use crate::setup::steps::key_machine::clients::Clients;
use crate::setup::steps::key_machine::on_key_machine;

pub(crate) fn run(context: &Context) -> Result<Output, CliError> {
    on_key_machine(context, list)
}

fn list(settings: &Settings, anchor: &Anchor<'_>) -> Result<Output, CliError> {
    let web_machines = Clients::open(settings, anchor)?.list()?;
    if web_machines.enforced_by.is_none() {
        let problem = "the store has no list of web machines yet";
        let advice = "run hsm setup --engines-only on the first key machine";
        return Err(CliError::setup(CliError::REFUSED, problem, advice));
    }
    let cluster = anchor.as_user(|engine| engine.call(&ListMachines))?;
    let own = KeyAnswers::read(SAVED_KEY_ANSWERS.as_ref())?.engines(settings);
    let mut rows = vec![(address(&own, "this machine"), contact_name(&cluster.contact))];
    for machine in &cluster.machines {
        if machine.machine != cluster.own && !machine.has_left() {
            rows.push((
                address(&machine.addresses, &machine.name),
                machine_state(&cluster, machine, None),
            ));
        }
    }
    let mut text = "key machines:\n".to_owned();
    let width = rows.iter().map(|(address, _)| address.len()).max().unwrap_or_default();
    for (address, state) in &rows {
        text += &format!("  {address:width$}  {state}\n");
    }
    text += &client_list::summary(&web_machines);
    let key_machines: Vec<_> =
        rows.iter().map(|(address, state)| json!({ "address": address, "state": state })).collect();
    let proxies = client_list::admitted_names(&web_machines);
    Ok(Output::new(text, json!({ "key_machines": key_machines, "proxies": proxies })))
}

/// Returns the host of a machine's engines, or else its host name in parentheses.
fn address(engines: &[String], host_name: &str) -> String {
    let host_and_port = engines.first().and_then(|engine| engine.strip_prefix("tcp://"));
    match host_and_port.and_then(|it| it.rsplit_once(':')) {
        Some((host, _)) => printable(host),
        None => format!("({})", printable(host_name)),
    }
}
