//! Resumes a session only if its client's certificate is still admitted.
//!
//! rustls takes the chain of a resumed session from the ticket without verifying it, but it may
//! have expired since. Ignoring such a ticket leads to a full handshake, in which the client either
//! presents a renewed certificate or gets an alert.

use std::sync::Arc;

use rustls::server::ProducesTickets;

use super::offered_tickets::session_chain;
use crate::certs::client_auth::ClientCertificates;
use crate::signing::in_progress;

/// The ticketer of a site that asks for client certificates.
#[derive(Debug)]
pub(crate) struct VerifyingTicketer {
    inner: Arc<dyn ProducesTickets>,
    clients: ClientCertificates,
}

impl VerifyingTicketer {
    pub(crate) fn new(inner: Arc<dyn ProducesTickets>, clients: ClientCertificates) -> Self {
        Self { inner, clients }
    }
}

impl ProducesTickets for VerifyingTicketer {
    fn enabled(&self) -> bool {
        self.inner.enabled()
    }

    fn lifetime(&self) -> u32 {
        self.inner.lifetime()
    }

    fn encrypt(&self, plain: &[u8]) -> Option<Vec<u8>> {
        self.inner.encrypt(plain)
    }

    fn decrypt(&self, cipher: &[u8]) -> Option<Vec<u8>> {
        let session = self.inner.decrypt(cipher)?;
        // Before the handshake, the caller only estimates whether it will need a signature.
        let Some(handshake) = in_progress::current() else { return Some(session) };
        let chain = session_chain(&session)?;
        self.clients.may_resume(chain, &handshake).then_some(session)
    }
}
