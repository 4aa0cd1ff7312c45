//! Finds a key, checks that it may sign the message, and signs.

use std::sync::Arc;

use data_encoding::HEXLOWER;
use keycore_wire::{
    Attribute, DeviceName, KeySelector, LatestCertificate, MAX_SIGN_MESSAGE, MAX_SITE,
    MAX_TLS_MESSAGE, RenewCertificate, Reply, Sign, SignAcme, SignMechanism, Signature,
    TimedSignature, TlsSign,
};

use super::record::AuditData;
use super::{Context, Executor, OperationOutcome, PipelineOutcome};
use crate::approval::key::{KeyApproval, needs_approval};
use crate::crypto::device_key::DeviceKey;
use crate::crypto::material::Material;
use crate::crypto::mechanism::check_sign;
use crate::denial::Denial;
use crate::keys;
use crate::policy::key_cache::LoadedKey;
use crate::policy::renewal::{SiteCertificate, not_renewed};
use crate::policy::signable::Signable;
use crate::policy::{Permission, acme, restrictions};
use crate::session::SessionChange;
use crate::session::job::{
    BatchRequest, Cost, DeviceReply, DeviceRoute, DeviceSignRequest, Finished, LoopLoad,
};
use crate::site_ca::Lineage;

/// Maximum length in bytes of a message that is hashed on the event loop. Beyond that, hashing
/// takes longer than signing.
pub(super) const MAX_INLINE_MESSAGE: usize = 4 * 1024;

/// Signs a handshake with a TLS-bound key.
pub(super) fn tls_sign(
    context: &Context<'_>,
    permission: &Permission,
    request: &TlsSign<'_>,
    audit: &mut AuditData,
) -> Result<OperationOutcome, Denial> {
    if request.message.len() > MAX_TLS_MESSAGE || request.site.len() > MAX_SITE {
        return Err(Denial::malformed(format!(
            "a handshake has at most {MAX_TLS_MESSAGE} bytes, a site's name {MAX_SITE}"
        )));
    }
    let cached = context.engine.cached_by_spki(permission.actor()?, request.key);
    let Some(key) =
        context.get_or_load_key(cached, permission, &KeySelector::SpkiSha256(request.key))?
    else {
        return Ok(OperationOutcome::Deferred(Cost::Lookup));
    };
    audit.key = Some(key.info.id);
    let signable = Signable::handshake(&key, request.scheme, request.message)?;
    if let Some(outcome) = context.sign_in_batch(permission, &key, &signable)? {
        return Ok(outcome);
    }
    context.sign(permission, &key, &signable, audit)
}

impl PipelineOutcome {
    /// Converts a signature reply to one with timing fields. The caller fills them in, because the
    /// engine has no clock.
    pub(super) fn add_timing_fields(&mut self) {
        if let Self::Finished(Finished { result: Ok(reply), .. }) = self
            && let Reply::Signature(signature) = reply
        {
            let bytes = core::mem::take(&mut signature.bytes);
            *reply = Reply::TimedSignature(TimedSignature { bytes, queued_us: 0, computing_us: 0 });
        }
    }
}

/// Signs a message.
pub(super) fn sign_message(
    context: &Context<'_>,
    permission: &Permission,
    request: &Sign<'_>,
    audit: &mut AuditData,
) -> Result<OperationOutcome, Denial> {
    if request.message.len() > MAX_SIGN_MESSAGE {
        return Err(Denial::malformed(format!(
            "a message to sign has at most {MAX_SIGN_MESSAGE} bytes"
        )));
    }
    let cached = context.engine.cached_by_id(permission.actor()?, request.key);
    let Some(key) = context.get_or_load_key(cached, permission, &KeySelector::Id(request.key))?
    else {
        return Ok(OperationOutcome::Deferred(Cost::Lookup));
    };
    audit.key = Some(key.info.id);
    let signable = Signable::message(&key, request.scheme, request.message)?;
    context.sign(permission, &key, &signable, audit)
}

/// Writes an ACME request, and signs it with a restricted account key.
pub(super) fn sign_acme(
    context: &Context<'_>,
    permission: &Permission,
    request: &SignAcme,
    audit: &mut AuditData,
) -> Result<OperationOutcome, Denial> {
    let Some(key) = context.key_with_usage(permission, request.key, Attribute::Sign, audit)? else {
        return Ok(OperationOutcome::Deferred(Cost::Lookup));
    };
    let (scheme, message) = acme::message(&key, request, |id| {
        let selector = KeySelector::Id(id);
        context.engine.transact(|txn| {
            let found = keys::find_own(txn, permission, &selector)?.content;
            Ok((found, keys::extension::load(txn, id)?.restrictions))
        })
    })?;
    let signable = Signable::message(&key, scheme, message.as_bytes())?;
    context.sign(permission, &key, &signable, audit)
}

