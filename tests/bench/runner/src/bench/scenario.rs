//! The scenarios: a kind of work, the client that generates it, and the goals of the comparison.

use super::application::{GZIP_ROUTE, POST_PATH};
use super::files;
use super::peers::Kind;

/// hsm-loadtest's name of the group that browsers choose.
pub(crate) const HYBRID_GROUP: &str = "x25519mlkem768";

/// One comparison of servers.
#[derive(Debug)]
pub(crate) struct Scenario {
    /// Machine-readable name.
    pub(crate) name: &'static str,
    /// Human-readable title.
    pub(crate) title: &'static str,
    pub(crate) unit: Unit,
    pub(crate) driver: Driver,
    pub(crate) site: Site,
    /// Minimum ratios of our rate to those of other servers.
    pub(crate) goals: &'static [(Kind, f64)],
}

/// The unit of the work.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Unit {
    Handshakes,
    Requests,
    Megabytes,
    Visits,
    Events,
}

/// The client that generates the load.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Driver {
    /// `hsm-loadtest handshakes`, which verifies every handshake.
    Handshakes { tls: &'static str, group: &'static str, resume: bool },
    /// `hsm-loadtest handshakes --request`: TLS 1.3 with X25519, and one request per connection.
    Connections,
    /// wrk: HTTP/1.1 on kept-alive connections.
    Wrk { path: &'static str, connections: u16 },
    /// wrk without TLS.
    PlainWrk { path: &'static str, connections: u16 },
    /// h2load: HTTP/2 with this many streams at a time on each connection.
    H2load { path: &'static str, connections: u16, streams: u16 },
    /// `hsm-bench-clients http3`: like h2load, with quinn and `rounds` requests on each stream.
    Http3 { connections: u16, streams: u16, rounds: u64 },
    /// A browser's requests to the application: wrk for HTTP/1.1, and h2load for HTTP/2.
    /// Another client keeps `idle` more connections open.
    Browser { path: &'static str, connections: u16, idle: u16, requests: Requests },
    /// `hsm-bench-clients visits`: a browser's GET on each new connection. A group of `at_once`
    /// starts when the previous one has finished, and at most once in `interval_ms`.
    Visits { path: &'static str, protocol: Protocol, hybrid: bool, at_once: u16, interval_ms: u16 },
    /// `hsm-bench-clients events`: one stream of server-sent events on each connection.
    Events { protocol: Protocol, connections: u16 },
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Protocol {
    Http1,
    Http2,
    Http3,
}

/// The methods and the protocol of a browser's requests.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Requests {
    Get,
    Http2Get,
    Post,
    /// One in five is a POST, at random.
    Mixed,
}

/// The site that is requested, which determines the certificate.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Site {
    P256,
    P384,
    Rsa2048,
    Rsa3072,
    Rsa4096,
    MlDsa44,
}

/// The post-quantum algorithms that a server has or a scenario needs. Each level includes the
/// previous one.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum PostQuantum {
    None,
    /// X25519MLKEM768.
    KeyExchange,
    /// ML-DSA-44.
    Signatures,
}

impl PostQuantum {
    /// Returns the key exchange groups of a server, in OpenSSL's syntax.
    pub(crate) fn groups(self) -> &'static str {
        if self == Self::None { "X25519:P-256" } else { "X25519MLKEM768:X25519:P-256" }
    }
}

impl Site {
    pub(crate) fn host(self) -> &'static str {
        match self {
            Self::P256 => "localhost",
            Self::P384 => "p384.localhost",
            Self::Rsa2048 => "rsa.localhost",
            Self::Rsa3072 => "rsa3072.localhost",
            Self::Rsa4096 => "rsa4096.localhost",
            Self::MlDsa44 => "ml-dsa.localhost",
        }
    }

    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::P256 => "p256",
            Self::P384 => "p384",
            Self::Rsa2048 => "rsa2048",
            Self::Rsa3072 => "rsa3072",
            Self::Rsa4096 => "rsa4096",
            Self::MlDsa44 => "ml-dsa-44",
        }
    }
}

