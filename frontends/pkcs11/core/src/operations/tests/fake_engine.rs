//! A fake engine with one key of each type, implemented with aws-lc-rs.

use std::cell::RefCell;
use std::sync::Arc;

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};
use aws_lc_rs::cipher::{
    AES_256, DecryptingKey, DecryptionContext, EncryptingKey, EncryptionContext,
    PaddedBlockDecryptingKey, PaddedBlockEncryptingKey, UnboundCipherKey,
};
use aws_lc_rs::digest::{self, Digest};
use aws_lc_rs::encoding::{AsDer, Pkcs8V1Der, PublicKeyX509Der};
use aws_lc_rs::iv::FixedLength;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::rsa::{
    KeySize, OAEP_SHA256_MGF1SHA256, OaepPrivateDecryptingKey, PrivateDecryptingKey,
};
use aws_lc_rs::signature::{
    self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair, RsaEncoding, RsaKeyPair,
};
use aws_lc_rs::{cmac, hmac};
use keycore_client::Error;
use keycore_wire::{
    Attributes, CipherMechanism, Ciphertext, Done, EcdsaEncoding, GivenNames, Hash, KeyAlgorithm,
    KeyId, KeyInfo, NamedKey, Operation, Plaintext, Refusal, RefusalCode, Reply, ReplyError,
    Request, Secret, SignMechanism, Signature, Signer, SpkiSha256, decode_reply, encode_request,
};

use super::super::data::algorithm;
use super::super::engine::Engine;
use crate::fault::Result;
use crate::objects::sample_key::key_info;
use crate::objects::{Key, Object};

const SECRET: &[u8; 32] = b"a secret of thirty-two bytes    ";

/// The nonce that the fake uses for every message.
pub(super) const NONCE: [u8; 12] = *b"made by fake";

/// The keys, and the names of the requests received so far.
pub(super) struct FakeEngine {
    rsa: RsaKeyPair,
    rsa_decrypting: PrivateDecryptingKey,
    p256: Curve,
    p384: Curve,
    ed25519: Ed25519KeyPair,
    pub(super) requests: RefCell<Vec<&'static str>>,
}

struct Curve {
    fixed: EcdsaKeyPair,
    der: EcdsaKeyPair,
}

impl Curve {
    fn new(fixed: &'static EcdsaSigningAlgorithm, der: &'static EcdsaSigningAlgorithm) -> Self {
        let pkcs8 = EcdsaKeyPair::generate_pkcs8(fixed, &SystemRandom::new()).unwrap();
        let pair = |algorithm| EcdsaKeyPair::from_pkcs8(algorithm, pkcs8.as_ref()).unwrap();
        Self { fixed: pair(fixed), der: pair(der) }
    }
}

impl FakeEngine {
    pub(super) fn new() -> Self {
        let rsa = PrivateDecryptingKey::generate(KeySize::Rsa2048).unwrap();
        let pkcs8: Pkcs8V1Der<'_> = rsa.as_der().unwrap();
        Self {
            rsa: RsaKeyPair::from_pkcs8(pkcs8.as_ref()).unwrap(),
            rsa_decrypting: rsa,
            p256: Curve::new(
                &signature::ECDSA_P256_SHA256_FIXED_SIGNING,
                &signature::ECDSA_P256_SHA256_ASN1_SIGNING,
            ),
            p384: Curve::new(
                &signature::ECDSA_P384_SHA384_FIXED_SIGNING,
                &signature::ECDSA_P384_SHA384_ASN1_SIGNING,
            ),
            ed25519: Ed25519KeyPair::generate().unwrap(),
            requests: RefCell::default(),
        }
    }

