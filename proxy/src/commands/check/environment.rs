//! Checks the proxy's environment: upstream reachability and file permissions.

use std::collections::{BTreeMap, BTreeSet};
use std::net::ToSocketAddrs;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use keycore_client::eyeballs::connect_blocking;
use rustls::sign::CertifiedKey;

use super::{CONFIGURATION, Entry, Rule};
use crate::config::{
    Config, Destination, KeyExchangeGroup, UpstreamAddress, UpstreamProtocol, UpstreamScheme,
    UpstreamSettings, UpstreamUrl,
};
use crate::finding::{Finding, Kind};
use crate::http::authority::without_brackets;
use crate::observe::access_log::is_stream;
use crate::upstream::{UpstreamProbe, check_once};
use crate::{file_io, files};

/// Overall timeout for probing all upstreams.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for connecting to one server, across all of its addresses.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum number of servers to probe.
const MAX_PROBED_SERVERS: usize = 128;

/// A server to probe.
#[derive(Clone)]
struct Server {
    location: UpstreamAddress,
    scheme: UpstreamScheme,
    protocol: UpstreamProtocol,
    /// The upstream that it belongs to; `None` for a passthrough or a `health-port`.
    upstream: Option<Arc<UpstreamSettings>>,
    client_cert: Option<Arc<CertifiedKey>>,
}

impl Server {
    /// Describes a server that only has to accept a connection.
    fn plain(location: UpstreamAddress) -> Self {
        Self {
            location,
            scheme: UpstreamScheme::Http,
            protocol: UpstreamProtocol::Http1,
            upstream: None,
            client_cert: None,
        }
    }
}

/// Returns a warning for each failing upstream server. The probe connects and, for `https://`,
/// completes the TLS handshake. The only requests are those of the configured health checks.
pub(super) fn unreachable_upstreams(
    config: &Config,
    load_client_cert: impl Fn(&Path) -> Option<Arc<CertifiedKey>>,
) -> Vec<Entry> {
    let implicit = config.destinations().filter_map(|to| match to {
        Destination::Server(url) => Some(UpstreamSettings::implicit(url.clone())),
        _ => None,
    });
    // The map removes duplicates and gives a stable order.
    let mut servers = BTreeMap::new();
    for upstream in implicit.chain(config.upstreams.iter().cloned()) {
        let upstream = Arc::new(upstream);
        let client_cert = upstream.client_cert.as_deref().and_then(&load_client_cert);
        servers.extend(upstream.servers.iter().map(|url| {
            let location = url.address().clone();
            let scheme = url.scheme();
            let upstream = Some(Arc::clone(&upstream));
            let protocol = url.protocol();
            let client_cert = client_cert.clone();
            (url.to_string(), Server { location, scheme, protocol, upstream, client_cert })
        }));
        servers.extend(upstream.servers.iter().filter_map(|url| {
            let port = upstream.health_port?.get();
            let UpstreamAddress::Tcp { authority, .. } = url.address().clone() else { return None };
            let server = Server::plain(UpstreamAddress::Tcp { authority, port });
            Some((checked_name(&upstream, url), server))
        }));
    }
    servers.extend(config.passthroughs.iter().map(|passthrough| {
        (passthrough.to.to_string(), Server::plain(passthrough.to.address().clone()))
    }));
    servers.retain(|_, server| server.location.endpoint_name().is_none());
    // Log each probe: a copied configuration may point at someone else's servers.
    for name in servers.keys().take(MAX_PROBED_SERVERS) {
        tracing::info!(server = name, "checking that the upstream server accepts connections");
    }
    let (sender, results) = mpsc::channel();
    let mut failures = BTreeMap::new();
    for (name, server) in servers.iter().take(MAX_PROBED_SERVERS) {
        let server = server.clone();
        let groups = config.tls.groups.clone().unwrap_or_default();
        let sender = sender.clone();
        let server_name = name.clone();
        // The thread is detached, because name resolution may block indefinitely.
        let started = thread::Builder::new().name("reach".to_owned()).spawn(move || {
            let _ = sender.send((server_name, probe(&server, &groups)));
        });
        match started {
            Ok(_detached) => drop(failures.insert(name.clone(), "no answer within 5 s".to_owned())),
            Err(error) => drop(failures.insert(name.clone(), error.to_string())),
        }
    }
    drop(sender);
    let deadline = Instant::now() + PROBE_TIMEOUT;
    while let Ok((name, result)) =
        results.recv_timeout(deadline.saturating_duration_since(Instant::now()))
    {
        match result {
            Ok(()) => drop(failures.remove(&name)),
            Err(reason) => drop(failures.insert(name, reason)),
        }
    }
    let is_reachable = |name: &str| {
        servers.keys().take(MAX_PROBED_SERVERS).any(|it| it == name) && !failures.contains_key(name)
    };
    let unhealthy = check_once(
        config,
        |upstream, url| is_reachable(&checked_name(upstream, url)),
        &load_client_cert,
    );
    let unreachable = failures.iter().map(|(name, reason)| {
        Finding::warning(Kind::ServerFailing, name, format_args!("can't be reached: {reason}"))
    });
    let mut warnings: Vec<_> = unreachable
        .chain(unhealthy)
        .map(|it| Entry::new(&it, format!("upstream {} {it}", it.subject)))
        .collect();
    if let Some(more) = servers.len().checked_sub(MAX_PROBED_SERVERS).filter(|&more| more > 0) {
        let message = format!("{more} more upstream servers were not checked");
        warnings.push(Entry::warning(Rule::Advice, CONFIGURATION, message));
    }
    warnings
}

