//! Probes servers whose last request failed, so that their findings end without a visitor.

use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use http::uri::PathAndQuery;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::{Check, CheckError, run};
use crate::config::{ErrorStatus, HealthCheck, HostHeader, UpstreamProtocol};
use crate::http::respond::ForwardError;
use crate::upstream::Settings;
use crate::upstream::addresses::Addresses;
use crate::upstream::endpoint::Endpoint;
use crate::upstream::group::Server;
use crate::upstream::groups::ServerGroups;

/// The pause between rounds of probes.
const INTERVAL: Duration = Duration::from_secs(3);

const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

const MAX_CONCURRENT_PROBES: usize = 64;

#[derive(Clone)]
enum Target {
    /// A server, and the host of a site that uses it.
    Server(Arc<Server>, Option<HostHeader>),
    Passthrough(Arc<Addresses>),
}

/// Returns the task that probes the servers of a configuration. It never completes.
pub(super) fn probe_failing(
    upstreams: &ServerGroups,
    settings: Rc<Settings>,
) -> impl Future<Output = ()> + use<> {
    let targets: Vec<_> = upstreams
        .servers()
        .filter(|(_, server)| !server.options.check.as_ref().is_some_and(Check::is_request))
        .map(|(name, it)| Target::Server(Arc::clone(it), upstreams.hosts.get(name).cloned()))
        .chain(upstreams.passthroughs.values().cloned().map(Target::Passthrough))
        .collect();
    async move {
        loop {
            let mut probes = JoinSet::new();
            for target in &targets {
                let all = target.addresses().all();
                for endpoint in all.iter().filter(|it| !it.is_standby() && it.health.begin_probe())
                {
                    if probes.len() == MAX_CONCURRENT_PROBES {
                        probes.join_next().await;
                    }
                    let probe = target.clone().probe(Arc::clone(endpoint), Rc::clone(&settings));
                    probes.spawn_local(crate::boxed::task(probe));
                }
            }
            while probes.join_next().await.is_some() {}
            sleep(INTERVAL).await;
        }
    }
}

impl Target {
    fn addresses(&self) -> &Addresses {
        match self {
            Self::Server(server, _) => &server.addresses,
            Self::Passthrough(addresses) => addresses,
        }
    }

    async fn probe(self, endpoint: Arc<Endpoint>, settings: Rc<Settings>) {
        let has_passed = match self {
            Self::Server(server, host) => {
                let ask = |target| request(&server, &endpoint, target, host.clone(), &settings);
                let result = ask("/").await;
                // Web servers answer `OPTIONS *` themselves, whatever their rules for paths are.
                if matches!(result, Err(CheckError::ConnectionFailed(_)))
                    && is_answer(&server, &ask("*").await)
                {
                    return endpoint.health.record_dropped_probe();
                }
                is_answer(&server, &result)
            }
            Self::Passthrough(addresses) => {
                let connected = timeout(PROBE_TIMEOUT, addresses.connect(&endpoint, false)).await;
                matches!(connected, Ok(Ok(_)))
            }
        };
        endpoint.health.record_probe(has_passed);
    }
}

/// Sends a probe. For a stream, it only connects.
async fn request(
    server: &Server,
    endpoint: &Endpoint,
    target: &'static str,
    site: Option<HostHeader>,
    settings: &Settings,
) -> Result<(), CheckError> {
    let options = &server.options;
    let check = Check {
        kind: match server.url.protocol() {
            UpstreamProtocol::Opaque | UpstreamProtocol::Postgresql => HealthCheck::Tcp,
            _ => HealthCheck::Http(PathAndQuery::from_static(target)),
        },
        port: None,
        closes_streams: false,
        status: None,
        // Servers often drop requests for unknown hosts.
        host: options.host.clone().or(site),
        interval: INTERVAL,
        timeout: PROBE_TIMEOUT,
        rise: 1,
        fall: 1,
    };
    run(server, endpoint, &check, settings).await
}

/// Whether a request with this result would not count toward the server's ejection.
fn is_answer(server: &Server, result: &Result<(), CheckError>) -> bool {
    let options = &server.options;
    match result {
        Ok(()) | Err(CheckError::IncompleteBody(_)) => true,
        Err(CheckError::Status(status)) => {
            !status.is_server_error() || !ErrorStatus::is_listed(&options.retry_statuses, *status)
        }
        Err(CheckError::ForwardError(ForwardError::UpstreamTls(_))) => {
            options.tls_name_follows_host
        }
        Err(_) => false,
    }
}
