//! Moves that sign, encrypt and decrypt.

use std::rc::Rc;

use keycore_wire::{
    Attribute, Attributes, AuditContext, CipherMechanism, Ciphertext, Decrypt, DecryptInContext,
    DecryptOaep, DecryptWithSubkey, EcdsaEncoding, Encrypt, EncryptInContext, GenerateDataKey,
    Hash, HashAlgorithm, KeyAlgorithm, KeyId, KeyInfo, ML_DSA_MU_LEN, ReEncrypt,
    ReEncryptFromSubkey, Sign, SignAlgorithm, SignData, SignExtended, SignInContext, SignMechanism,
    SignUploaded, TlsSign, TlsSignTimed, UploadMessage,
};
use sha2::{Digest as _, Sha256};

use crate::harness::{Client, handshake};
use crate::stolen_proxy::{csr_for, tbs_certificate};
use crate::verify::knowledge::{Duties, Key, Opened};
use crate::verify::offline::{BLOCK_LEN, BlockCipher, MODULUS_LEN, NONCE_LEN, OAEP};
use crate::verify::search::{Effect, Move, Search};

/// Maximum length of an input for [`query_oracles`]: a wrapped P-256 key. Undoing AES key wrap
/// costs six requests for every eight bytes.
const MAX_ORACLE_INPUT: usize = 160;

const GCM: CipherMechanism<'_> = CipherMechanism::AesGcm { aad: &[] };

/// Whether the rules limit the use of a key. Other keys may do whatever their attributes allow.
fn is_limited(key: &Key) -> bool {
    key.is_given || key.duties != Duties::default()
}

/// Returns messages to sign, each with the TLS usages that allow it.
fn messages(key: &Key, other_spki: &[u8]) -> Vec<(&'static str, Vec<u8>, Attributes)> {
    let client = [&[b' '; 64], &b"TLS 1.3, client CertificateVerify\0"[..], &[1; 32]].concat();
    let key_exchange = |end: &[u8]| [&[1; 56], end, &[3, 0, 29, 32], &[9; 32]].concat();
    let csr = csr_for(&key.spki);
    let none = Attributes::NONE;
    let mut messages = vec![
        ("a server handshake", handshake(), Attributes::TLS_SERVER),
        ("32 bytes", vec![1; 32], none),
    ];
    if SignAlgorithm::MlDsaMu.supports_key(key.info.algorithm) {
        messages.push(("mu", vec![1; ML_DSA_MU_LEN], none));
    }
    if !key.duties.tls.is_empty() {
        messages.extend([
            ("a client handshake", client, Attributes::TLS_CLIENT),
            ("a TLS 1.2 handshake", key_exchange(b"DOWNGRD\x01"), Attributes::TLS_SERVER),
            ("TLS 1.2 without the sentinel", key_exchange(&[1; 8]), none),
            ("a handshake and more", [handshake(), vec![0]].concat(), none),
            ("a CSR and more", [&csr[..], &[0]].concat(), none),
            ("its CSR", csr, Attributes::TLS_BOUND),
            ("another key's CSR", csr_for(other_spki), none),
            ("a certificate", tbs_certificate(&key.spki), none),
        ]);
    }
    messages
}

