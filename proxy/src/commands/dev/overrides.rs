//! Replaces the settings that would reach production, or write outside the state directory. Each
//! function describes its replacements.

use std::collections::BTreeSet;
use std::mem::take;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use keycore_client::EngineAddress;
use keycore_files::Resources;

use super::banner::display;
use super::error::DevError;
use super::provision::{LocalCertificates, WEB_USER};
use super::state::StateDir;
use crate::config::{
    AcmeSettings, CertificateSource, Config, HsmSettings, LogTarget, SiteAcmeSettings,
    TraceSettings,
};
use crate::http::authority::without_brackets;
use crate::observe::access_log::is_stream;
use crate::process::RESERVED_FILES;

/// How long open connections may delay exit after Ctrl-C.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// Replaces all certificates whose keys are in the production engines.
pub(super) fn certificates(
    config: &mut Config,
    local: &mut LocalCertificates,
) -> Result<Vec<String>, DevError> {
    let mut replaced = BTreeSet::new();
    for site in config.sites.iter_mut().filter(|site| site.has_tls()) {
        site.cert = CertificateSource::Files(vec![local.for_site(site)?]);
        site.acme = SiteAcmeSettings::default();
        site.prefer_ml_dsa = false;
        replaced.insert("every cert → a certificate of the local CA");
        if !take(&mut site.ocsp).is_empty() {
            replaced.insert("ocsp → off");
        }
    }
    for file in config.upstreams.iter_mut().filter_map(|upstream| upstream.client_cert.as_mut()) {
        *file = local.for_client();
        replaced.insert("every client-cert → a certificate of the local CA");
    }
    if take(&mut config.is_cnsa2) {
        replaced.insert("tls.preset cnsa2 → modern, because the local keys are P-256");
    }
    Ok(replaced.into_iter().map(str::to_owned).collect())
}

/// Disconnects the configuration from CAs, its controller, other proxies and a remote collector.
pub(super) fn services(config: &mut Config) -> Vec<String> {
    let has_remote_collector = config.traces.endpoint.as_ref().is_some_and(|url| {
        let host = without_brackets(url.host());
        host != "localhost" && !host.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
    });
    if has_remote_collector {
        config.traces = TraceSettings::default();
    }
    config.limits.share_with.clear();
    // Local clients connect directly, and send no PROXY header.
    let loopback = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
    let balancers = &mut config.proxy.accept_proxy_protocol_from;
    let has_local_balancer = balancers.iter().any(|it| loopback.iter().any(|&ip| it.contains(ip)));
    if has_local_balancer {
        balancers.clear();
    }
    let services = [
        ("accept-proxy-protocol-from", has_local_balancer),
        ("[acme]", take(&mut config.acme) != AcmeSettings::default()),
        ("[control]", config.control.take().is_some()),
        ("limits.share-listen", config.limits.share_listen.take().is_some()),
        ("[traces]", has_remote_collector),
    ];
    // The default directory has the history of the production proxy's certificates.
    config.acme.state_dir = "/nonexistent/acme".into();
    services.iter().filter(|(_, was_on)| *was_on).map(|(name, _)| format!("{name} → off")).collect()
}

/// Moves the access logs into the state directory.
pub(super) fn files(config: &mut Config, state: &StateDir) -> BTreeSet<String> {
    let sites = config.sites.iter_mut().map(|site| &mut site.access_log);
    let routes = config.route_rules.iter_mut().filter_map(|rule| rule.access_log.as_mut());
    let own = sites.chain(routes).filter_map(|target| match target {
        LogTarget::Own(path) => Some(path),
        _ => None,
    });
    let mut replaced = BTreeSet::new();
    for path in own.chain(&mut config.log.access) {
        let name = path.to_string_lossy().into_owned();
        if !is_stream(path) && !["/dev/null", "/dev/stdout", "/dev/stderr"].contains(&&*name) {
            *path = state.log_dir().join(name.trim_start_matches(['/', '.']).replace('/', "-"));
            replaced.insert(format!("access log {name} → {}", display(path)));
        }
    }
    replaced
}

/// Sets the engines, the admin listener, and the files and limits of the process.
pub(super) fn process(
    config: &mut Config,
    state: &StateDir,
    replicas: u16,
    admin: SocketAddr,
) -> Result<Vec<String>, DevError> {
    let mut replaced = vec!["[hsm] → the local engines".to_owned()];
    config.hsm = HsmSettings {
        engines: state.sockets(replicas).into_iter().map(EngineAddress::Unix).collect(),
        user: WEB_USER.parse().map_err(DevError::proxy)?,
        password_file: Some(state.password_file(WEB_USER)),
        restart_wait: config.hsm.restart_wait,
        ..HsmSettings::default()
    };
    config.proxy.is_admin_dual_stack = false;
    if let Some(configured) = config.proxy.admin_listen.replace(admin) {
        replaced.push(format!("admin-listen {configured} → {admin}"));
    }
    let mut replace_path = |key: &str, setting: &mut Option<PathBuf>, local: PathBuf| {
        let line = format!("{key} → {}", display(&local));
        replaced.extend(setting.replace(local).map(|_| line));
    };
    replace_path("pid-file", &mut config.proxy.pid_file, state.run_dir().join("proxy.pid"));
    replace_path("buffer-dir", &mut config.limits.buffer_dir, state.run_dir());
    config.timeouts.drain = config.timeouts.drain.min(DRAIN_TIMEOUT);
    // Each client may need an upstream connection too.
    let descriptors = Resources::current().descriptors;
    let affordable = (descriptors.saturating_sub(RESERVED_FILES.into()) / 2).max(descriptors / 4);
    if config.limits.connections > affordable {
        config.limits.connections = affordable;
        replaced.push(format!("limits.connections → {affordable}, to fit `ulimit -Hn`"));
    }
    Ok(replaced)
}
