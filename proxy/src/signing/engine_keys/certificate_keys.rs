//! [`CertificateKeys`] backed by the engines.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use keycore_client::Error;
use keycore_client::blocking::Client;
use keycore_sync::lock;
use keycore_wire::{
    CreateKey, DeleteKey, FindKey, GenerateKey, Hash, IdempotencyKey, KeyAlgorithm, KeyId, KeyInfo,
    KeyLabel, KeySelector, KeyTemplate, Operation, PublicKey, PublicKeyReply, RefusalCode,
    RenewCertificate, RotateKey, Sign, SignAcme, SignData, SignMechanism, SpkiSha256,
};
use rustls::pki_types::SubjectPublicKeyInfoDer;
use rustls::sign::{Signer, SigningKey};
use rustls::{SignatureAlgorithm, SignatureScheme};

use super::engines::{BlockingClient, Engines};
use crate::signing::CertificateKeys;

/// Timeout for one request. Generating an RSA-4096 key takes seconds, and no handshake waits for
/// it.
const ENGINE_TIMEOUT: Duration = Duration::from_secs(30);

/// Manages ACME keys with the same user and engines as the sites' keys.
pub(super) struct EngineCertificateKeys {
    pub(super) engines: Arc<Engines>,
    /// Connected on first use.
    client: Mutex<Option<BlockingClient>>,
}

impl EngineCertificateKeys {
    pub(super) fn new(engines: Arc<Engines>) -> Self {
        Self { engines, client: Mutex::new(None) }
    }

    pub(super) fn call<T: Operation>(&self, request: &T) -> Result<T::Reply, Error> {
        self.with_client(|client| client.call(request))
    }

    pub(super) fn with_client<R>(
        &self,
        call: impl FnOnce(&mut Client) -> Result<R, Error>,
    ) -> Result<R, Error> {
        // Poisoning is harmless: the client is taken out during a call, so a panic drops it.
        let mut client = lock(&self.client);
        let mut connected = self.engines.reuse_or_connect(client.take(), ENGINE_TIMEOUT)?;
        let reply = call(&mut connected.client);
        // If the engine is lost, the client connects to another one by itself.
        *client = Some(connected);
        reply
    }

    fn public_key(&self, key: KeySelector) -> Result<PublicKeyReply, Error> {
        self.call(&PublicKey { key })
    }
}