impl Unit {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Handshakes => "handshakes",
            Self::Requests => "requests",
            Self::Megabytes => "MB",
            Self::Visits => "visits",
            Self::Events => "events",
        }
    }
}

impl Scenario {
    const fn browser(
        name: &'static str,
        title: &'static str,
        path: &'static str,
        connections: u16,
        requests: Requests,
    ) -> Self {
        let driver = Driver::Browser { path, connections, idle: 0, requests };
        Self { name, title, unit: Unit::Requests, driver, site: Site::P256, goals: &[] }
    }

    /// Returns the requested path. Drivers that have none request `/`, or nothing.
    pub(crate) fn path(&self) -> &'static str {
        match self.driver {
            Driver::Wrk { path, .. }
            | Driver::PlainWrk { path, .. }
            | Driver::H2load { path, .. }
            | Driver::Visits { path, .. }
            | Driver::Browser { path, .. } => path,
            Driver::Events { .. } => "/api/events",
            _ => "/",
        }
    }

    /// Returns the number of kept-alive connections.
    pub(crate) fn connections(&self) -> u16 {
        match self.driver {
            Driver::Wrk { connections, .. }
            | Driver::PlainWrk { connections, .. }
            | Driver::H2load { connections, .. }
            | Driver::Http3 { connections, .. }
            | Driver::Events { connections, .. }
            | Driver::Browser { connections, .. } => connections,
            Driver::Handshakes { .. } | Driver::Connections | Driver::Visits { .. } => 0,
        }
    }

    /// Returns the number of further connections, which are idle after one request.
    pub(crate) fn idle_connections(&self) -> u16 {
        match self.driver {
            Driver::Browser { idle, .. } => idle,
            _ => 0,
        }
    }

    /// Returns the concurrent streams of each connection, if the protocol is HTTP/2.
    pub(crate) fn http2_streams(&self) -> Option<u16> {
        match self.driver {
            Driver::H2load { streams, .. } => Some(streams),
            Driver::Browser { requests: Requests::Http2Get, .. } => Some(8),
            _ => None,
        }
    }

    pub(crate) fn is_browser(&self) -> bool {
        matches!(
            self.driver,
            Driver::Browser { .. } | Driver::Visits { .. } | Driver::Events { .. }
        )
    }

    pub(crate) fn is_http3(&self) -> bool {
        matches!(
            self.driver,
            Driver::Http3 { .. } | Driver::Visits { protocol: Protocol::Http3, .. }
        )
    }

    pub(crate) fn is_compressed(&self) -> bool {
        self.path().starts_with(GZIP_ROUTE)
    }

    pub(crate) fn goal(&self, other: Kind) -> Option<f64> {
        self.goals.iter().find(|(kind, _)| *kind == other).map(|(_, goal)| *goal)
    }

    /// Returns the maximum ratio of our p99 to nginx's, which only the small file has.
    pub(crate) fn p99_goal(&self) -> Option<f64> {
        matches!(self.driver, Driver::Wrk { path, .. } if path == files::SMALL.0).then_some(1.5)
    }

    pub(crate) fn is_plain(&self) -> bool {
        matches!(self.driver, Driver::PlainWrk { .. })
    }

    pub(crate) fn post_quantum(&self) -> PostQuantum {
        match (self.site, self.driver) {
            (Site::MlDsa44, _) => PostQuantum::Signatures,
            (
                _,
                Driver::Handshakes { group: HYBRID_GROUP, .. }
                | Driver::Visits { hybrid: true, .. },
            ) => PostQuantum::KeyExchange,
            _ => PostQuantum::None,
        }
    }

    /// Returns whether this server takes part. The in-process proxy and SoftHSM have only one key,
    /// and SoftHSM is only compared on full handshakes.
    pub(crate) fn includes(&self, kind: Kind) -> bool {
        match kind {
            Kind::InProcess | Kind::Softhsm if self.is_http3() => false,
            Kind::Ours
            | Kind::Baseline
            | Kind::Nginx
            | Kind::Haproxy
            | Kind::GivenHaproxy
            | Kind::Caddy
            | Kind::Stunnel => true,
            Kind::InProcess => self.site == Site::P256,
            Kind::Softhsm => {
                self.site == Site::P256
                    && matches!(self.driver, Driver::Handshakes { resume: false, .. })
            }
            Kind::Library => false,
        }
    }
}

