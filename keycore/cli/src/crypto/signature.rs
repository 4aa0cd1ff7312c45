//! Signatures and authentication codes, made and verified.

use std::path::Path;

use data_encoding::BASE64;
use keycore_wire::{
    MAX_CRYPTO_INPUT, MAX_SIGN_MESSAGE, Sign, SignData, SignMechanism, Signer, VerifyData,
};
use serde_json::json;

use super::Data;
use crate::connection::LoggedIn;
use crate::failure::Failure;
use crate::file::{self, CryptoResult};
use crate::key_argument::{KeyArgument, SchemeArgument};
use crate::output::{Answer, shell_path};
use crate::own_key;

/// Longest signature, in bytes: that of ML-DSA-87 has 4,627.
const MAX_SIGNATURE: usize = 8192;

/// Signs by a signature scheme of TLS.
pub(super) fn by_scheme(
    engine: &LoggedIn,
    key: &KeyArgument,
    scheme: SchemeArgument,
    data: &Data,
) -> Result<Answer, Failure> {
    let message = file::read(&data.data_file, MAX_SIGN_MESSAGE).map_err(by_its_digest)?;
    let key = engine.find(key)?;
    let signature = engine.call(&Sign { key: key.id, scheme: scheme.0, message: &message })?.bytes;
    answer(data, &signature, json!({ "key": key.id.to_string(), "scheme": scheme.name() }))
}

/// Makes a signature or an authentication code.
pub(super) fn sign(
    engine: &LoggedIn,
    key: &KeyArgument,
    mechanism: Option<SignMechanism>,
    prehashed: bool,
    data: &Data,
) -> Result<Answer, Failure> {
    let content = message(&data.data_file, prehashed)?;
    let key = engine.find(key)?;
    let mechanism = mechanism.unwrap_or_else(|| SignMechanism::best(key.algorithm));
    let sign = SignData { key: key.id, mechanism, prehashed, data: &content };
    let signature = engine.call(&sign)?.bytes;
    answer(data, &signature, json!({ "key": key.id.to_string(), "mechanism": mechanism.name() }))
}

fn answer(data: &Data, signature: &[u8], mut view: serde_json::Value) -> Result<Answer, Failure> {
    let text = BASE64.encode(signature);
    view["signature"] = json!(text);
    let made = CryptoResult { what: "the signature", bytes: signature, text, is_secret: false };
    data.out.write_bytes(&made, view)
}

/// The data to sign: the content of a file, or the digest in it.
fn message(path: &Path, prehashed: bool) -> Result<Vec<u8>, Failure> {
    let content = file::read(path, MAX_CRYPTO_INPUT).map_err(by_its_digest)?;
    Ok(if prehashed { file::from_hexadecimal(content) } else { content })
}

/// Adds to the error for a file that is too long how to sign it by its digest.
fn by_its_digest(failure: Failure) -> Failure {
    match failure {
        Failure::Content { path, problem, advice: None } => {
            let advice = format!(
                "RSA and ECDSA sign its digest: hsm crypto digest --hash sha256 --data-file {} \
                 --out digest, then give --prehashed \
                 --data-file digest and a --mechanism of that hash",
                shell_path(&path)
            );
            Failure::Content { path, problem, advice: Some(advice) }
        }
        other => other,
    }
}

/// Whose signature to verify, and how it was made.
pub(super) struct Verification<'a> {
    pub(super) key: Option<&'a KeyArgument>,
    pub(super) public_key: Option<&'a Path>,
    pub(super) mechanism: Option<SignMechanism>,
    pub(super) prehashed: bool,
}

/// Verifies a signature. If it is wrong, the engine refuses, which has an exit code of its own.
pub(super) fn verify(
    engine: &LoggedIn,
    verification: &Verification<'_>,
    data: &Path,
    signature: &Path,
) -> Result<Answer, Failure> {
    let data = message(data, verification.prehashed)?;
    let signature = file::read_bytes_or_base64(signature, MAX_SIGNATURE)?;
    let found = match verification.key {
        Some(key) => Some(engine.find(key)?),
        None => None,
    };
    let spki = verification.public_key.map(own_key::read_public).transpose()?;
    let (signer, best) = match (&found, &spki) {
        (Some(key), _) => (Signer::Key(key.id), Some(SignMechanism::best(key.algorithm))),
        (None, Some(spki)) => (Signer::PublicKey(spki), None),
        (None, None) => {
            return Err(Failure::Usage(
                "specify the signer's key with --key or --public-key".to_owned(),
            ));
        }
    };
    let Some(mechanism) = verification.mechanism.or(best) else {
        return Err(Failure::Usage("specify the signature mechanism with --mechanism".to_owned()));
    };
    let verify = VerifyData {
        signer,
        mechanism,
        prehashed: verification.prehashed,
        data: &data,
        signature: &signature,
    };
    match &found {
        Some(key) => engine.call_by(key, &verify)?,
        None => engine.call(&verify)?,
    };
    Ok(Answer::new(
        "the signature is valid",
        json!({ "mechanism": mechanism.name(), "valid": true }),
    ))
}
