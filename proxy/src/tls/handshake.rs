//! One TLS handshake, from the client's first byte to a stream.

mod alert;
mod error;
mod established;
mod failure_log;
mod gate;
mod offered_tickets;
mod quic;
mod reject;

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::io;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::task::Poll;
use std::time::Instant;

use handshake_fiber::{Fiber, StackPool};
use rustls::ServerConfig;
use rustls::server::{Acceptor, ClientHello};
use rustls::sign::CertifiedKey;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::{LazyConfigAcceptor, StartHandshake};

pub(crate) use error::HandshakeError;
pub(crate) use failure_log::FailureLog;
pub(crate) use gate::Gate;
pub(crate) use quic::{EstablishedQuic, QuicTls};

use alert::{INTERNAL_ERROR, MISSING_EXTENSION, UNRECOGNIZED_NAME, refuse};
use established::{Established, establish};
use offered_tickets::{is_session_of, offered_tickets};
use reject::turn_away;

use super::{Carrier, Tls};
use crate::capacity::Capacity;
use crate::config::Limits;
use crate::metrics::Metrics;
use crate::next_poll::next_poll;
use crate::signing::in_progress::{InProgress, SigningTurn};
use crate::signing::{BudgetLimits, SignatureTime, SigningBudget};
use crate::sites::Site;

/// Makes handshakes; one per worker.
pub(crate) struct Handshaker {
    stacks: StackPool,
    /// The limit of fibers in the process.
    fibers: Capacity,
    budget: Rc<SigningBudget>,
    metrics: Arc<Metrics>,
}

/// The result of a handshake.
pub(crate) enum Accepted<IO> {
    /// A client that is to be served.
    Client(Box<Established<IO>>),
    /// An authority that has seen the answer to its challenge (RFC 8737). The connection has ended.
    Authority,
}

/// What is known about a handshake, even if it fails.
#[derive(Default)]
pub(crate) struct Known {
    /// The name that the client has sent in SNI.
    pub(crate) sni: Option<Arc<str>>,
    pub(crate) signature: Rc<Cell<Option<SignatureTime>>>,
}

/// The ClientHello of a client that has got no answer yet.
pub(crate) struct Hello<IO> {
    start: StartHandshake<Gate<IO>>,
    unsigned: Arc<AtomicBool>,
    /// The name as the client asked for it, in lower case.
    name: Option<String>,
    /// The same name without a dot at its end.
    pub(crate) sni: Option<Arc<str>>,
    /// How long the signature took, as soon as the handshake has waited for one. It is there even
    /// if the handshake fails.
    pub(crate) signature: Rc<Cell<Option<SignatureTime>>>,
}

impl<IO> Hello<IO> {
    /// Returns the connection and all bytes that were read from it, for another server that makes
    /// the handshake instead.
    ///
    /// # Errors
    ///
    /// If more than 16 KiB were read, which is the most that is kept.
    pub(crate) fn give_up(mut self) -> Result<(IO, Vec<u8>), HandshakeError> {
        match self.start.io.take_first_bytes() {
            bytes if bytes.is_empty() => {
                Err(HandshakeError::Tls(rustls::Error::PeerSentOversizedRecord))
            }
            bytes => Ok((self.start.io.into_inner(), bytes)),
        }
    }
}

impl Handshaker {
    pub(crate) fn new(
        stacks: StackPool,
        fibers: Capacity,
        budget: SigningBudget,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self { stacks, fibers, budget: Rc::new(budget), metrics }
    }

