//! Splits an authority: the host and port between a URL's scheme and its path.

/// Returns the host, with the brackets of an IPv6 address, and the port if there is one.
pub(crate) fn host_and_port(authority: &str) -> (&str, Option<&str>) {
    match authority.rsplit_once(':') {
        Some((host, port)) if !port.contains(']') => {
            (host, Some(port).filter(|port| !port.is_empty()))
        }
        _ => (authority, None),
    }
}

/// Returns the host as resolvers and certificates write it. URLs put IPv6 addresses in brackets.
pub(crate) fn without_brackets(host: &str) -> &str {
    host.trim_start_matches('[').trim_end_matches(']')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_colons_are_not_port_separators() {
        for (authority, host, port) in [
            ("a.example", "a.example", None),
            ("a.example:", "a.example", None),
            ("a.example:8443", "a.example", Some("8443")),
            ("[2001:db8::1]", "2001:db8::1", None),
            ("[2001:db8::1]:8443", "2001:db8::1", Some("8443")),
        ] {
            let (found, found_port) = host_and_port(authority);
            assert_eq!((without_brackets(found), found_port), (host, port), "{authority}");
        }
    }
}
