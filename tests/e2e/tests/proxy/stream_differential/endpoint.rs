//! The client and the server of a stream. One thread drives both, with non-blocking sockets.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::fd::OwnedFd;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use hsm_e2e::wait::DEFAULT_TIMEOUT;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{ioctl_fionbio, ioctl_fionread};
use rustix::net::sockopt::set_socket_linger;
use rustix::net::{Shutdown, shutdown};
use rustls::Connection;

use crate::testbed::Random;

/// The most bytes of one read or write.
const MAX_CHUNK: usize = 64 * 1024;

/// The period of the bytes that are sent. It is prime, so a lost or repeated buffer is noticed.
const PERIOD: usize = 65_521;

static PATTERN: LazyLock<Vec<u8>> = LazyLock::new(|| {
    (0..PERIOD + MAX_CHUNK).map(|index| Random(0).mix((index % PERIOD) as u64) as u8).collect()
});

/// Both ends of a stream. The `await_` methods return `false` on timeout.
pub(super) struct Pair([Endpoint; 2]);

impl Pair {
    pub(super) fn new(client: Endpoint, server: Endpoint) -> Self {
        Self([client, server])
    }

    pub(super) fn observation(&self, side: Side) -> Observation {
        self.0[side as usize].seen
    }

    pub(super) fn bytes_written(&self, side: Side) -> usize {
        self.0[side as usize].queued
    }

    pub(super) fn write(&mut self, side: Side, count: usize) {
        self.0[side as usize].queued += count;
        self.0[side as usize].send();
    }

    pub(super) fn pause(&mut self, side: Side) {
        self.0[side as usize].is_paused = true;
    }

    /// A reset happens at once. The other endings follow the queued bytes.
    pub(super) fn end(&mut self, side: Side, ending: Ending) {
        let endpoint = &mut self.0[side as usize];
        endpoint.owes_close_notify = matches!(ending, Ending::CloseNotify | Ending::Both);
        endpoint.owes_fin = matches!(ending, Ending::Fin | Ending::Both);
        if ending == Ending::Reset {
            set_socket_linger(endpoint.socket.take().unwrap(), Some(Duration::ZERO)).unwrap();
        }
        endpoint.send();
    }

    /// Transfers bytes until neither socket has been ready for `silence`.
    pub(super) fn settle(&mut self, silence: Duration) {
        while self.transfer(silence) {}
    }

    /// Returns whether a side could send its queued bytes without being blocked for `silence`.
    pub(super) fn flush(&mut self, side: Side, silence: Duration) -> bool {
        while self.0[side as usize].wants_write() {
            if !self.transfer(silence) {
                return false;
            }
        }
        true
    }

    pub(super) fn await_bytes(&mut self, side: Side) -> bool {
        let expected = self.bytes_written(side.other());
        self.0[side as usize].is_paused = false;
        self.transfer_until(side, |Endpoint { seen, .. }| {
            seen.bytes == expected || seen.end.is_some()
        })
    }

    pub(super) fn await_unread(&mut self, side: Side) -> bool {
        self.transfer_until(side, |endpoint| {
            ioctl_fionread(endpoint.socket.as_ref().unwrap()).unwrap() > 0
        })
    }

    pub(super) fn await_end(&mut self, side: Side) -> bool {
        self.0[side as usize].is_paused = false;
        self.transfer_until(side, |endpoint| endpoint.seen.end.is_some())
    }

    fn transfer_until(&mut self, side: Side, is_met: impl Fn(&Endpoint) -> bool) -> bool {
        let deadline = Instant::now() + DEFAULT_TIMEOUT;
        // rustls may have bytes that arrived with the handshake.
        self.0[side as usize].receive();
        while !is_met(&self.0[side as usize]) {
            if Instant::now() > deadline {
                return false;
            }
            self.transfer(Duration::from_millis(10));
        }
        true
    }

    /// Waits for a socket, and then reads and writes. Returns `false` on timeout.
    fn transfer(&mut self, timeout: Duration) -> bool {
        let mut sockets: Vec<_> = self.0.iter().filter_map(Endpoint::interest).collect();
        let ready = poll(&mut sockets, Some(&timeout.try_into().unwrap())).unwrap();
        for endpoint in &mut self.0 {
            endpoint.send();
            endpoint.receive();
        }
        ready > 0
    }
}

/// One end of a stream. It sends [`PATTERN`], and panics if it receives anything else.
pub(super) struct Endpoint {
    /// `None` after this side's reset.
    socket: Option<File>,
    tls: Option<Connection>,
    queued: usize,
    sent: usize,
    owes_close_notify: bool,
    owes_fin: bool,
    write_error: Option<ErrorKind>,
    is_paused: bool,
    seen: Observation,
}