    /// Reads the ClientHello of a new connection, which names the server that the client wants.
    /// Dropping the future ends it at any point.
    pub(crate) async fn hello<IO>(&self, io: IO) -> Result<Hello<IO>, HandshakeError>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let unsigned = Arc::new(AtomicBool::new(false));
        let gated = Gate::new(io, Arc::clone(&unsigned));
        // This runs without a fiber: a client that says nothing costs no stack.
        let mut acceptor = LazyConfigAcceptor::new(Acceptor::default(), gated);
        let mut start = match (&mut acceptor).await {
            Ok(start) => start,
            Err(error) => {
                let error = HandshakeError::of(error);
                return Err(match acceptor.take_io() {
                    Some(gate) if matches!(error, HandshakeError::Tls(_)) => {
                        turn_away(gate, error).await
                    }
                    _ => error,
                });
            }
        };
        start.io.hello_is_read();
        let (name, sni) = names(&start.client_hello());
        Ok(Hello { start, unsigned, name, sni, signature: Rc::default() })
    }

    /// Makes the handshake with a client that has begun it, for one of the sites of `tls`. Dropping
    /// the future ends it at any point.
    pub(crate) async fn accept<IO>(
        &self,
        hello: Hello<IO>,
        tls: &Tls,
        limits: &Limits,
    ) -> Result<Accepted<IO>, HandshakeError>
    where
        IO: AsyncRead + AsyncWrite + Unpin + 'static,
    {
        let Hello { mut start, unsigned, name, sni, signature } = hello;
        let offer = Offer::to(&start.client_hello(), sni.as_deref(), tls, Carrier::Tcp).await;
        let offer = match offer {
            Ok(offer) => offer,
            Err((alert, error)) => return Err(refuse(&mut start.io, &alert, error).await),
        };
        let known = Known { sni, signature };
        let resumes = will_resume(&start.io.take_first_bytes(), &offer.config, name.as_deref());
        let Some(progress) = self.take_turn(&offer, &known, unsigned, resumes, limits).await else {
            return Err(refuse(&mut start.io, &INTERNAL_ERROR, HandshakeError::SigningBudget).await);
        };
        let Offer { site, config, .. } = offer;
        // `into_stream` already requests the signature, so it is called inside the future, which
        // runs in a fiber. The stream is put on the heap as soon as it is made: it is large, and is
        // moved many times.
        let handshake =
            Box::pin(async move { start.into_stream(config).into_fallible().await.map(Box::new) });
        match self.in_fibers(handshake, &progress).await? {
            Ok(stream) => {
                let clients = site.policy.client_certificates.as_ref();
                establish(stream, known.sni, clients, progress.take_signer()).await
            }
            Err((error, gate)) => Err(failed(error, gate, &progress, site).await),
        }
    }

    /// Waits in the signing budget, before anything was computed for the client. Returns `None` if
    /// the site's queue is full.
    async fn take_turn(
        &self,
        Offer { site, certificate, .. }: &Offer<'_>,
        Known { sni, signature }: &Known,
        unsigned: Arc<AtomicBool>,
        resumes: bool,
        limits: &Limits,
    ) -> Option<Rc<InProgress>> {
        // A name with a certificate of its own has a queue of its own, like a site.
        let queue = sni.as_deref().filter(|_| certificate.is_some()).unwrap_or(site.name());
        let turn = SigningTurn::new(&self.budget, queue, BudgetLimits::from(limits), resumes);
        if turn.enter().await.is_err() {
            site.requests.handshake_refused();
            return None;
        }
        Some(Rc::new(InProgress::new(
            sni.clone().unwrap_or_else(|| Arc::from(site.name())),
            certificate.clone(),
            Rc::clone(signature),
            unsigned,
            Arc::clone(&self.metrics),
            turn,
        )))
    }

    /// Runs each step of the handshake in a fiber. The handshake has a stack while it computes or
    /// waits for a signature, and none while it waits for the client. So clients that leave their
    /// handshakes unfinished use up no fibers.
    async fn in_fibers<F: Future + 'static>(
        &self,
        mut handshake: Pin<Box<F>>,
        progress: &Rc<InProgress>,
    ) -> Result<F::Output, HandshakeError> {
        loop {
            let queued = Instant::now();
            // This returns at once in the first step, and after the signature. It waits only if the
            // client had to choose another key exchange group.
            progress.enter_budget().await;
            // The semaphore is never closed.
            let permit = self.fibers.acquire().await;
            self.metrics.timings.queue.observe(queued.elapsed());
            let permit =
                permit.map_err(|error| HandshakeError::NoStack(io::Error::other(error)))?;
            let step = async move {
                let polled = poll_fn(|cx| Poll::Ready(handshake.as_mut().poll(cx))).await;
                (handshake, polled)
            };
            let fiber = Fiber::new(&self.stacks, step).map_err(HandshakeError::NoStack)?;
            let (unfinished, polled) = progress.scope(fiber).await;
            drop(permit);
            progress.leave_budget();
            if let Poll::Ready(output) = polled {
                return Ok(output);
            }
            handshake = unfinished;
            next_poll().await;
        }
    }
}

