//! Shutdown requests: signals, and EOF on standard input.

use std::io::{self, Read, Write};
use std::os::unix::net::UnixStream as BlockingStream;

use mio::net::UnixStream;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};

/// A pipe that becomes readable once shutdown is requested.
///
/// SIGTERM and SIGINT always request it.
#[derive(Debug)]
pub(crate) struct Shutdown {
    receiver: UnixStream,
    sender: BlockingStream,
}

impl Shutdown {
    /// Installs the signal handlers.
    pub(crate) fn install() -> io::Result<Self> {
        let (receiver, sender) = signal_pipe(&[SIGTERM, SIGINT])?;
        Ok(Self { receiver, sender })
    }

    /// Makes SIGHUP request a shutdown, too.
    pub(crate) fn exit_on_sighup(&self) -> io::Result<()> {
        signal_hook::low_level::pipe::register(SIGHUP, self.sender.try_clone()?)?;
        Ok(())
    }

    /// Makes EOF on standard input request a shutdown, too. Input before that goes to `input`.
    pub(crate) fn exit_on_stdin_eof(
        &self,
        mut input: impl Write + Send + 'static,
    ) -> io::Result<()> {
        let mut sender = self.sender.try_clone()?;
        // This needs a thread, because standard input may be a file, which epoll refuses, or a
        // terminal, where O_NONBLOCK would affect other programs.
        std::thread::Builder::new().name("lifeline".into()).spawn(move || {
            let mut buffer = [0; 256];
            let mut stdin = io::stdin().lock();
            loop {
                match stdin.read(&mut buffer) {
                    Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                    Ok(0) | Err(_) => break,
                    Ok(count) => drop(input.write(&buffer[..count])),
                }
            }
            let _already_requested = sender.write(&[0]);
        })?;
        Ok(())
    }

    /// Returns the read end, for registration with an event loop.
    pub(crate) fn source(&mut self) -> &mut UnixStream {
        &mut self.receiver
    }
}

/// A pipe that becomes readable when one of `signals` arrives.
pub(crate) fn signal_pipe(signals: &[i32]) -> io::Result<(UnixStream, BlockingStream)> {
    let (receiver, sender) = BlockingStream::pair()?;
    receiver.set_nonblocking(true)?;
    // A full pipe must not block a signal handler.
    sender.set_nonblocking(true)?;
    for &signal in signals {
        signal_hook::low_level::pipe::register(signal, sender.try_clone()?)?;
    }
    Ok((UnixStream::from_std(receiver), sender))
}

/// Keeps SIGHUP from terminating the process, and logs `advice` whenever it arrives.
pub(crate) fn ignore_sighup(advice: &'static str) -> io::Result<()> {
    let (mut receiver, sender) = BlockingStream::pair()?;
    sender.set_nonblocking(true)?;
    signal_hook::low_level::pipe::register(SIGHUP, sender)?;
    std::thread::Builder::new().name("hangups".into()).spawn(move || {
        while receiver.read(&mut [0; 64]).is_ok_and(|count| count > 0) {
            tracing::warn!("SIGHUP does nothing here: {advice}");
        }
    })?;
    Ok(())
}

/// Empties the pipe of a signal, so that the next signal causes an event again.
pub(crate) fn drain(pipe: &mut UnixStream) {
    let mut ignored = [0; 64];
    while pipe.read(&mut ignored).is_ok_and(|count| count > 0) {}
}
