//! Creates and verifies signatures and MACs.

use std::path::Path;

use data_encoding::BASE64;
use keycore_files::shell_path;
use keycore_wire::{
    MAX_CRYPTO_INPUT, MAX_SIGN_MESSAGE, Sign, SignData, SignMechanism, Signer, VerifyData,
};
use serde_json::json;

use super::Data;
use crate::connection::UserClient;
use crate::error::CliError;
use crate::file::{self, CryptoResult};
use crate::key_argument::{KeyArgument, SchemeArgument};
use crate::output::Output;
use crate::signer;

/// The maximum length of a signature in bytes. ML-DSA-87 needs 4,627.
const MAX_SIGNATURE_LEN: usize = 8192;

/// Signs with a TLS signature scheme.
pub(super) fn sign_with_scheme(
    engine: &UserClient,
    key: &KeyArgument,
    scheme: SchemeArgument,
    data: &Data,
) -> Result<Output, CliError> {
    let message = file::read(&data.data_file, MAX_SIGN_MESSAGE).map_err(suggest_prehashing)?;
    let key = engine.find(key)?;
    let signature = engine.call(&Sign { key: key.id, scheme: scheme.0, message: &message })?.bytes;
    write_signature(data, &signature, json!({ "key": key.id.to_string(), "scheme": scheme.name() }))
}

/// Creates a signature or a MAC.
pub(super) fn sign(
    engine: &UserClient,
    key: &KeyArgument,
    mechanism: Option<SignMechanism>,
    prehashed: bool,
    data: &Data,
) -> Result<Output, CliError> {
    let content = message(&data.data_file, prehashed)?;
    let key = engine.find(key)?;
    let mechanism = mechanism.unwrap_or_else(|| SignMechanism::best(key.algorithm));
    let sign = SignData { key: key.id, mechanism, prehashed, data: &content };
    let signature = engine.call(&sign)?.bytes;
    write_signature(
        data,
        &signature,
        json!({ "key": key.id.to_string(), "mechanism": mechanism.name() }),
    )
}

fn write_signature(
    data: &Data,
    signature: &[u8],
    mut json_value: serde_json::Value,
) -> Result<Output, CliError> {
    let text = BASE64.encode(signature);
    json_value["signature"] = json!(text);
    let result =
        CryptoResult { description: "the signature", bytes: signature, text, is_secret: false };
    data.out.write_bytes(&result, json_value)
}

/// Reads the message to sign, or its digest.
fn message(path: &Path, prehashed: bool) -> Result<Vec<u8>, CliError> {
    let content = file::read(path, MAX_CRYPTO_INPUT).map_err(suggest_prehashing)?;
    Ok(if prehashed { file::from_hexadecimal(content) } else { content })
}

/// Adds advice on signing a digest to the error for a file that is too long.
fn suggest_prehashing(failure: CliError) -> CliError {
    match failure {
        CliError::Content { path, problem, advice: None } => {
            let advice = format!(
                "RSA and ECDSA sign its digest: hsm crypto digest --hash sha256 --data-file {} \
                 --out digest, then give --prehashed \
                 --data-file digest and a --mechanism of that hash",
                shell_path(&path)
            );
            CliError::Content { path, problem, advice: Some(advice) }
        }
        other => other,
    }
}

/// The key and mechanism for verifying a signature.
pub(super) struct Verification<'a> {
    pub(super) key: Option<&'a KeyArgument>,
    pub(super) public_key: Option<&'a Path>,
    pub(super) mechanism: Option<SignMechanism>,
    pub(super) prehashed: bool,
}

/// Verifies a signature. An invalid one is reported as a refusal by the engine.
pub(super) fn verify(
    engine: &UserClient,
    verification: &Verification<'_>,
    data: &Path,
    signature: &Path,
) -> Result<Output, CliError> {
    let data = message(data, verification.prehashed)?;
    let signature = file::read_bytes_or_base64(signature, MAX_SIGNATURE_LEN)?;
    let key_info = match verification.key {
        Some(key) => Some(engine.find(key)?),
        None => None,
    };
    let spki = verification.public_key.map(signer::read_public).transpose()?;
    let (signer, best) = match (&key_info, &spki) {
        (Some(key), _) => (Signer::Key(key.id), Some(SignMechanism::best(key.algorithm))),
        (None, Some(spki)) => (Signer::PublicKey(spki), None),
        (None, None) => {
            return Err(CliError::Usage(
                "specify the signer's key with --key or --public-key".to_owned(),
            ));
        }
    };
    let Some(mechanism) = verification.mechanism.or(best) else {
        return Err(CliError::Usage("specify the signature mechanism with --mechanism".to_owned()));
    };
    let verify = VerifyData {
        signer,
        mechanism,
        prehashed: verification.prehashed,
        data: &data,
        signature: &signature,
    };
    match &key_info {
        Some(key) => engine.call_with_key(key, &verify)?,
        None => engine.call(&verify)?,
    };
    Ok(Output::new(
        "the signature is valid",
        json!({ "mechanism": mechanism.name(), "valid": true }),
    ))
}
