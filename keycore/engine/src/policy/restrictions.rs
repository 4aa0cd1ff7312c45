//! Enforces [`KeyRestrictions`](keycore_wire::KeyRestrictions): the mechanisms of a key, and the
//! types of keys that it wraps and unwraps.

use keycore_wire::{
    ACME_MECHANISM, AES_KW_PKCS5, CipherMechanism, KeyAlgorithm, KeyId, KeySource, KeyType,
    ML_KEM_MECHANISM, RefusalCode, Request, WrapRecipient,
};

use crate::denial::Denial;
use crate::policy::key_cache::LoadedKey;

/// Checks that the key allows the mechanisms with which the request uses it.
pub(crate) fn check_mechanisms(request: &Request<'_>, key: &LoadedKey) -> Result<(), Denial> {
    if key.restrictions.mechanisms.is_empty() {
        return Ok(());
    }
    match mechanisms(request, key.info.id).iter().find(|name| !key.restrictions.allows(name)) {
        None => Ok(()),
        Some(name) => {
            let allowed = key.restrictions.mechanisms.join(", ");
            let detail = format!("the key does not allow {name}, only {allowed}");
            Err(Denial::new(RefusalCode::MechanismNotOffered, detail))
        }
    }
}

/// Checks that a key to be wrapped or unwrapped has one of the `allowed` types.
pub(crate) fn check_type(allowed: &[KeyType], algorithm: KeyAlgorithm) -> Result<(), Denial> {
    if allowed.is_empty() || allowed.contains(&algorithm.into()) {
        return Ok(());
    }
    let detail = format!("the wrapping key's template does not allow {} keys", algorithm.name());
    Err(Denial::new(RefusalCode::KeyNotSuitable, detail))
}

/// Returns the names of the mechanisms with which a request uses `key`. A key that is only wrapped
/// is not used.
fn mechanisms(request: &Request<'_>, key: KeyId) -> Vec<String> {
    let name = match request {
        Request::TlsSign(sign) => sign.scheme.mechanism().to_string(),
        Request::Sign(sign) => sign.scheme.mechanism().to_string(),
        Request::SignData(sign) => sign.mechanism.to_string(),
        Request::SignInContext(sign) => sign.request.mechanism.to_string(),
        Request::SignExtended(sign) => sign.algorithm.to_string(),
        Request::SignUploaded(sign) => sign.algorithm.to_string(),
        Request::SignAcme(_) => ACME_MECHANISM.to_owned(),
        Request::VerifyData(verify) => verify.mechanism.to_string(),
        Request::VerifyInContext(verify) => verify.request.mechanism.to_string(),
        Request::VerifyExtended(verify) => verify.algorithm.to_string(),
        Request::VerifyUploaded(verify) => verify.algorithm.to_string(),
        Request::Encrypt(encrypt) => encrypt.mechanism.to_string(),
        Request::EncryptInContext(encrypt) => encrypt.request.mechanism.to_string(),
        Request::Decrypt(decrypt) => decrypt.mechanism.to_string(),
        Request::DecryptInContext(decrypt) => decrypt.request.mechanism.to_string(),
        Request::GenerateDataKey(_) => CipherMechanism::AesGcm { aad: &[] }.to_string(),
        Request::ReEncrypt(request) => {
            let uses =
                [(request.from.key, request.from.mechanism), (request.to, request.mechanism)];
            let uses = uses.into_iter().filter(|(id, _)| *id == key);
            return uses.map(|(_, mechanism)| mechanism.to_string()).collect();
        }
        // Only the destination: no mechanism's name allows decryption with a subkey.
        Request::ReEncryptFromSubkey(subkey) if subkey.request.from.key != key => {
            subkey.request.mechanism.to_string()
        }
        Request::DeriveKey(derive) => derive.mechanism.to_string(),
        Request::AgreeSecret(agree) => agree.mechanism.to_string(),
        Request::AgreeExtended(agree) => agree.mechanism.to_string(),
        Request::Encapsulate(_) | Request::Decapsulate(_) => ML_KEM_MECHANISM.to_owned(),
        Request::DecryptOaep(decrypt) => decrypt.oaep.to_string(),
        Request::WrapKey(wrap) if wrap.wrapping == key => wrap.mechanism.to_string(),
        Request::WrapKey(_) => return Vec::new(),
        Request::WrapKeyFor(wrap) => match wrap.recipient {
            WrapRecipient::AesPadded(wrapping) if wrapping == key => AES_KW_PKCS5.to_owned(),
            WrapRecipient::KeyExtended(wrapping, algorithm) if wrapping == key => {
                algorithm.to_string()
            }
            _ => return Vec::new(),
        },
        Request::UnwrapKey(unwrap) => unwrap.mechanism.to_string(),
        Request::CreateKey(create) => match &create.source {
            KeySource::Derive(derive) => derive.mechanism.to_string(),
            KeySource::Unwrap(unwrap) => unwrap.mechanism.to_string(),
            KeySource::DeriveExtended(derive) => derive.mechanism.to_string(),
            KeySource::UnwrapExtended(unwrap) => unwrap.mechanism.to_string(),
            KeySource::Encapsulate(_) => ML_KEM_MECHANISM.to_owned(),
            KeySource::UnwrapPadded(_) => AES_KW_PKCS5.to_owned(),
            _ => request.name().to_owned(),
        },
        // No mechanism has the name of an operation, so an unlisted operation is refused.
        _ => request.name().to_owned(),
    };
    vec![name]
}

#[cfg(test)]
mod tests;
