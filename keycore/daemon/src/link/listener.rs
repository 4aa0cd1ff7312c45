//! Accepts one connection of `hsm-store-link` at a time.

use std::io;
use std::os::unix::net::{UnixListener, UnixStream};
use std::sync::mpsc::{self, Receiver, Sender};
use std::time::Duration;

use super::{HEARTBEAT_TIMEOUT, StoreLink};
use crate::config::{Config, SocketAccess};
use crate::exit::StartError;
use crate::listener::{self, SocketFile};
use crate::logging::RateLimit;
use crate::peer::{self, PeerFilter};

/// Delay after `accept` fails, for example because file descriptors ran out.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Binds the link socket of replica `index`.
pub(super) fn bind(config: &Config, index: u16) -> Result<(UnixListener, SocketFile), StartError> {
    let cluster = config.cluster.as_ref();
    // A link that runs as another user needs group access to the socket. Its uid is checked on
    // accept.
    let access = match cluster.and_then(|cluster| cluster.link_uid) {
        Some(_) => SocketAccess::Group,
        None => config.socket_access,
    };
    listener::bind_blocking(&config.link_path(index), access.socket_mode())
}

/// Returns the filter for the link's uid: the configured user, root, and the engine's own user.
pub(super) fn filter(link_uid: Option<u32>, overflow_uid: Option<u32>) -> PeerFilter {
    let engine_uid = rustix::process::geteuid().as_raw();
    PeerFilter::new(engine_uid, link_uid.as_slice(), overflow_uid)
}

/// Starts the accept thread, and returns the channel that delivers the connections.
pub(super) fn start(
    socket: UnixListener,
    allowed: PeerFilter,
    link: &StoreLink,
) -> io::Result<Receiver<UnixStream>> {
    let (streams, accepted) = mpsc::channel();
    let link = link.clone();
    std::thread::Builder::new()
        .name("link-accept".into())
        .spawn(move || accept(&socket, &allowed, &link, &streams))?;
    Ok(accepted)
}

fn accept(
    socket: &UnixListener,
    allowed: &PeerFilter,
    link: &StoreLink,
    streams: &Sender<UnixStream>,
) {
    let mut refused = RateLimit::default();
    loop {
        let accepted = socket.accept().and_then(|(stream, _)| {
            let peer = peer::credentials(&stream)?;
            Ok((stream, peer))
        });
        let refusal = match accepted {
            Ok((_, peer)) if !allowed.allows(peer.uid) => {
                format!("user {} is not [cluster] link-uid", peer.uid)
            }
            Ok(_) if link.is_alive() => "another hsm-store-link is connected".to_owned(),
            Ok((stream, _)) => {
                // A connection that is still open belongs to a hung link.
                link.close_connection();
                if streams.send(stream).is_err() {
                    return;
                }
                continue;
            }
            Err(error) => {
                std::thread::sleep(RETRY_DELAY);
                error.to_string()
            }
        };
        if let Some(suppressed) = refused.admit(link.0.clock.mono()) {
            tracing::warn!(more = suppressed, "connection of hsm-store-link refused: {refusal}");
        }
    }
}

impl StoreLink {
    /// Whether a link is connected and has recently sent a message.
    fn is_alive(&self) -> bool {
        let state = self.state();
        let now = self.0.clock.mono();
        state.connection.is_some() && now.saturating_sub(state.last_message_at) < HEARTBEAT_TIMEOUT
    }

    /// Closes the connection, if there is one. The link then reconnects.
    pub(super) fn close_connection(&self) {
        let connection = self.state().connection.clone();
        if let Some(connection) = connection {
            connection.close();
        }
    }
}