    /// The key of this type, with these attributes.
    pub(super) fn key(&self, algorithm: KeyAlgorithm, attributes: Attributes) -> Arc<Key> {
        let spki: Option<PublicKeyX509Der<'_>> = match algorithm {
            KeyAlgorithm::Rsa2048 => self.rsa.public_key().as_der().ok(),
            KeyAlgorithm::P256 => self.p256.fixed.public_key().as_der().ok(),
            KeyAlgorithm::P384 => self.p384.fixed.public_key().as_der().ok(),
            KeyAlgorithm::Ed25519 => self.ed25519.public_key().as_der().ok(),
            _ => None,
        };
        let spki = spki.map(|der| der.as_ref().to_vec()).unwrap_or_default();
        let info = KeyInfo {
            id: id(algorithm),
            spki_sha256: Some(SpkiSha256(id(algorithm).0.repeat(2).try_into().unwrap())),
            ..key_info(algorithm, attributes)
        };
        Arc::new(Key::from(NamedKey { info, names: GivenNames::default(), spki }))
    }

    /// The private or secret key of this type.
    pub(super) fn object(&self, algorithm: KeyAlgorithm, attributes: Attributes) -> Object {
        let key = self.key(algorithm, attributes);
        if key.spki.is_empty() { Object::SecretKey(key) } else { Object::PrivateKey(key) }
    }

    fn answer(&self, request: &Request<'_>) -> core::result::Result<Reply, Refusal> {
        let signed = |bytes: &[u8]| Ok(Reply::Signature(Signature { bytes: bytes.to_vec() }));
        match request {
            Request::SignData(request) => {
                signed(&self.sign(request.key, request.mechanism, request.prehashed, request.data))
            }
            Request::VerifyData(request) => {
                let Signer::Key(key) = request.signer else { return Ok(Reply::Done(Done)) };
                if self.sign(key, request.mechanism, request.prehashed, request.data)
                    == request.signature
                {
                    Ok(Reply::Done(Done))
                } else {
                    Err(Refusal::new(RefusalCode::WrongSignature, "wrong"))
                }
            }
            Request::TlsSign(request) => {
                assert_eq!(request.key.0[..16], id(KeyAlgorithm::P256).0);
                signed(self.p256.der.sign(&SystemRandom::new(), request.message).unwrap().as_ref())
            }
            Request::Sign(request) => {
                signed(self.p256.der.sign(&SystemRandom::new(), request.message).unwrap().as_ref())
            }
            Request::Encrypt(request) => {
                Ok(Reply::Ciphertext(encrypt(request.mechanism, request.iv, request.data)))
            }
            Request::Decrypt(request) => {
                let bytes = match request.mechanism {
                    CipherMechanism::RsaOaep { hash: Hash::Sha256, label } => {
                        let key = OaepPrivateDecryptingKey::new(self.rsa_decrypting.clone());
                        let mut out = vec![0; 256];
                        let algorithm = &OAEP_SHA256_MGF1SHA256;
                        let plaintext =
                            key.unwrap().decrypt(algorithm, request.data, &mut out, Some(label));
                        plaintext.map(|plaintext| plaintext.to_vec()).ok()
                    }
                    mechanism => decrypt(mechanism, request.iv, request.data),
                };
                bytes
                    .map(|bytes| Reply::Plaintext(Plaintext { bytes: Secret::new(bytes) }))
                    .ok_or_else(|| Refusal::new(RefusalCode::DecryptionFailed, "wrong"))
            }
            other => panic!("{} was not expected", other.name()),
        }
    }

    fn sign(&self, key: KeyId, mechanism: SignMechanism, prehashed: bool, data: &[u8]) -> Vec<u8> {
        let digest = |hash, data| Digest::import_less_safe(data, algorithm(hash)).unwrap();
        let rsa = |encoding: &'static dyn RsaEncoding, digest: &Digest| {
            let mut signature = vec![0; 256];
            self.rsa.sign_digest(encoding, digest, &mut signature).unwrap();
            signature
        };
        match mechanism {
            SignMechanism::RsaPkcs1(Hash::Sha256) if prehashed => {
                rsa(&signature::RSA_PKCS1_SHA256, &digest(Hash::Sha256, data))
            }
            SignMechanism::RsaPss(Hash::Sha384) if prehashed => {
                rsa(&signature::RSA_PSS_SHA384, &digest(Hash::Sha384, data))
            }
            SignMechanism::Ecdsa(hash, EcdsaEncoding::Fixed) if prehashed => {
                assert_eq!(data.len(), hash.digest_len());
                let (pair, curve_hash) = if key == id(KeyAlgorithm::P256) {
                    (&self.p256.fixed, Hash::Sha256)
                } else {
                    (&self.p384.fixed, Hash::Sha384)
                };
                let mut number = vec![0; curve_hash.digest_len().saturating_sub(data.len())];
                number.extend_from_slice(&data[..data.len().min(curve_hash.digest_len())]);
                pair.sign_digest(&digest(curve_hash, &number)).unwrap().as_ref().to_vec()
            }
            SignMechanism::Ed25519 if !prehashed => self.ed25519.sign(data).as_ref().to_vec(),
            SignMechanism::Hmac(Hash::Sha256) if !prehashed => {
                hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, SECRET), data).as_ref().to_vec()
            }
            SignMechanism::AesCmac if !prehashed => {
                let key = cmac::Key::new(cmac::AES_256, SECRET).unwrap();
                cmac::sign(&key, data).unwrap().as_ref().to_vec()
            }
            other => panic!("{other} was not expected, prehashed: {prehashed}"),
        }
    }
}

