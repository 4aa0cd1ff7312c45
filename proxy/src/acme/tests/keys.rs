//! In-memory keys in place of the engines, with operation counters.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::time::Duration;

use keycore_client::Error;
use keycore_wire::{
    AcmeJwk, Attribute, Attributes, KeyAlgorithm, KeyId, KeyInfo, KeyLabel, KeyTemplate,
    PublicKeyReply, Refusal, RefusalCode, SignAcme, SignatureScheme, SpkiSha256, UnixMillis,
    UserId,
};
use rcgen::{KeyPair, PublicKeyData, SigningKey as _};
use rustls::pki_types::PrivateKeyDer;
use rustls::sign::SigningKey;

use crate::signing::CertificateKeys;

/// Old enough for a rotation at any time.
const LONG_AGO: UnixMillis = UnixMillis(1);

const CONFINED: Attributes = Attributes::of(&[Attribute::Local, Attribute::NeverExtractable]);

/// Holds P-256 and P-384 keys only.
#[derive(Default)]
pub(super) struct MemoryKeys {
    keys: Mutex<Vec<(KeyPair, PublicKeyReply)>>,
    signatures: AtomicUsize,
    generated: AtomicUsize,
    /// Whether rotations are refused, as by an engine whose clock is off.
    pub(super) clock_off: AtomicBool,
    /// Whether all changes are refused, as without the shared store.
    pub(super) is_read_only: AtomicBool,
    /// Whether new keys are generated in a device.
    pub(super) is_bound: AtomicBool,
    /// The refusal of a device that lacks P-384.
    pub(super) p384_refusal: OnceLock<Refusal>,
}

impl MemoryKeys {
    fn keys(&self) -> MutexGuard<'_, Vec<(KeyPair, PublicKeyReply)>> {
        self.keys.lock().unwrap()
    }

    fn check_writable(&self) -> Result<(), Error> {
        if self.is_read_only.load(Ordering::Relaxed) {
            return Err(Error::Refused(Refusal::new(RefusalCode::ReadOnly, "no shared store")));
        }
        Ok(())
    }

    /// Returns the labels of all keys.
    pub(super) fn labels(&self) -> Vec<String> {
        self.keys().iter().map(|(_, reply)| reply.info.label.to_string()).collect()
    }

    /// Removes attributes from the key with this label.
    pub(super) fn remove_attributes(&self, label: &KeyLabel, attributes: &[Attribute]) {
        let mut keys = self.keys();
        let (_, key) = keys.iter_mut().find(|(_, key)| key.info.label == *label).unwrap();
        key.info.attributes = key.info.attributes.without(Attributes::of(attributes));
    }

    /// Deletes the key with this label, as an operator would.
    pub(super) fn remove(&self, label: &KeyLabel) {
        self.keys().retain(|(_, key)| key.info.label != *label);
    }

    /// Returns the number of signatures so far.
    pub(super) fn signatures(&self) -> usize {
        self.signatures.load(Ordering::Relaxed)
    }

    /// Returns the number of keys generated so far.
    pub(super) fn generated(&self) -> usize {
        self.generated.load(Ordering::Relaxed)
    }
}

impl CertificateKeys for MemoryKeys {
    fn find(&self, label: &KeyLabel) -> Result<Option<PublicKeyReply>, Error> {
        let keys = self.keys();
        Ok(keys
            .iter()
            .find(|(_, reply)| reply.info.label == *label)
            .map(|(_, reply)| reply.clone()))
    }

    fn find_by_public_key(&self, key: SpkiSha256) -> Result<Option<KeyInfo>, Error> {
        let keys = self.keys();
        let mut keys = keys.iter().map(|(_, reply)| &reply.info);
        Ok(keys.find(|info| info.spki_sha256 == Some(key)).cloned())
    }

