//! Signatures and encryption: maps CNG paddings to PKCS#11 mechanisms.

use std::borrow::Cow;

use cryptoki_sys::{
    CK_MECHANISM_TYPE, CK_OBJECT_HANDLE, CK_SESSION_HANDLE, CK_ULONG, CKG_MGF1_SHA1,
    CKG_MGF1_SHA256, CKG_MGF1_SHA384, CKG_MGF1_SHA512, CKM_ECDSA, CKM_RSA_PKCS, CKM_RSA_PKCS_OAEP,
    CKM_RSA_PKCS_PSS, CKM_SHA_1, CKM_SHA256, CKM_SHA384, CKM_SHA512, CKR_FUNCTION_FAILED,
};
use hsm_pkcs11_core::{Fault, Mechanism, Output, Parameter, Purpose};
use keycore_wire::der::{
    NULL, OBJECT_IDENTIFIER, OCTET_STRING, SEQUENCE, SHA_1, SHA_256, SHA_384, SHA_512, element,
};
use windows_sys::Win32::Foundation::NTE_PERM;
use zeroize::Zeroizing;

use crate::algorithm::Algorithm;
use crate::error::{Error, Result};
use crate::key_pair::KeyPair;
use crate::module::MODULE;
use crate::token::in_session;

/// The RSA padding that a caller requests, with hashes by their CNG names.
pub(crate) enum Padding {
    /// No flag, or `NCRYPT_NO_PADDING_FLAG`.
    None,
    /// If there is no hash, the input is a DigestInfo.
    Pkcs1 {
        hash: Option<String>,
    },
    Pss {
        hash: String,
        salt: u32,
    },
    Oaep {
        hash: String,
        label: Vec<u8>,
    },
}

struct Hash {
    name: &'static str,
    mechanism: CK_MECHANISM_TYPE,
    mgf: CK_ULONG,
    identifier: &'static [u8],
}

const HASHES: [Hash; 4] = [
    Hash { name: "SHA1", mechanism: CKM_SHA_1, mgf: CKG_MGF1_SHA1, identifier: SHA_1 },
    Hash { name: "SHA256", mechanism: CKM_SHA256, mgf: CKG_MGF1_SHA256, identifier: SHA_256 },
    Hash { name: "SHA384", mechanism: CKM_SHA384, mgf: CKG_MGF1_SHA384, identifier: SHA_384 },
    Hash { name: "SHA512", mechanism: CKM_SHA512, mgf: CKG_MGF1_SHA512, identifier: SHA_512 },
];

impl Hash {
    fn from_name(name: &str) -> Result<&'static Self> {
        HASHES.iter().find(|hash| hash.name.eq_ignore_ascii_case(name)).ok_or_else(|| {
            Error::unsupported(format!("the hash must be SHA256, SHA384 or SHA512, not {name:?}"))
        })
    }

    /// RFC 8017, section 9.2.
    fn digest_info(&self, digest: &[u8]) -> Vec<u8> {
        let identifier = element(OBJECT_IDENTIFIER, &[self.identifier]);
        let algorithm = element(SEQUENCE, &[&identifier, &element(NULL, &[])]);
        element(SEQUENCE, &[&algorithm, &element(OCTET_STRING, &[digest])])
    }
}

impl KeyPair {
    /// `NCryptSignHash`. An ECDSA signature is r and s, each as long as the curve's order.
    pub(crate) fn sign(&self, padding: &Padding, digest: &[u8]) -> Result<Vec<u8>> {
        if let Padding::Pkcs1 { hash: Some(hash) } | Padding::Pss { hash, .. } = padding
            && Hash::from_name(hash)?.mechanism == CKM_SHA_1
        {
            let reason =
                "SHA1 signatures are not supported: configure the application to use SHA256";
            return Err(Error::unsupported(reason));
        }
        let (mechanism, data) = self.signature_scheme(padding, digest)?;
        in_session(|session| process(session, Purpose::Sign, &mechanism, self.private, &data))
    }

