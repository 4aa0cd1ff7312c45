//! `hsm setup --engines-only`: engines for proxies on other machines. See `docs/key-machine.md`.

use std::path::Path;

use crate::account::Account;
use crate::error::CliError;
use crate::output::Output;
use crate::setup::context::Context;
use crate::setup::host::program;
use crate::setup::host::service::Service;
use crate::setup::steps::answers::key_machine::KeyAnswers;
use crate::setup::steps::cluster::{Cluster, Location};
use crate::setup::steps::engine_options::EngineOptions;
use crate::setup::steps::engines::link::Link;
use crate::setup::steps::engines::settings::Settings;
use crate::setup::steps::engines::{self, Requirements, network};
use crate::setup::steps::key_machine::anchor::{self, Anchor};
use crate::setup::steps::key_machine::clients::Clients;
use crate::setup::steps::key_machine::{self, KeyMachine};
use crate::setup::steps::remote::check_may_hold_keys;
use crate::setup::steps::{anchor_replacement, client_list};

pub(crate) fn run(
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
        && !client_list::are_recorded(&settings, context)?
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
