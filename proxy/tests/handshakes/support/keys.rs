//! Site keys that sign, wait, fail or disappear, as the test requires.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant, SystemTime};

use hsm_proxy::{KeyError, KeyFate, KeySource, ProofError, Side};
use keycore_wire::SpkiSha256;
use rustls::crypto::aws_lc_rs;
use rustls::pki_types::{PrivatePkcs8KeyDer, SubjectPublicKeyInfoDer};
use rustls::sign::{Signer, SigningKey};
use rustls::{SignatureAlgorithm, SignatureScheme};
use tokio::sync::watch;

use super::TEST_TIMEOUT;

/// When keys sign.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Signing {
    Immediate,
    /// The key of one site signs only after `TestProxy::release`.
    WhenReleased {
        site: &'static str,
    },
    /// The key of one site blocks its worker's thread until `TestProxy::release`.
    Blocking {
        site: &'static str,
    },
    /// Every signature fails.
    Never,
}

pub(super) fn key_pair(kind: &str) -> rcgen::KeyPair {
    match kind {
        "p256" => rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256),
        "p384" => rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384),
        "rsa" => {
            rcgen::KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, rcgen::RsaKeySize::_2048)
        }
        other => panic!("{other}"),
    }
    .unwrap()
}

#[derive(Debug, Default)]
pub(super) struct SignCounter {
    pub(super) count: Mutex<usize>,
    pub(super) changed: Condvar,
}

/// A SubjectPublicKeyInfo in DER.
pub(crate) type PublicKey = Vec<u8>;

/// The simulated state of the keys and their engine, which a test changes while the proxy runs.
#[derive(Debug, Default)]
pub(super) struct KeyStates {
    /// Keys that the engines no longer have.
    pub(super) lost: Mutex<HashSet<PublicKey>>,
    /// Rotated keys, each with the end of its grace period.
    pub(super) retired: Mutex<HashMap<PublicKey, SystemTime>>,
    pub(super) unreachable: AtomicBool,
    /// Number of signatures that were refused because the key is missing.
    refusals: AtomicU64,
}

/// The keys of all sites.
pub(super) struct TestKeys {
    keys: Mutex<Vec<(SubjectPublicKeyInfoDer<'static>, Arc<TestKey>)>>,
    pub(super) states: Arc<KeyStates>,
    pub(super) sign_requests: Arc<SignCounter>,
    pub(super) released: watch::Sender<bool>,
}

impl TestKeys {
    pub(super) fn new() -> Self {
        Self {
            keys: Mutex::default(),
            states: Arc::default(),
            sign_requests: Arc::default(),
            released: watch::Sender::new(false),
        }
    }

    pub(super) fn add(&self, key: &rcgen::KeyPair, host: &str, signing: Signing) {
        let der = PrivatePkcs8KeyDer::from(key.serialize_der()).into();
        let key = aws_lc_rs::sign::any_supported_type(&der).unwrap();
        let spki = key.public_key().unwrap().into_owned();
        let fails = matches!(signing, Signing::Never);
        let waits = matches!(signing, Signing::WhenReleased { site } if site == host);
        let blocks = matches!(signing, Signing::Blocking { site } if site == host);
        let release = (waits || blocks).then(|| self.released.subscribe());
        let sign_requests = Arc::clone(&self.sign_requests);
        let states = Arc::clone(&self.states);
        let key = Arc::new(TestKey { key, fails, blocks, release, sign_requests, states });
        self.keys.lock().unwrap().push((spki, key));
    }
}

impl KeySource for TestKeys {
    fn signing_key(
        &self,
        spki: &SubjectPublicKeyInfoDer<'_>,
    ) -> Result<Arc<dyn SigningKey>, KeyError> {
        let keys = self.keys.lock().unwrap();
        let key = keys.iter().find(|(known, _)| known == spki).ok_or(KeyError::Mismatch)?;
        Ok(Arc::clone(&key.1) as Arc<dyn SigningKey>)
    }

    fn prove(
        &self,
        _: Side,
        spki: &SubjectPublicKeyInfoDer<'_>,
        _: &str,
    ) -> Result<(), ProofError> {
        if self.states.unreachable.load(Relaxed) {
            return Err(ProofError::NobodyAsked("nobody is there".into()));
        }
        let is_lost = self.states.lost.lock().unwrap().contains(spki.as_ref());
        if is_lost { Err(ProofError::NoKey) } else { Ok(()) }
    }

    fn fates(&self, keys: &[SpkiSha256]) -> Vec<KeyFate> {
        let has_hash = |spki: &[u8], key: &SpkiSha256| {
            ::aws_lc_rs::digest::digest(&::aws_lc_rs::digest::SHA256, spki).as_ref() == key.0
        };
        let lost = self.states.lost.lock().unwrap();
        let retired = self.states.retired.lock().unwrap();
        let fate = |key| match lost.iter().any(|spki| has_hash(spki, key)) {
            true => KeyFate::Gone,
            false => {
                let until = retired.iter().find(|(spki, _)| has_hash(spki, key));
                KeyFate::Kept { retired_until: until.map(|(_, until)| (*until).into()) }
            }
        };
        keys.iter().map(fate).collect()
    }

    fn refusals(&self) -> u64 {
        self.states.refusals.load(Relaxed)
    }
}

#[derive(Debug, Clone)]
struct TestKey {
    key: Arc<dyn SigningKey>,
    fails: bool,
    blocks: bool,
    release: Option<watch::Receiver<bool>>,
    pub(super) sign_requests: Arc<SignCounter>,
    pub(super) states: Arc<KeyStates>,
}

impl SigningKey for TestKey {
    fn choose_scheme(&self, offered: &[SignatureScheme]) -> Option<Box<dyn Signer>> {
        Some(Box::new(TestSigner { signer: self.key.choose_scheme(offered)?, key: self.clone() }))
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        self.key.public_key()
    }

    fn algorithm(&self) -> SignatureAlgorithm {
        self.key.algorithm()
    }
}

#[derive(Debug)]
struct TestSigner {
    signer: Box<dyn Signer>,
    key: TestKey,
}

impl Signer for TestSigner {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rustls::Error> {
        *self.key.sign_requests.count.lock().unwrap() += 1;
        self.key.sign_requests.changed.notify_all();
        if self.key.fails {
            return Err(rustls::Error::General("simulated signing failure".to_owned()));
        }
        let spki = self.key.public_key().unwrap().to_vec();
        if self.key.states.lost.lock().unwrap().contains(&spki) {
            self.key.states.refusals.fetch_add(1, Relaxed);
            return Err(rustls::Error::General("no such key".to_owned()));
        }
        if let Some(release) = self.key.release.as_ref().filter(|_| self.key.blocks) {
            let start = Instant::now();
            while !*release.borrow() && start.elapsed() < TEST_TIMEOUT {
                std::thread::sleep(Duration::from_millis(1)); // deliberately blocks the worker
            }
        } else if let Some(mut release) = self.key.release.clone() {
            let released = handshake_fiber::wait(release.wait_for(|&released| released));
            drop(released.expect("handshakes run in fibers").expect("the test is still running"));
        }
        self.signer.sign(message)
    }

    fn scheme(&self) -> SignatureScheme {
        self.signer.scheme()
    }
}
