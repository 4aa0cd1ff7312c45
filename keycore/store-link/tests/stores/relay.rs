//! A relay between a client and a server that can withhold the server's answers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream};

/// Forwards connections to a server until the test ends.
pub(crate) struct Relay {
    pub(crate) address: SocketAddr,
    is_dropping: Arc<AtomicBool>,
}

impl Relay {
    pub(crate) async fn to(server: SocketAddr) -> Self {
        Self::delayed(server, Duration::ZERO).await
    }

    /// Each answer arrives `delay` later.
    pub(crate) async fn delayed(server: SocketAddr, delay: Duration) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let is_dropping = Arc::new(AtomicBool::new(false));
        let should_drop = Arc::clone(&is_dropping);
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let server = TcpStream::connect(server).await.unwrap();
                tokio::spawn(forward(client, server, Arc::clone(&should_drop), delay));
            }
        });
        Self { address, is_dropping }
    }

    /// From now on, requests arrive at the server, and its answers are lost.
    pub(crate) fn drop_responses(&self, enabled: bool) {
        self.is_dropping.store(enabled, Ordering::Relaxed);
    }
}

async fn forward(
    client: TcpStream,
    server: TcpStream,
    should_drop: Arc<AtomicBool>,
    delay: Duration,
) {
    let (mut from_client, mut to_client) = client.into_split();
    let (mut from_server, mut to_server) = server.into_split();
    let requests = async {
        let _ended = copy(&mut from_client, &mut to_server).await;
        let _ended = to_server.shutdown().await;
    };
    let answers = async {
        let mut buffer = vec![0; 1 << 16];
        let mut is_lost = false;
        while let Ok(length @ 1..) = from_server.read(&mut buffer).await {
            if !delay.is_zero() {
                tokio::time::sleep(delay).await;
            }
            // The data after a lost response would be meaningless, so drop it too.
            is_lost |= should_drop.load(Ordering::Relaxed);
            if !is_lost && to_client.write_all(&buffer[..length]).await.is_err() {
                break;
            }
        }
    };
    tokio::join!(requests, answers);
}
