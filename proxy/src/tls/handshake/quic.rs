//! QUIC handshakes (RFC 9001). They share sites, tickets and the signing budget with TCP.

#[cfg(any(test, feature = "fuzzing"))]
pub(super) mod fuzz;
mod keys;
mod padding;
mod session;

use std::any::Any;
use std::future::poll_fn;
use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use handshake_fiber::Fiber;
use quinn_proto::{ConnectionError, crypto};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use super::alert::{Refusal, UNRECOGNIZED_NAME};
use super::{
    HandshakeError, HandshakeInfo, HandshakeLimits, Handshaker, Origin, Selection, client_left,
    ja4, server_name, signing_error,
};
use crate::peers::client_identity::ClientIdentity;
use crate::peers::connection::Handshake;
use crate::peers::handshake_timer::HandshakeTimer;
use crate::quic::{Attempt, Presence, Transport};
use crate::signing::NoSlot;
use crate::signing::in_progress::InProgress;
use crate::sites::Site;
use crate::tls::{Tls, TransportKind};
use session::{ConfigRequest, HandshakeData, SessionFactory};

/// Limits the closing period of a refused connection, which the client could prolong. It only has
/// to cover the packets that the client has sent before the alert arrives.
const ALERT_TIMEOUT: Duration = Duration::from_secs(1);

/// The TLS state of an incoming QUIC connection, before its ClientHello.
pub(crate) struct QuicTls {
    factory: Arc<SessionFactory>,
    request: oneshot::Receiver<ConfigRequest>,
}

impl QuicTls {
    pub(crate) fn new(tls: &Tls) -> Self {
        let (factory, request) = SessionFactory::new(Arc::clone(&tls.quic_initial));
        Self { factory, request }
    }

    /// Returns the crypto configuration to pass to quinn-proto.
    pub(crate) fn crypto(&self) -> Arc<dyn crypto::ServerConfig> {
        Arc::clone(&self.factory) as _
    }
}

/// A finished handshake.
pub(crate) struct EstablishedQuic {
    pub(crate) transport: Box<Transport>,
    pub(crate) handshake: Handshake,
    pub(crate) identity: Option<ClientIdentity>,
    pub(crate) ja4: Option<Arc<str>>,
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
        transport.drive();
        Ok(transport)
    }
}

/// A handshake whose site is known.
struct Admitted<'a> {
    site: &'a Site,
    progress: Rc<InProgress>,
    ja4: Option<Arc<str>>,
}

impl Handshaker {
    /// Performs the handshake for one of the sites of `tls`. Details are stored in `info` as soon
    /// as they are available. Drop the future to cancel it.
    ///
    /// The handshake holds a stack from its ClientHello to its signature, even while it is queued,
    /// because the call into quinn-proto can't return in between. So the caller must limit
    /// concurrency. `has_room` returns whether it can spare a stack for a client that has probably
    /// left.
    pub(crate) async fn accept_quic(
        &self,
        attempt: Attempt,
        QuicTls { factory, mut request }: QuicTls,
        (tls, origin, limits): (&Tls, Origin, HandshakeLimits<'_>),
        has_room: &dyn Fn() -> bool,
        info: &mut HandshakeInfo,
    ) -> Result<EstablishedQuic, HandshakeError> {
        let presence = attempt.presence();
        let mut step = Step::First(attempt);
        let mut admitted = None::<Admitted<'_>>;
        loop {
            // This waits only after a HelloRetryRequest. If the queue is full, the signer refuses.
            if let Some(Admitted { progress, .. }) = &admitted
                && queue(progress, &presence, has_room, limits.timer).await
                    == Err(NoSlot::ClientLeft)
            {
                return Err(client_left());
            }
            let mut fiber =
                Fiber::new(&self.stacks, async { step.run() }).map_err(HandshakeError::NoStack)?;
            let mut step_result = None;
            if admitted.is_none() {
                tokio::select! {
                    biased;
                    done = &mut fiber => step_result = Some(done),
                    Ok(request) = &mut request => {
                        let settings = (tls, origin, limits);
                        match self.configure(request, settings, &presence, has_room, info).await {
                            Ok(configured) => admitted = Some(configured),
                            Err(error) => {
                                // Finishing the step sends the refusal to the client.
                                drop(fiber.await);
                                return Err(error);
                            }
                        }
                    }
                }
            }
            let step_result = match (step_result, &admitted) {
                (Some(step_result), _) => step_result,
                (None, Some(Admitted { progress, .. })) => {
                    let step_result = progress.scope(fiber).await;
                    progress.release_slot();
                    step_result
                }
                (None, None) => fiber.await,
            };
            let failed = |reason| handshake_error(reason, &factory, admitted.as_ref());
            let mut transport = step_result.map_err(failed)?;
            let data = match transport.handshake() {
                Ok(data) => data,
                Err(reason) => {
                    let is_alert = matches!(reason, ConnectionError::TransportError(_));
                    let error = failed(reason);
                    let policy = admitted.as_ref().map(|it| &it.site.policy);
                    if is_alert && policy.is_some_and(|it| it.client_certificates.is_some()) {
                        Box::pin(repeat_alert(transport)).await;
                    }
                    return Err(error);
                }
            };
            if let (Some(Ok(data)), Some(admitted)) =
                (data.map(Box::<dyn Any>::downcast), &admitted)
            {
                return establish(transport, *data, admitted);
            }
            let work = poll_fn(|cx| transport.poll_work(cx));
            match admitted.as_ref().filter(|it| it.progress.has_waited()) {
                // The client may only be slow, so the handshake continues.
                Some(Admitted { progress, .. }) => tokio::select! {
                    biased;
                    () = work => {}
                    last_seen = presence.departure() => progress.record_departure(last_seen),
                },
                None => work.await,
            }
            step = Step::Next(transport);
        }
    }

    /// Answers a suspended session with its configuration once it is admitted, or with a refusal.
    async fn configure<'a>(
        &self,
        ConfigRequest { accepted, records, reply }: ConfigRequest,
        (tls, origin, limits): (&'a Tls, Origin, HandshakeLimits<'_>),
        presence: &Presence,
        has_room: &dyn Fn() -> bool,
        info: &mut HandshakeInfo,
    ) -> Result<Admitted<'a>, HandshakeError> {
        let hello = accepted.client_hello();
        let sni = server_name(&hello);
        info.sni.clone_from(&sni);
        let choose = async {
            // Passthrough works only over TCP.
            let sites = tls.sites.on(origin.listener);
            if sni.as_deref().is_some_and(|name| sites.find_passthrough(name).is_some()) {
                return Err((UNRECOGNIZED_NAME, HandshakeError::UnknownName));
            }
            let hello = (&hello, &records[..]);
            let selection =
                Selection::new(hello, sni.as_deref(), tls, origin, TransportKind::Quic).await?;
            let site = selection.site;
            let progress = self.begin(&selection, info, Arc::default(), &records, limits);
            if !selection.needs_retry
                && let Err(reason) = queue(&progress, presence, has_room, limits.timer).await
            {
                return Err((Refusal::Temporary, self.record_no_slot(&reason, site)));
            }
            let mut admitted = Admitted { site, progress, ja4: None };
            if tls.sites.needs_ja4 {
                admitted.ja4 = ja4::fingerprint(&records, TransportKind::Quic);
            }
            Ok((selection.config, admitted))
        };
        let (response, outcome) = match choose.await {
            Ok((config, admitted)) => (Ok(config), Ok(admitted)),
            Err((refusal, error)) => (Err(refusal), Err(error)),
        };
        // The session waits for this in the caller's fiber.
        let _ = reply.send(response);
        outcome
    }
}