    /// `NCryptVerifySignature`.
    pub(crate) fn verify(&self, padding: &Padding, digest: &[u8], signature: &[u8]) -> Result<()> {
        let (mechanism, data) = self.signature_scheme(padding, digest)?;
        self.with_public_key(|session, public| {
            MODULE.begin(session, Purpose::Verify, &mechanism, Some(public))?;
            MODULE.verify(session, Some(&data), signature)
        })
    }

    /// `NCryptEncrypt`.
    pub(crate) fn encrypt(&self, padding: &Padding, plaintext: &[u8]) -> Result<Vec<u8>> {
        let mechanism = self.cipher(padding)?;
        self.with_public_key(|session, public| {
            process(session, Purpose::Encrypt, &mechanism, public, plaintext)
        })
    }

    /// `NCryptDecrypt`.
    pub(crate) fn decrypt(
        &self,
        padding: &Padding,
        ciphertext: &[u8],
    ) -> Result<Zeroizing<Vec<u8>>> {
        let mechanism = self.cipher(padding)?;
        in_session(|session| {
            process(session, Purpose::Decrypt, &mechanism, self.private, ciphertext)
        })
        .map(Zeroizing::new)
    }

    /// Returns the mechanism and its input.
    fn signature_scheme<'a>(
        &self,
        padding: &Padding,
        digest: &'a [u8],
    ) -> Result<(Mechanism, Cow<'a, [u8]>)> {
        let (kind, parameter, data) = match (self.algorithm, padding) {
            (Algorithm::Ecdsa(_), _) => (CKM_ECDSA, Parameter::None, digest.into()),
            (_, Padding::Pkcs1 { hash: None }) => (CKM_RSA_PKCS, Parameter::None, digest.into()),
            (_, Padding::Pkcs1 { hash: Some(hash) }) => {
                (CKM_RSA_PKCS, Parameter::None, Hash::from_name(hash)?.digest_info(digest).into())
            }
            (_, Padding::Pss { hash, salt }) => {
                let Hash { mechanism: hash, mgf, .. } = *Hash::from_name(hash)?;
                let parameter = Parameter::Pss { hash, mask: mgf, salt: *salt as CK_ULONG };
                (CKM_RSA_PKCS_PSS, parameter, digest.into())
            }
            (_, Padding::None | Padding::Oaep { .. }) => {
                return Err(Error::parameter(
                    "RSA signing requires BCRYPT_PAD_PKCS1 or BCRYPT_PAD_PSS",
                ));
            }
        };
        Ok((Mechanism { kind, parameter }, data))
    }

    fn cipher(&self, padding: &Padding) -> Result<Mechanism> {
        if !self.decrypts {
            let reason = format!("the key {:?} lacks the attribute decrypt", self.name);
            return Err(Error::new(NTE_PERM, reason));
        }
        match padding {
            Padding::Pkcs1 { .. } => {
                Ok(Mechanism { kind: CKM_RSA_PKCS, parameter: Parameter::None })
            }
            Padding::Oaep { hash, label } => {
                let Hash { mechanism: hash, mgf, .. } = *Hash::from_name(hash)?;
                let parameter = Parameter::Oaep { hash, mask: mgf, label: label.clone() };
                Ok(Mechanism { kind: CKM_RSA_PKCS_OAEP, parameter })
            }
            Padding::None | Padding::Pss { .. } => {
                Err(Error::unsupported("RSA encryption requires OAEP or PKCS1 padding"))
            }
        }
    }
}

fn process(
    session: CK_SESSION_HANDLE,
    purpose: Purpose,
    mechanism: &Mechanism,
    key: CK_OBJECT_HANDLE,
    data: &[u8],
) -> hsm_pkcs11_core::Result<Vec<u8>> {
    MODULE.begin(session, purpose, mechanism, Some(key))?;
    match MODULE.process(session, purpose, data, Some(usize::MAX))? {
        Output::Bytes(bytes) => Ok(bytes),
        Output::Needs(_) => Err(Fault::new(CKR_FUNCTION_FAILED, "the output buffer is too small")),
    }
}
