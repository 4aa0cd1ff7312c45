//! Warns of expiring certificates, of missing or damaged files and of failing resources, and logs
//! all warnings.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::Duration;

use keycore_audit::file::{OpenError, Unverified};
use keycore_engine::Engine;
use keycore_service::BindMounts;
use keycore_service::expiry::{self, Expiry};
use keycore_wire::ClusterState;
use rustix::fs::{Access, Mode, OFlags};
use rustix::io::Errno;

use super::audit_stall::AuditStall;
use super::store_files::StoreFiles;
use crate::client_certificates::ClientCertificates;
use crate::exit;
use crate::heartbeat::SupervisorSilence;
use crate::unseal_source::UnsealSource;

const INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of clients that a warning names.
const MAX_CLIENTS: usize = 3;

/// Starts the threads, which run until the engine is dropped. `needed` are files without which the
/// replica can't restart, or clients can't reconnect, with the access that it needs.
pub(super) fn start(
    engine: Weak<Engine>,
    clients: Option<Arc<ClientCertificates>>,
    store: StoreFiles,
    needed: Vec<(PathBuf, Access)>,
    unseal_source: Option<UnsealSource>,
    mut mounts: Option<BindMounts>,
    (supervisor, audit_stall): (SupervisorSilence, AuditStall),
) -> io::Result<()> {
    let weak = Weak::clone(&engine);
    // A file system can hang, so this thread is separate, and doesn't hold the engine meanwhile.
    std::thread::Builder::new().name("files".into()).spawn(move || {
        loop {
            let missing = needed.iter().find_map(|(path, access)| file_warning(path, *access));
            let warnings = [store.warning(), missing.or_else(|| unseal_source.as_ref()?.problem())];
            let saved = store.saved_warning();
            let is_replaced = store.is_replaced();
            let Some(engine) = weak.upgrade() else { return };
            // The real store was missing at the start, and this empty one has nothing to lose.
            if is_replaced && engine.cluster_state() == ClusterState::Uninitialized {
                tracing::warn!("a store has appeared; this engine exits and will be restarted");
                let _best_effort = engine.sync_audit();
                keycore_service::log::flush();
                std::process::exit(i32::from(exit::RESTART));
            }
            for (topic, warning) in ["store files", "needed files"].into_iter().zip(warnings) {
                engine.set_warning(topic, warning);
            }
            engine.set_warning("saved store", saved);
            drop(engine);
            std::thread::sleep(INTERVAL);
        }
    })?;
    std::thread::Builder::new().name("warnings".into()).spawn(move || {
        let mut logged = BTreeMap::new();
        while let Some(engine) = engine.upgrade() {
            let now = expiry::now();
            engine.set_warning("cluster certificate", cluster_warning(&engine, now));
            let warning = clients.as_ref().and_then(|clients| client_warning(clients, now));
            engine.set_warning("client certificates", warning);
            engine.set_warning("log", keycore_service::log::warning().map(str::to_owned));
            engine.set_warning("mounts", mounts.as_mut().and_then(BindMounts::warning));
            engine.set_warning("supervisor", supervisor.poll().map(str::to_owned));
            engine.set_warning("audit disk", audit_stall.poll().map(str::to_owned));
            engine.set_warning("descriptors", descriptor_warning());
            let current = engine.warnings();
            log_changes(&logged, &current);
            logged = current;
            drop(engine);
            std::thread::sleep(INTERVAL);
        }
    })?;
    Ok(())
}

/// Verifies the records that a restart has skipped, on a thread of low priority.
pub(super) fn verify_audit_log(engine: Weak<Engine>, records: Unverified) -> io::Result<()> {
    let (lowered_tx, lowered_rx) = std::sync::mpsc::channel::<()>();
    std::thread::Builder::new().name("audit-verify".into()).spawn(move || {
        crate::priority::lower();
        drop(lowered_tx);
        let problem = match records.verify() {
            Ok(()) => return,
            // The error's own advice is for an engine that has stopped.
            Err(OpenError::Damaged { path, offset, .. }) => {
                format!("the audit log {} is damaged at byte {offset}", path.display())
            }
            Err(error) => error.to_string(),
        };
        if let Some(engine) = engine.upgrade() {
            let advice = "run `hsm audit verify`, and `hsm-engine check` before any restart";
            engine.set_warning("audit log", Some(format!("{problem}; {advice}")));
        }
    })?;
    // The sandbox forbids a later change of priority.
    let _closed = lowered_rx.recv();
    Ok(())
}

fn file_warning(path: &Path, access: Access) -> Option<String> {
    let error = rustix::fs::access(path, access).err()?;
    Some(format!("{}: {error}; run `hsm-engine check` before any restart", path.display()))
}

/// Connected clients notice no shortage of descriptors, and the others only time out.
fn descriptor_warning() -> Option<String> {
    // This reads nothing, so neither the sandbox nor a hanging disk affects it.
    let advice = match rustix::fs::open("/", OFlags::PATH | OFlags::CLOEXEC, Mode::empty()) {
        Err(Errno::MFILE) => "raise the engine's RLIMIT_NOFILE (systemd: LimitNOFILE)",
        Err(Errno::NFILE) => "raise the machine's fs.file-max",
        _ => return None,
    };
    Some(format!("no file descriptors are free, so clients can't connect: {advice}"))
}

fn cluster_warning(engine: &Engine, now: i64) -> Option<String> {
    let identity = engine.cluster_identity()?;
    let chain = identity.certificate_chain().iter();
    let certificates = chain
        .filter_map(|der| Expiry::from_certificate("the cluster's certificate", der))
        .map(|expiry| (expiry, "with `hsm cluster csr` and `hsm cluster set-certificate`"));
    let ca = Expiry::from_certificate("the cluster's CA", identity.trust_anchor())
        .map(|expiry| (expiry, "with the same key and name (\"Renew the CA\" in docs/cluster.md)"));
    let previous = identity
        .previous()
        .into_iter()
        .flat_map(|previous| previous.certificate_chain())
        .filter_map(|der| Expiry::from_certificate("the cluster's previous certificate", der))
        .map(|expiry| (expiry, "by completing \"Replace the trust anchor\" in docs/cluster.md"));
    let warnings: Vec<_> = certificates
        .chain(ca)
        .chain(previous)
        .filter_map(|(expiry, how)| Some(format!("{}: renew it {how}", expiry.warning(now)?)))
        .collect();
    (!warnings.is_empty())
        .then(|| format!("{}, or clients on other machines can't connect", warnings.join("; ")))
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
