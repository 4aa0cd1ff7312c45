//! Converts key derivation and key wrapping mechanisms to those of the engine.

use cryptoki_sys::{
    CK_ULONG, CKD_NULL, CKD_SHA1_KDF, CKD_SHA1_KDF_SP800, CKD_SHA3_224_KDF, CKD_SHA3_224_KDF_SP800,
    CKD_SHA3_256_KDF, CKD_SHA3_256_KDF_SP800, CKD_SHA3_384_KDF, CKD_SHA3_384_KDF_SP800,
    CKD_SHA3_512_KDF, CKD_SHA3_512_KDF_SP800, CKD_SHA224_KDF, CKD_SHA224_KDF_SP800, CKD_SHA256_KDF,
    CKD_SHA256_KDF_SP800, CKD_SHA384_KDF, CKD_SHA384_KDF_SP800, CKD_SHA512_KDF,
    CKD_SHA512_KDF_SP800, CKM_AES_GCM, CKR_MECHANISM_INVALID,
};
use keycore_wire::{DeriveAlgorithm, DeriveMechanism, HashAlgorithm, WrapAlgorithm, WrapMechanism};

use super::parameters::{MAX_AAD_LEN, gcm_iv_len, gcm_tag_len, oaep};
use super::table::{self, Capability, Wrapping, invalid_parameter};
use super::{Mechanism, Parameter};
use crate::ec_point::strip_octet_string;
use crate::fault::{Fault, Result};

/// The IV of RFC 5649. AWS-LC supports no other.
const KWP_IV: [u8; 4] = [0xa6, 0x59, 0x59, 0xa6];

/// The KDFs of ECDH for each hash: that of ANSI X9.63, and that of SP 800-56A.
const ECDH_KDFS: [(HashAlgorithm, CK_ULONG, CK_ULONG); 9] = [
    (HashAlgorithm::Sha1, CKD_SHA1_KDF, CKD_SHA1_KDF_SP800),
    (HashAlgorithm::Sha224, CKD_SHA224_KDF, CKD_SHA224_KDF_SP800),
    (HashAlgorithm::Sha256, CKD_SHA256_KDF, CKD_SHA256_KDF_SP800),
    (HashAlgorithm::Sha384, CKD_SHA384_KDF, CKD_SHA384_KDF_SP800),
    (HashAlgorithm::Sha512, CKD_SHA512_KDF, CKD_SHA512_KDF_SP800),
    (HashAlgorithm::Sha3_224, CKD_SHA3_224_KDF, CKD_SHA3_224_KDF_SP800),
    (HashAlgorithm::Sha3_256, CKD_SHA3_256_KDF, CKD_SHA3_256_KDF_SP800),
    (HashAlgorithm::Sha3_384, CKD_SHA3_384_KDF, CKD_SHA3_384_KDF_SP800),
    (HashAlgorithm::Sha3_512, CKD_SHA3_512_KDF, CKD_SHA3_512_KDF_SP800),
];

