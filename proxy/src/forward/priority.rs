//! Sends the responses of an HTTP/2 or HTTP/3 connection by their `priority` header (RFC 9218).
//!
//! h2 has no priorities. quinn's are strict, and a change does not reach a stream that is waiting,
//! so it could starve. The data therefore waits here, until the transport is about to run out.

mod body;
mod order;

use http::header::{FORWARDED, VIA};
use http::{HeaderMap, HeaderName};

use crate::http::headers::X_FORWARDED_FOR;
use crate::http::headers::loops::CDN_LOOP;
pub(super) use body::ScheduledBody;
pub(super) use order::{SendOrder, quantum};

static PRIORITY: HeaderName = HeaderName::from_static("priority");

/// The priority of a response. A smaller one is sent first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Priority {
    urgency: u8,
    /// Whether the client can use a part of the response.
    is_incremental: bool,
}

impl Priority {
    const DEFAULT: Self = Self { urgency: 3, is_incremental: false };

    /// Returns the priority of a request, if it has one. The first one enables `order`.
    ///
    /// An intermediary puts many visitors on one connection, and one visitor must not delay the
    /// others. So its requests have no priority (section 13.1).
    pub(super) fn from_request(
        headers: &HeaderMap,
        order: &SendOrder,
        is_from_load_balancer: impl FnOnce() -> bool,
    ) -> Option<Self> {
        let priority = match Self::DEFAULT.merge(headers) {
            Some(priority) => priority,
            // Browsers omit the header if it has the default value, as for deferred scripts.
            None if order.is_enabled() && headers.contains_key("sec-fetch-dest") => Self::DEFAULT,
            None => return None,
        };
        if headers.keys().any(shows_intermediary) || is_from_load_balancer() {
            return None;
        }
        order.enable();
        Some(priority)
    }

    /// Returns the priority of the response, whose own header takes precedence (section 8).
    fn with_response(self, headers: &HeaderMap) -> Self {
        self.merge(headers).unwrap_or(self)
    }

    /// Applies the header, if there is one. Invalid parameters are ignored (section 4).
    fn merge(mut self, headers: &HeaderMap) -> Option<Self> {
        let mut merged = None;
        for value in headers.get_all(&PRIORITY) {
            for member in value.as_bytes().split(|&byte| byte == b',') {
                match member.trim_ascii().split(|&byte| byte == b';').next() {
                    Some([b'u', b'=', digit @ b'0'..=b'7']) => self.urgency = digit - b'0',
                    Some(b"i" | b"i=?1") => self.is_incremental = true,
                    Some(b"i=?0") => self.is_incremental = false,
                    _ => {}
                }
            }
            merged = Some(self);
        }
        merged
    }
}

/// Whether intermediaries add this header. It needs no trust, because a client that forges it only
/// turns off its own priorities.
fn shows_intermediary(name: &HeaderName) -> bool {
    name == FORWARDED || name == VIA || name == X_FORWARDED_FOR || name == CDN_LOOP
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(name: &'static str, value: &str) -> HeaderMap {
        value.lines().map(|it| (HeaderName::from_static(name), it.parse().unwrap())).collect()
    }

    #[test]
    fn valid_parameters_apply_and_others_are_ignored() {
        for (value, urgency, is_incremental) in [
            ("u=0, i", 0, true),
            ("i", 3, true),
            ("u=7;a=b,i=?1", 7, true),
            ("u=1, i\nu=5, i=?0", 5, false),
            ("u=8, i=1", 3, false),
            ("u=-1, u=10, U=1, u, ,ix", 3, false),
        ] {
            let parsed = Priority::DEFAULT.merge(&headers("priority", value));
            assert_eq!(parsed, Some(Priority { urgency, is_incremental }), "{value}");
        }
    }

    #[test]
    fn an_upstream_may_set_the_priority() {
        let requested = Priority { urgency: 0, is_incremental: true };
        for (name, value, urgency) in [("content-length", "2000000", 0), ("priority", "u=6", 6)] {
            let priority = requested.with_response(&headers(name, value));
            assert_eq!(priority, Priority { urgency, is_incremental: true }, "{value}");
        }
    }

    #[test]
    fn only_a_browser_that_uses_the_header_implies_the_default() {
        let order = SendOrder::default();
        let request = |name, value| Priority::from_request(&headers(name, value), &order, || false);
        assert_eq!(request("sec-fetch-dest", "script"), None);
        assert!(request("priority", "u=0").is_some());
        assert_eq!(request("sec-fetch-dest", "script"), Some(Priority::DEFAULT));
        assert_eq!(request("content-type", "application/grpc"), None);
    }

    #[test]
    fn a_request_through_an_intermediary_has_no_priority() {
        let order = SendOrder::default();
        for name in ["forwarded", "via", "x-forwarded-for", "cdn-loop"] {
            let mut request = headers("priority", "u=0");
            request.extend(headers(name, "a"));
            assert_eq!(Priority::from_request(&request, &order, || false), None, "{name}");
        }
        assert_eq!(Priority::from_request(&headers("priority", "u=0"), &order, || true), None);
        assert!(!order.is_enabled());
    }
}