const HYBRID: Driver = Driver::Handshakes { tls: "1.3", group: HYBRID_GROUP, resume: false };

/// Servers whose TLS library lacks the algorithms are left out of these. The goals for P-384 and
/// RSA need engines that sign in batches.
pub(crate) static HYBRID_HANDSHAKES: [Scenario; 5] = [
    Scenario {
        name: "handshakes-p384",
        title: "Full TLS 1.3 handshakes, ECDSA P-384, X25519MLKEM768",
        unit: Unit::Handshakes,
        driver: HYBRID,
        site: Site::P384,
        goals: &[(Kind::GivenHaproxy, 1.35)],
    },
    Scenario {
        name: "handshakes-rsa3072",
        title: "Full TLS 1.3 handshakes, RSA-3072, X25519MLKEM768",
        unit: Unit::Handshakes,
        driver: HYBRID,
        site: Site::Rsa3072,
        goals: &[(Kind::GivenHaproxy, 1.7)],
    },
    Scenario {
        name: "handshakes-hybrid",
        title: "Full TLS 1.3 handshakes, ECDSA P-256, X25519MLKEM768",
        unit: Unit::Handshakes,
        driver: HYBRID,
        site: Site::P256,
        goals: &[(Kind::GivenHaproxy, 1.25)],
    },
    Scenario {
        name: "handshakes-rsa-hybrid",
        title: "Full TLS 1.3 handshakes, RSA-2048, X25519MLKEM768",
        unit: Unit::Handshakes,
        driver: HYBRID,
        site: Site::Rsa2048,
        goals: &[(Kind::GivenHaproxy, 1.8)],
    },
    Scenario {
        name: "handshakes-ml-dsa",
        title: "Full TLS 1.3 handshakes, ML-DSA-44, X25519MLKEM768",
        unit: Unit::Handshakes,
        driver: HYBRID,
        site: Site::MlDsa44,
        goals: &[],
    },
];

pub(crate) static HANDSHAKES: [Scenario; 3] = [
    Scenario {
        name: "handshakes",
        title: "Full TLS 1.3 handshakes, ECDSA P-256, X25519",
        unit: Unit::Handshakes,
        driver: Driver::Handshakes { tls: "1.3", group: "x25519", resume: false },
        site: Site::P256,
        goals: &[
            (Kind::GivenHaproxy, 1.35),
            (Kind::InProcess, 1.0),
            (Kind::Nginx, 2.9),
            (Kind::Softhsm, 2.8),
            (Kind::Haproxy, 2.0),
        ],
    },
    Scenario {
        name: "handshakes-rsa",
        title: "Full TLS 1.3 handshakes, RSA-2048, X25519",
        unit: Unit::Handshakes,
        driver: Driver::Handshakes { tls: "1.3", group: "x25519", resume: false },
        site: Site::Rsa2048,
        goals: &[(Kind::GivenHaproxy, 1.0)],
    },
    Scenario {
        name: "handshakes-tls12",
        title: "Full TLS 1.2 handshakes, ECDSA and ECDHE P-256",
        unit: Unit::Handshakes,
        // OpenSSL requires the client to offer the certificate's curve.
        driver: Driver::Handshakes { tls: "1.2", group: "secp256r1", resume: false },
        site: Site::P256,
        goals: &[(Kind::Nginx, 2.0)],
    },
];