impl Mechanism {
    /// Returns the engine's algorithm for `C_DeriveKey`.
    ///
    /// # Errors
    ///
    /// `CKR_MECHANISM_INVALID`, `CKR_MECHANISM_PARAM_INVALID`.
    pub(crate) fn derivation(&self) -> Result<DeriveAlgorithm<'_>> {
        let derivation_kind =
            table::capabilities(self.kind)?.iter().find_map(|capability| match capability {
                Capability::Derive(derivation_kind) => Some(derivation_kind),
                _ => None,
            });
        let derivation_kind = derivation_kind.ok_or_else(|| self.unsupported_use("derive keys"))?;
        match (derivation_kind, &self.parameter) {
            (DeriveMechanism::Ecdh { .. }, Parameter::Ecdh { derivation, shared, public }) => {
                ecdh(*derivation, shared, strip_octet_string(public))
            }
            (DeriveMechanism::Hkdf { .. }, Parameter::Hkdf { expand: false, .. }) => {
                Err(invalid_parameter(
                    "HKDF must expand: the result of HKDF-Extract would reveal derived keys",
                ))
            }
            (DeriveMechanism::Hkdf { .. }, Parameter::Hkdf { extract: true, salt: None, .. }) => {
                Err(invalid_parameter(
                    "HKDF's salt must be CKF_HKDF_SALT_NULL or CKF_HKDF_SALT_DATA",
                ))
            }
            (DeriveMechanism::Hkdf { .. }, Parameter::Hkdf { extract, hash, salt, info, .. }) => {
                let salt = salt.as_deref().unwrap_or_default();
                Ok(DeriveAlgorithm::Hkdf {
                    hash: table::hash(*hash)?,
                    extract: *extract,
                    salt,
                    info,
                })
            }
            _ => Err(self.wrong_structure()),
        }
    }

    /// Checks the mechanism of `C_EncapsulateKey` and `C_DecapsulateKey`.
    ///
    /// # Errors
    ///
    /// `CKR_MECHANISM_INVALID`, `CKR_MECHANISM_PARAM_INVALID`.
    pub(crate) fn check_encapsulation(&self) -> Result<()> {
        if !table::capabilities(self.kind)?.contains(&Capability::Encapsulate) {
            return Err(self.unsupported_use("encapsulate keys"));
        }
        match self.parameter {
            Parameter::None => Ok(()),
            _ => Err(invalid_parameter("CKM_ML_KEM has no parameter")),
        }
    }

    /// Returns the engine's algorithm for `C_WrapKey` and `C_UnwrapKey`, or `None` for
    /// RSAES-PKCS1-v1_5.
    ///
    /// # Errors
    ///
    /// `CKR_MECHANISM_INVALID`, `CKR_MECHANISM_PARAM_INVALID`.
    pub(crate) fn wrapping(&self) -> Result<Option<WrapAlgorithm<'_>>> {
        let wrapping =
            table::capabilities(self.kind)?.iter().find_map(|capability| match capability {
                Capability::Wrap(wrapping) => Some(*wrapping),
                _ => None,
            });
        let wrapping = wrapping.ok_or_else(|| self.unsupported_use("wrap keys"))?;
        Ok(Some(match (wrapping, &self.parameter) {
            (Wrapping::RsaPkcs1, Parameter::None) => return Ok(None),
            (Wrapping::RsaPkcs1, _) => {
                return Err(invalid_parameter("this mechanism has no parameter"));
            }
            (Wrapping::Basic(WrapMechanism::RsaOaep(_)), parameter) => {
                WrapAlgorithm::RsaOaep(oaep(parameter)?)
            }
            (Wrapping::Basic(WrapMechanism::RsaAes(_)), parameter) => {
                WrapAlgorithm::RsaAes { oaep: oaep(parameter)?, aes_len: 32 }
            }
            (
                Wrapping::Basic(WrapMechanism::AesGcm),
                Parameter::Gcm { additional, tag_bits, .. },
            ) => {
                if additional.len() > MAX_AAD_LEN {
                    return Err(invalid_parameter("additional data has at most 32 KiB"));
                }
                let nonce_len = self.detached_iv().map_or(Ok(12), gcm_iv_len)?;
                WrapAlgorithm::AesGcm {
                    aad: additional,
                    nonce_len,
                    tag_len: gcm_tag_len(*tag_bits)?,
                }
            }
            (Wrapping::Basic(WrapMechanism::AesGcm), _) => return Err(self.wrong_structure()),
            (Wrapping::Basic(WrapMechanism::AesKwp), Parameter::None) => WrapAlgorithm::AesKwp,
            (Wrapping::Basic(WrapMechanism::AesKwp), Parameter::Bytes(iv)) if *iv == KWP_IV => {
                WrapAlgorithm::AesKwp
            }
            (Wrapping::Basic(WrapMechanism::AesKwp), _) => {
                return Err(invalid_parameter("AES key wrap with padding has only its default IV"));
            }
            (Wrapping::Basic(WrapMechanism::AesKw) | Wrapping::AesPadded, parameter) => {
                let iv = match parameter {
                    Parameter::None => Some(WrapAlgorithm::KW_IV),
                    Parameter::Bytes(iv) => iv[..].try_into().ok(),
                    _ => None,
                };
                let iv =
                    iv.ok_or_else(|| invalid_parameter("the IV of AES key wrap has 8 bytes"))?;
                WrapAlgorithm::AesKw { iv, pkcs5: wrapping == Wrapping::AesPadded }
            }
        }))
    }

    /// Returns the IV of `CKM_AES_GCM`. The engines keep it at the start of the wrapped key.
    pub(crate) fn detached_iv(&self) -> Option<&[u8]> {
        match (self.kind, &self.parameter) {
            (CKM_AES_GCM, Parameter::Gcm { iv, .. }) => Some(iv),
            _ => None,
        }
    }

    /// Returns the error for a parameter that is not the mechanism's structure.
    pub(crate) fn wrong_structure(&self) -> Fault {
        invalid_parameter(format!(
            "the parameter of {} is missing, or has a wrong size or a NULL pointer",
            table::name(self.kind)
        ))
    }

    fn unsupported_use(&self, operation: &str) -> Fault {
        let reason = format!("the mechanism {:#x} does not {operation}", self.kind);
        Fault::new(CKR_MECHANISM_INVALID, reason)
    }
}

