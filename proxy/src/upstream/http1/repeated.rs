//! Reuses the headers that servers repeat in most responses. A comparison costs a fraction of
//! validating, allocating and wiping another copy.

use std::cell::RefCell;

use http::header::{self, HeaderName, HeaderValue};

const SLOTS: usize = 64;

/// The longest value that is kept.
const MAX_VALUE_LEN: usize = 1024;

/// A worker's recent headers, with each name as it was sent.
pub(super) struct RepeatedHeaders([Option<Box<(String, HeaderName, HeaderValue)>>; SLOTS]);

impl RepeatedHeaders {
    pub(super) fn with<T>(use_headers: impl FnOnce(&mut Self) -> T) -> T {
        thread_local! {
            static HEADERS: RefCell<RepeatedHeaders> =
                const { RefCell::new(RepeatedHeaders([const { None }; SLOTS])) };
        }
        HEADERS.with_borrow_mut(use_headers)
    }

    /// Returns `None` if the header is invalid.
    #[inline]
    pub(super) fn convert(
        &mut self,
        parsed: &httparse::Header<'_>,
    ) -> Option<(HeaderName, HeaderValue)> {
        let slot = &mut self.0[(parsed.name.len() * 7 + parsed.value.len()) % SLOTS];
        if let Some((sent, name, value)) = slot.as_deref()
            && sent == parsed.name
            && value == parsed.value
        {
            return Some((name.clone(), value.clone()));
        }
        let name = HeaderName::from_bytes(parsed.name.as_bytes()).ok()?;
        let value = HeaderValue::from_bytes(parsed.value).ok()?;
        if is_repeated(&name) && value.len() <= MAX_VALUE_LEN {
            *slot = Some(Box::new((parsed.name.into(), name.clone(), value.clone())));
        }
        Some((name, value))
    }
}

/// Whether a header has few values, which reveal nothing about a user.
fn is_repeated(name: &HeaderName) -> bool {
    matches!(
        *name,
        header::ACCEPT_RANGES
            | header::CACHE_CONTROL
            | header::CONTENT_ENCODING
            | header::CONTENT_TYPE
            | header::DATE
            | header::REFERRER_POLICY
            | header::SERVER
            | header::STRICT_TRANSPORT_SECURITY
            | header::TRANSFER_ENCODING
            | header::VARY
            | header::X_CONTENT_TYPE_OPTIONS
            | header::X_FRAME_OPTIONS
    )
}
