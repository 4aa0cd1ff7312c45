//! One TLS handshake, from the client's first byte to a stream.

mod alert;
mod client_hello;
mod error;
mod established;
mod failure_log;
mod handshake_io;
mod ja4;
mod offered_tickets;
mod quic;
mod reject;
mod resumption;
mod retry;

use std::cell::Cell;
use std::future::{Future, poll_fn};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::pin::{Pin, pin};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::task::Poll;

use handshake_fiber::{Fiber, StackPool};
use rustls::server::{Acceptor, ClientHello};
use rustls::sign::CertifiedKey;
use rustls::{CipherSuite, PeerIncompatible, ProtocolVersion, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::Instant;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{Accept, LazyConfigAcceptor, StartHandshake};

#[cfg(any(test, feature = "fuzzing"))]
pub use client_hello::fuzz::CLIENT_HELLO;
pub(crate) use error::HandshakeError;
pub(crate) use failure_log::FailureLog;
pub(crate) use handshake_io::HandshakeIo;
#[cfg(any(test, feature = "fuzzing"))]
pub use quic::fuzz::QUIC_PADDING;
pub(crate) use quic::{EstablishedQuic, QuicTls};
pub(crate) use resumption::VerifyingTicketer;

use alert::{
    ACCESS_DENIED, HANDSHAKE_FAILURE, INTERNAL_ERROR, MISSING_EXTENSION, NO_APPLICATION_PROTOCOL,
    Refusal, UNRECOGNIZED_NAME, refuse,
};
use client_hello::Fields;
use established::{Established, establish};
use offered_tickets::{offered_tickets, session_matches_name};
use reject::reject_client;

use super::{Tls, TransportKind, streams};
use crate::boxed;
use crate::capacity::Capacity;
use crate::certs::directory::LookupError;
use crate::certs::selection::KeyKinds;
use crate::certs::{chain, cnsa2};
use crate::challenges::{is_acme_validation, validated_address};
use crate::metrics::{Metrics, Shortage};
use crate::next_poll::next_poll;
use crate::peers::handshake_timer::HandshakeTimer;
use crate::peers::proxy_protocol::Endpoints;
use crate::peers::socket::Socket;
use crate::signing::in_progress::{Admission, InProgress};
use crate::signing::{BudgetLimits, NoSlot, SignatureTime, SigningBudget};
use crate::sites::Site;

/// Performs handshakes. There is one per worker.
pub(crate) struct Handshaker {
    stacks: StackPool,
    /// The limit of fibers in the process.
    fibers: Capacity,
    budget: Arc<SigningBudget>,
    metrics: Arc<Metrics>,
}

/// The result of a handshake.
pub(crate) enum Accepted<IO> {
    /// A client connection that is ready to be served.
    Client(Box<Established<IO>>),
    /// A TLS-ALPN-01 validation (RFC 8737). The connection is already closed.
    AcmeValidation,
}

/// Details of a handshake that are available even if it fails.
#[derive(Default)]
pub(crate) struct HandshakeInfo {
    /// The name that the client has sent in SNI.
    pub(crate) sni: Option<Arc<str>>,
    pub(crate) signature: Rc<Cell<Option<SignatureTime>>>,
}

/// Where a connection was accepted, and from whom.
#[derive(Clone, Copy)]
pub(crate) struct Origin {
    /// The address that the listening socket is bound to.
    pub(crate) listener: SocketAddr,
    pub(crate) client: IpAddr,
    /// The address that the client connected to, which may come from a PROXY header.
    pub(crate) server: IpAddr,
    /// Whether the client began with PostgreSQL's `SSLRequest`.
    pub(crate) sent_ssl_request: bool,
}

impl Origin {
    pub(crate) fn new(listener: SocketAddr, endpoints: Endpoints) -> Self {
        let Endpoints { client, server } = endpoints;
        Self { listener, client: client.ip(), server: server.ip(), sent_ssl_request: false }
    }
}

/// The limits on a handshake's signature and on its time.
#[derive(Clone, Copy)]
pub(crate) struct HandshakeLimits<'a> {
    pub(crate) budget: BudgetLimits,
    pub(crate) timer: &'a HandshakeTimer,
}

