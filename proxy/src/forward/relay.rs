//! Copies opaque bytes between a client and a server.

use std::cell::Cell;
use std::io;
use std::pin::pin;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::time::{Instant, sleep, sleep_until};

use crate::shutdown::Shutdown;

/// The size of the buffer for each direction.
const BUFFER_SIZE: usize = 16 * 1024;

/// How many bytes were sent in each direction.
#[derive(Debug, Default)]
pub(crate) struct Transferred {
    pub(crate) from_client: Cell<u64>,
    pub(crate) to_client: Cell<u64>,
}

/// Time limits of a relayed connection.
pub(crate) struct RelayTimeouts {
    /// How long both sides may be idle.
    pub(crate) idle: Duration,
    /// How long the connection continues after `shutdown` is requested. Its protocol is unknown, so
    /// the two sides can't be asked to finish.
    pub(crate) drain: Duration,
    pub(crate) shutdown: Shutdown,
}

/// Copies bytes in both directions until both sides have closed. If one side only finishes sending,
/// it still gets the rest from the other.
///
/// # Errors
///
/// The first I/O error; `TimedOut` if a time limit was reached.
pub(crate) async fn relay(
    client: impl AsyncRead + AsyncWrite,
    server: impl AsyncRead + AsyncWrite,
    timeouts: RelayTimeouts,
    transferred: &Transferred,
) -> io::Result<()> {
    let RelayTimeouts { idle, drain, mut shutdown } = timeouts;
    let (from_client, to_client) = tokio::io::split(client);
    let (from_server, to_server) = tokio::io::split(server);
    let last_transfer = Cell::new(Instant::now());
    let mut copying = pin!(async {
        tokio::try_join!(
            copy(from_client, to_server, &last_transfer, &transferred.from_client),
            copy(from_server, to_client, &last_transfer, &transferred.to_client)
        )
    });
    let mut timer = pin!(sleep_until(last_transfer.get() + idle));
    let mut drain_deadline = pin!(async {
        shutdown.requested().await;
        sleep(drain).await;
    });
    loop {
        tokio::select! {
            biased;
            result = copying.as_mut() => return result.map(|_| ()),
            () = timer.as_mut() => {
                let deadline = last_transfer.get() + idle;
                if deadline <= Instant::now() {
                    return Err(io::ErrorKind::TimedOut.into());
                }
                timer.as_mut().reset(deadline);
            }
            () = drain_deadline.as_mut() => return Err(io::ErrorKind::TimedOut.into()),
        }
    }
}

/// Copies until `from` ends, and then closes this direction only.
async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    last_transfer: &Cell<Instant>,
    transferred: &Cell<u64>,
) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_SIZE];
    loop {
        let count = from.read(&mut buffer).await?;
        last_transfer.set(Instant::now());
        if count == 0 {
            return to.shutdown().await;
        }
        to.write_all(&buffer[..count]).await?;
        to.flush().await?;
        transferred.set(transferred.get() + count as u64);
        last_transfer.set(Instant::now());
    }
}
