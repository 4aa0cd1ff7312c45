//! `hsm crypto derive`: derives a key from another one.

use std::path::{Path, PathBuf};

use clap::{Args, ValueEnum};
use data_encoding::BASE64;
use keycore_wire::{
    CIPHERTEXT_ATTRIBUTE, DeriveAlgorithm, DeriveExtended, DeriveKey, DeriveMechanism,
    EncapsulateKey, Hash, KeyAlgorithm, KeySource, MAX_GENERIC_SECRET,
};

use super::encapsulation::{self, CiphertextFile, Recipient};
use crate::connection::UserClient;
use crate::error::CliError;
use crate::idempotency::idempotency_key;
use crate::key::{NewKey, describe_new_key};
use crate::key_argument::KeyArgument;
use crate::output::Output;
use crate::{file, signer};

/// The maximum length of the salt and of the info parameter, in bytes.
const MAX_INFO_LEN: usize = 16 * 1024;

/// Options of a derivation.
#[derive(Debug, Args)]
pub(crate) struct Derivation {
    /// Label, id or hash of the public key of the key to derive from; its usage must be derive, or
    /// encrypt for ML-KEM
    #[arg(long, required_unless_present = "peer_key")]
    key: Option<KeyArgument>,
    /// Mechanism of the derivation
    #[arg(long, value_enum)]
    mechanism: Kdf,
    /// Hash of the key derivation function
    #[arg(long, default_value = "sha256")]
    hash: Hash,
    /// PEM file with the peer's public key (ecdh, ecdh-x963; encapsulate, instead of --key)
    #[arg(
        long,
        value_name = "FILE",
        required_if_eq_any = [("mechanism", "ecdh"), ("mechanism", "ecdh-x963")]
    )]
    peer_key: Option<PathBuf>,
    /// File with the info parameter (ecdh-x963, hkdf) or the fixed input (counter)
    #[arg(long, value_name = "FILE")]
    info_file: Option<PathBuf>,
    /// File with the salt (hkdf)
    #[arg(long, value_name = "FILE")]
    salt_file: Option<PathBuf>,
    /// New file for the ciphertext (encapsulate)
    #[arg(long, value_name = "FILE", required_if_eq("mechanism", "encapsulate"))]
    ciphertext_out: Option<PathBuf>,
    /// File with the ciphertext, as bytes or Base64 (decapsulate)
    #[arg(long, value_name = "FILE", required_if_eq("mechanism", "decapsulate"))]
    ciphertext_file: Option<PathBuf>,
    /// Type of the new key
    #[arg(long, default_value = "aes", value_enum)]
    key_type: KeyType,
    /// Length of the new key in bytes: 16, 24 or 32 for AES, 14 or more for a generic secret
    #[arg(
        long,
        default_value_t = 32,
        value_parser = clap::value_parser!(u16).range(14..=i64::from(MAX_GENERIC_SECRET))
    )]
    key_length_bytes: u16,
    #[command(flatten)]
    new: NewKey,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Kdf {
    /// ECDH; the key is the beginning of the shared secret
    Ecdh,
    /// ECDH and the KDF of ANSI X9.63
    EcdhX963,
    /// The KDF of SP 800-108 in counter mode, with HMAC
    Counter,
    /// HKDF (RFC 5869)
    Hkdf,
    /// ML-KEM encapsulation; the key is the beginning of the shared secret
    Encapsulate,
    /// ML-KEM decapsulation; the key is the beginning of the shared secret
    Decapsulate,
}

