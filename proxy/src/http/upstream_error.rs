//! Errors of a connection to an upstream.

use std::error::Error;
use std::{io, iter};

const CLOSED: &str = "it closed the connection";

/// Why an upstream's response, or the rest of it, did not arrive. The message says what the
/// upstream did.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UpstreamError {
    #[error("{}", describe_hyper(.0))]
    Hyper(#[from] hyper::Error),
    #[error("{}", describe_http2(.0))]
    Http2(#[source] h2::Error),
    #[error("{}", describe_io(.0))]
    Io(#[from] io::Error),
    /// The connection was closed before the end of the response head.
    #[error("{}", CLOSED)]
    Closed,
    /// The response is not valid HTTP/1.
    #[error("{0}")]
    Protocol(&'static str),
    /// The message of another error, with its circumstances.
    #[error("{0}")]
    Noted(Box<str>),
}

impl UpstreamError {
    pub(crate) fn with_note(self, note: &str) -> Self {
        Self::Noted(format!("{self}; {note}").into())
    }

    /// Returns the HTTP/2 error that caused this one.
    pub(crate) fn http2(&self) -> Option<&h2::Error> {
        find_cause(self)
    }

    /// Returns the I/O error that caused this one.
    pub(crate) fn io(&self) -> Option<&io::Error> {
        find_cause(self)
    }
}

impl From<h2::Error> for UpstreamError {
    fn from(error: h2::Error) -> Self {
        if error.is_io() {
            error.into_io().map_or(Self::Closed, Self::Io)
        } else {
            Self::Http2(error)
        }
    }
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    iter::successors(Some(error), |&error| error.source())
}

fn find_cause<'a, T: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a T> {
    causes(error).find_map(|cause| cause.downcast_ref())
}

/// hyper's own message names only a category, such as "http2 error".
fn describe_hyper(error: &hyper::Error) -> String {
    if let Some(error) = find_cause(error) {
        describe_http2(error)
    } else if let Some(error) = find_cause(error) {
        describe_io(error)
    } else if error.is_incomplete_message() || error.is_canceled() {
        CLOSED.to_owned()
    } else {
        causes(error).map(ToString::to_string).collect::<Vec<_>>().join(": ")
    }
}

fn describe_http2(error: &h2::Error) -> String {
    match error.reason() {
        Some(reason) if error.is_library() => {
            format!("its HTTP/2 frames are invalid or too large ({reason:?})")
        }
        Some(reason) if error.is_remote() && error.is_reset() => {
            format!("it sent RST_STREAM with {reason:?}")
        }
        // Callers add the GOAWAY frame, which also explains other errors.
        Some(_) if error.is_remote() => "it is closing the connection".to_owned(),
        _ => error.get_io().map_or_else(|| error.to_string(), describe_io),
    }
}

fn describe_io(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::ConnectionReset => "it reset the connection".to_owned(),
        io::ErrorKind::BrokenPipe | io::ErrorKind::UnexpectedEof => CLOSED.to_owned(),
        // This includes TLS alerts.
        _ => error.to_string(),
    }
}
