//! State shared between a handshake and its signer. rustls passes no context to the signer, so the
//! state is kept in a task-local value.

use std::cell::{Cell, RefCell};
use std::future::Future;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use rustls::pki_types::CertificateDer;
use rustls::sign::CertifiedKey;
use rustls::{NamedGroup, ProtocolVersion, SignatureScheme};
use tokio::task::futures::TaskLocalFuture;

use super::budget::{BudgetLimits, NoSlot, Sample, SigningBudget, Slot, Wait};
use super::{EngineTime, SignatureTime};
use crate::metrics::Metrics;

tokio::task_local! {
    /// The current handshake. Set whenever its fiber runs.
    static CURRENT: Rc<InProgress>;
}

/// The state of a handshake in progress.
pub(crate) struct InProgress {
    /// The name that the client asked for, or the default site's.
    pub(crate) site: Arc<str>,
    /// The certificate that was negotiated, or looked up for that name.
    pub(crate) certificate: Option<Arc<CertifiedKey>>,
    /// rustls does not pass the version to the certificate resolver.
    pub(crate) version: ProtocolVersion,
    /// The curve of the certificate, if the client has not offered it in TLS 1.2.
    pub(crate) missing_curve: Cell<Option<NamedGroup>>,
    /// The client's certificates, if it is to be refused as soon as it has proven its key.
    pub(crate) refused_chain: Cell<Vec<CertificateDer<'static>>>,
    /// The client's certificates, if they have passed all checks in this handshake.
    pub(crate) verified_chain: Cell<Vec<CertificateDer<'static>>>,
    /// The engine that signed, once one has.
    signed_by: RefCell<Option<Arc<str>>>,
    /// How long that engine took for the signature, if it reports that.
    engine_time: Cell<Option<EngineTime>>,
    signature: Rc<Cell<Option<SignatureTime>>>,
    /// Set if signing failed. This closes the connection's `HandshakeIo`.
    signing_failed: Arc<AtomicBool>,
    /// Set if it failed because the engines or the key's device are temporarily unavailable.
    is_outage: Cell<bool>,
    metrics: Arc<Metrics>,
    admission: Admission,
}

/// A handshake's state in the signing budget.
pub(crate) struct Admission {
    budget: Arc<SigningBudget>,
    /// The queue's key: the site's name, or the SNI name if that has its own certificate.
    site: Box<str>,
    limits: BudgetLimits,
    /// The client offers a ticket, so most likely no signature is needed.
    resumes: bool,
    /// The signature has been requested. A handshake needs only one.
    signature_requested: Cell<bool>,
    /// Held from before the key exchange until the signature arrives.
    slot: RefCell<Option<Slot>>,
    /// The handshake's wait for its slot, until the client's departure has been reported.
    wait: Cell<Option<Wait>>,
    /// The handshake got no slot.
    refused: Cell<bool>,
}

impl Admission {
    /// Creates the state for a handshake with `site`. If `resumes` is set, the handshake takes no
    /// slot unless it turns out to need a signature.
    pub(crate) fn new(
        budget: &Arc<SigningBudget>,
        site: Box<str>,
        limits: BudgetLimits,
        resumes: bool,
    ) -> Self {
        Self {
            budget: Arc::clone(budget),
            site,
            limits,
            resumes,
            signature_requested: Cell::new(false),
            slot: RefCell::new(None),
            wait: Cell::default(),
            refused: Cell::new(false),
        }
    }
}

impl InProgress {
    pub(crate) fn new(
        site: Arc<str>,
        certificate: Option<Arc<CertifiedKey>>,
        version: ProtocolVersion,
        signature: Rc<Cell<Option<SignatureTime>>>,
        signing_failed: Arc<AtomicBool>,
        metrics: Arc<Metrics>,
        admission: Admission,
    ) -> Self {
        let signed_by = RefCell::new(None);
        let engine_time = Cell::new(None);
        Self {
            site,
            certificate,
            version,
            missing_curve: Cell::default(),
            refused_chain: Cell::default(),
            verified_chain: Cell::default(),
            signed_by,
            engine_time,
            signature,
            signing_failed,
            is_outage: Cell::new(false),
            metrics,
            admission,
        }
    }

    /// Runs `future` with this handshake as the [`current`] one.
    pub(crate) fn scope<F: Future>(self: &Rc<Self>, future: F) -> TaskLocalFuture<Rc<Self>, F> {
        CURRENT.scope(Rc::clone(self), future)
    }

