//! Variables in the headers that a site adds to requests. They have the same names as in nginx.

use http::HeaderValue;

use crate::http::authority::host_and_port;
use crate::peers::connection::ClientConnection;

/// The request properties that variables expand to.
#[derive(Clone, Copy)]
pub(crate) struct RequestInfo<'a> {
    pub(crate) connection: &'a ClientConnection,
    /// The host and port as the client wrote them.
    pub(crate) authority: &'a str,
    pub(crate) site: &'a str,
}

/// The value of an added header.
pub(super) enum Value {
    /// The same for all requests.
    Fixed(HeaderValue),
    Parts(Vec<Part>),
}

pub(super) enum Part {
    Text(Box<[u8]>),
    Variable(Variable),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Variable {
    RemoteAddr,
    Host,
    HttpHost,
    ServerPort,
    ServerName,
    Scheme,
    SslProtocol,
    SslCipher,
    SslServerName,
}

const NAMES: [(&str, Variable); 9] = [
    ("remote_addr", Variable::RemoteAddr),
    ("host", Variable::Host),
    ("http_host", Variable::HttpHost),
    ("server_port", Variable::ServerPort),
    ("server_name", Variable::ServerName),
    ("scheme", Variable::Scheme),
    ("ssl_protocol", Variable::SslProtocol),
    ("ssl_cipher", Variable::SslCipher),
    ("ssl_server_name", Variable::SslServerName),
];

impl Value {
    /// Parses a value. A `$` that is not followed by a variable name is literal text.
    pub(super) fn parse(value: &HeaderValue) -> Self {
        let mut parts = Vec::new();
        let mut text = Vec::new();
        let mut rest = value.as_bytes();
        while let Some((&byte, tail)) = rest.split_first() {
            let end = tail.iter().position(|byte| !is_name_char(*byte)).unwrap_or(tail.len());
            let known =
                NAMES.iter().find(|(name, _)| byte == b'$' && name.as_bytes() == &tail[..end]);
            if let Some((_, variable)) = known {
                if !text.is_empty() {
                    parts.push(Part::Text(std::mem::take(&mut text).into()));
                }
                parts.push(Part::Variable(*variable));
                rest = &tail[end..];
            } else {
                text.push(byte);
                rest = tail;
            }
        }
        if parts.is_empty() {
            return Self::Fixed(value.clone());
        }
        if !text.is_empty() {
            parts.push(Part::Text(text.into()));
        }
        Self::Parts(parts)
    }

    /// Returns the value for one request. `None` if a variable contains characters that are not
    /// allowed in a header.
    pub(super) fn for_request(&self, info: RequestInfo<'_>) -> Option<HeaderValue> {
        let parts = match self {
            Self::Fixed(value) => return Some(value.clone()),
            Self::Parts(parts) => parts,
        };
        let mut value = Vec::new();
        for part in parts {
            match part {
                Part::Text(text) => value.extend_from_slice(text),
                Part::Variable(variable) => variable.write(info, &mut value),
            }
        }
        HeaderValue::from_bytes(&value).ok()
    }
}

fn is_name_char(byte: u8) -> bool {
    byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_'
}

impl Variable {
    fn write(self, info: RequestInfo<'_>, out: &mut Vec<u8>) {
        let RequestInfo { connection, authority, site } = info;
        let (host, port) = host_and_port(authority);
        let text = match self {
            Self::RemoteAddr => {
                return out.extend(connection.remote.ip().to_canonical().to_string().bytes());
            }
            Self::Host => return out.extend(host.bytes().map(|byte| byte.to_ascii_lowercase())),
            Self::HttpHost => authority,
            Self::ServerPort => port.unwrap_or("443"),
            Self::ServerName => site,
            // Sites are served over HTTPS only.
            Self::Scheme => "https",
            Self::SslProtocol => connection.handshake.version,
            Self::SslCipher => connection.handshake.cipher_suite,
            Self::SslServerName => connection.sni.as_deref().unwrap_or_default(),
        };
        out.extend_from_slice(text.as_bytes());
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::forward::tests::connection_from;
    use crate::peers::connection::Protocol;

    #[test]
    fn variables_are_replaced_and_other_text_stays() {
        let connection = connection_from("[::ffff:192.0.2.7]:4711", Protocol::Http2);
        let info =
            |authority| RequestInfo { connection: &connection, authority, site: "*.example.org" };
        for (text, authority, expected) in [
            ("$remote_addr", "example.org", "192.0.2.7"),
            ("$server_port", "example.org", "443"),
            ("$server_port", "[2001:db8::1]:8443", "8443"),
            ("$server_port", "[2001:db8::1]", "443"),
            ("$host|$http_host", "Example.org:8443", "example.org|Example.org:8443"),
            ("$scheme://$host/$server_name", "a.example", "https://a.example/*.example.org"),
            (
                "$ssl_protocol $ssl_cipher $ssl_server_name",
                "a",
                "TLSv1.3 TLS13_AES_128_GCM_SHA256 example.org",
            ),
            ("$1 costs $hosts $", "a", "$1 costs $hosts $"),
            ("${host} $$host", "a", "${host} $a"),
        ] {
            let value =
                Value::parse(&HeaderValue::from_static(text)).for_request(info(authority)).unwrap();
            assert_eq!(value.to_str().unwrap(), expected, "{text}");
        }
        assert!(matches!(Value::parse(&HeaderValue::from_static("a $b")), Value::Fixed(_)));
    }
}
