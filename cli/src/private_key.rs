//! Reads private keys from files, and converts them to unencrypted PKCS#8 for the engine.

use std::path::Path;

use keycore_files::{FileFormat, Kind, PemError, pem_blocks, pem_of_kind, shell_path};
use keycore_wire::{MAX_PKCS8, Secret};
use p256::pkcs8::der::asn1::{AnyRef, ContextSpecific, OctetStringRef};
use p256::pkcs8::der::{Reader, SliceReader, Tag, TagNumber, Tagged};
use p256::pkcs8::spki::AlgorithmIdentifierRef;
use p256::pkcs8::{ObjectIdentifier, PrivateKeyInfoRef, SecretDocument, der};
use zeroize::Zeroizing;

use crate::error::CliError;
use crate::{file, tsig_file};

mod openssh;

pub(crate) use openssh::from_ed25519_seed;

/// The maximum length of a PEM file in bytes, allowing for certificates next to the key.
const MAX_FILE_LEN: usize = 256 * 1024;

/// rsaEncryption (RFC 8017, appendix A.1).
const RSA: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.113549.1.1.1");
/// id-ecPublicKey (RFC 5480, section 2.1.1).
const EC: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.2.840.10045.2.1");

/// Reads the only private key in a file and returns it as PKCS#8.
pub(crate) fn read(path: &Path) -> Result<Secret, CliError> {
    let content = file::read_secret(path, MAX_FILE_LEN)?;
    convert(&content).map_err(|KeyFileError { problem, advice }| CliError::Content {
        path: path.to_owned(),
        problem,
        advice: advice.map(|advice| advice.replace("FILE", &shell_path(path))),
    })
}

/// Converts the only private key in PEM text to PKCS#8.
pub(crate) fn from_pem(text: &[u8]) -> Option<Secret> {
    convert(text).ok()
}

/// The error for an unusable key file.
#[derive(Debug)]
struct KeyFileError {
    problem: String,
    /// `FILE` is a placeholder for the path.
    advice: Option<&'static str>,
}

impl KeyFileError {
    fn new(problem: impl Into<String>, advice: &'static str) -> Self {
        Self { problem: problem.into(), advice: Some(advice) }
    }

    fn damaged() -> Self {
        Self { problem: "the private key in it is damaged".to_owned(), advice: None }
    }
}

impl From<PemError> for KeyFileError {
    fn from(error: PemError) -> Self {
        match error {
            PemError::Foreign { found: FileFormat::Empty, .. } => {
                Self { problem: "it is empty".to_owned(), advice: None }
            }
            PemError::Foreign { found, .. } => Self {
                problem: format!("no private key in PEM, but {found}"),
                advice: found.advice(),
            },
            PemError::NotPem { .. } | PemError::Others { .. } => Self::new(
                error.to_string(),
                "expected a block that begins with -----BEGIN PRIVATE KEY-----, RSA PRIVATE KEY, \
                 EC PRIVATE KEY or OPENSSH PRIVATE KEY",
            ),
            _ => Self { problem: error.to_string(), advice: None },
        }
    }
}

fn convert(content: &[u8]) -> Result<Secret, KeyFileError> {
    let blocks = pem_blocks(content)?;
    let mut keys = blocks.iter().filter(|block| block.kind() == Kind::PrivateKey);
    let Some(key) = keys.next() else {
        return match pem_of_kind(content, Kind::PrivateKey) {
            Err(PemError::Foreign { found: FileFormat::PrivateKey, .. }) => from_der(content),
            Err(_) if !tsig_file::parse(content).is_empty() => Err(KeyFileError::new(
                "no private key, but a TSIG key",
                "import it with hsm key import --form generic-secret",
            )),
            Err(error) => Err(error.into()),
            Ok(_) => Err(KeyFileError::damaged()),
        };
    };
    if keys.next().is_some() {
        return Err(KeyFileError {
            problem: "it holds several private keys".to_owned(),
            advice: None,
        });
    }
    if key.is_encrypted() {
        return Err(encrypted());
    }
    let der = key.der()?;
    if key.label() == "OPENSSH PRIVATE KEY" {
        Ok(openssh::to_pkcs8(&der)?.into())
    } else {
        from_der(&der)
    }
}

