//! The options of a pool, with their defaults.

use std::sync::Arc;
use std::time::Duration;

use crate::endpoint::Endpoint;
use crate::identity::Identity;
use crate::members::Distance;

/// Options of a [`Pool`](crate::Pool); [`PoolOptions::new`] gives the defaults.
pub struct PoolOptions {
    /// The engines; one connection is kept to each. All count as near, and [`Pool::set_engines`]
    /// changes them.
    ///
    /// [`Pool::set_engines`]: crate::Pool::set_engines
    pub endpoints: Vec<Endpoint>,
    /// The credentials. Without them, only operations that need no login can be used.
    pub identity: Option<Arc<Identity>>,
    /// The name and version of this program, for the engine's log; truncated to 64 bytes. Default:
    /// the name and version of this crate.
    pub client_name: String,
    /// Whether, and how soon, a late request is also sent to a second engine. Default: as
    /// [`Hedging::default`].
    pub hedging: Option<Hedging>,
    /// The timeout for connecting, including any TLS handshake. It applies again to the hello.
    /// Default: 2 s.
    pub connect_timeout: Duration,
    /// How long a login may take before another engine is tried too. It may queue behind other
    /// password hashes. Default: 10 s.
    pub login_timeout: Duration,
    /// How long a call waits while no engine is connected. This should cover the first reconnect to
    /// a restarted engine. A call also waits for an engine's first connection. Once a call has
    /// failed, the others wait at most 500 ms. Default: 500 ms.
    pub fail_fast_after: Duration,
    /// How often an idle connection is pinged. Default: 1 s.
    pub ping_interval: Duration,
    /// The timeout for quick requests. If an engine stays unresponsive for this long, its
    /// connection is closed. That happens within about a second if the engine answers on a new
    /// connection. Default: 10 s.
    pub drop_after: Duration,
    /// The maximum number of calls that can be queued for a connection. Default: 65,536.
    pub max_waiting: usize,
}

impl PoolOptions {
    /// Returns the default options for these engines.
    pub fn new(endpoints: Vec<Endpoint>) -> Self {
        Self {
            endpoints,
            identity: None,
            client_name: concat!("keycore-client/", env!("CARGO_PKG_VERSION")).to_owned(),
            hedging: Some(Hedging::default()),
            connect_timeout: Duration::from_secs(2),
            login_timeout: Duration::from_secs(10),
            fail_fast_after: Duration::from_millis(500),
            ping_interval: Duration::from_secs(1),
            drop_after: Duration::from_secs(10),
            max_waiting: 65_536,
        }
    }
}

/// An engine of a pool, with its distance.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolEngine {
    /// The engine's address.
    pub endpoint: Endpoint,
    /// The engine only gets requests while nearer ones are busy or unavailable.
    pub distance: Distance,
}

/// Settings for hedged requests. A request is also sent to a second engine if the first has
/// answered nothing for twice the 99th percentile of its recent latencies, clamped to these bounds,
/// or once half of the time to the request's deadline has passed. It is never sent to an engine
/// that is just as busy, nor early to one that is slow itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Hedging {
    /// The minimum delay. Default: 2 ms.
    pub floor: Duration,
    /// The maximum delay. Default: 100 ms.
    pub ceiling: Duration,
    /// The maximum long-term rate of hedges, in percent of calls. This keeps hedging from doubling
    /// an overload. Default: 10.
    pub percent: u8,
    /// The maximum number of hedges in a burst. Default: 64.
    pub burst: u16,
}

impl Default for Hedging {
    fn default() -> Self {
        Self {
            floor: Duration::from_millis(2),
            ceiling: Duration::from_millis(100),
            percent: 10,
            burst: 64,
        }
    }
}