/// Compares nginx with our PKCS#11 library and with SoftHSM.
pub(crate) static TOKEN_HANDSHAKES: Scenario = Scenario {
    name: "handshakes-token",
    title: "Full TLS 1.3 handshakes of nginx, ECDSA P-256 in a PKCS#11 token, X25519",
    unit: Unit::Handshakes,
    driver: Driver::Handshakes { tls: "1.3", group: "x25519", resume: false },
    site: Site::P256,
    goals: &[(Kind::Softhsm, 1.5)],
};

pub(crate) static RESUMED: [Scenario; 1] = [Scenario {
    name: "resumed",
    title: "Resumed TLS 1.3 handshakes, X25519",
    unit: Unit::Handshakes,
    driver: Driver::Handshakes { tls: "1.3", group: "x25519", resume: true },
    site: Site::P256,
    goals: &[(Kind::GivenHaproxy, 1.5), (Kind::Nginx, 1.5)],
}];

/// The goals for small responses: 1.2 times the rate of nginx and of HAProxy.
const REQUEST_GOALS: &[(Kind, f64)] =
    &[(Kind::GivenHaproxy, 1.2), (Kind::Nginx, 1.2), (Kind::Haproxy, 1.2)];

pub(crate) static REQUESTS: [Scenario; 2] = [
    Scenario {
        name: "requests",
        title: "Small responses on kept-alive connections, HTTP/1.1, access log on",
        unit: Unit::Requests,
        driver: Driver::Wrk { path: "/small", connections: 32 },
        site: Site::P256,
        goals: REQUEST_GOALS,
    },
    Scenario {
        name: "requests-http2",
        title: "Small responses, HTTP/2, 32 streams on each of 8 connections, access log on",
        unit: Unit::Requests,
        driver: Driver::H2load { path: "/small", connections: 8, streams: 32 },
        site: Site::P256,
        goals: REQUEST_GOALS,
    },
];

/// The browser's requests whose instructions and latency are measured, too.
pub(crate) static BASIC_BROWSER: [Scenario; 3] = [
    Scenario::browser("get-2k", "GET, 2 kB, HTTP/1.1", "/shop/2k.html", 32, Requests::Get),
    Scenario::browser("get-2k-http2", "GET, 2 kB, HTTP/2", "/shop/2k.html", 8, Requests::Http2Get),
    Scenario::browser("post", "POST of 1 kB, HTTP/1.1", POST_PATH, 32, Requests::Post),
];

pub(crate) static OTHER_BROWSER: [Scenario; 7] = [
    Scenario::browser("get-10k", "GET, 10 kB, HTTP/1.1", "/shop/10k.html", 32, Requests::Get),
    Scenario::browser(
        "get-10k-http2",
        "GET, 10 kB, HTTP/2",
        "/shop/10k.html",
        8,
        Requests::Http2Get,
    ),
    Scenario::browser("get-100k", "GET, 100 kB, HTTP/1.1", "/shop/100k.html", 32, Requests::Get),
    Scenario::browser(
        "get-100k-http2",
        "GET, 100 kB, HTTP/2",
        "/shop/100k.html",
        8,
        Requests::Http2Get,
    ),
    Scenario::browser("mixed", "GETs and POSTs, HTTP/1.1", "/shop/2k.html", 32, Requests::Mixed),
    Scenario::browser("gzip", "GET, 10 kB, gzip, HTTP/1.1", "/blog/10k.html", 32, Requests::Get),
    Scenario::browser(
        "connections",
        "GET, 2 kB, HTTP/1.1, 1,000 connections",
        "/shop/2k.html",
        1000,
        Requests::Get,
    ),
];

