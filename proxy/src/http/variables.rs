//! Expands the variables of a [`Template`] for one request.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use data_encoding::{BASE64, HEXLOWER};
use http::header::COOKIE;
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{HeaderName, HeaderValue, Uri};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode_byte, utf8_percent_encode};

use crate::config::{Part, StreamOptions, Template, Variable};
use crate::header_name::FoldedName;
use crate::http::authority::host_and_port;
use crate::http::headers::{ClaimedAddresses, X_FORWARDED_FOR, joined};
use crate::http::{captures, path};
use crate::peers::client_identity::{ClientIdentity, ISSUER, SERIAL, SUBJECT, VERIFIED};
use crate::peers::connection::ClientConnection;

/// Everything but the unreserved characters (RFC 3986, section 2.3).
const RESERVED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The properties of a request that its head does not contain.
pub(crate) struct RequestInfo<'a> {
    pub(crate) connection: &'a ClientConnection,
    /// The host and port as the client wrote them.
    pub(crate) authority: &'a str,
    /// The client's certificate, on sites that ask for one.
    pub(crate) identity: Option<&'a ClientIdentity>,
    /// The user name, once access control has checked its password.
    pub(crate) user: OnceCell<Arc<[u8]>>,
    pub(crate) site: &'a str,
    /// `$request_id`, generated on first use.
    id: OnceCell<Box<str>>,
}

/// The URI that the client sent, as an extension of a request whose URI was replaced.
#[derive(Clone)]
struct SentUri(Uri);

impl<'a> RequestInfo<'a> {
    pub(crate) fn new(connection: &'a ClientConnection, authority: &'a str, site: &'a str) -> Self {
        let identity = connection.identity.as_ref();
        Self { connection, authority, identity, user: OnceCell::new(), site, id: OnceCell::new() }
    }

    /// Returns `$request_id` if it has been used.
    pub(crate) fn id(&self) -> Option<&str> {
        self.id.get().map(|id| &**id)
    }

    /// Expands a template. `request` must be the head as the client sent it.
    pub(crate) fn expand(&self, template: &Template, request: &Parts) -> Vec<u8> {
        self.expand_with(template, request, |value, out| out.extend_from_slice(value))
    }

    /// Expands a template, and lets `escape` write the value of each variable.
    pub(crate) fn expand_with(
        &self,
        template: &Template,
        request: &Parts,
        escape: impl Fn(&[u8], &mut Vec<u8>),
    ) -> Vec<u8> {
        let mut expanded = Vec::new();
        for part in template.parts() {
            match part {
                Part::Text(text) => expanded.extend_from_slice(text.as_bytes()),
                Part::Variable(variable) => escape(&self.value(variable, request), &mut expanded),
            }
        }
        expanded
    }

    /// Expands the target of a redirect. `None` if its captures would lead out of a directory.
    pub(crate) fn location(&self, template: &Template, request: &Parts) -> Option<Vec<u8>> {
        if template.pattern().is_none() {
            return Some(self.url(template, request));
        }
        captures::location(template, request.uri.path(), |variable, out| {
            self.append_to_url(variable, request, out);
        })
    }

    /// Expands a URL without captures.
    pub(crate) fn url(&self, template: &Template, request: &Parts) -> Vec<u8> {
        let mut url = Vec::new();
        for part in template.parts() {
            match part {
                Part::Text(text) => url.extend_from_slice(text.as_bytes()),
                Part::Variable(variable) => self.append_to_url(variable, request, &mut url),
            }
        }
        url
    }

    /// Appends a value to a URL. Within a query, only the variables that contain the request's own
    /// query may add parameters.
    fn append_to_url(&self, variable: &Variable, request: &Parts, url: &mut Vec<u8>) {
        let has_query = matches!(variable, Variable::Args | Variable::RequestUri);
        let separators: &[u8] = if url.contains(&b'?') && !has_query { b"&;#" } else { b"" };
        append_escaped(&self.value(variable, request), separators, url);
    }

    /// Expands a template to a header value. `None` if it is empty, or has characters that are not
    /// allowed in a header.
    pub(crate) fn header_value(&self, template: &Template, request: &Parts) -> Option<HeaderValue> {
        to_header_value(&self.expand(template, request))
    }

    /// Like [`Self::header_value`], for `Set-Cookie`, to which no value may add an attribute.
    pub(crate) fn cookie_value(&self, template: &Template, request: &Parts) -> Option<HeaderValue> {
        let escape = |value: &[u8], out: &mut Vec<u8>| append_escaped(value, b";", out);
        to_header_value(&self.expand_with(template, request, escape))
    }