    /// Whether the handshake is expected to request a signature, and has not done so yet.
    pub(crate) fn needs_slot(&self) -> bool {
        !self.admission.resumes && !self.is_signature_requested()
    }

    /// Waits for a slot, if the handshake needs one. See [`SigningBudget::acquire`].
    pub(crate) async fn acquire_slot(
        &self,
        departure: impl Future<Output = tokio::time::Instant>,
    ) -> Result<(), NoSlot> {
        if self.needs_slot() {
            let Admission { budget, site, limits, slot, wait, .. } = &self.admission;
            let acquired = budget.acquire(site, *limits, departure).await?;
            wait.set(acquired.wait);
            slot.replace(Some(acquired));
        }
        Ok(())
    }

    /// Whether the handshake has requested its only signature.
    pub(crate) fn is_signature_requested(&self) -> bool {
        self.admission.signature_requested.get()
    }

    /// Reports the signature's timing to the budget. The first report counts.
    pub(super) fn record_sample(&self, sample: Sample) {
        if let Some(slot) = &mut *self.admission.slot.borrow_mut() {
            slot.sample.get_or_insert(sample);
        }
    }

    /// Whether the handshake has waited for its slot, so that the budget must learn if its client
    /// leaves.
    pub(crate) fn has_waited(&self) -> bool {
        self.admission.wait.get().is_some()
    }

    /// Records that the client has left during the handshake, and when it was last known to be
    /// there. The first report counts.
    pub(crate) fn record_departure(&self, last_seen: tokio::time::Instant) {
        let Admission { budget, site, wait, .. } = &self.admission;
        if let Some(wait) = wait.take() {
            budget.on_client_left(site, wait, last_seen);
        }
    }

    /// Releases the slot while the handshake waits for the client.
    pub(crate) fn release_slot(&self) {
        drop(self.admission.slot.take());
    }

    /// Whether the budget allows a signature now. A handshake that skipped the queue because its
    /// ticket looked valid gets a slot only if one is free without waiting. Otherwise clients could
    /// bypass the queue with tickets that don't resume.
    pub(super) fn may_sign(&self) -> bool {
        let admission = &self.admission;
        admission.signature_requested.set(true);
        if admission.slot.borrow().is_some() {
            return true;
        }
        let Some(slot) = admission.budget.try_acquire(&admission.site, admission.limits) else {
            admission.refused.set(true);
            self.mark_signing_failed();
            return false;
        };
        admission.slot.replace(Some(slot));
        true
    }

    /// Records which engine has signed, and how long it took.
    pub(super) fn record_signer(&self, engine: Option<Arc<str>>, time: Option<EngineTime>) {
        self.signed_by.replace(engine);
        self.engine_time.set(time);
    }

    /// Records the duration of a signature request, whether or not it succeeded.
    pub(super) fn record_signature_time(&self, requested_at: Instant, scheme: SignatureScheme) {
        let latency = requested_at.elapsed();
        let engine = self.engine_time.take();
        // A key source that reports no queue is limited only by the settings.
        self.record_sample(Sample {
            queued: engine.map_or(Duration::ZERO, |it| it.queued),
            latency,
        });
        self.metrics.timings.record_signature(latency, engine);
        self.signature.set(Some(SignatureTime { requested_at, latency, engine, scheme }));
    }

    /// Records that signing failed. No further handshake messages may reach the client.
    pub(super) fn mark_signing_failed(&self) {
        self.signing_failed.store(true, Relaxed);
    }

    /// Records that a later handshake may well get the signature that this one has not got.
    pub(super) fn mark_outage(&self) {
        self.is_outage.set(true);
    }

    /// Whether signing failed for a reason that will probably pass.
    pub(crate) fn is_failure_temporary(&self) -> bool {
        self.is_refused() || self.is_outage.get()
    }

    /// Whether signing failed.
    pub(crate) fn has_signing_failed(&self) -> bool {
        self.signing_failed.load(Relaxed)
    }

    /// Whether the signing budget had no slot for this handshake.
    pub(crate) fn is_refused(&self) -> bool {
        self.admission.refused.get()
    }

    /// The engine that signed, if one did.
    pub(crate) fn take_signer(&self) -> Option<Arc<str>> {
        self.signed_by.take()
    }
}

/// Returns the current handshake; `None` outside of a handshake.
pub(crate) fn current() -> Option<Rc<InProgress>> {
    CURRENT.try_with(Rc::clone).ok()
}