pub(crate) static MOSTLY_IDLE: Scenario = Scenario {
    name: "mostly-idle",
    title: "GET, 2 kB, HTTP/1.1, 10,000 connections of which 100 are active",
    unit: Unit::Requests,
    driver: Driver::Browser {
        path: "/shop/2k.html",
        connections: 100,
        idle: 9900,
        requests: Requests::Get,
    },
    site: Site::P256,
    goals: &[],
};

pub(crate) static HTTP3: [Scenario; 2] = [
    Scenario {
        name: "handshakes-http3",
        title: "New HTTP/3 connections with one request each, ECDSA P-256, X25519",
        unit: Unit::Handshakes,
        driver: Driver::Http3 { connections: 32, streams: 1, rounds: 1 },
        site: Site::P256,
        goals: &[(Kind::GivenHaproxy, 1.0)],
    },
    Scenario {
        name: "requests-http3",
        title: "Small responses, HTTP/3, 16 streams on each of 16 connections, access log on",
        unit: Unit::Requests,
        driver: Driver::Http3 { connections: 16, streams: 16, rounds: u64::MAX },
        site: Site::P256,
        goals: &[(Kind::GivenHaproxy, 1.0)],
    },
];

pub(crate) const PAGE: &str = "/shop/10k.html";

pub(crate) const fn visits(path: &'static str, protocol: Protocol, at_once: u16) -> Driver {
    Driver::Visits { path, protocol, hybrid: false, at_once, interval_ms: 0 }
}

/// Visits with the key exchange that browsers choose.
const fn hybrid_visits(protocol: Protocol, at_once: u16, interval_ms: u16) -> Driver {
    Driver::Visits { path: PAGE, protocol, hybrid: true, at_once, interval_ms }
}

const LEVEL_WITH_PEERS: &[(Kind, f64)] = &[(Kind::GivenHaproxy, 1.0), (Kind::Nginx, 1.0)];

/// The first two also have their instructions counted.
pub(crate) static VISITS: [Scenario; 8] = [
    Scenario {
        name: "visit-http2",
        title: "A new connection with a GET for 10 kB, HTTP/2, P-384, 200 at once",
        unit: Unit::Visits,
        driver: hybrid_visits(Protocol::Http2, 200, 0),
        site: Site::P384,
        goals: &[(Kind::GivenHaproxy, 1.15)],
    },
    Scenario {
        name: "events-http2",
        title: "Server-sent events, 60 bytes every 20 ms on each of 50 connections, HTTP/2",
        unit: Unit::Events,
        driver: Driver::Events { protocol: Protocol::Http2, connections: 50 },
        site: Site::P256,
        goals: LEVEL_WITH_PEERS,
    },
    Scenario {
        name: "visit",
        title: "A new connection with a GET for 10 kB, HTTP/1.1, P-384, 500 a second",
        unit: Unit::Visits,
        driver: hybrid_visits(Protocol::Http1, 1, 2),
        site: Site::P384,
        goals: LEVEL_WITH_PEERS,
    },
    Scenario {
        name: "visit-rare",
        title: "A new connection with a GET for 10 kB, HTTP/1.1, P-384, 100 a second",
        unit: Unit::Visits,
        driver: hybrid_visits(Protocol::Http1, 1, 10),
        site: Site::P384,
        goals: &[],
    },
    Scenario {
        name: "events",
        title: "Server-sent events, 60 bytes every 20 ms on each of 100 connections, HTTP/1.1",
        unit: Unit::Events,
        driver: Driver::Events { protocol: Protocol::Http1, connections: 100 },
        site: Site::P256,
        goals: LEVEL_WITH_PEERS,
    },
    Scenario {
        name: "visit-http3",
        title: "A new connection with a GET for 10 kB, HTTP/3, P-384, one at a time",
        unit: Unit::Visits,
        driver: hybrid_visits(Protocol::Http3, 1, 0),
        site: Site::P384,
        goals: &[(Kind::GivenHaproxy, 0.85)],
    },
    Scenario {
        name: "download-http3",
        title: "A download of 100 MB, HTTP/3",
        unit: Unit::Megabytes,
        driver: visits("/large", Protocol::Http3, 1),
        site: Site::P256,
        goals: &[(Kind::Nginx, 0.85)],
    },
    Scenario {
        goals: LEVEL_WITH_PEERS,
        ..Scenario::browser(
            "closing-upstream",
            "GET, 2 kB, HTTP/1.1, from an upstream that closes each connection",
            "/shop/closing/2k.html",
            32,
            Requests::Get,
        )
    },
];

