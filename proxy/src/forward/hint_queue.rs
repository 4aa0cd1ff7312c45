//! Passes Early Hints from a request's exchange to its HTTP/2 or HTTP/3 stream.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;

use http::{HeaderMap, Response, StatusCode};

use crate::http::early_hints::{MAX_HINTS, select};

/// The hints of one request that are not sent yet. It needs no waker, because the stream empties it
/// after each poll of the exchange.
#[derive(Default)]
pub(super) struct HintQueue {
    unsent: RefCell<VecDeque<HeaderMap>>,
    /// The number of hints so far, from all servers that were tried.
    count: Cell<usize>,
}

impl HintQueue {
    /// Adds an upstream's hint, after `rewrite` has applied the route's rules to it.
    pub(super) fn push(&self, hint: HeaderMap, rewrite: impl FnOnce(&mut Response<()>)) {
        if self.count.get() == MAX_HINTS {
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
