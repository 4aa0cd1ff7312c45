//! DNS-01 challenges (RFC 8555, section 8.4): creates the TXT record, waits for it to propagate,
//! and removes it.

mod program;
mod query;
mod update;

use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64URL_NOPAD;
use hsm_certs::DnsName;
use tokio::time::{Instant, sleep};

use super::error::AcmeError;
use super::on_blocking_thread;
use crate::config::AcmeSettings;
use crate::signing::CertificateKeys;
use query::{Resolvers, Server};

/// The interval between queries to a name server that lacks the record.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Add,
    Remove,
}

/// A TXT record, with the settings and keys needed to change it.
#[derive(Clone)]
struct Record {
    settings: Arc<AcmeSettings>,
    keys: Arc<dyn CertificateKeys>,
    resolvers: Resolvers,
    /// The `_acme-challenge` name, after following CNAME records.
    name: DnsName,
    value: String,
}

/// A record that was added. Dropping this removes it in the background.
pub(super) struct Published(Option<Record>);

impl Published {
    /// Adds the record that validates `name`, which is given without `*.`. `digest` is the SHA-256
    /// of the key authorization.
    pub(super) async fn add(
        settings: &AcmeSettings,
        keys: &Arc<dyn CertificateKeys>,
        name: &str,
        digest: [u8; 32],
    ) -> Result<Self, AcmeError> {
        if !settings.can_update_dns() {
            let reason = "set acme.dns-tsig-key or acme.dns-program, or no record can be created";
            return Err(AcmeError::Dns(reason.to_owned()));
        }
        let resolvers = Resolvers::new(&settings.dns_resolvers).await?;
        let name = format!("_acme-challenge.{name}").parse().map_err(hsm_certs::Error::from)?;
        let record = Record {
            settings: Arc::new(settings.clone()),
            keys: Arc::clone(keys),
            name: resolvers.canonical(name).await?,
            resolvers,
            value: BASE64URL_NOPAD.encode(&digest),
        };
        // Create the guard first: a change that fails or is cancelled may still have been applied.
        let published = Self(Some(record.clone()));
        record.change(Action::Add).await?;
        Ok(published)
    }

    /// Waits until every name server of the zone has the record. The CA may query any of them, and
    /// does not retry.
    pub(super) async fn wait_for_propagation(&self, deadline: Instant) -> Result<(), AcmeError> {
        let Some(Record { settings, resolvers, name, value, .. }) = &self.0 else { return Ok(()) };
        let mut servers = Vec::new();
        for server_name in &settings.dns_name_servers {
            servers.push(Server::resolve(server_name).await?);
        }
        if servers.is_empty() {
            servers = resolvers.name_servers(&resolvers.zone(name).await?.name).await?;
        }
        let total = servers.len();
        loop {
            let mut pending = Vec::new();
            for server in std::mem::take(&mut servers) {
                match server.has_txt(name, value).await {
                    Ok(true) => {}
                    answer => pending.push((server, answer.err())),
                }
            }
            // Servers that responded come first.
            pending.sort_by_key(|(_, io_error)| io_error.is_some());
            let Some((server, io_error)) = pending.first() else { return Ok(()) };
            if Instant::now() >= deadline {
                let reason = match io_error {
                    // The CA also falls back to another server if this one does not respond.
                    Some(error) if pending.len() < total => {
                        tracing::warn!(
                            record = %name, %server, %error,
                            "a name server is not responding"
                        );
                        return Ok(());
                    }
                    Some(error) => format!("{server} does not answer ({error})"),
                    None => format!("{server} lacks the record"),
                };
                return Err(AcmeError::Dns(format!("after acme.dns-timeout, {reason} for {name}")));
            }
            servers = pending.into_iter().map(|(server, _)| server).collect();
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) async fn remove(mut self) {
        if let Some(record) = self.0.take() {
            record.remove().await;
        }
    }
}

impl Drop for Published {
    fn drop(&mut self) {
        if let (Some(record), Ok(runtime)) = (self.0.take(), tokio::runtime::Handle::try_current())
        {
            runtime.spawn(record.remove());
        }
    }
}

impl Record {
    async fn change(&self, action: Action) -> Result<(), AcmeError> {
        match self.settings.dns_program.clone() {
            Some(path) => {
                let name = self.name.clone();
                let value = self.value.clone();
                let (_guard, is_active) = program::cancel_on_drop();
                on_blocking_thread(move || program::run(&path, action, &name, &value, is_active))
                    .await
            }
            None => update::send(self, action).await,
        }
    }

    async fn remove(self) {
        if let Err(error) = self.change(Action::Remove).await {
            tracing::warn!(record = %self.name, %error, "a challenge's record may be left over");
        }
    }
}
