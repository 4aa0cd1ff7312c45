//! The state of a connection that a relay needs, beyond its bytes.

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// The length of a TLS record's header, which ends with the length of the rest.
const HEADER_LEN: u8 = 5;

/// A connection to a client or a server.
pub(crate) trait Transport: AsyncRead + AsyncWrite + Unpin {
    /// Returns the underlying TCP connection, if there is one.
    fn tcp(&self) -> Option<&TcpStream>;

    /// Returns the position in the received TLS records; `None` without TLS.
    fn records(&self) -> Option<RecordPosition> {
        None
    }
}

impl Transport for TcpStream {
    fn tcp(&self) -> Option<&TcpStream> {
        Some(self)
    }
}

#[cfg(any(test, feature = "fuzzing"))]
impl Transport for tokio::io::DuplexStream {
    fn tcp(&self) -> Option<&TcpStream> {
        None
    }
}

impl<T: Transport> Transport for &mut T {
    fn tcp(&self) -> Option<&TcpStream> {
        T::tcp(self)
    }

    fn records(&self) -> Option<RecordPosition> {
        T::records(self)
    }
}

/// A position in a sequence of TLS records. rustls does not reveal whether it holds part of one.
#[derive(Clone, Copy, Default)]
pub(crate) struct RecordPosition {
    /// The bytes that are missing from the current record, once its header is complete.
    remaining: u16,
    /// The last two bytes of the incomplete header, and its length.
    header_end: u16,
    header_len: u8,
}

impl RecordPosition {
    /// Whether all records so far are complete.
    pub(crate) fn is_at_boundary(self) -> bool {
        self.remaining == 0 && self.header_len == 0
    }

    pub(super) fn advance(&mut self, mut bytes: &[u8]) {
        loop {
            let skipped = u16::try_from(bytes.len()).unwrap_or(u16::MAX).min(self.remaining);
            self.remaining -= skipped;
            let Some((&byte, rest)) = bytes[skipped.into()..].split_first() else { return };
            bytes = rest;
            self.header_end = (self.header_end << 8) | u16::from(byte);
            self.header_len += 1;
            if self.header_len == HEADER_LEN {
                *self = Self { remaining: self.header_end, ..Self::default() };
            }
        }
    }
}

/// Returns the fatal TLS alert because of which a read has failed.
pub(crate) fn received_alert(error: &std::io::Error) -> Option<rustls::AlertDescription> {
    match error.get_ref()?.downcast_ref()? {
        rustls::Error::AlertReceived(alert) => Some(*alert),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn boundaries_do_not_depend_on_how_the_bytes_arrive() {
        let mut bytes = Vec::new();
        let mut boundaries = Vec::new();
        for length in [0, 1, 255, 256, 16_401, 16_401, 16_401, 16_401, 16_401, 7_u16] {
            bytes.extend([23, 3, 3].into_iter().chain(length.to_be_bytes()));
            bytes.resize(bytes.len() + usize::from(length), 23);
            boundaries.push(bytes.len());
        }
        for size in [1, 2, 5, 4096, 70_000, bytes.len()] {
            let mut position = RecordPosition::default();
            let mut read = 0;
            for chunk in bytes.chunks(size) {
                position.advance(chunk);
                read += chunk.len();
                assert_eq!(position.is_at_boundary(), boundaries.contains(&read), "{size} {read}");
            }
        }
    }
}
