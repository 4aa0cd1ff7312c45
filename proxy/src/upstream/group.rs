//! Groups of upstream servers, as the configuration describes them.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use http::HeaderMap;
use http::header::COOKIE;
use tokio::sync::broadcast;

use super::addresses::Addresses;
use super::by_name::ByName;
use super::checks::Check;
use super::endpoint::hash;
use super::health::{HealthPolicy, ServerState};
use super::metrics::AbortedResponses;
use super::tls::{ClientCertLoader, ClientTls};
use crate::config::{
    Balance, CookieName, ErrorStatus, HashBy, HostHeader, KeyExchangeGroup, ProxyProtocol,
    UpstreamProtocol, UpstreamScheme, UpstreamSettings, UpstreamUrl,
};
use crate::file_loader::FileLoader;
use crate::metrics::RequestTimes;
use crate::outgoing::trust::TrustError;
use crate::per_worker::{PerWorker, copy_value};
use crate::throttle::Throttle;

/// How many addresses of one server can go down before a stream's task has looked at them.
const MAX_UNSEEN_ADDRESSES: usize = 64;

/// The servers of an `[[upstream]]`, which share the requests of some sites. All workers use the
/// same one. Only the addresses of its servers and their health change.
pub(crate) struct ServerGroup {
    /// The upstream's name, or the only server's URL.
    pub(super) name: Box<str>,
    pub(super) members: Vec<Member>,
    pub(super) balance: Balance,
    pub(super) hash_by: HashBy,
    pub(super) sticky_cookie: Option<CookieName>,
    pub(super) retries: usize,
    /// Whether its servers are not interchangeable, because of `backup` or `health-port`.
    pub(super) has_roles: bool,
    /// Only with `tls-name = "$host"`.
    pub(super) by_name: Option<ByName>,
    pub(super) host_copies: PerWorker<HostHeader>,
    /// Rate-limits log messages about failures that belong to no server.
    pub(super) log_throttle: Throttle,
}

/// A server, and its properties in this group.
pub(super) struct Member {
    pub(super) server: Arc<Server>,
    pub(super) weight: u32,
    pub(super) is_backup: bool,
    /// The hash of the server's URL. It is the same in every process.
    pub(super) hash: u64,
}

impl Member {
    pub(super) fn reported_state(&self) -> ServerState {
        let state = self.server.addresses.reported_state();
        if self.weight == 0 && state.is_up() { ServerState::Draining } else { state }
    }
}

/// A server of an upstream. If a reload does not change its settings, the server and its
/// connections are kept. Otherwise its successor inherits its addresses and their health.
#[derive(Clone)]
pub(super) struct Server {
    /// Unique among the servers of this process.
    pub(super) id: u64,
    pub(super) url: Arc<UpstreamUrl>,
    pub(super) addresses: Arc<Addresses>,
    pub(super) options: Options,
    /// Counts incomplete responses. Survives a reload as long as the URL stays the same.
    pub(super) aborted: Arc<AbortedResponses>,
    /// The server's response times. Survives reloads like `aborted`.
    pub(super) response_times: Arc<PerWorker<RequestTimes>>,
    /// Rate-limits log messages about failed lookups.
    pub(super) log_throttle: Arc<Throttle>,
    /// Only for `https://`.
    pub(super) tls: Option<Arc<ClientTls>>,
    /// With `close-streams-when-down`, announces each address that its health check marks as down.
    /// Survives reloads like `aborted`.
    pub(super) marked_down: Option<broadcast::Sender<Option<SocketAddr>>>,
}

/// The content of a sticky cookie.
#[derive(Clone, Copy)]
pub(super) struct Sticky {
    /// The server's index in its group.
    pub(super) server: usize,
    /// The hash of the address, if the server's name stands for several hosts.
    pub(super) address: Option<u64>,
}

/// Connection settings of a server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Options {
    /// The limit per worker. Defaults to `limits.upstream-connections`.
    pub(super) max_connections: Option<usize>,
    pub(super) max_pending: usize,
    pub(super) queue_timeout: Option<Duration>,
    pub(super) idle_timeout: Option<Duration>,
    pub(super) retry_statuses: Vec<ErrorStatus>,
    pub(super) hash_balance_factor: Option<u32>,
    pub(super) resolve_interval: Duration,
    pub(super) check: Option<Check>,
    /// The `Host` header of requests, instead of the client's.
    pub(super) host: Option<HostHeader>,
    /// Whether connections begin with a PROXY header. Then each connection serves a single client.
    pub(super) sends_proxy_header: bool,
    /// Whether HTTP/1.1 requests preserve the case of header names.
    pub(super) keeps_header_case: bool,
    /// Whether clients choose the name in the TLS handshake.
    pub(super) tls_name_follows_host: bool,
}