/// Waits for a slot in the signing budget, if the handshake needs one. A client that seemed to have
/// left joins the queue again.
async fn queue(
    progress: &InProgress,
    presence: &Presence,
    has_room: &dyn Fn() -> bool,
    timer: &HandshakeTimer,
) -> Result<(), NoSlot> {
    while progress.needs_slot() {
        match timer.stopped_during(pin!(progress.acquire_slot(presence.departure()))).await {
            Err(NoSlot::ClientLeft) if has_room() && presence.has_returned().await => {}
            outcome => return outcome,
        }
    }
    Ok(())
}

/// Keeps a refused connection for its closing period (RFC 9000, section 10.2.1). A client sends its
/// first requests right after its certificate. Without a connection, they would get a stateless
/// reset, which hides the alert.
async fn repeat_alert(mut transport: Box<Transport>) {
    let closing = async {
        while !transport.is_drained() {
            poll_fn(|cx| transport.poll_work(cx)).await;
            transport.drive();
        }
    };
    let _ = timeout(ALERT_TIMEOUT, closing).await;
}

fn establish(
    transport: Box<Transport>,
    HandshakeData { handshake, certificates }: HandshakeData,
    Admitted { site, progress, ja4 }: &Admitted<'_>,
) -> Result<EstablishedQuic, HandshakeError> {
    let client_auth = site.policy.client_certificates.as_ref();
    let admitted = client_auth.map(|it| it.admit(certificates.as_deref(), progress));
    let admitted = admitted.transpose().map_err(HandshakeError::Tls)?;
    Ok(EstablishedQuic {
        transport,
        handshake: Handshake { signed_by: progress.take_signer(), ..handshake },
        identity: admitted.as_ref().map(ClientIdentity::from_chain),
        ja4: ja4.clone(),
    })
}

/// Returns the error for a connection that closed during its handshake.
fn handshake_error(
    reason: ConnectionError,
    factory: &SessionFactory,
    admitted: Option<&Admitted<'_>>,
) -> HandshakeError {
    /// The error codes that represent TLS alerts (RFC 9001, section 4.8).
    const ALERTS: std::ops::Range<u64> = 0x100..0x200;
    match (factory.take_failure(), admitted, reason) {
        (Some(error), Some(Admitted { site, progress, .. }), _)
            if progress.has_signing_failed() =>
        {
            signing_error(io::Error::other(error), progress, site)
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
        // The reason may contain text from the client, which is kept out of the log.
        (None, ..) => {
            admitted.inspect(|it| it.progress.record_departure(Instant::now()));
            HandshakeError::Disconnected(io::ErrorKind::ConnectionAborted.into())
        }
    }
}