    pub(crate) fn value<'r>(&'r self, variable: &Variable, request: &'r Parts) -> Cow<'r, [u8]> {
        let Self { connection, authority, site, .. } = *self;
        let owned = |text: String| Cow::Owned(text.into_bytes());
        let remote_addr = || connection.remote.ip().to_canonical().to_string();
        let certificate = |name: HeaderName| {
            self.identity.and_then(|identity| identity.get(&name)?.to_str().ok())
        };
        let leaf = || self.identity.and_then(|identity| identity.chain().first());
        let query = request.uri.query().unwrap_or_default();
        let text = match variable {
            Variable::RemoteAddr => return owned(remote_addr()),
            Variable::RemotePort => return owned(connection.remote.port().to_string()),
            Variable::Host => {
                let host = host_and_port(authority).0;
                return owned(host.trim_end_matches('.').to_ascii_lowercase());
            }
            Variable::HttpHost => authority,
            Variable::ServerAddr => return owned(connection.local.ip().to_canonical().to_string()),
            Variable::ServerPort => {
                let default = if connection.is_https() { "443" } else { "80" };
                host_and_port(authority).1.unwrap_or(default)
            }
            Variable::ServerName => StreamOptions::host_of(site),
            Variable::ServerProtocol => return owned(format!("{:?}", request.version)),
            Variable::Scheme => connection.scheme(),
            Variable::Https if connection.is_https() => "on",
            Variable::Https => "",
            Variable::SslProtocol => connection.handshake.version,
            Variable::SslCipher => connection.handshake.cipher_suite,
            Variable::SslJa4 => connection.ja4.as_deref().unwrap_or_default(),
            Variable::SslServerName => connection.sni.as_deref().unwrap_or_default(),
            Variable::SslClientVerify => certificate(VERIFIED).unwrap_or("NONE"),
            Variable::SslClientSubject => certificate(SUBJECT).unwrap_or_default(),
            Variable::SslClientIssuer => certificate(ISSUER).unwrap_or_default(),
            Variable::SslClientSerial => {
                // OpenSSL omits the zero byte that keeps a DER integer positive.
                let serial = certificate(SERIAL).unwrap_or_default();
                let digits = serial.strip_prefix("00").filter(|rest| !rest.is_empty());
                return owned(digits.unwrap_or(serial).to_ascii_uppercase());
            }
            Variable::SslClientFingerprint => {
                let hash = leaf().map(|leaf| digest(&SHA1_FOR_LEGACY_USE_ONLY, leaf));
                return owned(hash.map(|hash| HEXLOWER.encode(hash.as_ref())).unwrap_or_default());
            }
            Variable::SslClientEscapedCert => {
                return owned(leaf().map(|leaf| escaped_pem(leaf)).unwrap_or_default());
            }
            Variable::RemoteUser => return Cow::Borrowed(self.user.get().map_or(&[], |name| name)),
            Variable::Msec => {
                let now = UNIX_EPOCH.elapsed().unwrap_or_default();
                return owned(format!("{}.{:03}", now.as_secs(), now.subsec_millis()));
            }
            // Only `location` has the path that was matched.
            Variable::Capture(_) => "",
            Variable::RequestUri => request_uri(request),
            Variable::EscapedRequestUri => {
                return owned(utf8_percent_encode(request_uri(request), RESERVED).to_string());
            }
            Variable::Uri => return owned(path::normalize(request.uri.path()).into_owned()),
            Variable::Args => query,
            Variable::IsArgs if query.is_empty() => "",
            Variable::IsArgs => "?",
            Variable::RequestMethod => request.method.as_str(),
            Variable::RequestId => self.id.get_or_init(new_request_id),
            Variable::ProxyAddXForwardedFor => {
                let mut addresses = match request.extensions.get::<ClaimedAddresses>() {
                    Some(ClaimedAddresses(addresses)) => addresses.clone(),
                    None => joined(&request.headers, &X_FORWARDED_FOR),
                };
                if !addresses.is_empty() {
                    addresses.extend_from_slice(b", ");
                }
                addresses.extend(remote_addr().bytes());
                return Cow::Owned(addresses);
            }
            Variable::Header(name) if FoldedName::new(name).is_certificate_header() => {
                let value = self.identity.and_then(|identity| identity.get(name));
                return Cow::Borrowed(value.map(HeaderValue::as_bytes).unwrap_or_default());
            }
            Variable::Header(name) => return Cow::Owned(joined(&request.headers, name)),
            Variable::Argument(name) => {
                return Cow::Borrowed(find_pair(query.as_bytes().split(|&c| c == b'&'), name));
            }
            Variable::Cookie(name) => {
                let headers = request.headers.get_all(COOKIE).into_iter();
                let cookies = headers.flat_map(|value| value.as_bytes().split(|&c| c == b';'));
                return Cow::Borrowed(find_pair(cookies, name));
            }
        };
        Cow::Borrowed(text.as_bytes())
    }
}

/// Returns the path and query as the client sent them.
pub(crate) fn request_uri(request: &Parts) -> &str {
    sent_uri(request).path_and_query().map_or("/", PathAndQuery::as_str)
}

/// Returns the URI as the client sent it.
pub(crate) fn sent_uri(request: &Parts) -> &Uri {
    request.extensions.get::<SentUri>().map_or(&request.uri, |sent| &sent.0)
}