/// Names the port that a server's health check connects to.
fn checked_name(upstream: &UpstreamSettings, url: &UpstreamUrl) -> String {
    upstream.health_port.map_or_else(|| url.to_string(), |it| format!("{url} (health-port {it})"))
}

/// Connects to a server. One reachable address is enough.
fn probe(server: &Server, groups: &[KeyExchangeGroup]) -> Result<(), String> {
    let failed = |error: std::io::Error| error.to_string();
    match &server.location {
        UpstreamAddress::Unix(path) => UnixStream::connect(path).map(drop).map_err(failed),
        UpstreamAddress::Tcp { authority, port } => {
            let host = without_brackets(authority.host());
            let addresses: Vec<_> = (host, *port).to_socket_addrs().map_err(failed)?.collect();
            let stream = connect_blocking(&addresses, CONNECT_TIMEOUT).map_err(failed)?;
            let Some(upstream) = &server.upstream else { return Ok(()) };
            let upstream_probe =
                UpstreamProbe::from_settings(upstream, groups, server.client_cert.clone())
                    .map_err(|error| error.to_string())?;
            stream.set_read_timeout(Some(CONNECT_TIMEOUT)).map_err(failed)?;
            upstream_probe
                .run(authority.host(), server.scheme, server.protocol, stream)
                .map_err(failed)
        }
    }
}

/// Returns the configuration file and the input files that it refers to.
fn input_files(config: &Config, file: &Path) -> BTreeSet<PathBuf> {
    let sites = config.sites.iter().flat_map(|site| {
        let named = site.client_ca.iter().chain(&site.client_crl).chain(&site.error_pages);
        let named = named.chain(&site.acme.dns_program);
        let directory = site.cert.directory().map(Path::to_owned);
        config.certificate_files(site).into_iter().chain(directory).chain(named.cloned())
    });
    let hsm = [
        &config.hsm.tls_ca,
        &config.hsm.tls_certificate,
        &config.hsm.password_file,
        &config.hsm.tls_key,
        &config.acme.dns_program,
    ];
    let upstreams = config.upstreams.iter().filter_map(|upstream| upstream.tls_ca.as_ref());
    sites
        .chain(hsm.into_iter().flatten().chain(upstreams).cloned())
        .chain(config.password_files().chain(config.network_files()).cloned())
        .chain(config.proxy.accept_forwarded_file.iter().cloned())
        .chain([file.to_owned()])
        .collect()
}

