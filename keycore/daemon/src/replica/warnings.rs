//! Warns of expiring certificates and deleted store files, and logs the changes of all warnings.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use keycore_engine::Engine;
use keycore_service::expiry::{self, Expiry};

use super::store_files::StoreFiles;
use crate::client_certificates::ClientCertificates;

const INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of clients that a warning names.
const MAX_CLIENTS: usize = 3;

/// Starts the thread, which runs until the engine is dropped.
pub(super) fn start(
    engine: Weak<Engine>,
    clients: Option<Arc<ClientCertificates>>,
    store: StoreFiles,
) -> io::Result<()> {
    std::thread::Builder::new().name("warnings".into()).spawn(move || {
        let mut logged = BTreeMap::new();
        while let Some(engine) = engine.upgrade() {
            let now = expiry::now();
            engine.set_warning("cluster certificate", cluster_warning(&engine, now));
            let warning = clients.as_ref().and_then(|clients| client_warning(clients, now));
            engine.set_warning("client certificates", warning);
            engine.set_warning("store files", store.warning());
            engine.set_warning("log", keycore_service::log::warning().map(str::to_owned));
            let current = engine.warnings();
            log_changes(&logged, &current);
            logged = current;
            drop(engine);
            std::thread::sleep(INTERVAL);
        }
    })?;
    Ok(())
}

fn cluster_warning(engine: &Engine, now: i64) -> Option<String> {
    let identity = engine.cluster_identity()?;
    let chain = identity.certificate_chain().iter();
    let warnings: Vec<_> = chain
        .filter_map(|der| Expiry::from_certificate("the cluster's certificate", der))
        .chain(Expiry::from_certificate("the cluster's CA", identity.trust_anchor()))
        .filter_map(|expiry| expiry.warning(now))
        .collect();
    (!warnings.is_empty()).then(|| {
        format!(
            "{}: renew it with `hsm cluster csr` and `hsm cluster set-certificate`, or clients on \
             other machines can't connect",
            warnings.join(", ")
        )
    })
}

fn client_warning(clients: &ClientCertificates, now: i64) -> Option<String> {
    let mut warnings = clients.warnings(now);
    if warnings.len() > MAX_CLIENTS {
        let more = warnings.drain(MAX_CLIENTS..).count();
        warnings.push(format!("and {more} more"));
    }
    (!warnings.is_empty())
        .then(|| format!("{}: renew it, or the client can't reconnect", warnings.join(", ")))
}

fn log_changes(before: &BTreeMap<&str, String>, after: &BTreeMap<&str, String>) {
    for (topic, text) in after {
        if before.get(topic) != Some(text) {
            tracing::warn!("{text}");
        }
    }
    for topic in before.keys().filter(|topic| !after.contains_key(*topic)) {
        tracing::info!(topic, "the warning is resolved");
    }
}