/// Returns the latest renewal of a site's certificate, and signs a new one if that is due.
pub(super) fn renew_certificate(
    context: &Context<'_>,
    permission: &Permission,
    request: &RenewCertificate,
    audit: &mut AuditData,
) -> Result<OperationOutcome, Denial> {
    let &Context { engine, now, .. } = context;
    let lineage = Lineage::find(engine, permission, &request.certificate)?;
    let Some(renewal) = lineage.renewal(now)? else {
        return audit.reply(request, Ok(LatestCertificate { der: lineage.latest.der }));
    };
    let as_ca = Permission::for_renewal(&renewal);
    let Some(key) = context.key_with_usage(&as_ca, lineage.ca.info.id, Attribute::Sign, audit)?
    else {
        return Ok(OperationOutcome::Deferred(Cost::Lookup));
    };
    let signable = Signable::message(&key, renewal.scheme(), renewal.content())?;
    let signature = match context.sign(&as_ca, &key, &signable, audit)? {
        OperationOutcome::Replied(Reply::Signature(signature), _) => signature,
        deferred => return Ok(deferred),
    };
    let new = SiteCertificate::verify(&renewal.with_signature(&signature.bytes), &lineage.ca)
        .ok_or_else(|| not_renewed("the CA's signature does not fit the certificate"))?;
    lineage.record(engine, &as_ca, &new, now)?;
    audit.note = format!("renewed with the serial number {}", HEXLOWER.encode(&new.serial));
    audit.reply(request, Ok(LatestCertificate { der: new.der }))
}

