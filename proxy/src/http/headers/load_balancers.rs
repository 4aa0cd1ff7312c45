//! Finds the client's address and scheme in requests that come through a load balancer or a CDN.

use std::net::{IpAddr, SocketAddr};

use http::HeaderMap;
use http::header::{FORWARDED, HeaderName};

use super::X_FORWARDED_PROTO;
use crate::config::{ForwardedAddress, Network, ProxySettings};

/// The number of addresses that are read, from the last one.
const MAX_HOPS: usize = 32;

/// The trusted HTTP load balancers, and the header in which they report the client's address.
pub(crate) struct LoadBalancers {
    networks: Box<[Network]>,
    header: HeaderName,
    address: ForwardedAddress,
    /// The networks of `limits.exempt`.
    exempt: Box<[Network]>,
}

impl Default for LoadBalancers {
    fn default() -> Self {
        Self::from_settings(&ProxySettings::default())
    }
}

impl LoadBalancers {
    pub(crate) fn from_settings(settings: &ProxySettings) -> Self {
        Self {
            networks: settings.accept_forwarded_from.as_slice().into(),
            header: settings.forwarded_header.0.clone(),
            address: settings.forwarded_address,
            exempt: Box::default(),
        }
    }

    pub(crate) fn with_exempt(self, exempt: &[Network]) -> Self {
        Self { exempt: exempt.into(), ..self }
    }

    /// Whether a reported address is subject to per-client limits even if it is in a trusted
    /// network. The last address is a client's in any case.
    pub(crate) fn limits(&self, reported: IpAddr) -> bool {
        self.address == ForwardedAddress::Last
            && !self.exempt.iter().any(|network| network.contains(reported))
    }

    /// Returns the header with the client's address, unless there are no load balancers.
    pub(super) fn header(&self) -> Option<&HeaderName> {
        (!self.networks.is_empty()).then_some(&self.header)
    }

    /// Whether this address belongs to a load balancer.
    pub(crate) fn contains(&self, address: IpAddr) -> bool {
        self.networks.iter().any(|network| network.contains(address))
    }

    /// Returns the client's address from a request that a load balancer has forwarded, if it names
    /// one.
    ///
    /// Each server appends the address that the request came from. So the client's address is the
    /// last one that does not belong to a load balancer; the client itself may have invented the
    /// ones before it. If all of them belong to load balancers, it is the first one. With
    /// [`ForwardedAddress::Last`], only the last one counts.
    pub(crate) fn client(&self, headers: &HeaderMap) -> Option<IpAddr> {
        self.client_element(headers).map(|(address, _)| address)
    }

    /// Whether a load balancer reports that the client used HTTPS: in the client's element of
    /// `Forwarded` if that is the configured header, and otherwise in the last value of
    /// `X-Forwarded-Proto`.
    pub(crate) fn is_https(&self, headers: &HeaderMap) -> bool {
        if self.header == FORWARDED {
            let element = self.client_element(headers).map(|(_, element)| element);
            return split_reversed(element.unwrap_or_default(), b';', true).any(|pair| {
                pair.split_at_checked(6).is_some_and(|(name, scheme)| {
                    name.eq_ignore_ascii_case(b"proto=") && is_secure(scheme)
                })
            });
        }
        let values = headers.get_all(X_FORWARDED_PROTO).into_iter().rev();
        let mut schemes = values.flat_map(|value| split_reversed(value.as_bytes(), b',', false));
        schemes.next().is_some_and(is_secure)
    }

    /// Returns the client's address, and the element of the header that has it.
    fn client_element<'a>(&self, headers: &'a HeaderMap) -> Option<(IpAddr, &'a [u8])> {
        let is_standard = self.header == FORWARDED;
        let mut client = None;
        let values = headers.get_all(&self.header).into_iter().rev();
        let elements = values.flat_map(|value| split_reversed(value.as_bytes(), b',', is_standard));
        for element in elements.take(MAX_HOPS) {
            let address = if is_standard { forwarded_for(element) } else { address(element) };
            // An element without a valid address ends the search: earlier ones can't be trusted
            // either.
            let Some(address) = address else { break };
            client = Some((address, element));
            if self.address == ForwardedAddress::Last || !self.contains(address) {
                break;
            }
        }
        client
    }
}

/// Whether a scheme, which may be quoted, uses TLS. Traefik reports `wss` for WebSockets.
fn is_secure(scheme: &[u8]) -> bool {
    let scheme = if let [b'"', quoted @ .., b'"'] = scheme { quoted } else { scheme };
    scheme.eq_ignore_ascii_case(b"https") || scheme.eq_ignore_ascii_case(b"wss")
}

/// Returns the parts of a header's value that are not empty, beginning with the last one. With
/// `quotes`, separators between quotation marks are ignored (RFC 9110, section 5.6.4). Quotation
/// marks are counted from the end: an unbalanced one that a client wrote at the beginning must not
/// hide what a load balancer has added.
fn split_reversed(value: &[u8], separator: u8, quotes: bool) -> impl Iterator<Item = &[u8]> {
    let mut remaining = Some(value);
    let parts = std::iter::from_fn(move || {
        let value = remaining?;
        let mut is_quoted = false;
        let end = value.iter().enumerate().rposition(|(index, &byte)| {
            if quotes && byte == b'"' {
                let backslashes =
                    value[..index].iter().rev().take_while(|&&byte| byte == b'\\').count();
                is_quoted ^= backslashes.is_multiple_of(2);
            }
            byte == separator && !is_quoted
        });
        remaining = end.map(|end| &value[..end]);
        Some(value[end.map_or(0, |end| end + 1)..].trim_ascii())
    });
    parts.filter(|part| !part.is_empty())
}

