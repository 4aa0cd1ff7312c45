//! Reports open streams whose client certificate is no longer accepted. A reload closes no stream,
//! and the access log lists one only when it has ended.

use std::convert::Infallible;
use std::mem;
use std::rc::Rc;

use crate::forward::reload::{SettingsSource, wait_for_turn};
use crate::peers::client_identity::{SERIAL, SUBJECT};
use crate::peers::connection::ClientConnection;
use crate::worker::Worker;

impl Worker {
    /// Logs each new client certificate policy that would refuse the client. `digest` is that of
    /// the policy of its handshake.
    pub(super) async fn report_revocations(
        &self,
        connection: Rc<ClientConnection>,
        mut digest: [u8; 32],
    ) -> Infallible {
        loop {
            // Read first, so that a reload in between can't be missed.
            let replaced = self.current().replaced.clone();
            self.log_if_refused(&connection, &mut digest);
            replaced.requested_in_task().await;
            wait_for_turn(self.current()).await;
        }
    }

    fn log_if_refused(&self, connection: &ClientConnection, digest: &mut [u8; 32]) {
        let settings = self.current();
        let sites = settings.sites.on(connection.listener);
        let host = sites.handshake_host(connection.sni.as_deref(), connection.local.ip());
        if let Some(site) = sites.stream_for(host).or_else(|| sites.only_postgresql())
            && let Some(policy) = &site.policy.client_certificates
            && let Some(identity) = &connection.identity
            && mem::replace(digest, policy.digest()) != policy.digest()
            && !policy.accepts(identity.chain())
        {
            let [subject, serial] = [SUBJECT, SERIAL];
            let [subject, serial] = [&subject, &serial].map(|it| identity.get(it)?.to_str().ok());
            tracing::warn!(client = %connection.remote, listen = %connection.local, subject, serial,
                "a stream stays open although its client certificate is no longer accepted");
        }
    }
}