/// The site, the certificate and the configuration that a client gets.
struct Offer<'a> {
    site: &'a Site,
    /// The certificate that was looked up for the client's name, if each name of the site has its
    /// own.
    certificate: Option<Arc<CertifiedKey>>,
    config: Arc<ServerConfig>,
}

impl<'a> Offer<'a> {
    /// Returns the offer to a client that asks for `sni`. If there is none, returns the alert for
    /// the client, and the reason.
    async fn to(
        hello: &ClientHello<'_>,
        sni: Option<&str>,
        tls: &'a Tls,
        carrier: Carrier,
    ) -> Result<Self, ([u8; 7], HandshakeError)> {
        let Some(site) = tls.sites.for_sni(sni) else {
            return Err(match sni {
                Some(_) => (UNRECOGNIZED_NAME, HandshakeError::UnknownName),
                None => (MISSING_EXTENSION, HandshakeError::NoName),
            });
        };
        if let (Some(answers), Some(name), Carrier::Tcp) = (&site.challenges, sni, carrier)
            && crate::challenges::is_of_an_authority(hello)
            && let Some(config) = Box::pin(answers.over_tls(name)).await
        {
            return Ok(Self { site, certificate: None, config });
        }
        let certificate = match (site.certificates.lookup(), sni) {
            (Some(lookup), Some(name)) => match lookup.find(name).await {
                Ok(Some(certificate)) => Some(certificate),
                Ok(None) => return Err((UNRECOGNIZED_NAME, HandshakeError::UnknownName)),
                Err(error) => return Err((INTERNAL_ERROR, HandshakeError::Lookup(error))),
            },
            // Without a name there is nothing to look up. The configuration gives the default site
            // no directory.
            _ => None,
        };
        if site.certificates.is_pending() {
            return Err((INTERNAL_ERROR, HandshakeError::NoCertificate));
        }
        match tls.for_client(hello, site, carrier) {
            Some(config) => Ok(Self { site, certificate, config }),
            None => {
                let error = rustls::Error::General("the site has no TLS".to_owned());
                Err((INTERNAL_ERROR, HandshakeError::Tls(error)))
            }
        }
    }
}

/// The name that a client asks for, in lower case; and the same without a dot at its end.
fn names(hello: &ClientHello<'_>) -> (Option<String>, Option<Arc<str>>) {
    let name = hello.server_name().map(str::to_ascii_lowercase);
    let sni = name.as_deref().map(|name| Arc::from(name.trim_end_matches('.')));
    (name, sni)
}

/// Whether the ClientHello in `first_bytes` offers a ticket that is good with the server of this
/// name: then the handshake most likely needs no signature.
fn will_resume(first_bytes: &[u8], config: &ServerConfig, name: Option<&str>) -> bool {
    offered_tickets(first_bytes).iter().any(|ticket| {
        let session = config.ticketer.decrypt(ticket);
        session.is_some_and(|session| is_session_of(&session, name))
    })
}

/// Ends a handshake that rustls has given up, and says why.
async fn failed<IO>(
    error: io::Error,
    mut gate: Gate<IO>,
    progress: &InProgress,
    site: &Site,
) -> HandshakeError
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    if !progress.is_unsigned() {
        // A failed write is ignored: the connection is over anyway.
        let _ = poll_fn(|cx| Poll::Ready(gate.poll_let_go(cx))).await;
        return HandshakeError::of(error);
    }
    refuse(&mut gate.into_inner(), &INTERNAL_ERROR, unsigned(error, progress, site)).await
}

/// Says why a handshake has got no signature.
fn unsigned(error: io::Error, progress: &InProgress, site: &Site) -> HandshakeError {
    if progress.is_refused() {
        site.requests.handshake_refused();
        return HandshakeError::SigningBudget;
    }
    HandshakeError::NoSignature(error)
}