/// A connection whose ClientHello has been read but not yet answered.
pub(crate) struct Hello<IO> {
    start: Box<StartHandshake<HandshakeIo<IO>>>,
    signing_failed: Arc<AtomicBool>,
    /// The SNI name in lower case, without a trailing dot.
    pub(crate) sni: Option<Arc<str>>,
    /// The signature's timing. Set once the signature request completes, even if the handshake then
    /// fails.
    pub(crate) signature: Rc<Cell<Option<SignatureTime>>>,
}

impl<IO> Hello<IO> {
    /// Returns the connection and all bytes read from it, for passthrough to another server.
    ///
    /// # Errors
    ///
    /// If more than 32 KiB were read, which exceeds the buffer.
    pub(crate) fn into_parts(mut self) -> Result<(IO, Vec<u8>), HandshakeError> {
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
        budget: Arc<SigningBudget>,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self { stacks, fibers, budget, metrics }
    }

    /// Reads the ClientHello of a new connection. Drop the future to cancel it.
    pub(crate) async fn hello<IO>(&self, io: IO) -> Result<Hello<IO>, HandshakeError>
    where
        IO: AsyncRead + AsyncWrite + Unpin,
    {
        let signing_failed = Arc::new(AtomicBool::new(false));
        let handshake_io = HandshakeIo::new(io, Arc::clone(&signing_failed));
        // This runs without a fiber, so that an idle client costs no stack.
        let mut acceptor =
            boxed::new_with(|| LazyConfigAcceptor::new(Acceptor::default(), handshake_io));
        let mut start = match boxed_output(&mut *acceptor).await {
            Ok(start) => start,
            Err(error) => {
                let error = HandshakeError::from_io(error);
                return Err(match acceptor.take_io() {
                    Some(handshake_io) if matches!(error, HandshakeError::Tls(_)) => {
                        Box::pin(reject_client(handshake_io, error)).await
                    }
                    Some(handshake_io) if handshake_io.is_unused() => HandshakeError::Empty,
                    _ => error,
                });
            }
        };
        start.io.finish_hello();
        let sni = server_name(&start.client_hello());
        Ok(Hello { start, signing_failed, sni, signature: Rc::default() })
    }

    /// Completes the handshake for one of the sites of `tls`. Drop the future to cancel it.
    pub(crate) async fn accept(
        &self,
        hello: Hello<Socket>,
        tls: &Tls,
        origin: Origin,
        limits: HandshakeLimits<'_>,
    ) -> Result<Accepted<Socket>, HandshakeError> {
        let Hello { mut start, signing_failed, sni, signature } = hello;
        let records = start.io.take_first_bytes();
        let selection = Selection::new(
            (&start.client_hello(), &records),
            sni.as_deref(),
            tls,
            origin,
            TransportKind::Tcp,
        )
        .await;
        let selection = match selection {
            Ok(selection) => selection,
            Err((refusal, error)) => return Err(refuse(&mut start.io, refusal, error).await),
        };
        let info = HandshakeInfo { sni, signature };
        let mut ja4 = None;
        if tls.sites.needs_ja4 {
            ja4 = ja4::fingerprint(&records, TransportKind::Tcp);
        }
        let progress = self.begin(&selection, &info, signing_failed, &records, limits);
        drop(records);
        let Selection { site, config, needs_retry, .. } = selection;
        if !needs_retry {
            self.admit(start.io.get_ref(), &progress, site, limits.timer).await?;
        }
        if site.stream.is_some() {
            start.io.withhold_all_tickets();
        }
        // `into_stream` already requests the signature, so it must be called inside the future,
        // which runs in a fiber.
        let state = Rc::clone(&progress);
        let handshake = Box::pin(async move {
            let accept = boxed::new_with(|| start.into_stream(config));
            if state.needs_slot() {
                return FirstHello::Unsigned(accept);
            }
            FirstHello::Finished(finish(accept).await)
        });
        let outcome = match self.in_fibers(handshake, &progress, limits.timer).await? {
            FirstHello::Finished(outcome) => outcome,
            FirstHello::Unsigned(accept) => {
                Box::pin(self.retry(accept, &progress, site, limits.timer)).await?
            }
        };
        match outcome {
            Ok(stream) => establish(stream, info.sni, ja4, site, &progress).await,
            Err((error, handshake_io)) => {
                Err(Box::pin(abort(error, handshake_io, &progress, site)).await)
            }
        }
    }

