//! Connects to the engines, and tracks changes in cluster membership.

use std::sync::Arc;
use std::time::Duration;

use keycore_client::{
    CredentialFiles, Distance, Endpoint, Hedging, Identity, IdentityError, Members, Pool,
    PoolEngine, PoolOptions, TlsError, TlsFiles, password_credential, sockets_in,
};

use crate::config::HsmSettings;

/// An unusable password or TLS file in `[hsm]`.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EnginesError {
    #[error(transparent)]
    Password(#[from] IdentityError),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

pub(super) fn connect(
    settings: &HsmSettings,
) -> Result<(Pool, Arc<Identity>, Arc<CredentialFiles>), EnginesError> {
    let user = settings.user.clone();
    let password = settings.password_file.clone().or_else(password_credential);
    let identity = match &password {
        Some(file) => Identity::for_server(user, file)?,
        None => Identity::with_process_uid(user),
    };
    let files = TlsFiles {
        ca: settings.tls_ca.clone(),
        certificate: settings.tls_certificate.clone(),
        key: settings.tls_key.clone(),
    };
    let files = CredentialFiles::new(password, files, settings.tls_name.clone());
    let configured = files.endpoints(&settings.engines)?;
    if settings.tls_ca.is_some() {
        files.load()?;
    }
    files.watch(&identity);
    let pool = Pool::start(PoolOptions {
        identity: Some(Arc::clone(&identity)),
        client_name: concat!("hsm-kms/", env!("CARGO_PKG_VERSION")).to_owned(),
        // An XKS request makes several calls in sequence, and must finish in 250 ms even if an
        // engine hangs.
        hedging: Some(Hedging {
            ceiling: Duration::from_millis(25),
            burst: 512,
            ..Hedging::default()
        }),
        ..PoolOptions::new(expand_directories(&configured))
    });
    let updated_pool = pool.clone();
    let watched_files = Arc::clone(&files);
    let zone = settings.zone.clone();
    tokio::task::spawn_local(async move {
        let mut members = Members::default();
        loop {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let endpoints = expand_directories(&configured);
            let located = match watched_files.access() {
                Some(access) => {
                    for (from, list) in updated_pool.machine_lists() {
                        members.update(&from, &list);
                    }
                    members.engines(&endpoints, access, zone.as_ref())
                }
                None => endpoints.into_iter().map(|engine| (engine, Distance::Near)).collect(),
            };
            let engine = |(endpoint, distance)| PoolEngine { endpoint, distance };
            updated_pool.set_engines(&located.into_iter().map(engine).collect::<Vec<_>>());
        }
    });
    Ok((pool, identity, files))
}

/// Replaces each directory by the sockets in it. An empty directory is kept, so that errors name
/// it.
fn expand_directories(configured: &[Endpoint]) -> Vec<Endpoint> {
    let sockets = |endpoint: &Endpoint| match endpoint {
        Endpoint::Unix(path) => sockets_in(path).ok().filter(|found| !found.is_empty()),
        _ => None,
    };
    let expanded = configured.iter().flat_map(|endpoint| match sockets(endpoint) {
        Some(found) => found.into_iter().map(Endpoint::Unix).collect(),
        None => vec![endpoint.clone()],
    });
    expanded.collect()
}
