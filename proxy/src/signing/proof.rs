use std::sync::Arc;

use aws_lc_rs::rand;
use keycore_wire::{RefusalCode, SignatureScheme};
use rustls::crypto::{WebPkiSupportedAlgorithms, aws_lc_rs as provider};
use rustls::pki_types::SubjectPublicKeyInfoDer;
use webpki::RawPublicKeyEntity;

use crate::signing::engine_keys::NOT_FOR_ALL;

/// The side of a connection for whose handshakes a key signs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// A site of the proxy.
    Server,
    /// The proxy as a client of upstream servers.
    Client,
}

/// Why a certificate's key could not be proven.
#[derive(Debug, Clone, thiserror::Error)]
#[non_exhaustive]
pub enum ProofError {
    /// The engines don't have the key.
    #[error(
        "the engines have no key of this user for the certificate: see `hsm key list` as that \
         user, reissue the certificate for an existing key, or import the key with `hsm key \
         import`"
    )]
    NoKey,
    /// The key is there, but it is for something else.
    #[error(
        "the certificate's key in the engines is not of usage {0}, and its usage can't be \
         changed: generate one (`hsm key generate-asymmetric-pair ec --usage {0} …`) and a \
         certificate for it (`hsm cert csr`); if it was imported, delete it and import it again \
         with --usage {0}"
    )]
    WrongUsage(&'static str),
    /// The key may not sign handshakes, or not by itself.
    #[error("the engines do not sign with the certificate's key: {0}")]
    Refused(Arc<str>),
    /// The signature that came back is not by this key.
    #[error("the engine's signature does not verify with the certificate: {0}")]
    WrongSignature(Arc<str>),
    /// No engine could be asked, which says nothing about the key.
    #[error("no engine signed with the certificate's key: {0}")]
    NobodyAsked(Arc<str>),
}

impl End {
    /// Returns the usage that its keys have in the engines.
    fn usage(self) -> &'static str {
        match self {
            Self::Server => "tls-server",
            Self::Client => "tls-client",
        }
    }
}

impl ProofError {
    /// Returns why a handshake of this end was not signed.
    pub(crate) fn of(end: End, error: &keycore_client::Error) -> Self {
        use RefusalCode::{
            KeyDisabled, KeyExhausted, KeyNotSuitable, KeyPendingDeletion, MechanismNotOffered,
            NotATlsHandshake, NotFound, PermissionDenied, QuorumRequired,
        };
        let keycore_client::Error::Refused(refusal) = error else {
            let advice = advice(error).map_or_else(String::new, |advice| format!(": {advice}"));
            return Self::NobodyAsked(format!("{error}{advice}").into());
        };
        match refusal.code {
            NotFound => Self::NoKey,
            // The message is a handshake and the scheme is the key's, so it can only be the usage.
            KeyNotSuitable | NotATlsHandshake => Self::WrongUsage(end.usage()),
            KeyDisabled | KeyPendingDeletion | KeyExhausted | MechanismNotOffered
            | PermissionDenied | QuorumRequired => Self::Refused(refusal.to_string().into()),
            _ => Self::NobodyAsked(error.to_string().into()),
        }
    }

    /// Whether the key is the reason. Then it signs nothing until somebody changes it. Otherwise no
    /// engine could be asked.
    pub fn is_about_the_key(&self) -> bool {
        !matches!(self, Self::NobodyAsked(_))
    }
}

/// Returns what to do when no engine was asked. If a socket is missing, the error has its own
/// advice.
fn advice(error: &keycore_client::Error) -> Option<&'static str> {
    match error {
        keycore_client::Error::Login(refusal) => Some(match refusal.code {
            RefusalCode::BadCredentials => {
                "see `user` and `password-file` in [hsm]; a user without a password needs the uid \
                 of \
                 the proxy's user (`hsm user set-peer-uid`)"
            }
            RefusalCode::AccountLocked => {
                "correct `password-file` in [hsm] as well, or it is locked again"
            }
            RefusalCode::LoginThrottled => "too many logins failed: wait a minute",
            _ => return None,
        }),
        keycore_client::Error::NoEngine { engines } => {
            let failed =
                engines.iter().find(|engine| engine.reason.starts_with("can't connect"))?;
            Some(if failed.reason.contains("Permission denied") {
                NOT_FOR_ALL
            } else {
                "is hsm-engine running, and `engines` in [hsm] right?"
            })
        }
        _ => None,
    }
}

/// Returns the content of a TLS 1.3 CertificateVerify (RFC 8446, section 4.4.3) over a random
/// transcript.
///
/// # Errors
///
/// [`ProofError::NobodyAsked`] if the system gives no random bytes.
pub(crate) fn certificate_verify(end: End) -> Result<Vec<u8>, ProofError> {
    let mut transcript_hash = [0; 32];
    rand::fill(&mut transcript_hash)
        .map_err(|_| ProofError::NobodyAsked("the system random number generator failed".into()))?;
    let mut message = vec![b' '; 64];
    message.extend_from_slice(match end {
        End::Server => b"TLS 1.3, server CertificateVerify\0",
        End::Client => b"TLS 1.3, client CertificateVerify\0",
    });
    message.extend_from_slice(&transcript_hash);
    Ok(message)
}

/// Verifies that a signature is by this public key.
///
/// # Errors
///
/// [`ProofError::WrongSignature`].
pub(crate) fn verify(
    spki: &SubjectPublicKeyInfoDer<'_>,
    scheme: SignatureScheme,
    message: &[u8],
    signature: &[u8],
) -> Result<(), ProofError> {
    let scheme = rustls::SignatureScheme::from(scheme.code());
    let algorithms = provider::default_provider().signature_verification_algorithms;
    verify_by_key(spki, scheme, message, signature, &algorithms)
        .map_err(|error| ProofError::WrongSignature(error.to_string().into()))
}

/// Verifies a signature by a public key without a certificate.
///
/// # Errors
///
/// Those of webpki.
pub(crate) fn verify_by_key(
    spki: &SubjectPublicKeyInfoDer<'_>,
    scheme: rustls::SignatureScheme,
    message: &[u8],
    signature: &[u8],
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<(), webpki::Error> {
    let key = RawPublicKeyEntity::try_from(spki)?;
    let of_scheme = algorithms.mapping.iter().filter(|(known, _)| *known == scheme);
    let mut outcome = Err(webpki::Error::InvalidSignatureForPublicKey);
    for &algorithm in of_scheme.flat_map(|(_, all)| *all) {
        outcome = key.verify_signature(algorithm, message, signature);
        if outcome.is_ok() {
            break;
        }
    }
    outcome
}

#[cfg(test)]
mod tests {
    use keycore_client::{EngineFailure, Error};
    use keycore_wire::Refusal;

    use super::*;

    #[test]
    fn who_could_not_ask_an_engine_is_told_what_to_do() {
        let told = |error: &Error| ProofError::of(End::Server, error).to_string();
        let login = |code| told(&Error::Login(Refusal::new(code, "no")));
        assert!(login(RefusalCode::BadCredentials).contains("`password-file` in [hsm]"));
        assert!(login(RefusalCode::AccountLocked).contains("correct `password-file`"));
        let unreachable = |reason: &str| {
            let endpoint = std::path::Path::new("/engine-0.sock").into();
            told(&Error::NoEngine {
                engines: vec![EngineFailure { endpoint, reason: reason.to_owned() }],
            })
        };
        assert!(unreachable("can't connect: No such file").contains("is hsm-engine running"));
        assert!(unreachable("can't connect: Permission denied").contains("socket-access"));
    }
}