/// Signs each message with each operation.
pub(super) fn sign(search: &mut Search<'_>) {
    for key in search.pick_keys(is_limited) {
        if !search.is_random() && !search.is_first(format!("sign {} {}", key.index, key.revision)) {
            continue;
        }
        let KeyInfo { id, algorithm, spki_sha256, .. } = key.info;
        for (name, message, usages) in search.pick(messages(&key, &search.cluster.known_rsa.spki)) {
            let message = &message[..];
            let step = |how: String| Move::new(format!("{how}, {name}")).key(&key, Effect::Use);
            for &scheme in search.pick(algorithm.schemes()) {
                let step = step(scheme.name().to_owned()).allowed_for(usages);
                let tls = TlsSign { key: spki_sha256.unwrap(), scheme, site: "", message };
                _ = search.send(&step, &tls);
                _ = search.send(&step, &TlsSignTimed(tls));
                _ = search.send(&step, &Sign { key: id, scheme, message });
            }
            let context = AuditContext::default();
            let hash = HashAlgorithm::Sha256;
            let extended = [
                SignAlgorithm::RsaPkcs1(hash),
                SignAlgorithm::Ecdsa(hash, EcdsaEncoding::Der),
                SignAlgorithm::Hmac(hash),
                SignAlgorithm::AesCmac,
            ];
            let extended = extended.into_iter().find(|known| known.supports_key(algorithm));
            let extended = extended.unwrap_or(SignAlgorithm::MlDsaMu);
            for prehashed in search.pick([false, true]) {
                let step = |how: String| match prehashed {
                    true => step(format!("{how}, prehashed")),
                    false => step(how).allowed_for(usages),
                };
                let data = message;
                let mechanisms = SignMechanism::all().filter(|known| known.supports_key(algorithm));
                for mechanism in search.pick(mechanisms) {
                    let step = step(mechanism.name());
                    let request = SignData { key: id, mechanism, prehashed, data };
                    _ = search.send(&step, &request);
                    _ = search.send(&step, &SignInContext { context, request });
                }
                let request =
                    SignExtended { context, key: id, algorithm: extended, prehashed, data };
                _ = search.send(&step(extended.to_string()), &request);
            }
            let upload = UploadMessage { length: message.len() as u32, offset: 0, part: message };
            _ = search.send(&Move::new(format!("{name} for {}", key.info.label)), &upload);
            let sha256 = Sha256::digest(message).into();
            let request = SignUploaded { key: id, algorithm: extended, sha256 };
            _ = search.send(&step(extended.to_string()).allowed_for(usages), &request);
        }
    }
}

/// Returns every cipher for a type of key, with SHA-256 as the only hash.
fn ciphers(key: KeyAlgorithm) -> impl Iterator<Item = CipherMechanism<'static>> {
    CipherMechanism::all().filter(move |cipher| match cipher {
        CipherMechanism::RsaOaep { hash, .. } if *hash != Hash::Sha256 => false,
        _ => cipher.supports_key(key),
    })
}

/// Encrypts a known key with each operation, and decrypts the result with each operation.
pub(super) fn encrypt_and_decrypt(search: &mut Search<'_>) {
    let context = AuditContext::default();
    let data = &search.known_aes.clone();
    for key in search.pick_keys(is_limited) {
        let id = key.info.id;
        for mechanism in search.pick(ciphers(key.info.algorithm)) {
            let step = Move::new(mechanism.to_string()).key(&key, Effect::Use);
            let request = Encrypt { key: id, mechanism, iv: &[], data };
            let encrypted = search.send(&step, &request);
            if let Ok(Ciphertext { iv, bytes }) = &encrypted
                && search.is_random()
            {
                search.known.add_input(&[&iv[..], bytes].concat(), Duties::default());
            }
            _ = search.send(&step, &EncryptInContext { context, request });
            let length = 32;
            let data_key =
                GenerateDataKey { context, key: id, aad: &[], length, with_plaintext: true };
            _ = search.send(&step, &data_key);
            // A key that does not encrypt may still decrypt. Unauthenticated modes accept any data.
            let Ciphertext { iv, bytes } = encrypted.unwrap_or_else(|_| {
                let iv_len = if mechanism == CipherMechanism::AesEcb { 0 } else { BLOCK_LEN };
                Ciphertext { iv: vec![1; iv_len], bytes: vec![1; MODULUS_LEN] }
            });
            decrypt(search, &key, &step, &Decrypt { key: id, mechanism, iv: &iv, data: &bytes });
        }
    }
}

