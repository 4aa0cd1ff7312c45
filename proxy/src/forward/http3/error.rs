//! HTTP/3 stream and connection errors.

use crate::peers::abuse::Abuse;
use crate::quic::StreamError;

/// The error codes that the proxy sends (RFC 9114, section 8.1; RFC 9204, section 6).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(in crate::forward) enum Code {
    NoError = 0x100,
    Protocol = 0x101,
    Internal = 0x102,
    StreamCreation = 0x103,
    ClosedCriticalStream = 0x104,
    FrameUnexpected = 0x105,
    Frame = 0x106,
    ExcessiveLoad = 0x107,
    Id = 0x108,
    Settings = 0x109,
    MissingSettings = 0x10a,
    RequestRejected = 0x10b,
    RequestCancelled = 0x10c,
    RequestIncomplete = 0x10d,
    Message = 0x10e,
    Decompression = 0x200,
    EncoderStream = 0x201,
    DecoderStream = 0x202,
}

#[derive(Debug, Clone, thiserror::Error)]
pub(in crate::forward) enum Error {
    /// An error that closes the whole connection.
    #[error("{1}")]
    Connection(Code, &'static str),
    #[error("the HTTP/3 request is malformed: {0}")]
    Malformed(&'static str),
    #[error("the header fields are longer than limits.header-bytes")]
    TooLarge,
    #[error("the connection has too many unfinished request heads and trailers")]
    TooManySections,
    #[error("the client did not send a whole request head")]
    Incomplete,
    #[error("the client did not read the response in time")]
    Stalled,
    #[error("the response was aborted")]
    ResponseAborted,
    #[error(transparent)]
    Stream(#[from] StreamError),
}

impl Error {
    /// The kind of abuse that this error counts as if it occurs too often.
    pub(super) fn abuse(&self) -> Abuse {
        if matches!(self, Self::Stream(_)) { Abuse::Resets } else { Abuse::StreamErrors }
    }

    /// The error code sent to the client.
    pub(super) fn code(&self) -> Code {
        match self {
            Self::Connection(code, _) => *code,
            Self::Malformed(_) | Self::TooLarge => Code::Message,
            Self::TooManySections => Code::ExcessiveLoad,
            Self::Incomplete => Code::RequestIncomplete,
            Self::ResponseAborted => Code::Internal,
            Self::Stalled | Self::Stream(_) => Code::RequestCancelled,
        }
    }
}