fn ecdh<'a>(kdf: CK_ULONG, info: &'a [u8], peer: &'a [u8]) -> Result<DeriveAlgorithm<'a>> {
    if kdf == CKD_NULL {
        return match info {
            [] => Ok(DeriveMechanism::Ecdh { peer }.into()),
            _ => Err(invalid_parameter("ECDH with CKD_NULL has no shared data")),
        };
    }
    let found = ECDH_KDFS.into_iter().find(|&(_, x963, sp800)| kdf == x963 || kdf == sp800);
    let (hash, _, sp800) = found.ok_or_else(|| {
        invalid_parameter(format!(
            "ECDH has no KDF {kdf:#x}: use CKD_NULL, or one of the standard's with SHA-1, SHA-2 or \
             SHA-3. CKD_SHA256_KDF is X9.63, like CKD_CLOUDHSM_X963_SHA256_KDF"
        ))
    })?;
    Ok(DeriveAlgorithm::EcdhKdf { peer, counter_first: kdf == sp800, hash, info })
}

#[cfg(test)]
mod tests {
    use cryptoki_sys::{
        CKG_MGF1_SHA1, CKG_MGF1_SHA256, CKM_AES_KEY_WRAP, CKM_ECDH1_DERIVE, CKM_RSA_PKCS_OAEP,
        CKM_SHA256, CKR_MECHANISM_PARAM_INVALID,
    };
    use keycore_wire::Hash;

    use super::*;

    #[test]
    fn derivation_parses_the_kdf() {
        let parameter = |derivation, shared: &[u8]| Mechanism {
            kind: CKM_ECDH1_DERIVE,
            parameter: Parameter::Ecdh { derivation, shared: shared.to_vec(), public: vec![4; 65] },
        };
        let raw = parameter(CKD_NULL, &[]);
        assert_eq!(raw.derivation(), Ok(DeriveMechanism::Ecdh { peer: &[4; 65] }.into()));
        let hashed = parameter(CKD_SHA256_KDF, b"info");
        let expected =
            DeriveMechanism::EcdhX963 { peer: &[4; 65], hash: Hash::Sha256, info: b"info" };
        assert_eq!(hashed.derivation().unwrap().basic(), Some(expected));
        let wrong = parameter(CKD_NULL, b"info");
        assert_eq!(wrong.derivation().unwrap_err().code, CKR_MECHANISM_PARAM_INVALID);
        assert_eq!(wrong.wrapping().unwrap_err().code, CKR_MECHANISM_INVALID);
    }

    /// The audit log shows `WrapKey` for the basic mechanisms.
    #[test]
    fn usual_wrapping_parameters_select_a_basic_mechanism() {
        let basic =
            |kind, parameter| Mechanism { kind, parameter }.wrapping().unwrap().unwrap().basic();
        let oaep = |mask| Parameter::Oaep { hash: CKM_SHA256, mask, label: Vec::new() };
        assert_eq!(
            basic(CKM_RSA_PKCS_OAEP, oaep(CKG_MGF1_SHA256)),
            Some(WrapMechanism::RsaOaep(Hash::Sha256))
        );
        assert_eq!(basic(CKM_RSA_PKCS_OAEP, oaep(CKG_MGF1_SHA1)), None);
        assert_eq!(basic(CKM_AES_KEY_WRAP, Parameter::None), Some(WrapMechanism::AesKw));
    }
}
