//! DNS-01 challenges (RFC 8555, section 8.4): creates the TXT record, waits for it to propagate,
//! and removes it.

mod caa;
mod diagnosis;
mod helper;
mod lexicon;
#[cfg(test)]
pub(super) mod mock;
mod program;
mod query;
mod queue;
mod sequential;
mod tsig;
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
pub(super) use caa::{CaaRecord, CaaSet, caa_records};
pub(crate) use diagnosis::dns_warnings;
pub(super) use diagnosis::update_method_warning;
pub(crate) use helper::DnsHelper;
pub(super) use helper::exposed_token;
use query::{Canonical, Resolvers, Server, Zone};
use queue::ZoneGuard;
use sequential::SequentialGuard;
pub(super) use sequential::SequentialLock;

/// The interval between queries to a name server that lacks the record.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Advice for name servers that don't respond.
const FIREWALL_ADVICE: &str =
    "if a firewall blocks them, set acme.dns-check = false and acme.dns-delay";

/// Advice for when `dns-name-servers` lists a resolver. Messages put the server's name before it.
const RESOLVER_ADVICE: &str = "is a resolver, which may cache the record's absence: set \
                               acme.dns-delay and acme.dns-follow-cname = false";

/// Advice for when the resolvers may have named the servers of an internal copy of the zone.
const SPLIT_HORIZON_ADVICE: &str =
    "with split-horizon DNS, set acme.dns-resolvers to public resolvers";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Add,
    Remove,
}

impl Action {
    /// Returns the first argument of a hook.
    fn verb(self) -> &'static str {
        match self {
            Self::Add => "present",
            Self::Remove => "cleanup",
        }
    }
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
    /// The lock of `dns-sequential`. It must outlive a cancelled order until the record is removed,
    /// or the removal could delete the next order's value.
    sequential_guard: Option<SequentialGuard>,
}

/// A record that was added. Dropping this removes it in the background.
pub(super) struct Published(Option<Record>);

impl Published {
    /// Adds the record that validates `name`, which is given without `*.`. `digest` is the SHA-256
    /// of the key authorization. `guard` is kept until the record has been removed.
    pub(super) async fn add(
        settings: &AcmeSettings,
        keys: &Arc<dyn CertificateKeys>,
        name: &str,
        digest: [u8; 32],
        guard: Option<SequentialGuard>,
    ) -> Result<Self, AcmeError> {
        if !settings.can_update_dns() {
            let reason = "set acme.dns-tsig-key or acme.dns-program, or no record can be created";
            return Err(AcmeError::Dns(reason.to_owned()));
        }
        let value = BASE64URL_NOPAD.encode(&digest);
        let (record, wildcard_target) = Record::locate(settings, keys, name, value).await?;
        let record = Record { sequential_guard: guard, ..record };
        match (Self::create(&record).await, wildcard_target) {
            // The name may have a CNAME record of its own after all, which excludes a TXT record.
            (Err(failure), Some(target)) => {
                let moved = async { Self::create(&record.moved_to(target).await?).await };
                moved.await.map_err(|_| failure)
            }
            (outcome, _) => outcome,
        }
    }

    async fn create(record: &Record) -> Result<Self, AcmeError> {
        // Create the guard first: a change that fails or is cancelled may still have been applied.
        let published = Self(Some(record.clone()));
        if let Err(failure) = record.change(Action::Add).await {
            // Wait for the removal. If it ran in the background, it could delete a later
            // challenge's value at a provider that keeps only one value per name.
            published.remove().await;
            return Err(failure);
        }
        Ok(published)
    }

