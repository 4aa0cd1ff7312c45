//! Signs certificates, requests and revocation lists, also with a key that needs approvals.
//!
//! An approval is valid for exact bytes, which contain a random serial number and the time. So a
//! command first tries to build its result with the values in each of the session's proposals.

use std::cell::Cell;

use aws_lc_rs::digest::{SHA256, SHA384, SHA512, digest};
use data_encoding::HEXLOWER;
use hsm_certs::{Days, RemoteKey, RemoteSigner, Validity};
use keycore_client::Error;
use keycore_wire::{
    EcdsaEncoding, HashAlgorithm, KeyId, MAX_SIGN_MESSAGE, PublicKey, QuorumListOwn, QuorumToken,
    Refusal, RefusalCode, Sign, SignAlgorithm, SignData, SignUploaded, SignatureScheme,
};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use crate::connection::UserClient;
use crate::error::CliError;
use crate::key_argument::KeyArgument;

/// Calls `build` with the key and the time of issue. It must sign once, something that expires
/// `days` after that time, and may be called several times.
pub(super) fn sign<T>(
    engine: &UserClient,
    key: &KeyArgument,
    days: Option<Days>,
    build: &dyn Fn(&RemoteKey<'_>, OffsetDateTime) -> Result<T, CliError>,
) -> Result<T, CliError> {
    let public = engine.select(key, |key| PublicKey { key })?;
    let now = OffsetDateTime::now_utc().truncate_to_second();
    if let Some(days) = days.filter(|_| public.info.quorum_usage > 1) {
        let lifetime = Validity::starting(now, days).not_after() - now;
        for token in &engine.call(&QuorumListOwn)?.tokens {
            let end =
                field(token, "not-after").and_then(|it| OffsetDateTime::parse(it, &Rfc3339).ok());
            let start = end.and_then(|end| end.checked_sub(lifetime));
            let Some(start) = start.filter(|start| is_time_of_issue(token, *start)) else {
                continue;
            };
            let signer = Signer { proposal: Some(token), ..Signer::new(engine) };
            let serial = field(token, "serial").and_then(|it| HEXLOWER.decode(it.as_bytes()).ok());
            let key =
                RemoteKey::new(public.clone(), &signer)?.with_serial(&serial.unwrap_or_default());
            let result = build(&key, start);
            if signer.was_used.get() {
                return signer.failure.take().map_or(result, Err);
            }
        }
    }
    let signer = Signer::new(engine);
    let result = build(&RemoteKey::new(public, &signer)?, now);
    signer.failure.take().map_or(result, Err)
}

/// Whether `time` is at most the usual hour after the start of the proposed validity. A start that
/// was limited to the CA's would otherwise match any longer lifetime.
fn is_time_of_issue(token: &QuorumToken, time: OffsetDateTime) -> bool {
    let start = field(token, "not-before").and_then(|it| OffsetDateTime::parse(it, &Rfc3339).ok());
    start.is_some_and(|start| (time - start).abs() <= time::Duration::HOUR)
}

/// Returns a line of the text that approvers sign.
fn field<'a>(token: &'a QuorumToken, name: &str) -> Option<&'a str> {
    token.text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "))
}

/// Signs through [`UserClient::call`].
struct Signer<'a> {
    engine: &'a UserClient,
    /// If set, only the message of this proposal is signed.
    proposal: Option<&'a QuorumToken>,
    /// Whether a request was sent.
    was_used: Cell<bool>,
    /// The request's error, because the trait's error type can't carry a token.
    failure: Cell<Option<CliError>>,
}

impl<'a> Signer<'a> {
    fn new(engine: &'a UserClient) -> Self {
        Self { engine, proposal: None, was_used: Cell::new(false), failure: Cell::new(None) }
    }

    fn send(
        &self,
        key: KeyId,
        scheme: SignatureScheme,
        message: &[u8],
    ) -> Result<Vec<u8>, CliError> {
        let ecdsa = |hash| SignAlgorithm::Ecdsa(hash, EcdsaEncoding::Der);
        let (algorithm, hash) = match scheme {
            SignatureScheme::RsaPkcs1Sha256 => {
                (SignAlgorithm::RsaPkcs1(HashAlgorithm::Sha256), Some(&SHA256))
            }
            SignatureScheme::EcdsaP256Sha256 => (ecdsa(HashAlgorithm::Sha256), Some(&SHA256)),
            SignatureScheme::EcdsaP384Sha384 => (ecdsa(HashAlgorithm::Sha384), Some(&SHA384)),
            SignatureScheme::EcdsaP521Sha512 => (ecdsa(HashAlgorithm::Sha512), Some(&SHA512)),
            SignatureScheme::Ed25519 => (SignAlgorithm::Ed25519, None),
            // `RemoteKey` uses no other schemes.
            _ => (SignAlgorithm::MlDsa, None),
        };
        // A long revocation list is hashed here, unless approvers have to see it.
        let signed = match hash.filter(|_| !self.engine.proposes && self.proposal.is_none()) {
            _ if message.len() <= MAX_SIGN_MESSAGE => {
                self.engine.call(&Sign { key, scheme, message })
            }
            Some(hash) => {
                let data = digest(hash, message);
                let mechanism = scheme.mechanism();
                self.engine.call(&SignData { key, mechanism, prehashed: true, data: data.as_ref() })
            }
            None => {
                self.engine.upload(message)?;
                let mut sha256 = [0; 32];
                sha256.copy_from_slice(digest(&SHA256, message).as_ref());
                self.engine.call(&SignUploaded { key, algorithm, sha256 })
            }
        };
        match signed {
            Err(CliError::Proposed(token)) if field(&token, "signs").is_none() => {
                Err(CliError::NotPerformed {
                    problem: "this engine can't show approvers what would be signed",
                    advice: Some(
                        "don't approve the token that it lists. Upgrade the engines, unless this \
                         is a revocation list of more than 4 MiB, which no engine shows",
                    ),
                })
            }
            signed => Ok(signed?.bytes),
        }
    }
}

impl RemoteSigner for Signer<'_> {
    fn sign(&self, key: KeyId, scheme: SignatureScheme, message: &[u8]) -> Result<Vec<u8>, Error> {
        let unsigned = || Error::Refused(Refusal::new(RefusalCode::QuorumRequired, "not signed"));
        let hash = HEXLOWER.encode(digest(&SHA256, message).as_ref());
        if self.proposal.is_some_and(|token| field(token, "message-sha256") != Some(&hash)) {
            return Err(unsigned());
        }
        self.was_used.set(true);
        self.send(key, scheme, message).map_err(|failure| {
            self.failure.set(Some(failure));
            unsigned()
        })
    }
}

/// Loads a key that is only inspected. [`sign`] provides keys that can sign.
pub(super) fn load_key(
    engine: &UserClient,
    key: &KeyArgument,
) -> Result<RemoteKey<'static>, CliError> {
    Ok(RemoteKey::new(engine.select(key, |key| PublicKey { key })?, &NoSigner)?)
}

struct NoSigner;

impl RemoteSigner for NoSigner {
    fn sign(&self, _: KeyId, _: SignatureScheme, _: &[u8]) -> Result<Vec<u8>, Error> {
        Err(Error::Refused(Refusal::new(RefusalCode::Internal, "the key was not loaded to sign")))
    }
}
