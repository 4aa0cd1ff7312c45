//! `hsm setup --remove-proxy`: locks a web machine out of all key machines.

use hsm_certs::DnsName;
use keycore_files::printable;
use keycore_wire::{RefusalCode, RemoveClient};

use crate::error::CliError;
use crate::output::Output;
use crate::recovery::TicketKeys;
use crate::setup::context::Context;
use crate::setup::host::files;
use crate::setup::host::paths::SAVED_KEY_ANSWERS;
use crate::setup::steps::client_list::{self, proxy_user, summary};
use crate::setup::steps::cluster::{Cluster, Location};
use crate::setup::steps::key_machine::anchor::Anchor;
use crate::setup::steps::key_machine::clients::{Clients, client_name, not_changed};
use crate::setup::steps::key_machine::{client_directory, on_key_machine};

pub(crate) fn run(name: &DnsName, context: &Context) -> Result<Output, CliError> {
    on_key_machine(context, |settings, anchor| {
        if let Some(directory) = &settings.allow_clients
            && !files::exists(SAVED_KEY_ANSWERS.as_ref())
        {
            match client_list::are_recorded(settings, context) {
                Ok(true) => {}
                Ok(false) => return client_directory::remove(directory, name, settings, context),
                Err(cause) => {
                    return client_directory::remove_offline(directory, name, &cause, context);
                }
            }
        }
        remove(&Clients::open(settings, anchor)?, name)
    })
}

/// Locks a machine out, and replaces the secrets that it knows. That needs no password, so a
/// locked account can't prevent it.
fn remove(clients: &Clients<'_>, name: &DnsName) -> Result<Output, CliError> {
    let not_removed = |error| not_changed(&format!("{name} is NOT locked out yet"), &error);
    let list = clients.ensure_recorded().map_err(not_removed)?;
    let request = RemoveClient { name: client_name(name)? };
    match clients.anchor.as_user(|engine| engine.call(&request)) {
        Err(error) if error.is_refusal(RefusalCode::NotFound) => {
            let problem = format!("there is no web machine {name}");
            return Err(CliError::setup(CliError::REFUSED, problem, summary(&list)));
        }
        removed => removed.map_err(not_removed)?,
    };
    let completed = clients.lagging().and_then(|rest| {
        // Until now, the machine could have fetched the new keys from a lagging engine.
        replace_ticket_keys(clients, &request)?;
        Ok(rest)
    });
    let unconfirmed = completed.map_err(|error| {
        let problem = format!("the removal of {name} is recorded, but incomplete: {error}");
        CliError::setup(CliError::TEMPORARY, problem, "run this command again")
    })?;
    if !unconfirmed.is_empty() {
        return Err(CliError::setup(
            CliError::TEMPORARY,
            format!(
                "{name} is NOT locked out everywhere yet. These have not applied its removal: {}",
                unconfirmed.join("; ")
            ),
            "start or reconnect them, then run this command again. Switch off a key machine \
             that stays isolated, because it still signs",
        ));
    }
    clients.finish(&format!(
        "{name} is locked out. Create a backup now, because an older one admits it again. \
         After a break-in, continue with docs/threat-model.md"
    ))
}

/// Deletes the keys of session tickets, and has the other web machines fetch new ones.
fn replace_ticket_keys(clients: &Clients<'_>, removed: &RemoveClient) -> Result<(), CliError> {
    let Anchor { sockets, context, .. } = *clients.anchor;
    let cluster = Cluster {
        location: Location::Local { sockets, proxy_account: None },
        proxy_user: &proxy_user(&clients.list()?)?,
        link: None,
        context,
    };
    let mut tickets = TicketKeys::default();
    cluster.as_proxy(|session| Ok(tickets.delete_all(&mut session.borrow_mut())?))?;
    for (key, reason) in &tickets.remaining {
        context.warn(format_args!(
            "the proxies don't use the ticket key {}, which can't be deleted: {}",
            key.label,
            printable(reason)
        ));
    }
    // The repetition ends the proxies' sessions, and they then drop their copies.
    clients.anchor.as_user(|engine| engine.call(removed))?;
    context.created("new keys for session tickets");
    Ok(())
}
