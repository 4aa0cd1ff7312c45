//! An HTTP/1.1 upstream whose responses the test writes byte for byte.

use hsm_proxy::Destination;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

/// A server that hands each request to the test. It must be created inside a runtime.
pub(crate) struct ScriptedUpstream {
    /// The server's address, as the `to` setting of a site.
    pub(crate) to: Destination,
    listener: TcpListener,
    /// Requests on connections that were kept alive.
    reused: (mpsc::UnboundedSender<Exchange>, mpsc::UnboundedReceiver<Exchange>),
}

/// A request that waits for its response.
pub(crate) struct Exchange {
    pub(crate) head: String,
    pub(crate) stream: TcpStream,
}

impl ScriptedUpstream {
    pub(crate) async fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to = format!("http://{}", listener.local_addr().unwrap()).parse().unwrap();
        Self { to, listener, reused: mpsc::unbounded_channel() }
    }

    pub(crate) fn url(&self) -> String {
        format!("http://{}", self.listener.local_addr().unwrap())
    }

    /// Waits for the next request.
    pub(crate) async fn request(&mut self) -> Exchange {
        tokio::select! {
            accepted = self.listener.accept() => Exchange::read(accepted.unwrap().0).await.unwrap(),
            exchange = self.reused.1.recv() => exchange.unwrap(),
        }
    }

    /// Answers the next request, and keeps its connection alive. Returns the request's head.
    pub(crate) async fn answer(&mut self, response: &str) -> String {
        let mut exchange = self.request().await;
        exchange.send(response).await;
        let reused = self.reused.0.clone();
        tokio::spawn(
            async move { Exchange::read(exchange.stream).await.map(|next| reused.send(next)) },
        );
        exchange.head
    }
}

impl Exchange {
    async fn read(mut stream: TcpStream) -> Option<Self> {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(stream.read_u8().await.ok()?.into());
        }
        Some(Self { head, stream })
    }

    pub(crate) async fn send(&mut self, bytes: &str) {
        self.stream.write_all(bytes.as_bytes()).await.unwrap();
    }
}
