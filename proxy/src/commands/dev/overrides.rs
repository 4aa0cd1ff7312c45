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
    AcmeSettings, CertificateSource, Config, HsmSettings, LogTarget, SiteAcmeSettings, TlsPreset,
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
    if config.is_cnsa2() {
        config.tls.preset = TlsPreset::Modern;
        replaced.insert("tls.preset cnsa2 → modern, because the local keys are ECDSA");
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
    services.iter().filter(|(_, was_on)| *was_on).map(|(name, _)| format!("{name} → off")).collect()
}

/// Moves the access logs, and the copies of the served certificates, into the state directory.
pub(super) fn files(config: &mut Config, state: &StateDir) -> BTreeSet<String> {
    config.acme.state_dir = state.run_dir().join("acme");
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
    config.timeouts.drain = Some(config.timeouts.stop_limit().min(DRAIN_TIMEOUT));
    // Each client may need an upstream connection too.
    let descriptors = Resources::current().descriptors;
    let affordable = (descriptors.saturating_sub(RESERVED_FILES.into()) / 2).max(descriptors / 4);
    if config.limits.connections > affordable {
        config.limits.connections = affordable;
        replaced.push(format!("limits.connections → {affordable}, to fit `ulimit -Hn`"));
    }
    Ok(replaced)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The tables that are replaced as a whole, such as `[acme]`, need no entries for their keys.
    const CONSIDERED: &str = "
        accept-forwarded-file accept-forwarded-from accept-proxy-protocol-from access access-log
        acme add-headers add-request-headers admin-hosts admin-listen allow allow-file alpn
        append-headers append-request-headers auth-exempt backup balance basic-auth
        basic-auth-realm body body-bytes buffer-body-bytes buffer-dir buffer-disk buffer-memory
        buffer-requests buffer-responses cert client-auth client-ca client-cert client-crl
        client-names close-streams-when-down compress compress-min-size connections
        connections-per-ip control cookie-attributes cookie-paths cors default default-site deny
        deny-file dotfiles drop-underscore-headers eject error-pages exchange-timeout exempt
        fallback fields format forward-auth forward-auth-headers forward-auth-redirect
        forward-body forwarded-address forwarded-header groups handshakes hash-balance-factor
        hash-by header-bytes headers health-check health-fall health-host health-interval
        health-port health-rise health-status health-timeout host host-header hsm hsts http2-resets
        http2-streams http3 http3-port idle idle-timeout include index intercept-errors
        keep-header-case limits listen local-time log max-connections max-failures max-pending
        max-requests media-types min-tls name new-connections-per-ip ocsp passthrough pid-file
        plain plain-listen precompressed prefer-ml-dsa preset protocol proxy proxy-protocol query
        queue-timeout quic-retry-above rate-limits redirect-listen redirect-port
        refuse-invalid-paths remove-headers remove-request-headers requests-per-ip
        require-close-notify resolve-interval retries retry-statuses rewrite-destination
        rewrite-location route route-order servers share-listen share-with signature-queue
        signatures signatures-per-site site site-defaults slow-start stall sticky-cookie stream
        ticket-keys timeouts tls tls-ca tls-name tls-verify-names to traces try-files tunnel-idle
        upgrades upstream upstream-connections upstream-idle-connections upstream-response weights
        workers";

    #[test]
    fn every_setting_was_considered() {
        let schema: serde_json::Value = serde_json::from_str(&Config::json_schema()).unwrap();
        let tables = "ProxySettings Limits LogSettings TlsSettings SiteSettings StreamSettings \
                      UpstreamSettings PassthroughSettings";
        let considered: BTreeSet<_> = CONSIDERED.split_whitespace().collect();
        for table in tables.split(' ').map(|name| &schema["$defs"][name]).chain([&schema]) {
            for key in table["properties"].as_object().unwrap().keys() {
                assert!(
                    considered.contains(key.as_str()),
                    "replace `{key}` above if it can reach production or write a file, and list it"
                );
            }
        }
    }
}