/// Parses PKCS#8, PKCS#1 or SEC 1, which differ in the type of their second field (RFC 5958, 8017
/// and 5915).
fn from_der(der: &[u8]) -> Result<Secret, KeyFileError> {
    if der.len() > MAX_PKCS8 {
        return Err(KeyFileError {
            problem: format!("the private key has {} bytes, more than {MAX_PKCS8}", der.len()),
            advice: None,
        });
    }
    if has_explicit_curve(der) {
        return Err(KeyFileError::new(
            "the EC key has explicit curve parameters instead of the curve's name",
            "convert it: openssl ec -param_enc named_curve -in FILE -out key.pem",
        ));
    }
    let damaged = |_| KeyFileError::damaged();
    let pkcs8 = match second_field(der).map_err(damaged)? {
        Tag::Sequence => Zeroizing::new(der.to_vec()),
        Tag::Integer => wrap(RSA, Some(AnyRef::NULL), der).map_err(damaged)?,
        Tag::OctetString => {
            let curve = named_curve(der).map_err(damaged)?.ok_or_else(|| {
                KeyFileError::new(
                    "the EC key does not name its curve",
                    "convert it: openssl pkcs8 -topk8 -nocrypt -in FILE -out key.pem",
                )
            })?;
            wrap(EC, Some(AnyRef::from(&curve)), der).map_err(damaged)?
        }
        _ => return Err(KeyFileError::damaged()),
    };
    Ok(pkcs8.into())
}

fn encrypted() -> KeyFileError {
    KeyFileError::new(
        "the private key is encrypted",
        "decrypt it in memory, not on a disk: openssl pkcs8 -topk8 -nocrypt -in FILE -out \
         /dev/shm/key.pem (umask 077 first), import that, then shred -u /dev/shm/key.pem",
    )
}

fn second_field(der: &[u8]) -> der::Result<Tag> {
    SliceReader::new(der)?.sequence(|reader| {
        let _version: u8 = reader.decode()?;
        let tag = Tag::peek(reader)?;
        let rest = reader.remaining_len();
        reader.read_slice(rest)?;
        Ok(tag)
    })
}

/// Wraps an algorithm-specific key in PKCS#8 (RFC 5958, section 2).
fn wrap(
    algorithm: ObjectIdentifier,
    parameters: Option<AnyRef<'_>>,
    key: &[u8],
) -> der::Result<Zeroizing<Vec<u8>>> {
    let algorithm = AlgorithmIdentifierRef { oid: algorithm, parameters };
    let document =
        SecretDocument::try_from(PrivateKeyInfoRef::new(algorithm, OctetStringRef::new(key)?))
            .map_err(|_| der::ErrorKind::Failed)?;
    Ok(Zeroizing::new(document.as_bytes().to_vec()))
}

/// Whether a key in PKCS#8 or SEC 1 has a `specifiedCurve`, which RFC 5480, section 2.1.1, forbids.
fn has_explicit_curve(der: &[u8]) -> bool {
    let parameters = match PrivateKeyInfoRef::try_from(der) {
        Ok(key) => key.algorithm.parameters.filter(|_| key.algorithm.oid == EC),
        Err(_) => curve_parameters(der).ok().flatten(),
    };
    parameters.is_some_and(|parameters| parameters.tag() == Tag::Sequence)
}

/// Returns the named curve of an ECPrivateKey.
fn named_curve(sec1: &[u8]) -> der::Result<Option<ObjectIdentifier>> {
    curve_parameters(sec1)?.map(AnyRef::decode_as).transpose()
}

/// Returns the parameters of an ECPrivateKey (RFC 5915, section 3).
fn curve_parameters(sec1: &[u8]) -> der::Result<Option<AnyRef<'_>>> {
    SliceReader::new(sec1)?.sequence(|reader| {
        let _version: u8 = reader.decode()?;
        let _scalar: &OctetStringRef = reader.decode()?;
        let curve = ContextSpecific::<AnyRef<'_>>::decode_explicit(reader, TagNumber(0))?;
        // The public key may follow; the engine checks it.
        let rest = reader.remaining_len();
        reader.read_slice(rest)?;
        Ok(curve.map(|field| field.value))
    })
}

#[cfg(test)]
mod tests;