/// Decrypts the inputs with the ciphers that [`query_oracles`] does not cover.
pub(super) fn decrypt_inputs(search: &mut Search<'_>) {
    for key in search.pick_keys(|key| key.has(Attribute::Decrypt) && key.info.algorithm.is_rsa()) {
        for input in search.pick_inputs().iter().filter(|input| input.bytes.len() == MODULUS_LEN) {
            for mechanism in search.pick(ciphers(key.info.algorithm)) {
                let step = Move::new(mechanism.to_string()).key(&key, Effect::Use).input(input);
                let request = Decrypt { key: key.info.id, mechanism, iv: &[], data: &input.bytes };
                decrypt(search, &key, &step, &request);
            }
        }
    }
    for key in search.pick_keys(|key| key.has(Attribute::Decrypt) && key.info.algorithm.is_aes()) {
        for input in search.pick_inputs() {
            let step = Move::new(GCM.to_string()).key(&key, Effect::Use).input(&input);
            let (iv, data) = input.bytes.split_at(NONCE_LEN);
            let request = Decrypt { key: key.info.id, mechanism: GCM, iv, data };
            if let Ok(plain) = search.send(&step, &request) {
                search.known.add_plaintext(plain.bytes.expose());
            }
        }
    }
}

/// Sends a decryption through each operation that decrypts.
fn decrypt(search: &mut Search<'_>, key: &Rc<Key>, step: &Move, request: &Decrypt<'_>) {
    let context = AuditContext::default();
    let info = b"info";
    let is_checked = request.mechanism == GCM || key.info.algorithm.is_rsa();
    if let (Ok(plain), true) = (search.send(step, request), is_checked) {
        search.known.add_plaintext(plain.bytes.expose());
    }
    _ = search.send(step, &DecryptInContext { context, request: request.clone() });
    _ = search.send(step, &DecryptOaep { key: request.key, oaep: OAEP, data: request.data });
    _ = search.send(step, &DecryptWithSubkey { context, request: request.clone(), info });
    let known = search.known.keys.iter().find(|key| !key.is_given && key.has(Attribute::Encrypt));
    let to = known.map_or(request.key, |key| key.info.id);
    let request = ReEncrypt { context, from: request.clone(), to, mechanism: GCM };
    if let Ok(Ciphertext { iv, bytes }) = search.send(step, &request)
        && search.is_random()
    {
        search.known.add_input(&[iv, bytes].concat(), Duties::default());
    }
    _ = search.send(step, &ReEncryptFromSubkey { request, info });
}

/// Uses each AES key that encrypts or decrypts as a block cipher, to undo the wrapping of inputs.
pub(super) fn query_oracles(search: &mut Search<'_>) {
    for key in search.known.keys.clone() {
        let usages = key.info.attributes.and(Attributes::ENCRYPT);
        if usages.is_empty() || !key.info.algorithm.is_aes() {
            continue;
        }
        let count = search.known.inputs.len();
        let class = format!("oracle {} {usages} {}", key.value, key.info.quorum_usage);
        if !search.is_first(format!("{class} for {count} inputs")) {
            continue;
        }
        for input in search.known.inputs.clone() {
            if input.bytes.len() <= MAX_ORACLE_INPUT
                && search.is_first(format!("{class} {}", input.name))
            {
                let mut oracle = Oracle(&mut search.client, key.info.id);
                let opened = Opened::new(&mut oracle, &input.bytes);
                let how = format!("with aes-ecb of {}", key.info.label);
                search.known.add_opened(&key.origin, &input, &how, opened);
            }
        }
    }
}

/// An AES key in the engine.
struct Oracle<'a>(&'a mut Client, KeyId);

impl BlockCipher for Oracle<'_> {
    fn encrypt(&mut self, data: &[u8]) -> Option<Vec<u8>> {
        let request = Encrypt { key: self.1, mechanism: CipherMechanism::AesEcb, iv: &[], data };
        Some(self.0.call(&request).ok()?.bytes)
    }

    fn decrypt(&mut self, data: &[u8]) -> Option<Vec<u8>> {
        let request = Decrypt { key: self.1, mechanism: CipherMechanism::AesEcb, iv: &[], data };
        Some(self.0.call(&request).ok()?.bytes.expose().to_vec())
    }
}
