//! Reads the store's list of the web machines that the key machines admit.

use std::path::Path;
use std::time::Duration;

use hsm_certs::Certificate;
use keycore_client::blocking::Client;
use keycore_wire::{
    CertificateSha256, ClientInfo, ClientPage, ClusterInfo, ClusterState, ListClients, UserName,
};

use super::certificates::pem::sha256;
use super::engines::settings::Settings;
use super::{engines, proxy_config};
use crate::error::CliError;
use crate::setup::context::Context;

/// Returns all pages of the list as one.
pub(crate) fn list(client: &mut Client) -> Result<ClientPage, CliError> {
    let mut all = client.call(&ListClients { after: None })?;
    while all.more {
        let after = all.clients.last().map(|last| last.certificate);
        let page = client.call(&ListClients { after })?;
        all.clients.extend(page.clients);
        all.more = page.more;
    }
    Ok(all)
}

/// Returns whether the running engines obey the store's list, whatever `allow-clients` says.
pub(crate) fn are_recorded(settings: &Settings, context: &Context) -> Result<bool, CliError> {
    let mut client = connect_unsealed(settings.sockets(), context.timeout)?;
    Ok(client.call(&ListClients { after: None })?.enforced_by.is_some())
}

pub(crate) fn connect_unsealed(sockets: &Path, timeout: Duration) -> Result<Client, CliError> {
    let mut client = engines::connect(sockets, timeout)?;
    if client.call(&ClusterInfo)?.state == ClusterState::Sealed {
        let advice = "run hsm cluster unseal, then this command again";
        return Err(CliError::setup(CliError::REFUSED, "the engines are sealed", advice));
    }
    Ok(client)
}

/// Returns the user as whom web machines log in. Only the first key machine may have a proxy's
/// configuration that names it.
pub(crate) fn proxy_user(list: &ClientPage) -> Result<UserName, CliError> {
    match list.clients.iter().find_map(|client| client.user.clone()) {
        Some(user) => Ok(user),
        None => proxy_config::configured_user(),
    }
}

pub(crate) fn admitted_names(list: &ClientPage) -> Vec<&str> {
    names(list.clients.iter().filter(|client| !client.is_removed))
}

/// Returns the admitted machines that have not confirmed a certificate of the current anchor.
pub(crate) fn with_previous_anchor(list: &ClientPage) -> Vec<&str> {
    if list.previous_anchor.is_empty() {
        return Vec::new();
    }
    let current = CertificateSha256(sha256(&list.trust_anchor));
    let in_use = list.clients.iter().filter(|client| !client.is_removed && !client.is_replaced);
    names(in_use.filter(|client| client.trust_anchor != current))
}

fn names<'a>(clients: impl Iterator<Item = &'a ClientInfo>) -> Vec<&'a str> {
    let mut names: Vec<_> = clients.map(|client| client.name.as_str()).collect();
    names.sort_unstable();
    names.dedup();
    names
}

pub(crate) fn summary(list: &ClientPage) -> String {
    let names = admitted_names(list);
    let names = if names.is_empty() { "none".to_owned() } else { names.join(", ") };
    format!("admitted web machines: {names}")
}

pub(crate) fn fingerprint(certificate: &Certificate) -> CertificateSha256 {
    CertificateSha256(sha256(certificate.der()))
}
