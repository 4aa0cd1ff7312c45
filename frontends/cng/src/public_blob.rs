//! Encodes public keys as `BCRYPT_RSAKEY_BLOB` and `BCRYPT_ECCKEY_BLOB`.

use keycore_wire::der::{INTEGER, NotDer, PublicKeyInfo, Reader, SEQUENCE};
use windows_sys::Win32::Foundation::{NTE_BAD_PUBLIC_KEY, NTE_BAD_TYPE};
use windows_sys::Win32::Security::Cryptography::BCRYPT_RSAPUBLIC_MAGIC;

use crate::algorithm::Algorithm;
use crate::error::{Error, Result};
use crate::key_pair::KeyPair;
use crate::properties::numbers;

impl KeyPair {
    /// `NCryptExportKey`.
    pub(crate) fn export(&self, blob: &str) -> Result<Vec<u8>> {
        let written = match (blob, self.algorithm) {
            ("PUBLICBLOB" | "RSAPUBLICBLOB", Algorithm::Rsa { bits }) => rsa(&self.spki, bits),
            ("PUBLICBLOB" | "ECCPUBLICBLOB", Algorithm::Ecdsa(curve)) => {
                ecc(&self.spki, curve.magic)
            }
            ("RSAPUBLICBLOB" | "ECCPUBLICBLOB", algorithm) => {
                let reason = format!("an {} key can't be exported as {blob}", algorithm.name());
                return Err(Error::new(NTE_BAD_TYPE, reason));
            }
            _ => {
                let reason =
                    format!("only the public key can be exported, as PUBLICBLOB, not {blob:?}");
                return Err(Error::unsupported(reason));
            }
        };
        written.map_err(|NotDer| Error::new(NTE_BAD_PUBLIC_KEY, "the public key can't be read"))
    }
}

/// Encodes the header, followed by the big-endian exponent and modulus.
fn rsa(spki: &[u8], bits: u32) -> core::result::Result<Vec<u8>, NotDer> {
    let mut key = Reader::new(Reader::new(PublicKeyInfo::read(spki)?.bits).take(SEQUENCE)?);
    let mut number = || key.take(INTEGER).map(|bytes| bytes.strip_prefix(&[0]).unwrap_or(bytes));
    let modulus = number()?;
    let exponent = number()?;
    let header = [BCRYPT_RSAPUBLIC_MAGIC, bits, exponent.len() as u32, modulus.len() as u32, 0, 0];
    Ok([&numbers(&header), exponent, modulus].concat())
}

/// Encodes the header, followed by x and y.
fn ecc(spki: &[u8], magic: u32) -> core::result::Result<Vec<u8>, NotDer> {
    let point = PublicKeyInfo::read(spki)?.bits.strip_prefix(&[4]).ok_or(NotDer)?;
    Ok([&numbers(&[magic, point.len() as u32 / 2]), point].concat())
}