    /// Waits until every name server of the zone has the record. The CA may query any of them, and
    /// does not retry.
    pub(super) async fn wait_for_propagation(&self, deadline: Instant) -> Result<(), AcmeError> {
        let Some(record @ Record { resolvers, name, value, .. }) = &self.0 else { return Ok(()) };
        let mut servers = record.name_servers().await?;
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
                    Some(error) => {
                        format!("{server} does not answer ({error}) for {name}; {FIREWALL_ADVICE}")
                    }
                    None if record.settings.dns_name_servers.is_empty() => {
                        format!("{server} lacks the record for {name}; {SPLIT_HORIZON_ADVICE}")
                    }
                    None if resolvers.contains(server) => {
                        format!("{server} lacks the record for {name}; it {RESOLVER_ADVICE}")
                    }
                    None => format!("{server} lacks the record for {name}"),
                };
                return Err(AcmeError::Dns(format!("after acme.dns-timeout, {reason}")));
            }
            servers = pending.into_iter().map(|(server, _)| server).collect();
            sleep(POLL_INTERVAL).await;
        }
    }

    pub(super) async fn remove(mut self) {
        if let Some(record) = self.0.take() {
            // The task finishes the removal even if the order is cancelled.
            drop(tokio::spawn(record.remove()).await);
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
    /// Returns the record that validates `name`. If the record's name seems to match a wildcard
    /// CNAME record, also returns the target of that.
    async fn locate(
        settings: &AcmeSettings,
        keys: &Arc<dyn CertificateKeys>,
        name: &str,
        value: String,
    ) -> Result<(Self, Option<DnsName>), AcmeError> {
        let resolvers = Resolvers::new(&settings.dns_resolvers).await?;
        let name = format!("_acme-challenge.{name}").parse().map_err(hsm_certs::Error::from)?;
        let Canonical { name, wildcard_target } = if settings.dns_follow_cname {
            resolvers.canonical(name).await?
        } else {
            Canonical { name, wildcard_target: None }
        };
        let settings = Arc::new(settings.clone());
        let keys = Arc::clone(keys);
        Ok((
            Self { settings, keys, resolvers, name, value, sequential_guard: None },
            wildcard_target,
        ))
    }

    /// Returns this record at the end of the CNAME chain from `target`.
    async fn moved_to(&self, target: DnsName) -> Result<Self, AcmeError> {
        let name = self.resolvers.canonical(target).await?.name;
        Ok(Self { name, ..self.clone() })
    }

    async fn zone(&self) -> Result<Zone, AcmeError> {
        // Without `dns-follow-cname`, resolvers must not see the name before the record exists.
        let parent = query::parent(&self.name).filter(|_| !self.settings.dns_follow_cname);
        self.resolvers.zone(parent.as_ref().unwrap_or(&self.name)).await
    }

    /// Returns the servers that must have the record.
    async fn name_servers(&self) -> Result<Vec<Server>, AcmeError> {
        if self.settings.dns_name_servers.is_empty() {
            return self.resolvers.name_servers(&self.zone().await?.name).await;
        }
        let mut servers = Vec::new();
        for server_name in &self.settings.dns_name_servers {
            servers.push(Server::resolve(server_name).await?);
        }
        Ok(servers)
    }

    /// Returns the zone's name, or the last two labels if the resolvers can't be asked.
    async fn zone_to_lock(&self) -> String {
        if self.settings.dns_follow_cname
            && let Ok(zone) = self.zone().await
        {
            return zone.name.to_string();
        }
        let name = self.name.as_str();
        name.rmatch_indices('.').nth(1).map_or(name, |(dot, _)| &name[dot + 1..]).to_owned()
    }

    async fn change(&self, action: Action) -> Result<(), AcmeError> {
        let Some(path) = self.settings.dns_program.clone() else {
            return update::send(self, action).await;
        };
        let zone = ZoneGuard::acquire(&path, &self.zone_to_lock().await).await?;
        let Self { settings, name, value, sequential_guard, .. } = self.clone();
        let (_guard, is_active) = program::cancel_on_drop();
        // The task holds the locks until the change ends, even if the order is cancelled.
        let task = tokio::spawn(async move {
            let _locks = (zone, sequential_guard);
            if let Some(socket) = settings.dns_socket() {
                return helper::request(socket, action, &name, &value).await;
            }
            on_blocking_thread(move || program::run(&path, action, &name, &value, is_active)).await
        });
        task.await.map_err(|error| AcmeError::Dns(error.to_string()))?
    }

    async fn remove(self) {
        if let Err(error) = self.change(Action::Remove).await {
            tracing::warn!(record = %self.name, %error, "a challenge's record may be left over");
        }
    }
}
