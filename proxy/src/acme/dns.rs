//! DNS-01 (RFC 8555, section 8.4): a TXT record that proves a name, from its making to its removal.

mod program;
mod query;
mod update;

use std::sync::Arc;
use std::time::Duration;

use data_encoding::BASE64URL_NOPAD;
use hsm_certs::DnsName;
use tokio::time::{Instant, sleep};

use super::error::Failure;
use super::on_blocking_thread;
use crate::config::AcmeSettings;
use crate::signing::CertificateKeys;
use query::{Resolvers, Server};

/// The pause between two questions to a name server that lacks the record.
const LOOK_AGAIN: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Add,
    Remove,
}

/// A record, and what it takes to change it.
#[derive(Clone)]
struct Record {
    settings: Arc<AcmeSettings>,
    keys: Arc<dyn CertificateKeys>,
    resolvers: Resolvers,
    /// Where the name's `_acme-challenge` leads.
    name: DnsName,
    value: String,
}

/// A record that was added. Dropping this removes it in the background.
pub(super) struct Published(Option<Record>);

impl Published {
    /// Adds the record that proves `name`, which is given without `*.`. `digest` is the SHA-256 of
    /// the key authorization.
    pub(super) async fn add(
        settings: &AcmeSettings,
        keys: &Arc<dyn CertificateKeys>,
        name: &str,
        digest: [u8; 32],
    ) -> Result<Self, Failure> {
        if !settings.changes_dns() {
            let reason = "set acme.dns-tsig-key or acme.dns-program, or no record can be created";
            return Err(Failure::Dns(reason.to_owned()));
        }
        let resolvers = Resolvers::of(&settings.dns_resolvers).await?;
        let name = format!("_acme-challenge.{name}").parse().map_err(hsm_certs::Error::from)?;
        let record = Record {
            settings: Arc::new(settings.clone()),
            keys: Arc::clone(keys),
            name: resolvers.canonical(name).await?,
            resolvers,
            value: BASE64URL_NOPAD.encode(&digest),
        };
        // A change that fails or is given up may have been made nevertheless.
        let published = Self(Some(record.clone()));
        record.change(Action::Add).await?;
        Ok(published)
    }

    /// Waits until each name server of its zone has it: the authority may ask any, and asks once.
    pub(super) async fn everywhere(&self, deadline: Instant) -> Result<(), Failure> {
        let Some(Record { settings, resolvers, name, value, .. }) = &self.0 else { return Ok(()) };
        let mut servers = Vec::new();
        for named in &settings.dns_name_servers {
            servers.push(Server::named(named).await?);
        }
        if servers.is_empty() {
            servers = resolvers.name_servers(&resolvers.zone(name).await?.name).await?;
        }
        let all = servers.len();
        loop {
            let mut lacking = Vec::new();
            for server in std::mem::take(&mut servers) {
                match server.has_text(name, value).await {
                    Ok(true) => {}
                    answer => lacking.push((server, answer.err())),
                }
            }
            // Servers that answer come first.
            lacking.sort_by_key(|(_, silence)| silence.is_some());
            let Some((server, silence)) = lacking.first() else { return Ok(()) };
            if Instant::now() >= deadline {
                let lack = match silence {
                    // The authority asks another server if it gets no answer either.
                    Some(error) if lacking.len() < all => {
                        tracing::warn!(
                            record = %name, %server, %error,
                            "a name server is not responding"
                        );
                        return Ok(());
                    }
                    Some(error) => format!("{server} does not answer ({error})"),
                    None => format!("{server} lacks the record"),
                };
                return Err(Failure::Dns(format!("after acme.dns-timeout, {lack} for {name}")));
            }
            servers = lacking.into_iter().map(|(server, _)| server).collect();
            sleep(LOOK_AGAIN).await;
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
    async fn change(&self, action: Action) -> Result<(), Failure> {
        match self.settings.dns_program.clone() {
            Some(path) => {
                let (name, value) = (self.name.clone(), self.value.clone());
                let (_awaited, wanted) = program::while_wanted();
                on_blocking_thread(move || program::run(&path, action, &name, &value, wanted)).await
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