    /// Continues a handshake that rustls answers with a HelloRetryRequest, or with an alert.
    async fn retry(
        &self,
        mut accept: Box<Accept<HandshakeIo<Socket>>>,
        progress: &Rc<InProgress>,
        site: &Site,
        timer: &HandshakeTimer,
    ) -> Result<Outcome, HandshakeError> {
        let socket = retry::exchange(&mut accept).await.map_err(HandshakeError::from_io)?;
        self.admit(socket, progress, site, timer).await?;
        self.in_fibers(Box::pin(finish(accept)), progress, timer).await
    }

    /// Creates the state that the handshake shares with its signer. `records` has the ClientHello.
    fn begin(
        &self,
        Selection { site, certificate, negotiated, alternative, config, version, .. }: &Selection<
            '_,
        >,
        HandshakeInfo { sni, signature }: &HandshakeInfo,
        signing_failed: Arc<AtomicBool>,
        records: &[u8],
        limits: HandshakeLimits<'_>,
    ) -> Rc<InProgress> {
        // A name with a certificate of its own has a queue of its own, like a site.
        let queue = sni.as_deref().filter(|_| certificate.is_some()).unwrap_or(site.name());
        // So does each further key of a site, because one may be much slower than the others.
        let queue = match (negotiated, alternative) {
            (Some(_), _) => format!("{queue} negotiated").into(),
            (None, Some(index)) => format!("{queue} {index}").into(),
            (None, None) => queue.into(),
        };
        let resumes = will_resume(records, config, sni.as_deref());
        Rc::new(InProgress::new(
            sni.clone().unwrap_or_else(|| Arc::from(site.name())),
            negotiated.as_ref().or(certificate.as_ref()).cloned(),
            *version,
            Rc::clone(signature),
            signing_failed,
            Arc::clone(&self.metrics),
            Admission::new(&self.budget, queue, limits.budget, resumes),
        ))
    }

    /// Waits for a slot in the signing budget, before any expensive work. Its errors are temporary.
    async fn admit(
        &self,
        socket: &Socket,
        progress: &InProgress,
        site: &Site,
        timer: &HandshakeTimer,
    ) -> Result<(), HandshakeError> {
        let departure = async {
            socket.closed_by_client().await;
            Instant::now()
        };
        let acquired = timer.stopped_during(pin!(progress.acquire_slot(departure))).await;
        acquired.map_err(|reason| self.record_no_slot(&reason, site))?;
        if socket.is_closed_by_client() {
            progress.record_departure(Instant::now());
            return Err(client_left());
        }
        Ok(())
    }

    /// Counts a handshake that got no slot, and returns its error.
    fn record_no_slot(&self, reason: &NoSlot, site: &Site) -> HandshakeError {
        match reason {
            NoSlot::ClientLeft => client_left(),
            NoSlot::QueueFull => {
                site.requests.handshake_refused();
                self.metrics.shortages.record(Shortage::Signatures(site.name().into()));
                HandshakeError::SigningBudget
            }
        }
    }