impl Endpoint {
    /// `tls` must have completed its handshake.
    pub(super) fn new(socket: OwnedFd, tls: Option<Connection>) -> Self {
        ioctl_fionbio(&socket, true).unwrap();
        Self {
            socket: Some(socket.into()),
            tls,
            queued: 0,
            sent: 0,
            owes_close_notify: false,
            owes_fin: false,
            write_error: None,
            is_paused: false,
            seen: Observation { bytes: 0, end: None },
        }
    }

    fn wants_read(&self) -> bool {
        self.socket.is_some() && !self.is_paused && self.seen.end.is_none()
    }

    fn wants_write(&self) -> bool {
        let has_output = self.sent < self.queued
            || self.owes_close_notify
            || self.owes_fin
            || self.tls.as_ref().is_some_and(|tls| tls.wants_write());
        self.socket.is_some() && self.write_error.is_none() && has_output
    }

    fn interest(&self) -> Option<PollFd<'_>> {
        let mut flags = PollFlags::empty();
        flags.set(PollFlags::IN, self.wants_read());
        flags.set(PollFlags::OUT, self.wants_write());
        self.socket.as_ref().filter(|_| !flags.is_empty()).map(|socket| PollFd::new(socket, flags))
    }

    fn send(&mut self) {
        while self.wants_write() {
            match self.send_next() {
                Ok(()) => {}
                Err(error) if error.kind() == ErrorKind::WouldBlock => return,
                Err(error) => self.write_error = Some(error.kind()),
            }
        }
    }

    fn send_next(&mut self) -> io::Result<()> {
        let socket = self.socket.as_mut().unwrap();
        let chunk = pattern(self.sent, MAX_CHUNK.min(self.queued - self.sent));
        match &mut self.tls {
            Some(tls) if tls.wants_write() => _ = tls.write_tls(socket)?,
            Some(tls) if !chunk.is_empty() => self.sent += tls.writer().write(chunk)?,
            None if !chunk.is_empty() => self.sent += socket.write(chunk)?,
            Some(tls) if self.owes_close_notify => {
                self.owes_close_notify = false;
                tls.send_close_notify();
            }
            _ => {
                self.owes_fin = false;
                shutdown(socket, Shutdown::Write)?;
            }
        }
        Ok(())
    }

    fn receive(&mut self) {
        let mut buffer = vec![0; MAX_CHUNK];
        // Only one call reports a reset. If that was a write, reads return EOF.
        let was_reset = self.write_error == Some(ErrorKind::ConnectionReset);
        while self.wants_read() {
            self.seen.end = match self.read(&mut buffer).map_err(|error| error.kind()) {
                Ok(0) if was_reset && self.tls.is_none() => Some(End::Reset),
                Ok(0) => Some(End::Clean),
                Ok(count) => {
                    let offset = self.seen.bytes;
                    assert!(buffer[..count] == *pattern(offset, count), "wrong bytes at {offset}");
                    self.seen.bytes += count;
                    None
                }
                Err(ErrorKind::WouldBlock) => return,
                Err(ErrorKind::UnexpectedEof) if !was_reset => Some(End::Truncated),
                Err(ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset) => Some(End::Reset),
                Err(ErrorKind::InvalidData) => Some(End::TlsError),
                Err(other) => panic!("{other}"),
            };
        }
    }

    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let socket = self.socket.as_mut().unwrap();
        let Some(tls) = &mut self.tls else { return socket.read(buffer) };
        loop {
            match tls.reader().read(buffer) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                result => return result,
            }
            tls.read_tls(socket)?;
            tls.process_new_packets().map_err(|_| ErrorKind::InvalidData)?;
        }
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Side {
    Client,
    Server,
}

impl Side {
    pub(super) const BOTH: [Self; 2] = [Self::Client, Self::Server];

    pub(super) fn other(self) -> Self {
        Self::BOTH[1 - self as usize]
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Transport {
    Tcp,
    Tls12,
    Tls13,
    Unix,
}

impl Transport {
    pub(super) const ALL: [Self; 4] = [Self::Tcp, Self::Tls12, Self::Tls13, Self::Unix];

    pub(super) fn is_tls(self) -> bool {
        matches!(self, Self::Tls12 | Self::Tls13)
    }

    pub(super) fn endings(self) -> &'static [Ending] {
        match self.is_tls() {
            true => &[Ending::CloseNotify, Ending::Both, Ending::Fin, Ending::Reset],
            false => &[Ending::Fin, Ending::Reset],
        }
    }
}

/// The way in which a side stops sending. It keeps reading, except after a reset.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Ending {
    CloseNotify,
    /// `close_notify`, and then FIN.
    Both,
    Fin,
    Reset,
}

/// The bytes and the end that a side has received.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct Observation {
    pub(super) bytes: usize,
    pub(super) end: Option<End>,
}

#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum End {
    /// `close_notify`, or FIN without TLS.
    Clean,
    /// FIN without `close_notify`.
    Truncated,
    Reset,
    /// An alert or an invalid record.
    TlsError,
}

fn pattern(offset: usize, length: usize) -> &'static [u8] {
    &PATTERN[offset % PERIOD..][..length]
}
