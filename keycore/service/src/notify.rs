//! Notifications to the service manager (`sd_notify(3)`).

use std::ffi::OsStr;
use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::os::fd::BorrowedFd;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;

use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg};

/// The variable that names the service manager's socket: a path, or `@` and an abstract name.
pub const NOTIFY_SOCKET: &str = "NOTIFY_SOCKET";

/// The variable that names the process that the watchdog monitors. If it is unset, the watchdog
/// applies to any process that has `$WATCHDOG_USEC` (`sd_watchdog_enabled(3)`).
pub const WATCHDOG_PID: &str = "WATCHDOG_PID";

/// The state that reports the end of start-up.
pub const READY: &str = "READY=1";

/// How long a message waits for a service manager whose queue is full.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);

/// Sends `state`, such as [`READY`], to the service manager. Does nothing if there is none.
///
/// # Errors
///
/// If the socket in `$NOTIFY_SOCKET` can't be reached.
pub fn send(state: &str) -> io::Result<()> {
    Notifier::from_env()?.send(state)
}

/// A connection to the service manager, if there is one.
///
/// Landlock can forbid connecting to abstract sockets, but an existing connection keeps working.
/// A program therefore creates this before it enters its sandbox.
#[derive(Debug)]
pub struct Notifier(Option<UnixDatagram>);

impl Notifier {
    /// Connects to `$NOTIFY_SOCKET`, if it is set.
    ///
    /// # Errors
    ///
    /// If the socket can't be reached.
    pub fn from_env() -> io::Result<Self> {
        std::env::var_os(NOTIFY_SOCKET).map_or(Ok(Self(None)), |address| Self::connect(&address))
    }

    fn connect(address: &OsStr) -> io::Result<Self> {
        let address = match address.as_bytes() {
            [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
            _ => SocketAddr::from_pathname(address)?,
        };
        let socket = UnixDatagram::unbound()?;
        socket.connect_addr(&address)?;
        socket.set_write_timeout(Some(SEND_TIMEOUT))?;
        Ok(Self(Some(socket)))
    }

    /// Sends `state`: one or more assignments, separated by newlines.
    ///
    /// # Errors
    ///
    /// If the service manager has closed its socket, or doesn't read from it.
    pub fn send(&self, state: &str) -> io::Result<()> {
        self.0.as_ref().map_or(Ok(()), |socket| socket.send(state.as_bytes()).map(drop))
    }

    /// Like [`Self::send`], and passes a file descriptor, as `FDSTORE=1` requires.
    ///
    /// # Errors
    ///
    /// If the service manager has closed its socket.
    pub fn send_with_descriptor(&self, state: &str, descriptor: BorrowedFd<'_>) -> io::Result<()> {
        let Some(socket) = &self.0 else { return Ok(()) };
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        let descriptors = [descriptor];
        control.push(SendAncillaryMessage::ScmRights(&descriptors));
        sendmsg(socket, &[IoSlice::new(state.as_bytes())], &mut control, SendFlags::empty())?;
        Ok(())
    }
}

/// Returns how often to send `WATCHDOG=1`, if the watchdog (`WatchdogSec=`) monitors this process.
pub fn watchdog_interval() -> Option<Duration> {
    let variable = |name| std::env::var(name).ok();
    let watched_pid = variable(WATCHDOG_PID);
    parse_interval(&variable("WATCHDOG_USEC")?, watched_pid.as_deref(), std::process::id())
}

/// Returns half of the watchdog's timeout, as `sd_watchdog_enabled(3)` recommends.
fn parse_interval(micros: &str, watched_pid: Option<&str>, own_pid: u32) -> Option<Duration> {
    let micros = micros.parse().ok().filter(|&micros: &u64| micros > 0)?;
    let is_watched = watched_pid.is_none_or(|pid| pid == own_pid.to_string());
    is_watched.then(|| Duration::from_micros(micros) / 2)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn watchdog_applies_only_to_the_watched_process() {
        let half = Some(Duration::from_secs(15));
        assert_eq!(parse_interval("30000000", None, 7), half);
        assert_eq!(parse_interval("30000000", Some("7"), 7), half);
        for (micros, pid) in [("30000000", Some("8")), ("0", None), ("soon", None)] {
            assert_eq!(parse_interval(micros, pid, 7), None, "{micros} {pid:?}");
        }
    }

    #[test]
    fn state_reaches_a_socket_in_the_file_system() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("notify");
        assert!(Notifier::connect(path.as_os_str()).is_err());
        assert_delivered(&UnixDatagram::bind(&path).unwrap(), path.as_os_str());
    }

    #[test]
    fn state_reaches_an_abstract_socket() {
        let name = format!("keycore-service-test-{}", std::process::id());
        let address = SocketAddr::from_abstract_name(&name).unwrap();
        let receiver = UnixDatagram::bind_addr(&address).unwrap();
        assert_delivered(&receiver, OsStr::new(&format!("@{name}")));
    }

    fn assert_delivered(receiver: &UnixDatagram, address: &OsStr) {
        Notifier::connect(address).unwrap().send(READY).unwrap();
        let mut buffer = [0; 32];
        let length = receiver.recv(&mut buffer).unwrap();
        assert_eq!(&buffer[..length], b"READY=1");
    }
}