    /// Runs each step in a fiber, so that it can sign, and leaves its secrets on a stack that is
    /// wiped. The handshake holds a stack while it computes or waits for a signature, but not while
    /// it waits for the client. So stalled clients use up no fibers.
    async fn in_fibers<F: Future + 'static>(
        &self,
        mut handshake: Pin<Box<F>>,
        progress: &Rc<InProgress>,
        timer: &HandshakeTimer,
    ) -> Result<F::Output, HandshakeError> {
        loop {
            // Steps after the signature never suspend their fiber, so they need no permit.
            let mut permit = None;
            if !progress.is_signature_requested() {
                let queued = Instant::now();
                // The semaphore is never closed.
                let acquired = timer.stopped_during(pin!(self.fibers.acquire())).await;
                self.metrics.timings.queue.observe(queued.elapsed());
                permit = Some(
                    acquired.map_err(|error| HandshakeError::NoStack(io::Error::other(error)))?,
                );
            }
            let step = async move {
                let polled = poll_fn(|cx| Poll::Ready(handshake.as_mut().poll(cx))).await;
                (handshake, polled)
            };
            let fiber = Fiber::new(&self.stacks, step).map_err(HandshakeError::NoStack)?;
            let (unfinished, polled) = progress.scope(fiber).await;
            drop(permit);
            progress.release_slot();
            if let Poll::Ready(output) = polled {
                return Ok(output);
            }
            handshake = unfinished;
            next_poll().await;
        }
    }
}

/// The end of a handshake in rustls. A failure returns the connection.
type Outcome = Result<Box<TlsStream<HandshakeIo<Socket>>>, (io::Error, HandshakeIo<Socket>)>;

/// How far the first ClientHello has taken a handshake.
enum FirstHello {
    Finished(Outcome),
    /// rustls has not requested the signature, and has not sent its answer yet.
    Unsigned(Box<Accept<HandshakeIo<Socket>>>),
}

/// The site, certificate and configuration selected for a client.
struct Selection<'a> {
    site: &'a Arc<Site>,
    /// The certificate that was looked up for the SNI name, if the site has per-name certificates.
    certificate: Option<Arc<CertifiedKey>>,
    /// The certificate whose trust anchor the client has named. It overrides the others.
    negotiated: Option<Arc<CertifiedKey>>,
    /// The index of the client's certificate among the site's own, unless it is the first.
    alternative: Option<usize>,
    config: Arc<ServerConfig>,
    /// The highest version that the client offers, which rustls will select.
    version: ProtocolVersion,
    /// Whether rustls will answer with a HelloRetryRequest.
    needs_retry: bool,
}