impl Kdf {
    /// Returns `None` for ML-KEM, which `DeriveKey` lacks.
    fn mechanism<'a>(
        self,
        hash: Hash,
        peer: &'a [u8],
        info: &'a [u8],
        salt: &'a [u8],
    ) -> Option<DeriveMechanism<'a>> {
        match self {
            Self::Ecdh => Some(DeriveMechanism::Ecdh { peer }),
            Self::EcdhX963 => Some(DeriveMechanism::EcdhX963 { peer, hash, info }),
            Self::Counter => Some(DeriveMechanism::CounterKdf { hash, fixed_input: info }),
            Self::Hkdf => Some(DeriveMechanism::Hkdf { hash, salt, info }),
            Self::Encapsulate | Self::Decapsulate => None,
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum KeyType {
    Aes,
    GenericSecret,
}

impl Derivation {
    pub(super) fn run(&self, engine: &UserClient) -> Result<Output, CliError> {
        let has_kdf_input = self.info_file.is_some() || self.salt_file.is_some();
        match (self.mechanism, &self.ciphertext_out, &self.ciphertext_file) {
            (Kdf::Encapsulate | Kdf::Decapsulate, ..) if has_kdf_input => {
                Err(usage("ML-KEM uses neither --info-file nor --salt-file"))
            }
            (Kdf::Encapsulate, Some(out), None) => self.encapsulate(engine, out),
            (Kdf::Decapsulate, None, Some(file)) => self.decapsulate(engine, file),
            (_, None, None) => self.derive(engine),
            _ => Err(wrong_ciphertext_option()),
        }
    }

    fn encapsulate(&self, engine: &UserClient, out: &Path) -> Result<Output, CliError> {
        let file = CiphertextFile::new(out)?;
        let recipient = Recipient::find(engine, self.key.as_ref(), self.peer_key.as_deref())?;
        let request = EncapsulateKey {
            idempotency_key: idempotency_key()?,
            recipient: recipient.as_request(),
            algorithm: self.algorithm()?,
            template: self.new.template(),
        };
        let created = self.new.create_with_details(engine, KeySource::Encapsulate(request))?;
        let ciphertext = created.public.attribute(CIPHERTEXT_ATTRIBUTE).unwrap_or_default();
        let text = BASE64.encode(ciphertext);
        let output = describe_new_key(&created.key.info).with("ciphertext", text.clone().into());
        // The key exists by now, and is useless without its ciphertext.
        Ok(match file.save(ciphertext) {
            Ok(()) => output,
            Err(failure) => output
                .note(format!("hsm: {failure}; this is the ciphertext:\n{text}"))
                .partly_failed(),
        })
    }

    fn decapsulate(&self, engine: &UserClient, file: &Path) -> Result<Output, CliError> {
        let ciphertext = &encapsulation::read_ciphertext(file)?;
        let key = engine.find(self.key()?)?;
        let request = DeriveExtended {
            idempotency_key: idempotency_key()?,
            key: key.id,
            mechanism: DeriveAlgorithm::MlKem { ciphertext },
            algorithm: self.algorithm()?,
            template: self.new.template(),
        };
        let created = self.new.create(engine, KeySource::DeriveExtended(request))?;
        Ok(encapsulation::with_rotation_note(describe_new_key(&created), &key))
    }

    fn derive(&self, engine: &UserClient) -> Result<Output, CliError> {
        let read = |path: &Option<PathBuf>| {
            path.as_deref().map_or(Ok(Vec::new()), |path| file::read(path, MAX_INFO_LEN))
        };
        let info = read(&self.info_file)?;
        let salt = read(&self.salt_file)?;
        let peer =
            self.peer_key.as_deref().map(signer::read_public).transpose()?.unwrap_or_default();
        let mechanism = self.mechanism.mechanism(self.hash, &peer, &info, &salt);
        let mechanism = mechanism.ok_or_else(wrong_ciphertext_option)?;
        let key = engine.find(self.key()?)?.id;
        let request = DeriveKey {
            idempotency_key: idempotency_key()?,
            key,
            mechanism,
            algorithm: self.algorithm()?,
            template: self.new.template(),
        };
        Ok(describe_new_key(&self.new.create(engine, KeySource::Derive(request))?))
    }

    fn key(&self) -> Result<&KeyArgument, CliError> {
        self.key.as_ref().ok_or_else(|| usage("this mechanism requires --key"))
    }

    fn algorithm(&self) -> Result<KeyAlgorithm, CliError> {
        match (self.key_type, self.key_length_bytes) {
            (KeyType::GenericSecret, length) => Ok(KeyAlgorithm::GenericSecret(length)),
            (KeyType::Aes, 16) => Ok(KeyAlgorithm::Aes128),
            (KeyType::Aes, 24) => Ok(KeyAlgorithm::Aes192),
            (KeyType::Aes, 32) => Ok(KeyAlgorithm::Aes256),
            (KeyType::Aes, other) => {
                Err(CliError::Usage(format!("an AES key has 16, 24 or 32 bytes, not {other}")))
            }
        }
    }
}

fn wrong_ciphertext_option() -> CliError {
    usage(
        "--ciphertext-out belongs to --mechanism encapsulate, and --ciphertext-file to decapsulate",
    )
}

fn usage(problem: &str) -> CliError {
    CliError::Usage(problem.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_derivation_has_an_argument() {
        let hashes = Hash::ALL.into_iter();
        let offered: Vec<_> = hashes
            .flat_map(|hash| Kdf::value_variants().iter().map(move |kdf| (hash, kdf)))
            .filter_map(|(hash, kdf)| kdf.mechanism(hash, &[], &[], &[]))
            .collect();
        assert!(DeriveMechanism::all().all(|mechanism| offered.contains(&mechanism)));
    }
}
