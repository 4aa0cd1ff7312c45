//! Reverse proxy that terminates TLS with keys that only the HSM engines hold.
//!
//! Each full handshake needs one signature. The proxy asks an engine for it through a
//! [`KeySource`], on a fiber, so that the worker serves other connections meanwhile; see the
//! `handshake-fiber` crate. Apart from that it is a plain reverse proxy: one single-threaded
//! runtime for each core. The workers share limits, such as the budget of concurrent signatures.

mod access;
mod acme;
mod admin;
mod atomic_file;
mod boxed;
mod capacity;
mod certs;
mod challenges;
mod commands;
mod disk;
mod file_loader;
mod files;
mod finding;
mod forward;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzz;
#[cfg(any(test, feature = "fuzzing"))]
mod fuzz_target;
mod generation;
mod http;
mod import;
mod labels;
#[cfg(test)]
mod log_capture;
mod metrics;
mod next_poll;
mod observe;
mod outgoing;
mod pace;
mod pause;
mod peers;
mod per_worker;
mod process;
mod quic;
mod runtime;
mod shutdown;
mod signing;
mod sites;
mod slices;
mod spool;
mod stack_wipe;
mod throttle;
mod tls;
mod trace_ids;
mod unix_time;
mod uploads;
mod upstream;
mod wake_gate;
mod worker;

use hsm_proxy_config::{config, file_io, header_name, prefix_map, script_name};

pub use crate::http::compression::Compression;
pub use crate::http::policy::{ErrorPageError, HttpPolicy};
pub use certs::chain::{Chain, ChainError};
pub use certs::client_auth::{ClientAuthError, ClientCertificates};
pub use certs::selection::{Certificates, NeverChosen};
pub use commands::check::{Report, SiteReport, check};
pub use commands::cli;
#[doc(hidden)]
pub use commands::explain::Explainer;
pub use config::{
    AcmeKeyAlgorithm, AcmeKeyType, AcmeSettings, AcmeUrl, AddedField, Balance, CertificateSource,
    ChallengeKind, ClientAuth, Coding, CollectorUrl, Config, ConfigError, Contact, CookieName,
    Destination, Fallback, ForwardedHeader, HashBy, HealthCheck, HealthStatus, HostHeader,
    HostPattern, HsmSettings, Hsts, HttpProxy, InvalidAcmeUrl, InvalidCollectorUrl, InvalidField,
    InvalidHost, InvalidNameServer, InvalidNetwork, InvalidPassthroughTarget, InvalidRate,
    InvalidRoutePath, InvalidUpgradeProtocol, InvalidUpstream, InvalidUpstreamName, Limits,
    LogFormat, LogSettings, MinTls, NameServer, Network, PassthroughSettings, PassthroughTarget,
    ProxyProtocol, ProxySettings, Rate, Redirect, RemovedField, RouteOrder, RoutePath, RouteRule,
    RouteSettings, Share, SiteAcmeSettings, SiteDefaults, SiteSettings, Template, TicketKeySource,
    Timeouts, TlsName, TlsPreset, TlsSettings, TraceSettings, TsigAlgorithm, TsigHash,
    UpgradeProtocol, UpstreamAddress, UpstreamName, UpstreamScheme, UpstreamSettings, UpstreamUrl,
};
pub use config::{AuthService, CopiedHeader, InvalidAccessSetting, Plain, Realm};
pub use config::{ControlSettings, ForwardedAddress, HostTemplate, Include, RateLimit};
pub use config::{CookieAttributes, CookiePath, Cors, ErrorStatus, LogField, LogTarget, MediaType};
pub use config::{StreamOptions, StreamProtocol, StreamSettings};
pub use generation::StartError;
#[doc(hidden)]
pub use hsm_proxy_config::trust::server_verifier;
pub use observe::traces::TracesError;
pub use outgoing::trust::TrustError;
pub use peers::client_identity::ClientIdentity;
pub use peers::connection::{ClientConnection, Handshake, Protocol};
pub use process::proxy::{Proxy, ProxyBuilder, RunError};
pub use process::reload::Reloader;
pub use shutdown::{Shutdown, ShutdownHandle};
pub use signing::engine_keys::{EngineKeys, EngineSigningKey, SettingsError};
#[allow(deprecated, reason = "a released name")]
pub use signing::keys::Asked;
pub use signing::keys::{
    KeyError, KeyFate, KeySource, LoginState, SignerStatus, SigningCounts, TicketFuture,
    TicketSecret, TicketSecretError,
};
pub use signing::{CertificateKeys, ProofError, SharedObjects, Side};
pub use sites::handler::Handler;
pub use sites::policy::TlsPolicy;
pub use sites::routes::{Route, Routes};
pub use sites::{Site, Sites, Upstream};
pub use upstream::ServerGroup;

/// The former name of [`Side`].
#[deprecated(note = "renamed to `Side`")]
pub type End = Side;

/// The former name of [`UpstreamAddress`].
#[deprecated(note = "renamed to `UpstreamAddress`")]
pub type UpstreamPlace = UpstreamAddress;
