//! Tells the operator that an upstream on loopback sees every visitor as localhost.

use std::net::IpAddr;

use http::Uri;

use crate::setup::context::Context;

/// Prints a note if `to` is a server on loopback. Setup can't tell whether that server trusts
/// localhost, so this is not among the warnings of `--output json`.
pub(crate) fn warn(to: &str, context: &Context) {
    if is_loopback(to) {
        context.note(format_args!(
            "{to} now sees every visitor as localhost, so pages that it reserves for localhost, \
             like Apache's /server-status, are public until it uses X-Forwarded-For: see \
             docs/web-servers.md"
        ));
    }
}

fn is_loopback(to: &str) -> bool {
    let Ok(uri) = to.parse::<Uri>() else { return false };
    // Without a scheme, `to` is the name of an upstream.
    let (Some(_), Some(host)) = (uri.scheme(), uri.host()) else { return false };
    match host.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) => address.is_loopback(),
        Err(_) => host.eq_ignore_ascii_case("localhost"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_server_on_loopback_gets_the_note() {
        for to in ["http://127.0.0.1:8080", "https://[::1]", "h2c://localhost:50051"] {
            assert!(is_loopback(to), "{to}");
        }
        for to in ["http://10.0.0.1", "files:/srv/www", "redirect:https://localhost", "pool", ""] {
            assert!(!is_loopback(to), "{to}");
        }
        for to in ["http://127.example.org", "http://localhost.example.org", "localhost"] {
            assert!(!is_loopback(to), "{to}");
        }
    }
}
