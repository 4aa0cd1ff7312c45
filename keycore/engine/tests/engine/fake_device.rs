//! A device with software keys and injectable faults. The end-to-end tests use real tokens.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};

use aws_lc_rs::digest::{self, Digest};
use aws_lc_rs::encoding::AsDer;
use aws_lc_rs::rsa::KeySize;
use aws_lc_rs::signature::{self, EcdsaKeyPair, KeyPair, RsaKeyPair};
use keycore_engine::Devices;
use keycore_link::device::{Answer, Failure, KeyReference, Request};
use keycore_wire::{DeviceName, DeviceStatus, Hash, KeyAlgorithm, SignMechanism};
use p256::elliptic_curve::common::getrandom::SysRng;
use rsa::pkcs8::DecodePrivateKey;

use crate::harness::Replica;

/// The device `main`.
#[derive(Default)]
pub(crate) struct FakeDevice(Mutex<State>);

#[derive(Default)]
pub(crate) struct State {
    pub(crate) keys: HashMap<KeyReference, Key>,
    /// The faults of the next signatures.
    pub(crate) faults: VecDeque<Fault>,
    pub(crate) identity: Option<String>,
    pub(crate) is_down: bool,
    pub(crate) is_machine_bound: bool,
    pub(crate) hides_public_keys: bool,
    /// Whether the answer to the next `Generate` is lost.
    pub(crate) loses_next_key: bool,
    pub(crate) refuses_destruction: bool,
    pub(crate) signatures: usize,
    /// For each wrong signature, whether the engine asked for a restart.
    pub(crate) reports: Vec<bool>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Fault {
    FlippedBit,
    LongSalt,
}

pub(crate) enum Key {
    Ec(EcdsaKeyPair),
    Rsa(RsaKeyPair),
}

impl FakeDevice {
    /// Gives a new device to a replica that has no connections yet.
    pub(crate) fn attach(replica: &mut Replica) -> Arc<Self> {
        let device = Arc::new(Self::default());
        Arc::get_mut(&mut replica.engine).unwrap().enable_devices(Arc::clone(&device) as _);
        device
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    /// Adds a key as another program would, and returns its public key. Its URI is its label.
    pub(crate) fn add(&self, label: &str, algorithm: KeyAlgorithm) -> Vec<u8> {
        let key = Key::generate(algorithm);
        let spki = key.spki();
        self.state().keys.insert(KeyReference { id: vec![1], label: label.to_owned() }, key);
        spki
    }
}

impl Devices for FakeDevice {
    fn call(&self, _device: &DeviceName, request: Request) -> Result<Answer, Failure> {
        let state = &mut *self.state();
        if state.is_down {
            return Err(Failure::Unavailable("it is unplugged".to_owned()));
        }
        let missing = || Failure::NotFound("no such object".to_owned());
        let reference = match request {
            Request::Sign { key, mechanism, prehashed, data, .. } => {
                state.signatures += 1;
                let key = state.keys.get(&key).ok_or_else(missing)?;
                let fault = state.faults.pop_front();
                return Ok(Answer::Signature(key.sign(mechanism, prehashed, &data, fault)));
            }
            Request::Generate { key, algorithm } => {
                state.keys.entry(key.clone()).or_insert_with(|| Key::generate(algorithm));
                if std::mem::take(&mut state.loses_next_key) {
                    return Err(Failure::Unavailable("it did not answer".to_owned()));
                }
                key
            }
            Request::Describe { uri } => {
                let request = Request::Describe { uri: uri.clone() };
                let matches = |key: &&KeyReference| {
                    let by_id = KeyReference { id: key.id.clone(), label: String::new() };
                    key.label == uri
                        || [key.describe_request(), by_id.describe_request()].contains(&request)
                };
                state.keys.keys().find(matches).ok_or_else(missing)?.clone()
            }
            Request::Destroy { .. } if state.refuses_destruction => {
                return Err(Failure::Refused("denied".to_owned()));
            }
            Request::Destroy { key } => {
                return state.keys.remove(&key).map(|_| Answer::Done).ok_or_else(missing);
            }
            other => panic!("{other:?}"),
        };
        let spki = (!state.hides_public_keys).then(|| state.keys[&reference].spki());
        let extractable = Some(reference.label == "extractable");
        Ok(Answer::Key { key: reference, spki, extractable })
    }

    fn identity(&self, _device: &DeviceName) -> Result<Option<String>, Failure> {
        Ok(self.state().identity.clone())
    }

    fn report_wrong_signature(&self, _device: &DeviceName, _key: &KeyReference, restart: bool) {
        self.state().reports.push(restart);
    }

    fn statuses(&self) -> Vec<DeviceStatus> {
        let state = self.state();
        vec![DeviceStatus {
            name: "main".parse().unwrap(),
            description: String::new(),
            problem: state.is_down.then(|| "it is unplugged".to_owned()),
            warnings: Vec::new(),
            is_machine_bound: state.is_machine_bound,
            sessions: 1,
            queue: 0,
            signatures: 0,
            refused: 0,
            wrong_signatures: 0,
            restarts: 0,
            latency_us: 0,
        }]
    }
}

impl Key {
    fn generate(algorithm: KeyAlgorithm) -> Self {
        match algorithm {
            KeyAlgorithm::P256 => Self::Ec(
                EcdsaKeyPair::generate(&signature::ECDSA_P256_SHA256_ASN1_SIGNING).unwrap(),
            ),
            KeyAlgorithm::Rsa2048 => Self::Rsa(RsaKeyPair::generate(KeySize::Rsa2048).unwrap()),
            other => panic!("the fake device has no {other}"),
        }
    }

    fn spki(&self) -> Vec<u8> {
        match self {
            Self::Ec(pair) => pair.public_key().as_der().unwrap().as_ref().to_vec(),
            Self::Rsa(pair) => pair.public_key().as_der().unwrap().as_ref().to_vec(),
        }
    }

    fn sign(
        &self,
        mechanism: SignMechanism,
        prehashed: bool,
        data: &[u8],
        fault: Option<Fault>,
    ) -> Vec<u8> {
        let digest = match prehashed {
            true => Digest::import_less_safe(data, &digest::SHA256).unwrap(),
            false => digest::digest(&digest::SHA256, data),
        };
        let mut bytes = vec![0; 256];
        match (self, mechanism) {
            (Self::Ec(pair), _) if mechanism == SignMechanism::best(KeyAlgorithm::P256) => {
                bytes = pair.sign_digest(&digest).unwrap().as_ref().to_vec();
            }
            (Self::Rsa(pair), SignMechanism::RsaPss(_)) if fault == Some(Fault::LongSalt) => {
                let key = rsa::PrivateKey::from_pkcs8_der(pair.as_der().unwrap().as_ref());
                let padding = rsa::Pss::<sha2::Sha256>::new_with_salt(222);
                let random = &mut SysRng;
                bytes = key.unwrap().sign_with_rng(random, padding, digest.as_ref()).unwrap();
            }
            (Self::Rsa(pair), SignMechanism::RsaPss(Hash::Sha256)) => {
                pair.sign_digest(&signature::RSA_PSS_SHA256, &digest, &mut bytes).unwrap();
            }
            (Self::Rsa(pair), SignMechanism::RsaPkcs1(Hash::Sha256)) => {
                pair.sign_digest(&signature::RSA_PKCS1_SHA256, &digest, &mut bytes).unwrap();
            }
            _ => panic!("the engine sent {mechanism:?}"),
        }
        bytes[10] ^= u8::from(fault == Some(Fault::FlippedBit));
        bytes
    }
}
