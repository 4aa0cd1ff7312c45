//! The `[timeouts]` table.

use std::time::Duration;

use schemars::JsonSchema;
use serde::Deserialize;

use super::units;

/// `[timeouts]`: time limits.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct Timeouts {
    /// Time for a client to complete its TLS handshake, not counting the proxy's queues.
    #[serde(with = "units::nonzero_duration")]
    #[schemars(with = "units::Duration")]
    pub handshake: Duration,
    /// Timeout for one signature, across all engines tried.
    #[serde(with = "units::nonzero_duration")]
    #[schemars(with = "units::Duration")]
    pub sign: Duration,
    /// Time to receive a request head, from its first byte (for the first request, from the end of
    /// the handshake).
    #[serde(with = "units::nonzero_duration")]
    #[schemars(with = "units::Duration")]
    pub header: Duration,
    /// Idle timeout of a client connection.
    #[serde(with = "units::nonzero_duration")]
    #[schemars(with = "units::Duration")]
    pub idle: Duration,
    /// How long a request or response body may make no progress.
    #[serde(with = "units::nonzero_duration")]
    #[schemars(with = "units::Duration")]
    pub stall: Duration,
    /// Timeout for connecting to an upstream.
    #[serde(with = "units::nonzero_duration")]
    #[schemars(with = "units::Duration")]
    pub upstream_connect: Duration,
    /// Time from the end of a request to the upstream's response head.
    #[serde(with = "units::nonzero_duration")]
    #[schemars(with = "units::Duration")]
    pub upstream_response: Duration,
    /// Idle timeout of an upstream connection.
    #[serde(with = "units::duration")]
    #[schemars(with = "units::Duration")]
    pub upstream_idle: Duration,
    /// Time that open connections get to finish after SIGTERM or an upgrade. By default, it is 30
    /// seconds after SIGTERM, and unlimited after an upgrade.
    #[serde(with = "units::optional_duration")]
    #[schemars(with = "Option<units::Duration>")]
    pub drain: Option<Duration>,
}

impl Timeouts {
    /// Returns the time that open connections get to finish after SIGTERM.
    pub fn stop_limit(&self) -> Duration {
        self.drain.unwrap_or(Duration::from_secs(30))
    }
}

impl Default for Timeouts {
    fn default() -> Self {
        Self {
            handshake: Duration::from_secs(60),
            sign: Duration::from_secs(5),
            header: Duration::from_secs(60),
            idle: Duration::from_secs(60),
            stall: Duration::from_secs(60),
            upstream_connect: Duration::from_secs(5),
            upstream_response: Duration::from_secs(60),
            upstream_idle: Duration::from_secs(30),
            drain: None,
        }
    }
}
