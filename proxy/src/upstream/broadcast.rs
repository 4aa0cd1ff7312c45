//! Sends one message to every server of an upstream.

use std::rc::Rc;
use std::sync::Arc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::connect::connect;
use super::pool::Pool;
use super::{RelayedClient, ServerGroup, Upstreams};
use crate::http::respond::ForwardError;

impl Upstreams {
    /// Sends `message` to each address on a connection of its own, and waits until the servers have
    /// closed them. Returns whether any did so within the connect timeout. Failures are logged.
    ///
    /// Health and `max-connections` are ignored: an ejected or full server still has clients.
    pub(crate) async fn broadcast(
        &self,
        upstream: &Arc<ServerGroup>,
        client: RelayedClient<'_>,
        message: Rc<[u8]>,
    ) -> bool {
        let limit = self.settings.connect;
        let mut deliveries = JoinSet::new();
        for server in &self.group(upstream).servers {
            server.update();
            if server.is_unresolved() && server.resolve().await.is_err() {
                continue;
            }
            for pool in server.all().into_iter().filter(|pool| !pool.endpoint().is_standby()) {
                let header = client.header_for(&pool);
                let message = Rc::clone(&message);
                deliveries.spawn_local(crate::boxed::task(async move {
                    let delivery = async { deliver(&pool, &header?, &message).await };
                    let result = timeout(limit, delivery).await;
                    let result = result.unwrap_or(Err(ForwardError::ConnectTimeout(limit)));
                    result.inspect_err(|failure| pool.log_stream_failure(failure)).is_ok()
                }));
            }
        }
        deliveries.join_all().await.contains(&true)
    }
}

async fn deliver(pool: &Pool, header: &[u8], message: &[u8]) -> Result<(), ForwardError> {
    let mut server = connect(pool.server(), pool.endpoint(), false, header, false, None).await?;
    server.write_all(message).await.map_err(ForwardError::Unreachable)?;
    server.flush().await.map_err(ForwardError::Unreachable)?;
    // No reply is expected, and it does not matter how the server closes.
    let _ = server.read_u8().await;
    Ok(())
}
