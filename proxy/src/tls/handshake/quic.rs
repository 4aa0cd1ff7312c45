//! One handshake of QUIC (RFC 9001), with the sites, tickets and signing budget of those over TCP.

mod session;

use std::any::Any;
use std::future::poll_fn;
use std::io;
use std::rc::Rc;
use std::sync::Arc;

use handshake_fiber::Fiber;
use quinn_proto::{ConnectionError, crypto};
use rustls::{AlertDescription, ServerConfig};
use tokio::sync::oneshot;

use super::alert::{INTERNAL_ERROR, UNRECOGNIZED_NAME, description};
use super::established::still_good;
use super::{HandshakeError, Handshaker, Known, Offer, names, unsigned, will_resume};
use crate::config::Limits;
use crate::peers::client_identity::ClientIdentity;
use crate::peers::connection::Handshake;
use crate::quic::{Attempt, Transport};
use crate::signing::in_progress::InProgress;
use crate::sites::Site;
use crate::tls::{Carrier, Tls};
use session::{Facts, Question, Starter};

/// The TLS of a connection that may come, before its ClientHello.
pub(crate) struct QuicTls {
    starter: Arc<Starter>,
    question: oneshot::Receiver<Question>,
}

impl QuicTls {
    pub(crate) fn new(tls: &Tls) -> Self {
        let (starter, question) = Starter::new(Arc::clone(&tls.quic_initial));
        Self { starter, question }
    }

    /// What the connection's endpoint needs.
    pub(crate) fn crypto(&self) -> Arc<dyn crypto::ServerConfig> {
        Arc::clone(&self.starter) as _
    }
}

/// A finished handshake.
pub(crate) struct EstablishedQuic {
    pub(crate) transport: Box<Transport>,
    pub(crate) handshake: Handshake,
    pub(crate) identity: Option<ClientIdentity>,
}

/// A part of a handshake that may sign, and so runs in a fiber.
enum Step {
    First(Attempt),
    Next(Box<Transport>),
}

impl Step {
    fn run(self) -> Result<Box<Transport>, ConnectionError> {
        let mut transport = match self {
            Self::First(attempt) => attempt.accept()?,
            Self::Next(transport) => transport,
        };
        transport.turn();
        Ok(transport)
    }
}

/// A handshake whose site is known.
struct Chosen<'a> {
    site: &'a Site,
    progress: Rc<InProgress>,
}