/// Replaces the URI of a request, without an effect on [`request_uri`].
pub(crate) fn replace_uri(request: &mut Parts, uri: Uri) {
    let previous = std::mem::replace(&mut request.uri, uri);
    request.extensions.get_or_insert(SentUri(previous));
}

/// Appends a value, with its `separators` percent-encoded.
fn append_escaped(value: &[u8], separators: &[u8], out: &mut Vec<u8>) {
    for &byte in value {
        if separators.contains(&byte) {
            out.extend(percent_encode_byte(byte).bytes());
        } else {
            out.push(byte);
        }
    }
}

fn to_header_value(text: &[u8]) -> Option<HeaderValue> {
    HeaderValue::from_bytes(text.trim_ascii()).ok().filter(|value| !value.is_empty())
}

/// Returns a certificate in PEM (RFC 7468), percent-encoded.
fn escaped_pem(der: &[u8]) -> String {
    let lines: Vec<_> = der.chunks(48).map(|line| BASE64.encode(line)).collect();
    let pem =
        format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"));
    utf8_percent_encode(&pem, RESERVED).to_string()
}

/// Returns 32 random hexadecimal digits. Each `RandomState` has a new key.
fn new_request_id() -> Box<str> {
    let hasher = RandomState::new();
    format!("{:016x}{:016x}", hasher.hash_one(0), hasher.hash_one(1)).into()
}

/// Returns the value of the first `name=value` with this name, ignoring case as nginx does.
fn find_pair<'a>(mut pairs: impl Iterator<Item = &'a [u8]>, name: &str) -> &'a [u8] {
    let value = pairs.find_map(|pair| {
        let (key, rest) = pair.trim_ascii().split_at_checked(name.len())?;
        rest.strip_prefix(b"=").filter(|_| key.eq_ignore_ascii_case(name.as_bytes()))
    });
    value.unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::forward::tests::connection_from;
    use crate::peers::connection::Protocol;

    #[test]
    fn variables_are_replaced_and_other_text_stays() {
        let connection = connection_from("[::ffff:192.0.2.7]:4711", Protocol::Http2);
        let request = http::Request::put("/a//b/../c%0D?ab=1&B=2%20&c")
            .header("x-forwarded-for", "198.51.100.1")
            .header("x-list", "1")
            .header("x-list", "2")
            .header("cookie", "xsid=0; SID=1")
            .header("cookie", "other=2");
        let (request, ()) = request.body(()).unwrap().into_parts();
        for (text, authority, expected) in [
            ("$remote_addr:$remote_port $server_addr", "a", "192.0.2.7:4711 127.0.0.1"),
            ("$server_port", "example.org", "443"),
            ("$server_port", "[2001:db8::1]:8443", "8443"),
            ("$server_port", "[2001:db8::1]", "443"),
            ("$host|$http_host", "Example.org:8443", "example.org|Example.org:8443"),
            ("$host|$http_host", "a.example.:8443", "a.example|a.example.:8443"),
            ("$scheme://$host/$server_name", "a.example", "https://a.example/*.example.org"),
            (
                "$ssl_protocol $ssl_cipher $ssl_server_name",
                "a",
                "TLSv1.3 TLS13_AES_128_GCM_SHA256 example.org",
            ),
            ("$request_method $server_protocol $https", "a", "PUT HTTP/1.1 on"),
            ("$request_uri", "a", "/a//b/../c%0D?ab=1&B=2%20&c"),
            ("$uri$is_args$args", "a", "/a/c%0D?ab=1&B=2%20&c"),
            ("$escaped_request_uri", "a", "%2Fa%2F%2Fb%2F..%2Fc%250D%3Fab%3D1%26B%3D2%2520%26c"),
            ("$arg_b|$arg_a|$cookie_SID|$cookie_other", "a", "2%20||1|2"),
            ("$http_x_list|$http_absent|$http_cookie", "a", "1, 2||xsid=0; SID=1; other=2"),
            ("$proxy_add_x_forwarded_for", "a", "198.51.100.1, 192.0.2.7"),
            ("$1 costs $hosts $", "a", "$1 costs $hosts $"),
            ("${host}s $$host $hostX ${host", "a", "as $a aX ${host"),
        ] {
            let info = RequestInfo::new(&connection, authority, "*.example.org");
            let value = info.header_value(&Template::new(text), &request).unwrap();
            assert_eq!(value.to_str().unwrap(), expected, "{text}");
        }
    }

    #[test]
    fn each_request_has_one_id() {
        let connection = connection_from("192.0.2.7:4711", Protocol::Http2);
        let (request, ()) = http::Request::new(()).into_parts();
        let id = |info: &RequestInfo<'_>| info.expand(&Template::new("$request_id"), &request);
        let [first, second] = [(); 2].map(|()| RequestInfo::new(&connection, "a", "a"));
        assert_eq!((id(&first), id(&first).len()), (id(&first), 32));
        assert_ne!(id(&first), id(&second));
    }
}