impl<'a> Selection<'a> {
    /// Selects them for a client that requests `sni`. On failure, returns how to refuse it, and
    /// the error. `records` has the bytes of `hello`.
    async fn new(
        (hello, records): (&ClientHello<'_>, &[u8]),
        sni: Option<&str>,
        tls: &'a Tls,
        origin: Origin,
        transport: TransportKind,
    ) -> Result<Self, (Refusal, HandshakeError)> {
        let message = client_hello::defragment(records);
        // `None` if the ClientHello was too long to be recorded.
        let fields = Fields::parse(&message);
        let version = match &fields {
            Some(fields) if !fields.offers_tls13() => ProtocolVersion::TLSv1_2,
            _ => ProtocolVersion::TLSv1_3,
        };
        let sites = tls.sites.on(origin.listener);
        let host = sites.handshake_host(sni, origin.server);
        // After `SSLRequest`, no site or other stream can be meant.
        let postgresql = || sites.only_postgresql().filter(|it| it.certificates.lookup().is_none());
        let implied = (origin.sent_ssl_request && sni.is_none()).then(postgresql).flatten();
        let site = match implied.or_else(|| sites.stream_for(host)) {
            Some(stream) => (transport == TransportKind::Tcp).then_some(stream),
            None => sites.for_sni(host),
        };
        if let (Some(name), TransportKind::Tcp) = (sni, transport)
            && is_acme_validation(hello)
            && let Some(selection) = Box::pin(Self::for_acme_validation(name, tls)).await
        {
            return Ok(selection);
        }
        let Some(site) = site.filter(|site| !origin.sent_ssl_request || site.is_postgresql())
        else {
            return Err(match sni {
                Some(_) => (UNRECOGNIZED_NAME, HandshakeError::UnknownName),
                None => (MISSING_EXTENSION, HandshakeError::NoName),
            });
        };
        if let Some(stream) = &site.stream {
            if !site.allows(origin.client) {
                stream.counters.denied();
                return Err((ACCESS_DENIED, HandshakeError::Denied));
            }
            if streams::is_misdirected(hello, &stream.options) {
                return Err((NO_APPLICATION_PROTOCOL, HandshakeError::HttpClient));
            }
            // Like PostgreSQL, which takes nothing else as proof that a client of direct TLS speaks
            // its protocol. rustls refuses other protocols.
            if site.is_postgresql() && !origin.sent_ssl_request && hello.alpn().is_none() {
                let error = HandshakeError::Tls(rustls::Error::NoApplicationProtocol);
                return Err((NO_APPLICATION_PROTOCOL, error));
            }
        }
        let certificate = match (site.certificates.lookup(), sni) {
            (Some(lookup), Some(name)) => match lookup.find(name).await {
                found
                    if let Some(fallback) = site.certificates.for_client(hello, version)
                        && !matches!(&found, Ok(Some(it)) if is_valid_now(it)) =>
                {
                    Some(Arc::clone(fallback))
                }
                Ok(Some(certificate)) => Some(certificate),
                Ok(None) => return Err((UNRECOGNIZED_NAME, HandshakeError::UnknownName)),
                Err(error @ (LookupError::Busy | LookupError::Unavailable(_))) => {
                    return Err((Refusal::Temporary, HandshakeError::Lookup(error)));
                }
                Err(error) => return Err((INTERNAL_ERROR, HandshakeError::Lookup(error))),
            },
            // Without SNI there is nothing to look up. The configuration does not allow a
            // certificate directory on the default site.
            _ => None,
        };
        if let (true, Some(found), Some(name)) = (tls.sites.is_cnsa2, &certificate, sni)
            && let Err(error) = cnsa2::check_chain(&found.cert, Path::new(name))
        {
            let error = LookupError::Unusable(error.to_string().into());
            return Err((INTERNAL_ERROR, HandshakeError::Lookup(error)));
        }
        // See `Algorithms::Cnsa2Quic`.
        if tls.sites.is_cnsa2
            && transport == TransportKind::Quic
            && !hello.cipher_suites().contains(&CipherSuite::TLS13_AES_256_GCM_SHA384)
        {
            let error = PeerIncompatible::NoCipherSuitesInCommon.into();
            return Err((HANDSHAKE_FAILURE, HandshakeError::Tls(error)));
        }
        if site.certificates.is_pending_for(sni) {
            return Err((Refusal::Temporary, HandshakeError::NoCertificate));
        }
        // rustls ignores the extension in which the client names its trust anchors.
        let mut negotiated = None;
        if let Some(all) = site.certificates.negotiated()
            && let Some(requested) = fields.as_ref().and_then(Fields::requested_anchors)
        {
            negotiated = Box::pin(all.for_client(&requested, hello.signature_schemes(), sni)).await;
        }
        let chosen = negotiated.as_deref().or(certificate.as_deref());
        let kinds = chosen.map_or(site.certificates.key_kinds(), KeyKinds::of);
        match tls.for_client(hello, site, kinds, transport) {
            Some(config) => Ok(Self {
                site,
                certificate,
                negotiated,
                alternative: site.certificates.alternative_for(hello, version),
                version,
                needs_retry: fields.is_some_and(|it| retry::is_needed(hello, &it, &config)),
                config,
            }),
            None => {
                let error = rustls::Error::General("the site has no TLS configuration".to_owned());
                Err((INTERNAL_ERROR, HandshakeError::Tls(error)))
            }
        }
    }

    /// Selects the pending TLS-ALPN-01 response for `sni`. Only an order creates one.
    async fn for_acme_validation(sni: &str, tls: &'a Tls) -> Option<Self> {
        let address = validated_address(sni).map(|address| address.to_string());
        let name = address.as_deref().unwrap_or(sni);
        let site = tls.sites.ordering_site(name)?;
        let config = site.challenges.as_ref()?.tls_alpn_01_config(name).await?;
        Some(Self {
            site,
            certificate: None,
            negotiated: None,
            alternative: None,
            config,
            version: ProtocolVersion::TLSv1_3,
            needs_retry: false,
        })
    }
}

async fn finish(accept: Box<Accept<HandshakeIo<Socket>>>) -> Outcome {
    let mut accept = boxed::new_with(|| accept.into_fallible());
    boxed_output(&mut *accept).await
}

/// Awaits a future of tokio-rustls, and boxes its result before anything else moves it. The states
/// of a TLS connection take more than a kilobyte each.
fn boxed_output<T, E>(
    future: &mut (impl Future<Output = Result<T, E>> + Unpin),
) -> impl Future<Output = Result<Box<T>, E>> {
    poll_fn(|cx| Pin::new(&mut *future).poll(cx).map_ok(Box::new))
}

/// Returns the SNI name in lower case. rustls has removed any trailing dot.
fn server_name(hello: &ClientHello<'_>) -> Option<Arc<str>> {
    hello.server_name().map(|name| name.to_ascii_lowercase().into())
}

/// Whether the ClientHello in `first_bytes` offers a valid ticket for this server name. If so, the
/// handshake most likely needs no signature.
fn will_resume(first_bytes: &[u8], config: &ServerConfig, name: Option<&str>) -> bool {
    offered_tickets(first_bytes).iter().any(|ticket| {
        let session = config.ticketer.decrypt(ticket);
        session.is_some_and(|session| session_matches_name(&session, name))
    })
}

/// Closes a connection whose handshake failed in rustls, and returns the cause.
async fn abort<IO>(
    error: io::Error,
    mut handshake_io: HandshakeIo<IO>,
    progress: &InProgress,
    site: &Site,
) -> HandshakeError
where
    IO: AsyncRead + AsyncWrite + Unpin,
{
    if !progress.has_signing_failed() {
        // A write error is ignored: the connection is being closed anyway.
        let _ = poll_fn(|cx| Poll::Ready(handshake_io.poll_release(cx))).await;
        let error = HandshakeError::from_io(error);
        if let HandshakeError::Disconnected(_) = error {
            progress.record_departure(Instant::now());
        }
        if let HandshakeError::Tls(rustls::Error::AlertReceived(alert)) = error
            && let Some(curve) = progress.missing_curve.get()
        {
            return HandshakeError::MissingCurve { curve, alert };
        }
        return error;
    }
    let refusal = if progress.is_failure_temporary() { Refusal::Temporary } else { INTERNAL_ERROR };
    refuse(&mut handshake_io.into_inner(), refusal, signing_error(error, progress, site)).await
}

fn client_left() -> HandshakeError {
    HandshakeError::Disconnected(io::ErrorKind::UnexpectedEof.into())
}

/// Returns the error for a handshake that got no signature.
fn signing_error(error: io::Error, progress: &InProgress, site: &Site) -> HandshakeError {
    if progress.is_refused() {
        site.requests.handshake_refused();
        return HandshakeError::SigningBudget;
    }
    HandshakeError::NoSignature(error)
}

fn is_valid_now(certificate: &CertifiedKey) -> bool {
    let leaf = certificate.cert.first().and_then(|leaf| chain::parse(leaf).ok());
    leaf.is_some_and(|leaf| leaf.validity().is_valid())
}