    fn make(
        &self,
        algorithm: KeyAlgorithm,
        template: KeyTemplate,
    ) -> Result<PublicKeyReply, Error> {
        self.check_writable()?;
        let signature = match algorithm {
            KeyAlgorithm::P256 => &rcgen::PKCS_ECDSA_P256_SHA256,
            KeyAlgorithm::P384 => match self.p384_refusal.get() {
                Some(refusal) => return Err(Error::Refused(refusal.clone())),
                None => &rcgen::PKCS_ECDSA_P384_SHA384,
            },
            _ => return Err(Error::Refused(Refusal::new(RefusalCode::MechanismNotOffered, "no"))),
        };
        let number = self.generated.fetch_add(1, Ordering::Relaxed);
        let pair = KeyPair::generate_for(signature).unwrap();
        let spki = pair.subject_public_key_info();
        let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &spki);
        let info = KeyInfo {
            id: KeyId([u8::try_from(number).unwrap(); 16]),
            owner: UserId([1; 16]),
            label: template.label,
            algorithm,
            attributes: (template.attributes.with(CONFINED))
                .set(Attribute::Local, !self.is_bound.load(Ordering::Relaxed)),
            spki_sha256: Some(SpkiSha256(hash.as_ref().try_into().unwrap())),
            check_value: [0; 3],
            quorum_management: 0,
            quorum_usage: 0,
            wrap_template: None,
            unwrap_template: None,
            predecessor: None,
            retired_until: None,
            created_at: LONG_AGO,
        };
        let reply = PublicKeyReply { info, spki };
        self.keys().push((pair, reply.clone()));
        Ok(reply)
    }

    fn rotate(&self, key: KeyId, grace: Duration) -> Result<PublicKeyReply, Error> {
        self.check_writable()?;
        if self.clock_off.load(Ordering::Relaxed) {
            return Err(Error::Refused(Refusal::new(RefusalCode::ClockOff, "the clock is off")));
        }
        let (template, algorithm, is_local) = {
            let mut keys = self.keys();
            let (_, old) = keys.iter_mut().find(|(_, reply)| reply.info.id == key).unwrap();
            let template = KeyTemplate::new(old.info.label.clone(), old.info.attributes);
            old.info.label = format!("retired-{key}").parse().unwrap();
            // Like every key here, the successor is created `LONG_AGO`.
            let grace = u64::try_from(grace.as_millis()).unwrap();
            old.info.retired_until = Some(UnixMillis(LONG_AGO.0 + grace));
            (template, old.info.algorithm, old.info.attributes.has(Attribute::Local))
        };
        let mut new = self.make(algorithm, template)?;
        if !is_local {
            new.info.attributes = new.info.attributes.set(Attribute::Local, false);
        }
        new.info.predecessor = Some(key);
        self.keys().last_mut().unwrap().1 = new.clone();
        Ok(new)
    }

    fn delete(&self, key: KeyId) -> Result<(), Error> {
        self.keys().retain(|(_, reply)| {
            let keep = reply.info.id != key;
            let is_p384 = reply.info.algorithm == KeyAlgorithm::P384;
            assert!(
                keep || is_p384 || !reply.info.attributes.has(Attribute::Token),
                "only keys of a session and unused P-384 keys are deleted"
            );
            keep
        });
        Ok(())
    }

    fn sign(&self, key: KeyId, scheme: SignatureScheme, message: &[u8]) -> Result<Vec<u8>, Error> {
        self.signatures.fetch_add(1, Ordering::Relaxed);
        let keys = self.keys();
        let (pair, reply) = keys.iter().find(|(_, reply)| reply.info.id == key).unwrap();
        assert_eq!(reply.info.algorithm.schemes(), [scheme]);
        Ok(pair.sign(message).unwrap())
    }

    fn make_account_key(
        &self,
        label: &KeyLabel,
        algorithm: KeyAlgorithm,
    ) -> Result<PublicKeyReply, Error> {
        self.make(algorithm, KeyTemplate::new(label.clone(), Attributes::SIGN))
    }

    fn sign_acme(&self, request: &SignAcme) -> Result<Vec<u8>, Error> {
        let key = self.keys().iter().find(|(_, it)| it.info.id == request.key).unwrap().1.clone();
        let message = request.signing_input(&AcmeJwk::from_spki(&key.spki).unwrap()).unwrap();
        self.sign(request.key, key.info.algorithm.schemes()[0], message.as_bytes())
    }

    fn renew_certificate(&self, _: &[u8]) -> Result<Vec<u8>, Error> {
        unreachable!("ACME does not use the engines' CA")
    }

    fn challenge_key(&self, key: &PublicKeyReply) -> Arc<dyn SigningKey> {
        let keys = self.keys();
        let (pair, _) = keys.iter().find(|(_, reply)| reply.info.id == key.info.id).unwrap();
        let der = PrivateKeyDer::try_from(pair.serialize_der()).unwrap();
        rustls::crypto::aws_lc_rs::sign::any_ecdsa_type(&der).unwrap()
    }
}