impl ServerGroup {
    /// Creates a group with one server and the default settings of an `[[upstream]]`.
    ///
    /// # Errors
    ///
    /// [`TrustError`] if the server needs TLS and the system has no trust anchors.
    #[cfg(test)]
    pub(crate) fn to(url: UpstreamUrl) -> Result<Arc<Self>, TrustError> {
        Self::from_settings(&UpstreamSettings::implicit(url), None)
    }

    /// Creates a group without servers, which answers every request with 503.
    pub(crate) fn empty() -> Arc<Self> {
        Arc::new(Self::build(&UpstreamSettings::empty(), None, None))
    }

    /// Like [`Self::with_client_cert`], without a client certificate.
    #[cfg(test)]
    pub(crate) fn from_settings(
        settings: &UpstreamSettings,
        previous: Option<&Self>,
    ) -> Result<Arc<Self>, TrustError> {
        Self::with_client_cert(settings, &[], None, &FileLoader::default(), previous)
    }

    /// Creates the group that `settings` describes. Servers of `previous` whose settings are
    /// unchanged are reused. `client_cert` loads the client certificate, if the servers need one.
    /// `groups` is `tls.groups`.
    ///
    /// # Errors
    ///
    /// [`TrustError`], also if a certificate can't be read or its key is not available.
    pub(crate) fn with_client_cert(
        settings: &UpstreamSettings,
        groups: &[KeyExchangeGroup],
        client_cert: Option<ClientCertLoader<'_, '_>>,
        files: &FileLoader<'_>,
        previous: Option<&Self>,
    ) -> Result<Arc<Self>, TrustError> {
        let tls = if settings.servers.iter().any(|server| server.scheme() == UpstreamScheme::Https)
        {
            let client_cert = match &settings.client_cert {
                Some(path) => {
                    Some(client_cert.ok_or(TrustError::NoKeys)?(&settings.label(), path)?)
                }
                None => None,
            };
            Some(Arc::new(ClientTls::new(settings, groups, client_cert, files)?))
        } else {
            None
        };
        Ok(Arc::new(Self::build(settings, tls.as_ref(), previous)))
    }