impl CertificateKeys for EngineCertificateKeys {
    fn find(&self, label: &KeyLabel) -> Result<Option<PublicKeyReply>, Error> {
        match self.public_key(KeySelector::Label(label.clone())) {
            Ok(found) => Ok(Some(found)),
            Err(Error::Refused(refusal)) if refusal.code == RefusalCode::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }

    fn find_by_public_key(&self, key: SpkiSha256) -> Result<Option<KeyInfo>, Error> {
        match self.call(&FindKey { key: KeySelector::SpkiSha256(key) }) {
            Err(Error::Refused(refusal)) if refusal.code == RefusalCode::NotFound => Ok(None),
            found => found.map(Some),
        }
    }

    fn make(
        &self,
        algorithm: KeyAlgorithm,
        template: KeyTemplate,
    ) -> Result<PublicKeyReply, Error> {
        let label = template.label.clone();
        match self.call(&GenerateKey {
            idempotency_key: random_idempotency_key(),
            algorithm,
            template,
        }) {
            Ok(generated) => self.public_key(KeySelector::Id(generated.id)),
            Err(Error::Refused(refusal)) if refusal.code == RefusalCode::AlreadyExists => {
                self.public_key(KeySelector::Label(label))
            }
            Err(error) => Err(error),
        }
    }

    fn rotate(&self, key: KeyId, grace: Duration) -> Result<PublicKeyReply, Error> {
        let grace_secs = u32::try_from(grace.as_secs()).unwrap_or(u32::MAX);
        let generated =
            self.call(&RotateKey { idempotency_key: random_idempotency_key(), key, grace_secs })?;
        self.public_key(KeySelector::Id(generated.id))
    }

    fn delete(&self, key: KeyId) -> Result<(), Error> {
        match self.call(&DeleteKey { key }) {
            Err(Error::Refused(refusal)) if refusal.code == RefusalCode::NotFound => Ok(()),
            outcome => outcome.map(drop),
        }
    }

    fn sign(
        &self,
        key: KeyId,
        scheme: keycore_wire::SignatureScheme,
        message: &[u8],
    ) -> Result<Vec<u8>, Error> {
        Ok(self.call(&Sign { key, scheme, message })?.bytes)
    }

    fn make_account_key(
        &self,
        label: &KeyLabel,
        algorithm: KeyAlgorithm,
    ) -> Result<PublicKeyReply, Error> {
        match self.call(&CreateKey::acme_account(
            random_idempotency_key(),
            label.clone(),
            algorithm,
        )) {
            Err(Error::Refused(refusal)) if refusal.code == RefusalCode::AlreadyExists => {}
            created => drop(created?),
        }
        self.public_key(KeySelector::Label(label.clone()))
    }

    fn sign_acme(&self, request: &SignAcme) -> Result<Vec<u8>, Error> {
        Ok(self.call(request)?.bytes)
    }

    fn renew_certificate(&self, certificate: &[u8]) -> Result<Vec<u8>, Error> {
        Ok(self.call(&RenewCertificate { certificate: certificate.to_vec() })?.der)
    }

    fn authenticate(
        &self,
        key: &KeyLabel,
        hash: Hash,
        data: &[u8],
    ) -> Result<Option<Vec<u8>>, Error> {
        let key = match self.call(&FindKey { key: KeySelector::Label(key.clone()) }) {
            Err(Error::Refused(refusal)) if refusal.code == RefusalCode::NotFound => {
                return Ok(None);
            }
            found => found?.id,
        };
        let mechanism = SignMechanism::Hmac(hash);
        Ok(Some(self.call(&SignData { key, mechanism, prehashed: false, data })?.bytes))
    }

    fn challenge_key(&self, key: &PublicKeyReply) -> Arc<dyn SigningKey> {
        Arc::new(ChallengeKey {
            key: key.info.id,
            spki: SubjectPublicKeyInfoDer::from(key.spki.clone()),
            engines: Arc::clone(&self.engines),
        })
    }
}

/// Returns a random idempotency key, so that a retried request takes effect only once.
fn random_idempotency_key() -> IdempotencyKey {
    let mut key = IdempotencyKey([0; 16]);
    // If this fails, the engine treats the request as a retry: it refuses it, or returns the result
    // of the first one.
    let _ = aws_lc_rs::rand::fill(&mut key.0);
    key
}

/// A P-256 key with usage `sign`, used only for TLS-ALPN-01 challenges.
struct ChallengeKey {
    key: KeyId,
    spki: SubjectPublicKeyInfoDer<'static>,
    engines: Arc<Engines>,
}

impl SigningKey for ChallengeKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        let engines = Arc::clone(&self.engines);
        let signer = ChallengeSigner { key: self.key, engines };
        offered
            .contains(&SignatureScheme::ECDSA_NISTP256_SHA256)
            .then(|| Box::new(signer) as Box<dyn Signer>)
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(SubjectPublicKeyInfoDer::from(self.spki.as_ref()))
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        SignatureAlgorithm::ECDSA
    }
}

impl fmt::Debug for ChallengeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ChallengeKey({})", self.key)
    }
}

struct ChallengeSigner {
    key: KeyId,
    engines: Arc<Engines>,
}

impl Signer for ChallengeSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        let scheme = keycore_wire::SignatureScheme::EcdsaP256Sha256;
        self.engines.sign(&Sign { key: self.key, scheme, message }).map_err(|error| {
            rustls::Error::General(format!("no signature for a challenge: {error}"))
        })
    }

    fn scheme(&self) -> SignatureScheme {
        SignatureScheme::ECDSA_NISTP256_SHA256
    }
}

impl fmt::Debug for ChallengeSigner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "ChallengeSigner({})", self.key)
    }
}