impl Handshaker {
    /// Makes the handshake for one of the sites of `tls`. Facts are stored in `known` as soon as
    /// they are available. Dropping the future ends it at any point.
    ///
    /// It has a stack from its ClientHello to its signature, also while it waits for its turn: the
    /// library can't be left in between. So the caller must limit how many run.
    pub(crate) async fn accept_quic(
        &self,
        attempt: Attempt,
        QuicTls { starter, mut question }: QuicTls,
        (tls, limits): (&Tls, &Limits),
        known: &mut Known,
    ) -> Result<EstablishedQuic, HandshakeError> {
        let (mut step, mut chosen) = (Step::First(attempt), None::<Chosen<'_>>);
        loop {
            let mut fiber =
                Fiber::new(&self.stacks, async { step.run() }).map_err(HandshakeError::NoStack)?;
            let mut stepped = None;
            if chosen.is_none() {
                tokio::select! {
                    biased;
                    done = &mut fiber => stepped = Some(done),
                    Ok(question) = &mut question => {
                        match self.answer(question, tls, limits, known).await {
                            Ok(answered) => chosen = Some(answered),
                            Err(error) => {
                                // The rest of the step tells the client.
                                drop(fiber.await);
                                return Err(error);
                            }
                        }
                    }
                }
            }
            let stepped = match (stepped, &chosen) {
                (Some(stepped), _) => stepped,
                (None, Some(Chosen { progress, .. })) => {
                    // This waits only if the client had to choose another key exchange group.
                    progress.enter_budget().await;
                    let stepped = progress.scope(fiber).await;
                    progress.leave_budget();
                    stepped
                }
                (None, None) => fiber.await,
            };
            let failed = |reason| failure(reason, &starter, chosen.as_ref());
            let mut transport = stepped.map_err(failed)?;
            let facts = transport.handshake().map_err(failed)?;
            if let (Some(Ok(facts)), Some(chosen)) = (facts.map(Box::<dyn Any>::downcast), &chosen)
            {
                return establish(transport, *facts, chosen);
            }
            poll_fn(|cx| transport.poll_work(cx)).await;
            step = Step::Next(transport);
        }
    }

    /// Tells a suspended session its configuration when it is its turn, or its alert.
    async fn answer<'a>(
        &self,
        Question { accepted, records, answer }: Question,
        tls: &'a Tls,
        limits: &Limits,
        known: &mut Known,
    ) -> Result<Chosen<'a>, HandshakeError> {
        let hello = accepted.client_hello();
        let (name, sni) = names(&hello);
        known.sni.clone_from(&sni);
        let choose = async {
            // Other servers get connections over TCP only.
            if sni.as_deref().is_some_and(|name| tls.sites.find_passthrough(name).is_some()) {
                return Err((UNRECOGNIZED_NAME, HandshakeError::UnknownName));
            }
            let offer = Offer::to(&hello, sni.as_deref(), tls, Carrier::Quic).await?;
            let resumes = will_resume(&records, &offer.config, name.as_deref());
            match self.take_turn(&offer, known, Arc::default(), resumes, limits).await {
                Some(progress) => Ok((offer.config, Chosen { site: offer.site, progress })),
                None => Err((INTERNAL_ERROR, HandshakeError::SigningBudget)),
            }
        };
        let (told, outcome): (Result<Arc<ServerConfig>, _>, _) = match choose.await {
            Ok((config, chosen)) => (Ok(config), Ok(chosen)),
            Err((alert, error)) => (Err(AlertDescription::from(description(alert))), Err(error)),
        };
        // The session waits for this in the caller's fiber.
        let _ = answer.send(told);
        outcome
    }
}

fn establish(
    transport: Box<Transport>,
    Facts { handshake, certificates }: Facts,
    Chosen { site, progress }: &Chosen<'_>,
) -> Result<EstablishedQuic, HandshakeError> {
    let clients = site.policy.client_certificates.as_ref();
    if let Some(clients) = clients.filter(|_| handshake.resumed) {
        still_good(clients, certificates.as_deref()).map_err(HandshakeError::Tls)?;
    }
    Ok(EstablishedQuic {
        transport,
        handshake: Handshake { signed_by: progress.take_signer(), ..handshake },
        identity: clients.map(|_| ClientIdentity::from_chain(certificates.as_deref())),
    })
}

/// Says why a connection has ended during its handshake.
fn failure(
    reason: ConnectionError,
    starter: &Starter,
    chosen: Option<&Chosen<'_>>,
) -> HandshakeError {
    /// The error codes that stand for alerts of TLS (RFC 9001, section 4.8).
    const ALERTS: std::ops::Range<u64> = 0x100..0x200;
    match (starter.take_failure(), chosen, reason) {
        (Some(error), Some(Chosen { site, progress }), _) if progress.is_unsigned() => {
            unsigned(io::Error::other(error), progress, site)
        }
        (Some(error), ..) => HandshakeError::Tls(error),
        (None, _, ConnectionError::TimedOut) => HandshakeError::TimedOut,
        (None, _, ConnectionError::ConnectionClosed(close))
            if ALERTS.contains(&close.error_code.into()) =>
        {
            let alert = u64::from(close.error_code) as u8;
            HandshakeError::Tls(rustls::Error::AlertReceived(alert.into()))
        }
        (None, _, ConnectionError::TransportError(error)) => HandshakeError::Quic(error.code),
        // The reason may have a text of the client's, which is kept out of the log.
        (None, ..) => HandshakeError::Gone(io::ErrorKind::ConnectionAborted.into()),
    }
}
