//! The TLS rules that keep the clients of one stream away from other services.

use aws_lc_rs::digest::{SHA256, digest};
use rustls::server::ClientHello;

use crate::config::StreamOptions;
use crate::sites::Site;

/// The ALPN IDs that browsers and HTTP libraries offer.
const HTTP_PROTOCOLS: [&[u8]; 7] =
    [b"h2", b"http/1.1", b"http/1.0", b"http/0.9", b"h3", b"h2c", b"spdy/3.1"];

/// Whether a stream must refuse this client because it speaks only HTTP. Otherwise an attacker
/// could lead a browser to a mail server with the same certificate (ALPACA). If the stream has
/// `alpn`, rustls refuses all other protocols.
pub(super) fn is_misdirected(hello: &ClientHello<'_>, options: &StreamOptions) -> bool {
    // GREASE values are two equal bytes that end in 0xA (RFC 8701, section 2).
    let is_grease = |id: &[u8]| matches!(id, [one, two] if one == two && one & 0x0f == 0x0a);
    options.alpn.is_empty()
        && hello.alpn().is_some_and(|offered| {
            let mut offered = offered.filter(|id| !is_grease(id)).peekable();
            offered.peek().is_some() && offered.all(|id| HTTP_PROTOCOLS.contains(&id))
        })
}

/// Returns the value to which the session tickets of `site` are bound. Those of a stream resume on
/// no other stream or site, even with the same server name.
pub(super) fn ticket_context(site: &Site) -> [u8; 32] {
    let mut context = site.policy.ticket_context();
    if let Some(stream) = &site.stream {
        let bound = digest(&SHA256, &[&context[..], stream.options.name.as_bytes()].concat());
        context.copy_from_slice(bound.as_ref());
    }
    context
}
