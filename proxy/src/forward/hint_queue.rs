//! Passes Early Hints from a request's exchange to its HTTP/2 or HTTP/3 stream.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use http::header::{EXPECT, USER_AGENT};
use http::{HeaderMap, HeaderValue, Response, StatusCode};
use memchr::memmem;

use crate::http::early_hints::{MAX_HINTS, select};

/// Libraries, as named in `User-Agent`, that have no use for hints. OkHttp 3 and Jetty 9 mistake a
/// hint for the response even over HTTP/2.
const CLIENTS_WITHOUT_HINTS: [&str; 2] = ["okhttp/", "Jetty/"];

/// The hints of one request that are not sent yet. It needs no waker, because the stream empties it
/// after each poll of the exchange.
pub(super) struct HintQueue {
    unsent: RefCell<VecDeque<HeaderMap>>,
    /// The number of hints so far, from all servers that were tried.
    count: Cell<usize>,
    user_agent: Option<HeaderValue>,
    /// Java 17 mistakes a hint for the response if it has asked for `100 Continue`.
    has_expect: bool,
}

impl HintQueue {
    /// Returns the queue for a request with these headers.
    pub(super) fn new(headers: &HeaderMap) -> Self {
        let user_agent = headers.get(USER_AGENT).cloned();
        let has_expect = headers.contains_key(EXPECT);
        Self { unsent: RefCell::default(), count: Cell::new(0), user_agent, has_expect }
    }

    /// Adds an upstream's hint, after `rewrite` has applied the route's rules to it.
    pub(super) fn push(&self, hint: HeaderMap, rewrite: impl FnOnce(&mut Response<()>)) {
        let is_unsafe = self.has_expect || self.user_agent.as_ref().is_some_and(mistakes_hints);
        if is_unsafe || self.count.get() == MAX_HINTS {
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

fn mistakes_hints(user_agent: &HeaderValue) -> bool {
    let has = |name: &&str| memmem::find(user_agent.as_bytes(), name.as_bytes()).is_some();
    CLIENTS_WITHOUT_HINTS.iter().any(has)
}

fn to_response(hint: HeaderMap) -> Response<()> {
    let mut response = Response::new(());
    *response.status_mut() = StatusCode::EARLY_HINTS;
    *response.headers_mut() = hint;
    response
}
