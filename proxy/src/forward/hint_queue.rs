//! Passes Early Hints from a request's exchange to its HTTP/2 or HTTP/3 stream.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use http::{HeaderMap, HeaderName, Response, StatusCode};

use crate::http::early_hints::{MAX_HINTS, select};

const SEC_FETCH_MODE: HeaderName = HeaderName::from_static("sec-fetch-mode");

/// The hints of one request that are not sent yet. It needs no waker, because the stream empties it
/// after each poll of the exchange.
pub(super) struct HintQueue {
    unsent: RefCell<VecDeque<HeaderMap>>,
    /// The number of hints so far, from all servers that were tried.
    count: Cell<usize>,
    /// Browsers use hints only for navigations. Many other clients mistake one for the response.
    is_navigation: bool,
}

impl HintQueue {
    /// Returns the queue for a request with these headers.
    pub(super) fn new(headers: &HeaderMap) -> Self {
        let is_navigation = headers.get(SEC_FETCH_MODE).is_some_and(|mode| mode == "navigate");
        Self { unsent: RefCell::default(), count: Cell::new(0), is_navigation }
    }

    /// Adds an upstream's hint, after `rewrite` has applied the route's rules to it.
    pub(super) fn push(&self, hint: HeaderMap, rewrite: impl FnOnce(&mut Response<()>)) {
        if !self.is_navigation || self.count.get() == MAX_HINTS {
            return;
        }
        self.count.update(|count| count + 1);
        let mut response = to_response(hint);
        rewrite(&mut response);
        // The rules may have added other headers, or removed the links.
        self.unsent.borrow_mut().extend(select(response.status(), response.headers()));
    }

    pub(super) fn pop(&self) -> Option<Response<()>> {
        self.unsent.borrow_mut().pop_front().map(to_response)
    }
}

fn to_response(hint: HeaderMap) -> Response<()> {
    let mut response = Response::new(());
    *response.status_mut() = StatusCode::EARLY_HINTS;
    *response.headers_mut() = hint;
    response
}
