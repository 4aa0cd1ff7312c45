//! Certificates that an operator stores in the cluster. The controller only waits for those that
//! replace a listener's previous certificate.

use std::cell::RefCell;
use std::time::Duration;

use hsm_certs::{ObjectStore, StoredSite};
use keycore_client::blocking::Client;

use super::chain::Chain;
use super::context::{Context, Progress};
use super::error::CertificateError;
use super::records::Record;
use crate::translate::shared_name;

/// The time until all proxies find a new site. Their engines may lag by about a second, and they
/// poll for changes five times a second.
const PROPAGATION_DELAY: Duration = Duration::from_secs(2);

/// Checks that the cluster has the names within `host` that the users of `record` served before.
pub(super) async fn poll(
    context: &Context,
    record: &Record,
    host: &str,
    now: i64,
) -> Result<Progress, CertificateError> {
    for name in context.records.provided_names(&record.users, now) {
        let Some(name) = shared_name(&name, host).map(str::to_owned) else { continue };
        let message = format!("the cluster has no valid certificate for {name}; see hsm site add");
        if !context.engines.run(move |client| is_served(client, &name, now)).await? {
            return Ok(Progress::Waiting(message));
        }
    }
    await_proxies(context, record, now).await;
    Ok(Progress::Done)
}

/// Delays the withdrawal of the users' previous chains until the proxies know the new sites.
pub(super) async fn await_proxies(context: &Context, record: &Record, now: i64) {
    if !context.records.provided_names(&record.users, now).is_empty() {
        tokio::time::sleep(PROPAGATION_DELAY).await;
    }
}

/// Like the proxies, this uses the chain of `name`, or else that of its wildcard.
fn is_served(client: &RefCell<Client>, name: &str, now: i64) -> Result<bool, CertificateError> {
    let wildcard = name.split_once('.').map(|(_, parent)| format!("*.{parent}"));
    for label in [name].into_iter().chain(wildcard.as_deref()).filter_map(StoredSite::label) {
        let objects = client.all_labelled(&label)?;
        let site = objects.first().and_then(|object| StoredSite::from_content(&object.content));
        if let Some(site) = site.filter(|site| !site.chain.is_empty()) {
            return Ok(now <= Chain::from_der(&site.chain)?.not_after);
        }
    }
    Ok(false)
}
