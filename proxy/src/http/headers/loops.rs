//! Ends forwarding loops (RFC 9110, section 7.6), by counting a request's passes in `CDN-Loop`
//! (RFC 8586).
//!
//! All instances write the same identifier. With one for each, a loop through a load balancer would
//! last longer with every replica behind it.

use http::header::{HeaderMap, HeaderName, HeaderValue};

use super::{Names, joined};
use crate::http::respond::ForwardError;

pub(crate) const CDN_LOOP: HeaderName = HeaderName::from_static("cdn-loop");

const IDENTIFIER: &str = "hsm-proxy";

/// The parameter that marks a pass through a controller's site.
const CONTROLLED: &str = "; site=control";

/// The header that [`add_first_pass`] adds, in HTTP/1.
pub(crate) const FIRST_PASS_LINE: &[u8] = b"cdn-loop: hsm-proxy\r\n";

/// How often a request may pass this proxy or other instances.
const MAX_PASSES: usize = 8;

/// The number of passes that a request had made when it arrived. It is kept apart from the headers,
/// so that no header rule can reset it.
#[derive(Clone, Copy, Default)]
pub(super) struct Passes {
    count: usize,
    /// Whether this pass is through a controller's site.
    pub(super) is_controlled: bool,
}

impl Passes {
    /// Reads the number from a client's headers.
    ///
    /// # Errors
    ///
    /// [`ForwardError::Loop`] if the request may not pass again.
    pub(super) fn from_headers(headers: &HeaderMap) -> Result<Self, ForwardError> {
        let passes = Self { count: count(headers), is_controlled: false };
        if passes.count < MAX_PASSES { Ok(passes) } else { Err(ForwardError::Loop) }
    }

    /// Adds this pass to the final headers of a request, and any earlier ones that they lack.
    ///
    /// A first pass without the header is left to the upstream connection, which can usually write
    /// it without growing the map.
    #[inline]
    pub(super) fn write(self, headers: &mut HeaderMap, names: Names) {
        if self.count > 0
            || self.is_controlled
            || (names == Names::Any && headers.keys().any(|name| name == CDN_LOOP))
        {
            self.extend(headers);
        }
    }

    #[cold]
    fn extend(self, headers: &mut HeaderMap) {
        let mut list = joined(headers, &CDN_LOOP);
        for _ in count(headers)..=self.count {
            if !list.is_empty() {
                list.extend_from_slice(b", ");
            }
            list.extend_from_slice(IDENTIFIER.as_bytes());
        }
        if self.is_controlled {
            list.extend_from_slice(CONTROLLED.as_bytes());
        }
        // This can't fail: the parts were valid header values.
        if let Ok(list) = HeaderValue::try_from(list) {
            headers.insert(CDN_LOOP, list);
        }
    }
}

/// Adds the header to a request that has none. Every upstream connection must do this.
pub(crate) fn add_first_pass(headers: &mut HeaderMap) {
    headers.entry(CDN_LOOP).or_insert(HeaderValue::from_static(IDENTIFIER));
}

/// Whether a controller's site has forwarded the request, in this proxy or another instance.
pub(crate) fn has_controlled_pass(headers: &HeaderMap) -> bool {
    memchr::memmem::find(&joined(headers, &CDN_LOOP), CONTROLLED.as_bytes()).is_some()
}

/// Counts the identifier without parsing the list, so that a malformed element can't hide it.
fn count(headers: &HeaderMap) -> usize {
    let values = headers.get_all(CDN_LOOP).iter();
    let found = values.flat_map(|value| memchr::memmem::find_iter(value.as_bytes(), IDENTIFIER));
    found.take(MAX_PASSES).count()
}
