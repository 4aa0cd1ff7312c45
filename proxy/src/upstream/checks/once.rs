//! Runs each health check once, for `hsm-proxy check`.

use std::path::Path;
use std::rc::Rc;
use std::sync::Arc;

use rustls::sign::CertifiedKey;
use tokio::task::{JoinSet, LocalSet};
use tokio::time::timeout;

use super::{CheckError, run};
use crate::config::{Config, UpstreamSettings, UpstreamUrl};
use crate::file_loader::FileLoader;
use crate::finding::{Finding, Kind};
use crate::outgoing::trust::TrustError;
use crate::upstream::Settings;
use crate::upstream::group::{Server, ServerGroup};

/// Returns a finding for each server that `is_wanted` and fails its health check. Blocks.
pub(crate) fn check_once(
    config: &Config,
    is_wanted: impl Fn(&UpstreamSettings, &UpstreamUrl) -> bool,
    load_client_cert: impl Fn(&Path) -> Option<Arc<CertifiedKey>>,
) -> Vec<Finding> {
    let mut servers = Vec::new();
    for upstream in config.upstreams.iter().filter(|it| it.health_check.is_some()) {
        let mut load = |_: &str, path: &Path| load_client_cert(path).ok_or(TrustError::NoKeys);
        // Unusable files are among the start errors.
        let group = ServerGroup::with_client_cert(
            upstream,
            config.tls.groups.as_deref().unwrap_or_default(),
            Some(&mut load),
            &FileLoader::default(),
            None,
        );
        let members = group.iter().flat_map(|group| &group.members);
        let wanted = members.map(|it| &it.server).filter(|it| is_wanted(upstream, &it.url));
        servers.extend(wanted.map(|it| (it.subject(upstream.name.as_str()), Arc::clone(it))));
    }
    if servers.is_empty() {
        return Vec::new();
    }
    let finding =
        |subject: &str, cause: String| Finding::warning(Kind::ServerFailing, subject, cause);
    let runtime = match crate::runtime::new("health-check") {
        Ok(runtime) => runtime,
        Err(error) => return vec![finding("servers", format!("were not checked: {error}"))],
    };
    let settings = Rc::new(Settings::new(&config.limits, &config.timeouts));
    let results = LocalSet::new().block_on(&runtime, async {
        let mut tasks = JoinSet::new();
        for (subject, server) in servers {
            let failure = first_failure(server, Rc::clone(&settings));
            tasks.spawn_local(crate::boxed::task(async move {
                let reason = failure.await?;
                Some(finding(&subject, format!("fails its health check: {reason}")))
            }));
        }
        tasks.join_all().await
    });
    // A DNS lookup may still be blocked.
    runtime.shutdown_background();
    let mut findings: Vec<_> = results.into_iter().flatten().collect();
    findings.sort_by(|one, other| one.subject.cmp(&other.subject));
    findings
}

/// Checks all addresses of a server. As in the proxy, one that works is enough.
async fn first_failure(server: Arc<Server>, settings: Rc<Settings>) -> Option<CheckError> {
    let check = server.options.check.as_ref()?;
    match timeout(settings.connect, server.addresses.resolve()).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => return Some(error.into()),
        Err(_elapsed) => return Some(CheckError::Timeout(settings.connect)),
    }
    let mut tasks = JoinSet::new();
    for endpoint in server.addresses.all().iter().map(Arc::clone) {
        let server = Arc::clone(&server);
        let settings = Rc::clone(&settings);
        let check = check.clone();
        tasks.spawn_local(crate::boxed::task(async move {
            run(&server, &endpoint, &check, &settings).await.err()
        }));
    }
    let failures: Vec<_> = tasks.join_all().await.into_iter().collect::<Option<_>>()?;
    // The server may not listen on the name's other address family.
    failures.into_iter().min_by_key(|it| matches!(it, CheckError::ForwardError(_)))
}