    /// Whether a group of the same name has the same servers and balances them in the same way.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        let identity = |member: &Member| (member.server.id, member.weight, member.is_backup);
        self.members.iter().map(identity).eq(other.members.iter().map(identity))
            && self.balance == other.balance
            && self.hash_by == other.hash_by
            && self.sticky_cookie == other.sticky_cookie
            && self.retries == other.retries
    }

    /// The group's name, or the URL of its only server.
    pub(crate) fn name(&self) -> &str {
        &self.name
    }

    /// Whether it has servers, and all of them are drained, ejected or down.
    pub(crate) fn is_down(&self) -> bool {
        !self.members.is_empty()
            && !self.members.iter().any(|it| it.weight > 0 && it.server.addresses.state().is_up())
    }

    /// Like [`Self::is_down`], but lasts until a server has worked again.
    pub(crate) fn is_reported_down(&self) -> bool {
        !self.members.is_empty()
            && !self
                .members
                .iter()
                .any(|it| it.weight > 0 && it.server.addresses.reported_state().is_up())
    }

    fn build(
        settings: &UpstreamSettings,
        tls: Option<&Arc<ClientTls>>,
        previous: Option<&Self>,
    ) -> Self {
        let policy = HealthPolicy {
            max_failures: settings.max_failures,
            eject: settings.eject,
            slow_start: settings.slow_start,
            requires_check: settings.health_port.is_some(),
        };
        let options = Options {
            max_connections: settings.max_connections,
            max_pending: settings.max_pending,
            queue_timeout: settings.queue_timeout,
            idle_timeout: settings.idle_timeout,
            retry_statuses: settings.retry_statuses.clone(),
            hash_balance_factor: settings.hash_balance_factor,
            resolve_interval: settings.resolve_interval,
            host: settings.host_header.clone(),
            sends_proxy_header: settings.proxy_protocol == Some(ProxyProtocol::V2),
            keeps_header_case: settings.keep_header_case,
            tls_name_follows_host: settings.tls_name_follows_host(),
            check: settings.health_check.clone().map(|kind| Check {
                kind,
                port: settings.health_port,
                closes_streams: settings.close_streams_when_down,
                status: settings.health_status.map(|status| status.0),
                host: settings.health_host.clone().or_else(|| settings.host_header.clone()),
                interval: settings.health_interval,
                timeout: settings.health_timeout,
                rise: settings.health_rise,
                fall: settings.health_fall,
            }),
        };
        let member = |(index, url): (usize, &UpstreamUrl)| {
            let tls = tls.filter(|_| url.scheme() == UpstreamScheme::Https);
            let mut existing = previous
                .into_iter()
                .flat_map(|previous| &previous.members)
                .map(|member| &member.server);
            let existing = existing.find(|server| *server.url == *url);
            let is_same = |server: &&Arc<Server>| {
                server.tls.as_ref() == tls
                    && server.addresses.policy == policy
                    && server.options == options
            };
            let server = match existing.filter(is_same) {
                Some(server) => Arc::clone(server),
                None => Arc::new(Server {
                    aborted: existing.map(|server| Arc::clone(&server.aborted)).unwrap_or_default(),
                    response_times: existing
                        .map(|server| Arc::clone(&server.response_times))
                        .unwrap_or_default(),
                    ..Server::new(
                        url.clone(),
                        policy.clone(),
                        options.clone(),
                        tls.cloned(),
                        existing,
                    )
                }),
            };
            Member {
                server,
                weight: settings.weight(index),
                is_backup: settings.backup.contains(url),
                hash: hash(url.to_string().as_bytes()),
            }
        };
        Self {
            name: settings.label().into(),
            members: settings.servers.iter().enumerate().map(member).collect(),
            balance: settings.balance,
            hash_by: settings.hash_by.clone(),
            sticky_cookie: settings.sticky_cookie.clone(),
            retries: settings.retries,
            has_roles: !settings.backup.is_empty() || settings.health_port.is_some(),
            by_name: settings.tls_name_follows_host().then(ByName::new),
            host_copies: PerWorker::default(),
            log_throttle: Throttle::new(),
        }
    }

    /// The `Host` header that the servers get instead of the client's.
    pub(crate) fn host(&self) -> Option<&HostHeader> {
        let host = self.members.first()?.server.options.host.as_ref()?;
        Some(self.host_copies.local(&|| HostHeader(copy_value(&host.0))))
    }

    #[cfg(test)]
    pub(crate) fn addresses(&self, server: usize) -> &Addresses {
        &self.members[server].server.addresses
    }

    pub(super) fn hash_balance_factor(&self) -> Option<u32> {
        self.members.first()?.server.options.hash_balance_factor
    }

    /// Whether the servers are reached by TLS.
    pub(crate) fn has_tls(&self) -> bool {
        self.members.iter().any(|member| member.server.url.scheme() == UpstreamScheme::Https)
    }

    /// Whether any server may speak HTTP/2.
    pub(crate) fn may_use_http2(&self) -> bool {
        self.members.iter().any(|member| member.server.url.protocol() != UpstreamProtocol::Http1)
    }

    /// Returns the hash of a request, if the group balances by hash.
    pub(super) fn hash_of(&self, headers: &HeaderMap, client: IpAddr) -> Option<u64> {
        if self.balance != Balance::Hash {
            return None;
        }
        let hash_client = || match client.to_canonical() {
            IpAddr::V4(address) => hash(&address.octets()),
            IpAddr::V6(address) => hash(&address.octets()),
        };
        let key_hash = match &self.hash_by {
            HashBy::ClientAddress => None,
            HashBy::Header(name) => headers.get(name).map(|value| hash(value.as_bytes())),
            HashBy::Cookie(name) => cookie(headers, name).map(hash),
        };
        Some(key_hash.unwrap_or_else(hash_client))
    }

    /// Reads the client's sticky cookie: the hash of a server's URL, optionally followed by that of
    /// an address.
    pub(super) fn sticky(&self, headers: &HeaderMap) -> Option<Sticky> {
        let value = str::from_utf8(cookie(headers, self.sticky_cookie.as_ref()?)?).ok()?;
        let (server, address) = value.split_at_checked(16)?;
        let hash = u64::from_str_radix(server, 16).ok()?;
        let server = self.members.iter().position(|member| member.hash == hash)?;
        Some(Sticky { server, address: u64::from_str_radix(address, 16).ok() })
    }

    /// Returns the `Set-Cookie` value that pins the client to this server.
    pub(super) fn set_cookie(&self, sticky: Sticky, is_https: bool) -> Option<String> {
        let name = self.sticky_cookie.as_ref()?.as_str();
        let server = self.members.get(sticky.server)?.hash;
        let address = sticky.address.map(|hash| format!("{hash:016x}")).unwrap_or_default();
        // Browsers reject a `Secure` cookie that arrives over plain HTTP.
        let secure = if is_https { " Secure;" } else { "" };
        Some(format!("{name}={server:016x}{address}; Path=/;{secure} HttpOnly; SameSite=Lax"))
    }
}