pub(crate) static TRANSFER: [Scenario; 1] = [Scenario {
    name: "transfer",
    title: "Bodies of 100 MB, HTTP/1.1, four at a time",
    unit: Unit::Megabytes,
    driver: Driver::Wrk { path: "/large", connections: 4 },
    site: Site::P256,
    goals: &[(Kind::GivenHaproxy, 1.0), (Kind::Nginx, 1.0)],
}];

/// Returns the same goal for every peer that relays streams, and so for the fastest.
const fn stream_goals(ratio: f64) -> [(Kind, f64); 4] {
    [
        (Kind::GivenHaproxy, ratio),
        (Kind::Haproxy, ratio),
        (Kind::Nginx, ratio),
        (Kind::Stunnel, ratio),
    ]
}

/// These need servers with `Service::Stream`. The bytes are HTTP, which only the client and the
/// upstream parse.
pub(crate) static STREAMS: [Scenario; 3] = [
    Scenario {
        name: "stream-connections",
        title: "New streams with one message each way, TLS 1.3, ECDSA P-256, X25519",
        unit: Unit::Handshakes,
        driver: Driver::Connections,
        site: Site::P256,
        goals: &stream_goals(1.2),
    },
    Scenario {
        name: "stream-transfer",
        title: "Bulk transfer to the client, on four streams",
        unit: Unit::Megabytes,
        driver: Driver::Wrk { path: "/large", connections: 4 },
        site: Site::P256,
        goals: &stream_goals(1.0),
    },
    Scenario {
        name: "stream-messages",
        title: "Small messages and their replies, on 32 streams",
        unit: Unit::Requests,
        driver: Driver::Wrk { path: "/small", connections: 32 },
        site: Site::P256,
        goals: &stream_goals(1.0),
    },
];

/// This needs servers with `Service::PlainHttp`.
pub(crate) static PLAIN: [Scenario; 1] = [Scenario {
    name: "requests-plain",
    title: "Small responses on kept-alive connections, HTTP/1.1 without TLS, access log on",
    unit: Unit::Requests,
    driver: Driver::PlainWrk { path: "/small", connections: 32 },
    site: Site::P256,
    goals: &[(Kind::Nginx, 1.0)],
}];

/// These need servers with `Settings::files`. The large file is first, because the proxy does not
/// cache a small one until it is a few seconds old.
pub(crate) static FILES: [Scenario; 3] = [
    Scenario {
        name: "files-large",
        title: "A static file of 1 MB, HTTP/1.1, four at a time, access log on",
        unit: Unit::Requests,
        driver: Driver::Wrk { path: files::LARGE.0, connections: 4 },
        site: Site::P256,
        goals: &[(Kind::Nginx, 1.0)],
    },
    Scenario {
        name: "files",
        title: "A static file of 1 kB on kept-alive connections, HTTP/1.1, access log on",
        unit: Unit::Requests,
        driver: Driver::Wrk { path: files::SMALL.0, connections: 32 },
        site: Site::P256,
        goals: &[(Kind::Nginx, 1.0)],
    },
    Scenario {
        name: "files-http2",
        title: "A static file of 1 kB, HTTP/2, 32 streams on each of 8 connections, access log on",
        unit: Unit::Requests,
        driver: Driver::H2load { path: files::SMALL.0, connections: 8, streams: 32 },
        site: Site::P256,
        goals: &[(Kind::Nginx, 1.0)],
    },
];