/// Returns a warning about files that only root can read, such as those in certbot's directories.
/// When run as root, the other checks can't detect that the proxy lacks access.
pub(super) fn root_only_files(config: &Config, file: &Path) -> Option<String> {
    const MAX_LISTED: usize = 3;
    let roots = files::roots(config).into_iter().map(Path::to_owned);
    let paths = input_files(config, file).into_iter().chain(roots);
    let all: Vec<_> = paths.filter(|path| is_root_only(path)).collect();
    let shown: Vec<_> =
        all.iter().take(MAX_LISTED).map(|path| path.display().to_string()).collect();
    let more = match all.len().saturating_sub(MAX_LISTED) {
        0 => String::new(),
        more => format!(" and {more} more"),
    };
    (!all.is_empty()).then(|| {
        format!(
            "only root may read {}{more}: the service's user has no access. Run the check as \
             that user: hsm-proxy check --as USER --config {}",
            shown.join(", "),
            file.display()
        )
    })
}

/// Whether only root has access to the file or to one of its parent directories.
fn is_root_only(path: &Path) -> bool {
    let Ok(path) = path.canonicalize() else { return false };
    path.ancestors().any(|part| {
        // Read permission on the path itself, search permission on its parents.
        let needed_bit = if part == path { 0o4 } else { 0o1 };
        part.metadata().is_ok_and(|metadata| {
            let is_granted = |shift: u32| metadata.mode() >> shift & needed_bit != 0;
            let has_owner = metadata.uid() != 0 && is_granted(6);
            let has_group = metadata.gid() != 0 && is_granted(3);
            !is_granted(0) && !has_owner && !has_group
        })
    })
}

