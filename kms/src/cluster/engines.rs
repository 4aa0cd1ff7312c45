//! Connects to the engines, and follows those that come and go.

use std::time::Duration;

use keycore_client::{
    Distance, Endpoint, Hedging, Identity, IdentityError, Members, Pool, PoolEngine, PoolOptions,
    TlsError, TlsFiles, password_credential, sockets_in,
};

use crate::config::HsmSettings;

/// A file that the settings name can't be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum EnginesError {
    #[error(transparent)]
    Password(#[from] IdentityError),
    #[error(transparent)]
    Tls(#[from] TlsError),
}

pub(super) fn connect(settings: &HsmSettings) -> Result<Pool, EnginesError> {
    let (user, name) = (settings.user.clone(), settings.tls_name.as_ref());
    let identity = match settings.password_file.clone().or_else(password_credential) {
        Some(file) => Identity::from_file(user, &file)?,
        None => Identity::of_this_process(user),
    };
    let files = TlsFiles {
        ca: settings.tls_ca.clone(),
        certificate: settings.tls_certificate.clone(),
        key: settings.tls_key.clone(),
    };
    let configured = files.endpoints_certified_for(name, settings.engines.clone())?;
    let access = files.ca.as_ref().map(|_| files.access(name)).transpose()?;
    let pool = Pool::start(PoolOptions {
        identity: Some(identity),
        client_name: concat!("hsm-kms/", env!("CARGO_PKG_VERSION")).to_owned(),
        // An XKS request asks several times in a row, and has 250 ms even if an engine is frozen.
        hedging: Some(Hedging {
            ceiling: Duration::from_millis(25),
            burst: 512,
            ..Hedging::default()
        }),
        ..PoolOptions::new(with_sockets(&configured))
    });
    let (followed, zone) = (pool.clone(), settings.zone.clone());
    tokio::task::spawn_local(async move {
        let mut members = Members::default();
        loop {
            tokio::time::sleep(Duration::from_millis(500)).await;
            let named = with_sockets(&configured);
            let placed = match &access {
                Some(access) => {
                    for (from, list) in followed.machine_lists() {
                        members.learn(&from, &list);
                    }
                    members.engines(&named, access, zone.as_ref())
                }
                None => named.into_iter().map(|engine| (engine, Distance::Near)).collect(),
            };
            let engine = |(endpoint, distance)| PoolEngine { endpoint, distance };
            followed.set_engines(&placed.into_iter().map(engine).collect::<Vec<_>>());
        }
    });
    Ok(pool)
}

/// Replaces directories by their sockets. One that has none yet stays, so that errors name it.
fn with_sockets(configured: &[Endpoint]) -> Vec<Endpoint> {
    let sockets = |endpoint: &Endpoint| match endpoint {
        Endpoint::Unix(path) => sockets_in(path).ok().filter(|found| !found.is_empty()),
        _ => None,
    };
    let each = configured.iter().flat_map(|endpoint| match sockets(endpoint) {
        Some(found) => found.into_iter().map(Endpoint::Unix).collect(),
        None => vec![endpoint.clone()],
    });
    each.collect()
}