/// Returns the address in the `for` parameter of an element of `Forwarded` (RFC 7239, section 4).
fn forwarded_for(element: &[u8]) -> Option<IpAddr> {
    split_reversed(element, b';', true).find_map(|pair| {
        let (name, value) = pair.split_at_checked(4)?;
        name.eq_ignore_ascii_case(b"for=").then(|| address(value))?
    })
}

/// Reads an address that may have a port, brackets and quotation marks.
fn address(text: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(text).ok()?.trim_matches('"');
    let socket = || text.parse::<SocketAddr>().map(|socket| socket.ip());
    let bare = text.strip_prefix('[').and_then(|text| text.strip_suffix(']')).unwrap_or(text);
    let address = bare.parse::<IpAddr>().or_else(|_| socket()).ok()?;
    Some(address.to_canonical())
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn client(header: &str, values: &[&str]) -> Option<String> {
        let settings = ProxySettings {
            accept_forwarded_from: ["10.0.0.0/8", "2001:db8:1::/48"]
                .map(|text| text.parse().unwrap())
                .into(),
            ..ProxySettings::default()
        };
        let name: HeaderName = header.parse().unwrap();
        let balancers =
            LoadBalancers { header: name.clone(), ..LoadBalancers::from_settings(&settings) };
        let mut headers = HeaderMap::new();
        for value in values {
            headers.append(&name, HeaderValue::from_bytes(value.as_bytes()).unwrap());
        }
        balancers.client(&headers).map(|address| address.to_string())
    }

    #[test]
    fn the_client_is_the_last_untrusted_address() {
        for (values, expected) in [
            (&["192.0.2.7"][..], Some("192.0.2.7")),
            (&["198.51.100.1, 192.0.2.7, 10.0.0.1"], Some("192.0.2.7")),
            (&["198.51.100.1", "192.0.2.7", "10.0.0.1, 10.0.0.2"], Some("192.0.2.7")),
            (&["10.0.0.3,10.0.0.1"], Some("10.0.0.3")),
            (&["2001:db8::1, [2001:db8:1::5]:443"], Some("2001:db8::1")),
            (&["192.0.2.7:4711"], Some("192.0.2.7")),
            (&["::ffff:192.0.2.7"], Some("192.0.2.7")),
            (&["192.0.2.7, unknown, 10.0.0.1"], Some("10.0.0.1")),
            (&["192.0.2.7, , "], Some("192.0.2.7")),
            (&["\", 192.0.2.7"], Some("192.0.2.7")),
            (&["192.0.2.7", &"10.0.0.1,".repeat(MAX_HOPS - 1)], Some("192.0.2.7")),
            (&["192.0.2.7", &"10.0.0.1,".repeat(MAX_HOPS)], Some("10.0.0.1")),
            (&["unknown"], None),
            (&[""], None),
            (&[], None),
        ] {
            assert_eq!(client("x-forwarded-for", values).as_deref(), expected, "{values:?}");
        }
    }

    #[test]
    fn the_scheme_is_not_taken_from_text_that_the_client_wrote() {
        for (name, value, expected) in [
            (X_FORWARDED_PROTO, "HTTPS", true),
            (X_FORWARDED_PROTO, "wss", true),
            (X_FORWARDED_PROTO, "ws", false),
            (FORWARDED, "for=192.0.2.7;proto=wss", true),
            (X_FORWARDED_PROTO, "http, https", true),
            (X_FORWARDED_PROTO, "https, http", false),
            (FORWARDED, "for=192.0.2.7;Proto=\"https\", for=10.0.0.1;proto=http", true),
            (FORWARDED, "for=198.51.100.1;proto=https, for=192.0.2.7;proto=http", false),
            (FORWARDED, "for=192.0.2.7;host=\"a;proto=https;\"", false),
        ] {
            let networks = ["10.0.0.0/8".parse::<Network>().unwrap()].into();
            let mut balancers = LoadBalancers { networks, ..LoadBalancers::default() };
            let is_standard = name == FORWARDED;
            let headers = HeaderMap::from_iter([(name, HeaderValue::from_static(value))]);
            assert_eq!(balancers.is_https(&headers), expected && !is_standard, "{value}");
            balancers.header = FORWARDED;
            assert_eq!(balancers.is_https(&headers), expected && is_standard, "{value}");
        }
    }

    #[test]
    fn the_forwarded_header_is_parsed() {
        for (value, expected) in [
            ("for=192.0.2.7;proto=https;by=10.0.0.1", Some("192.0.2.7")),
            (
                "for=\"198.51.100.1\", For=\"[2001:db8::7]:4711\";host=\"a,b\", for=10.0.0.1",
                Some("2001:db8::7"),
            ),
            ("proto=https;for=\"192.0.2.7:80\"", Some("192.0.2.7")),
            ("for=192.0.2.7, for=_hidden", None),
            ("proto=https", None),
            // Text that the client wrote first, and a host name with a quotation mark.
            ("for=203.0.113.9;x=\", for=192.0.2.7", Some("192.0.2.7")),
            ("for=192.0.2.7;host=\"a\\\", for=203.0.113.9\"", Some("192.0.2.7")),
        ] {
            assert_eq!(client("forwarded", &[value]).as_deref(), expected, "{value}");
        }
    }
}