/// Returns warnings about world-writable files and world-readable logs. Secret files with loose
/// permissions are rejected earlier.
pub(super) fn loose_permissions(config: &Config, file: &Path) -> Vec<String> {
    // Other checks report a file that is missing.
    let mode = |path: &Path| file_io::call(path, |path| Ok(path.metadata()?.mode() & 0o7777)).ok();
    let mut warnings = Vec::new();
    for path in input_files(config, file) {
        if let Some(mode) = mode(&path).filter(|mode| mode & 0o002 != 0) {
            warnings.push(format!(
                "{} is world-writable (mode {mode:04o}): chmod o-w it",
                path.display()
            ));
        }
    }
    for log in config.access_logs().into_iter().filter(|path| !is_stream(path)) {
        let Some(mode) = mode(log).filter(|mode| mode & 0o004 != 0) else { continue };
        warnings.push(format!(
            "the access log {} is world-readable (mode {mode:04o}): it reveals clients and \
             their requests; chmod o-r it",
            log.display()
        ));
    }
    warnings
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::net::TcpListener;
    use std::os::unix::fs::PermissionsExt;
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn unreachable_upstreams_are_reported_once_with_the_reason() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("app.sock");
        let _unix = UnixListener::bind(&socket).unwrap();
        let listening = TcpListener::bind("127.0.0.1:0").unwrap();
        let good = listening.local_addr().unwrap();
        let [dead] = hsm_hosts::address::free();
        let config = format!(
            "[[upstream]]\nname = \"app\"\nservers = \
             [\"http://{good}\", \"http://{dead}\", \"unix:{}\", \"unix:/nonexistent.sock\"]\n\
             [[site]]\nhost = \"a.example\"\ncert = \"a.pem\"\nto = \"http://{dead}\"\n\
             [[site]]\nhost = \"b.example\"\ncert = \"a.pem\"\nto = \"http://localhost:{}\"\n",
            socket.display(),
            good.port()
        );
        let log = crate::log_capture::LogCapture::start();
        let warnings = unreachable_upstreams(&Config::parse(&config).unwrap(), |_| None);
        let logged = log.text();
        assert!(
            [good, dead].iter().all(|server| logged.contains(&format!("http://{server}"))),
            "{logged}"
        );
        assert_eq!(warnings.len(), 2, "{warnings:?}");
        assert!(
            warnings[0].message.starts_with(&format!("upstream http://{dead}"))
                && warnings[0].message.contains("refused"),
            "{warnings:?}"
        );
        assert!(warnings[1].message.starts_with("upstream unix:/nonexistent.sock"), "{warnings:?}");
    }

    #[test]
    fn an_invalid_upstream_certificate_is_reported() {
        let generated = rcgen::generate_simple_self_signed(["upstream.test".to_owned()]).unwrap();
        let directory = tempfile::tempdir().unwrap();
        let ca = directory.path().join("ca.pem");
        fs::write(&ca, generated.cert.pem()).unwrap();
        let key = generated.signing_key.serialize_der().try_into().unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let tls = rustls::ServerConfig::builder_with_provider(provider);
        let tls = tls.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let tls = Arc::new(tls.with_single_cert(vec![generated.cert.der().clone()], key).unwrap());
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        thread::spawn(move || {
            while let Ok((mut stream, _)) = listener.accept() {
                // A failed handshake is ignored here: the test looks at the client's side.
                let _ = rustls::ServerConnection::new(Arc::clone(&tls))
                    .unwrap()
                    .complete_io(&mut stream);
            }
        });
        let warnings = |keys: &str| {
            let text =
                format!("[[upstream]]\nname = \"a\"\nservers = [{url:?}]\ntls-ca = {ca:?}\n{keys}");
            unreachable_upstreams(&Config::parse(&text).unwrap(), |_| None)
        };
        assert!(warnings("tls-name = \"upstream.test\"").is_empty());
        let messages = warnings("");
        assert!(
            messages.len() == 1 && messages[0].message.contains("upstream.test"),
            "{messages:?}"
        );
    }

    #[test]
    fn root_only_files_are_detected() {
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("a.pem");
        fs::write(&file, "").unwrap();
        let is_root = file.metadata().unwrap().uid() == 0;
        let mode =
            |path: &Path, mode| fs::set_permissions(path, Permissions::from_mode(mode)).unwrap();
        for (directory_mode, file_mode, expected) in
            [(0o755, 0o644, false), (0o700, 0o644, is_root), (0o755, 0o600, is_root)]
        {
            mode(directory.path(), directory_mode);
            mode(&file, file_mode);
            assert_eq!(is_root_only(&file), expected, "{directory_mode:o} {file_mode:o}");
        }
        mode(directory.path(), 0o700);
        let warning = root_only_files(&Config::default(), &file);
        assert_eq!(warning.is_some_and(|text| text.contains("a.pem: the service's user")), is_root);
    }

    #[test]
    fn world_writable_files_and_world_readable_logs_are_reported() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let config = format!(
            "[log]\naccess = \"{}\"\n[[site]]\nhost = \"a.example\"\ncert = [\"{}\", \"{}\"]\n\
             to = \"http://127.0.0.1:1\"\n",
            path("access.log").display(),
            path("a.pem").display(),
            path("b.pem").display(),
        );
        for (name, mode) in
            [("proxy.toml", 0o646), ("a.pem", 0o666), ("b.pem", 0o664), ("access.log", 0o644)]
        {
            fs::write(path(name), &config).unwrap();
            fs::set_permissions(path(name), Permissions::from_mode(mode)).unwrap();
        }
        let parsed = Config::parse(&config).unwrap();
        let warnings = loose_permissions(&parsed, &path("proxy.toml"));
        let named = |name: &str| warnings.iter().filter(|warning| warning.contains(name)).count();
        assert_eq!(
            (warnings.len(), named("proxy.toml"), named("a.pem"), named("access.log")),
            (3, 1, 1, 1),
            "{warnings:?}"
        );
        for name in ["proxy.toml", "a.pem", "access.log"] {
            fs::set_permissions(path(name), Permissions::from_mode(0o640)).unwrap();
        }
        assert_eq!(loose_permissions(&parsed, &path("proxy.toml")), Vec::<String>::new());
    }
}
