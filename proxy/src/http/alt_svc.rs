//! Advertises HTTP/3 to clients (RFC 7838).

use http::HeaderValue;

use crate::config::ProxySettings;

/// How long clients cache the advertisement, in seconds. It is short, so that they soon stop trying
/// if HTTP/3 is turned off. Every response renews it.
const MAX_AGE: u32 = 300;

/// The advertised UDP port.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) enum AltSvc {
    #[default]
    Off,
    /// The port that the client connected to.
    SamePort,
    Port(u16),
}

impl AltSvc {
    pub(crate) fn from_settings(settings: &ProxySettings) -> Self {
        match (settings.http3, settings.http3_port) {
            (false, _) => Self::Off,
            (true, None) => Self::SamePort,
            (true, Some(port)) => Self::Port(port),
        }
    }

    /// The value of `Alt-Svc` for a client that has connected to the port `local`.
    pub(crate) fn value(self, local: u16) -> Option<HeaderValue> {
        let port = match self {
            Self::Off => return None,
            Self::SamePort => local,
            Self::Port(port) => port,
        };
        HeaderValue::try_from(format!("h3=\":{port}\"; ma={MAX_AGE}")).ok()
    }
}