impl Server {
    fn new(
        url: UpstreamUrl,
        policy: HealthPolicy,
        options: Options,
        tls: Option<Arc<ClientTls>>,
        previous: Option<&Arc<Self>>,
    ) -> Self {
        let addresses = Arc::new(Addresses::new(url.address(), policy));
        if let Some(previous) = previous {
            addresses.inherit(&previous.addresses, options.check.is_some());
        }
        let closes_streams = options.check.as_ref().is_some_and(|check| check.closes_streams);
        let marked_down = closes_streams.then(|| {
            let kept = previous.and_then(|previous| previous.marked_down.clone());
            kept.unwrap_or_else(|| broadcast::Sender::new(MAX_UNSEEN_ADDRESSES))
        });
        Self {
            marked_down,
            id: Self::next_id(),
            url: Arc::new(url),
            addresses,
            options,
            aborted: Arc::default(),
            response_times: Arc::default(),
            log_throttle: Arc::default(),
            tls,
        }
    }

    /// Returns a server for checks of `address`, without TLS and without a PROXY header.
    pub(super) fn for_health_port(&self, address: SocketAddr) -> Option<Self> {
        let options = Options { sends_proxy_header: false, check: None, ..self.options.clone() };
        let url = format!("http://{address}").parse().ok()?;
        Some(Self::new(url, self.addresses.policy.clone(), options, None, None))
    }

    /// Names the server in a finding.
    pub(super) fn subject(&self, upstream: &str) -> String {
        let url = self.url.to_string();
        if url == upstream { url } else { format!("{url} of {upstream}") }
    }

    pub(super) fn next_id() -> u64 {
        static IDS: AtomicU64 = AtomicU64::new(0);
        IDS.fetch_add(1, Relaxed)
    }
}

fn cookie<'a>(headers: &'a HeaderMap, name: &CookieName) -> Option<&'a [u8]> {
    let pairs = headers
        .get_all(COOKIE)
        .iter()
        .flat_map(|field| field.as_bytes().split(|&byte| byte == b';'));
    pairs
        .map(<[u8]>::trim_ascii)
        .find_map(|pair| pair.strip_prefix(name.as_str().as_bytes())?.strip_prefix(b"="))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    #[test]
    fn requests_are_hashed_by_the_configured_key() {
        let one = [10, 0, 0, 1].into();
        let other = [10, 0, 0, 2].into();
        let mut headers = HeaderMap::new();
        let hash_by = |by: &str, headers: &HeaderMap, client| {
            let keys = format!("balance = \"hash\"\nhash-by = \"{by}\"");
            let text = format!("[[upstream]]\nname = \"a\"\nservers = [\"http://b\"]\n{keys}");
            let settings = Config::parse(&text).unwrap().upstreams.remove(0);
            ServerGroup::from_settings(&settings, None).unwrap().hash_of(headers, client).unwrap()
        };
        assert_ne!(
            hash_by("client-address", &headers, one),
            hash_by("client-address", &headers, other)
        );
        for (by, name, value) in
            [("header:x-user", "x-user", "7"), ("cookie:user", "cookie", "a=b; user=7")]
        {
            assert_eq!(
                hash_by(by, &headers, one),
                hash_by("client-address", &headers, one),
                "{by}: falls back to the client address"
            );
            headers.insert(name, value.parse().unwrap());
            assert_eq!(hash_by(by, &headers, one), hash_by(by, &headers, other), "{by}");
            assert_eq!(hash_by(by, &headers, one), hash(b"7"), "{by}");
        }
    }
}