impl Engine for FakeEngine {
    fn call_with_message<T: Operation>(&self, _: &[u8], _: &T) -> Result<T::Reply> {
        panic!("{} was not expected", T::NAME)
    }

    fn call<T: Operation>(&self, request: &T) -> Result<T::Reply> {
        let mut body = Vec::new();
        let mut reply = Vec::new();
        encode_request(request, &mut body).unwrap();
        self.requests.borrow_mut().push(T::NAME);
        Reply::encode(&self.answer(&Request::decode(&body).unwrap()), &mut reply);
        match decode_reply::<T>(&reply) {
            Ok(reply) => Ok(reply),
            Err(ReplyError::Refused(refusal)) => Err(Error::Refused(refusal).into()),
            Err(undecodable) => panic!("{undecodable}"),
        }
    }
}

fn id(algorithm: KeyAlgorithm) -> KeyId {
    let number = KeyAlgorithm::all().position(|known| known == algorithm).unwrap();
    KeyId([u8::try_from(number).unwrap(); 16])
}

fn iv_block(iv: &[u8]) -> [u8; 16] {
    iv.try_into().unwrap()
}

fn aes() -> UnboundCipherKey {
    UnboundCipherKey::new(&AES_256, SECRET).unwrap()
}

fn gcm() -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(&AES_256_GCM, SECRET).unwrap())
}

fn encrypt(mechanism: CipherMechanism<'_>, iv: &[u8], data: &[u8]) -> Ciphertext {
    let mut bytes = data.to_vec();
    let iv_context = || EncryptionContext::Iv128(FixedLength::from(iv_block(iv)));
    let mut output_iv = iv.to_vec();
    match mechanism {
        CipherMechanism::AesEcb => {
            drop(EncryptingKey::ecb(aes()).unwrap().encrypt(&mut bytes).unwrap());
        }
        CipherMechanism::AesCbc => {
            EncryptingKey::cbc(aes()).unwrap().less_safe_encrypt(&mut bytes, iv_context()).unwrap();
        }
        CipherMechanism::AesCtr => {
            EncryptingKey::ctr(aes()).unwrap().less_safe_encrypt(&mut bytes, iv_context()).unwrap();
        }
        CipherMechanism::AesCbcPad => {
            let key = PaddedBlockEncryptingKey::cbc_pkcs7(aes()).unwrap();
            key.less_safe_encrypt(&mut bytes, iv_context()).unwrap();
        }
        CipherMechanism::AesGcm { aad } => {
            assert!(iv.is_empty(), "the engine generates the nonce");
            output_iv = NONCE.to_vec();
            let nonce = Nonce::assume_unique_for_key(NONCE);
            gcm().seal_in_place_append_tag(nonce, Aad::from(aad), &mut bytes).unwrap();
        }
        other => panic!("{other} was not expected"),
    }
    Ciphertext { iv: output_iv, bytes }
}

fn decrypt(mechanism: CipherMechanism<'_>, iv: &[u8], data: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = data.to_vec();
    let iv_context = || DecryptionContext::Iv128(FixedLength::from(iv_block(iv)));
    let length = match mechanism {
        CipherMechanism::AesEcb => {
            DecryptingKey::ecb(aes()).ok()?.decrypt(&mut bytes, DecryptionContext::None).ok()?.len()
        }
        CipherMechanism::AesCbc => {
            DecryptingKey::cbc(aes()).ok()?.decrypt(&mut bytes, iv_context()).ok()?.len()
        }
        CipherMechanism::AesCtr => {
            DecryptingKey::ctr(aes()).ok()?.decrypt(&mut bytes, iv_context()).ok()?.len()
        }
        CipherMechanism::AesCbcPad => {
            let key = PaddedBlockDecryptingKey::cbc_pkcs7(aes()).ok()?;
            key.decrypt(&mut bytes, iv_context()).ok()?.len()
        }
        CipherMechanism::AesGcm { aad } => {
            let nonce = Nonce::try_assume_unique_for_key(iv).ok()?;
            gcm().open_in_place(nonce, Aad::from(aad), &mut bytes).ok()?.len()
        }
        other => panic!("{other} was not expected"),
    };
    bytes.truncate(length);
    Some(bytes)
}

/// Computes an expected SHA-256 digest.
pub(super) fn sha256(data: &[u8]) -> Digest {
    digest::digest(&digest::SHA256, data)
}
