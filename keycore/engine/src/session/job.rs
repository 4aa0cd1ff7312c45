//! Requests and answers that pass between the event loop and the workers.

use core::time::Duration;
use std::sync::Arc;

use keycore_evp::{BatchKey, BatchKind};
use keycore_link::device::{self, Failure};
pub use keycore_wire::Cost;
use keycore_wire::{
    DeviceName, KeyId, Position, Refusal, Reply, Request, SignMechanism, SpkiSha256, WipedVec,
};

use crate::session::{Caller, SessionChange};

/// The result of [`Engine::begin`](crate::Engine::begin).
pub enum Step {
    /// The request is answered.
    Answer(Answer),
    /// The request is slow: a worker thread has to pass it to [`Engine::run`](crate::Engine::run).
    Job(Job),
}

/// The answer to one request.
pub struct Answer {
    /// The reply or refusal to send.
    pub result: Result<Reply, Refusal>,
    /// Whether to close the connection after sending it, because the peer does not speak this
    /// protocol.
    pub close: bool,
    /// The position that must follow the reply in its frame, if the connection has positions.
    pub position: Option<Position>,
}

impl Answer {
    /// Whether the reply has fields for the times of the request.
    pub fn is_timed(&self) -> bool {
        matches!(self.result, Ok(Reply::TimedSignature(_)))
    }

    /// Sets the queueing and processing times, if the reply has fields for them.
    pub fn set_timing(&mut self, queued: Duration, computing: Duration) {
        let micros = |time: Duration| u32::try_from(time.as_micros()).unwrap_or(u32::MAX);
        if let Ok(Reply::TimedSignature(timed)) = &mut self.result {
            (timed.queued_us, timed.computing_us) = (micros(queued), micros(computing));
        }
    }

    pub(crate) fn closing(refusal: Refusal) -> Self {
        Self { result: Err(refusal), close: true, position: None }
    }
}

/// Whether the event loop has other work than the current request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LoopLoad {
    /// Other requests wait, or may be running on workers.
    Busy,
    /// Nothing else is waiting or running, so the event loop may itself compute a signature that
    /// takes a third of a millisecond. A round trip to a worker would cost two thread switches,
    /// half as much as the rest of the request.
    Idle,
}

/// A request for a worker thread. It owns a copy of the request's bytes, which is wiped when it is
/// dropped.
pub struct Job {
    pub(crate) body: WipedVec,
    pub(crate) caller: Caller,
    pub(crate) cost: Cost,
    pub(crate) tls_key: Option<SpkiSha256>,
    pub(crate) device: Option<DeviceRoute>,
    pub(crate) device_reply: Option<Box<DeviceReply>>,
    pub(crate) batch: Option<Box<BatchRequest>>,
    /// Set if the engine has to catch up with the client first. It is the number of the first
    /// round trip to the shared store that began after the request arrived.
    pub(crate) refresh: Option<u64>,
}

impl Job {
    pub(crate) fn new(body: &[u8], caller: Caller, cost: Cost) -> Self {
        Self {
            body: WipedVec::from(body.to_vec()),
            caller,
            cost,
            tls_key: None,
            device: None,
            device_reply: None,
            batch: None,
            refresh: None,
        }
    }

    pub(crate) fn with_device(self, route: DeviceRoute) -> Self {
        Self { device: Some(route), device_reply: None, ..self }
    }

    /// The kind of slow work that the job requires.
    pub fn cost(&self) -> Cost {
        self.cost
    }

    /// Whether the engine has to catch up with the job's client first. Running the job then only
    /// does that, and may wait for the shared store, so it must not share a thread with signatures.
    pub fn needs_catch_up(&self) -> bool {
        self.refresh.is_some()
    }

    /// Whether the job checks or sets a password or another credential.
    pub fn handles_credentials(&self) -> bool {
        self.cost == Cost::Heavy
            && matches!(
                Request::decode(&self.body),
                Ok(Request::Login(_)
                    | Request::LoginChallenge(_)
                    | Request::PeerLogin(_)
                    | Request::InitializeBy(_)
                    | Request::UnsealCluster(_)
                    | Request::ActivateCluster(_)
                    | Request::UserCreate(_)
                    | Request::UserChangePassword(_)
                    | Request::UserRegisterKey(_))
            )
    }

    /// The key, if the job signs a handshake.
    pub fn tls_key(&self) -> Option<SpkiSha256> {
        self.tls_key
    }

    /// Set if the job's signature can be computed together with others of this kind, by
    /// [`Engine::sign_batch`](crate::Engine::sign_batch).
    pub fn batch_kind(&self) -> Option<BatchKind> {
        self.batch.as_ref().map(|request| request.key.kind())
    }

    /// The device that the job needs, if any. Running such a job blocks until the device answers,
    /// so it must not share a thread with other work.
    pub fn device(&self) -> Option<&DeviceRoute> {
        self.device.as_ref()
    }

    /// Whether a device has worked on the job. It must then be run even if its client has gone, so
    /// that the use of the key is audited.
    pub fn has_device_result(&self) -> bool {
        self.device_reply.is_some()
    }

    /// Supplies the device's result for the job's [`DeviceSignRequest`], if it has one. The job
    /// then no longer needs the device. Running it checks the permissions again, and verifies the
    /// signature.
    pub fn set_device_result(&mut self, result: Result<device::Answer, Failure>) {
        if let Some(DeviceRoute { device, signature: Some(request) }) =
            self.device.take_if(|route| route.signature.is_some())
        {
            self.cost = Cost::Signature;
            self.device_reply = Some(Box::new(DeviceReply { device, request, result }));
        }
    }
}

/// The device that a job needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceRoute {
    /// The device.
    pub device: DeviceName,
    /// `None` for management, such as generating a key, which may take minutes.
    pub signature: Option<Box<DeviceSignRequest>>,
}

/// An authorized request for a signature. To avoid blocking, send it to the device and call
/// [`Job::set_device_result`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeviceSignRequest {
    /// The key that signs.
    pub key: KeyId,
    /// The message for the device's link.
    pub message: device::Request,
    /// Whether the device has already returned a wrong signature for it.
    pub is_repeat: bool,
}

/// A device's unverified result, and its request.
pub(crate) struct DeviceReply {
    pub(crate) device: DeviceName,
    pub(crate) request: Box<DeviceSignRequest>,
    pub(crate) result: Result<device::Answer, Failure>,
}

/// An authorized handshake signature that a batch may compute.
pub(crate) struct BatchRequest {
    pub(crate) key: Arc<BatchKey>,
    pub(crate) mechanism: SignMechanism,
    pub(crate) message: Vec<u8>,
    /// Set once a batch has computed it.
    pub(crate) signature: Option<Vec<u8>>,
}

/// The result of a job, for [`Engine::finish`](crate::Engine::finish).
pub struct Finished {
    pub(crate) result: Result<Reply, Refusal>,
    pub(crate) session: SessionChange,
    /// A revision that includes the request's change; 0 for other requests.
    pub(crate) revision: u64,
}

impl Finished {
    /// Whether the request succeeded.
    pub fn is_ok(&self) -> bool {
        self.result.is_ok()
    }
}