impl Context<'_> {
    /// Returns the key from the cache or, on a worker, from the store. Returns `None` if a worker
    /// has to load it. Refuses a key that does not allow the request's mechanism.
    pub(super) fn get_or_load_key(
        &self,
        cached: Option<Arc<LoadedKey>>,
        permission: &Permission,
        selector: &KeySelector,
    ) -> Result<Option<Arc<LoadedKey>>, Denial> {
        let key = match (cached, self.executor) {
            (Some(key), _) => key,
            (None, Executor::EventLoop(..)) => return Ok(None),
            (None, Executor::Worker | Executor::Device) => {
                keys::load(self.engine, permission, selector)?
            }
        };
        restrictions::check_mechanisms(self.query.request, &key)?;
        Ok(Some(key))
    }

    fn sign(
        &self,
        permission: &Permission,
        key: &LoadedKey,
        signable: &Signable<'_>,
        audit: &mut AuditData,
    ) -> Result<OperationOutcome, Denial> {
        if let Some(device) = key.device() {
            let input = (signable.scheme().mechanism(), false, signable.content());
            return self.sign_in_device(permission, key, device, input, audit);
        }
        let is_slow = key.is_slow() && !(self.is_loop_idle() && key.can_sign_inline());
        if self.must_defer(key, is_slow, signable.content()) {
            return Ok(OperationOutcome::Deferred(Cost::Signature));
        }
        let bytes = self.with_material(permission, key, |material| match material {
            Material::Private(private) => Ok(private.sign(signable.scheme(), signable.content())?),
            Material::Secret(_) | Material::Device(_) => {
                Err(Denial::internal("a key with a signature scheme is not a private key"))
            }
        })?;
        Ok(OperationOutcome::Replied(Reply::Signature(Signature { bytes }), SessionChange::Keep))
    }

    /// Defers a handshake for a batch, or returns the signature that the batch has computed.
    /// Returns `None` if the handshake has to be signed alone.
    fn sign_in_batch(
        &self,
        permission: &Permission,
        key: &LoadedKey,
        signable: &Signable<'_>,
    ) -> Result<Option<OperationOutcome>, Denial> {
        let is_ready = self.batch.is_some_and(|batch| batch.signature.is_some());
        let would_wait = self.batch.is_none()
            && self.engine.batch_signer().is_some()
            && match self.executor {
                Executor::EventLoop(_, LoopLoad::Busy) => true,
                Executor::EventLoop(_, LoopLoad::Idle) => !key.can_sign_inline(),
                Executor::Worker | Executor::Device => false,
            };
        // Approvals are read from the store, and consumed with the signature.
        if !(is_ready || would_wait) || needs_approval(self.query.request, &key.info) {
            return Ok(None);
        }
        self.with_material(permission, key, |material| {
            let Material::Private(private) = material else { return Ok(None) };
            let Some(batch_key) = private.batch_key() else { return Ok(None) };
            Ok(match self.batch {
                None => Some(OperationOutcome::DeferredToBatch(Box::new(BatchRequest {
                    key: Arc::clone(batch_key),
                    mechanism: signable.scheme().mechanism(),
                    message: signable.content().to_vec(),
                    signature: None,
                }))),
                Some(BatchRequest { key, signature: Some(bytes), .. })
                    if Arc::ptr_eq(key, batch_key) =>
                {
                    let reply = Reply::Signature(Signature { bytes: bytes.clone() });
                    Some(OperationOutcome::Replied(reply, SessionChange::Keep))
                }
                // The key has changed meanwhile, or was loaded again.
                Some(_) => None,
            })
        })
    }

    /// Defers the request until the key's device has signed, and then verifies that signature. The
    /// input is the mechanism, whether the data is a digest, and the data.
    #[cold]
    pub(super) fn sign_in_device(
        &self,
        permission: &Permission,
        key: &LoadedKey,
        device: &DeviceName,
        (mechanism, prehashed, data): (SignMechanism, bool, &[u8]),
        audit: &mut AuditData,
    ) -> Result<OperationOutcome, Denial> {
        if self.query.is_dry_run {
            check_sign(key.info.algorithm, mechanism)?;
        }
        let is_slow =
            self.device_reply.is_some() && !DeviceKey::verifies_inline(key.info.algorithm);
        if self.must_defer(key, is_slow, data) {
            return Ok(OperationOutcome::Deferred(Cost::Signature));
        }
        let approval = KeyApproval::find(self.query, &key.info)?;
        let Material::Device(device_key) = key.material(permission, &approval)? else {
            return Err(Denial::internal("a software key was sent to a device"));
        };
        let defer = |message, is_repeat| {
            let request = DeviceSignRequest { key: key.info.id, message, is_repeat };
            let route = DeviceRoute { device: device.clone(), signature: Some(Box::new(request)) };
            Ok(OperationOutcome::DeferredToDevice(route))
        };
        let Some(DeviceReply { device: signer, request, result }) = self.device_reply else {
            return defer(device_key.sign_request(mechanism, prehashed, data)?, false);
        };
        // Otherwise a correct signature would count as wrong, and restart the device's library.
        if signer != device || !device_key.is_signer_of(&request.message) {
            return Err(Denial::device(device, "the key has changed while it was signing"));
        }
        let devices = &*self.engine.devices;
        match device_key.accept_signature(devices, mechanism, &request.message, result.clone())? {
            Some(bytes) => {
                approval.consume_now(self.query)?;
                let incident =
                    if request.is_repeat { "; its first signature was wrong" } else { "" };
                audit.note = format!("device {device}{incident}");
                let reply = Reply::Signature(Signature { bytes });
                Ok(OperationOutcome::Replied(reply, SessionChange::Keep))
            }
            None if request.is_repeat => {
                Err(Denial::device(device, "it returned wrong signatures, which were discarded"))
            }
            None => defer(request.message.clone(), true),
        }
    }

    fn is_loop_idle(&self) -> bool {
        matches!(self.executor, Executor::EventLoop(_, LoopLoad::Idle))
    }

    /// Whether an operation that uses a key's secret has to be left to a worker.
    pub(super) fn must_defer(&self, key: &LoadedKey, is_slow: bool, data: &[u8]) -> bool {
        matches!(self.executor, Executor::EventLoop(..))
            && (is_slow
                || data.len() > MAX_INLINE_MESSAGE
                || needs_approval(self.query.request, &key.info))
    }

    /// Like [`Self::must_defer`], but an idle loop runs AES on data of any length: that costs less
    /// than copying the data to a worker and waking it.
    pub(super) fn must_defer_cipher(&self, key: &LoadedKey, data: &[u8]) -> bool {
        self.must_defer(key, key.is_slow(), if self.is_loop_idle() { &[] } else { data })
    }

    /// Runs `work` with the key's secret material. If the key requires approvals, they are checked
    /// first, and consumed before the result is returned. If `work` fails, they are not consumed.
    pub(super) fn with_material<T>(
        &self,
        permission: &Permission,
        key: &LoadedKey,
        work: impl FnOnce(&Material) -> Result<T, Denial>,
    ) -> Result<T, Denial> {
        let approval = KeyApproval::find(self.query, &key.info)?;
        let output = work(key.material(permission, &approval)?)?;
        approval.consume_now(self.query)?;
        Ok(output)
    }
}
