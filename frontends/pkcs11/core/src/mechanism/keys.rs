//! Converts key derivation and key wrapping mechanisms to those of the engine.

use cryptoki_sys::{
    CKD_NULL, CKD_SHA1_KDF, CKD_SHA224_KDF, CKD_SHA256_KDF, CKD_SHA384_KDF, CKD_SHA512_KDF,
    CKR_MECHANISM_INVALID,
};
use keycore_wire::{DeriveMechanism, Hash, WrapMechanism};

use super::table::{self, Capability, Wrapping, invalid_parameter};
use super::{Mechanism, Parameter};
use crate::ec_point::strip_octet_string;
use crate::fault::{Fault, Result};

/// The default IVs of RFC 3394 and RFC 5649.
const KW_IV: [u8; 8] = [0xa6; 8];
const KWP_IV: [u8; 4] = [0xa6, 0x59, 0x59, 0xa6];

impl Mechanism {
    /// Returns the engine's mechanism for `C_DeriveKey`.
    ///
    /// # Errors
    ///
    /// `CKR_MECHANISM_INVALID`, `CKR_MECHANISM_PARAM_INVALID`.
    pub(crate) fn derivation(&self) -> Result<DeriveMechanism<'_>> {
        let derivation_kind =
            table::capabilities(self.kind)?.iter().find_map(|capability| match capability {
                Capability::Derive(derivation_kind) => Some(derivation_kind),
                _ => None,
            });
        let derivation_kind = derivation_kind.ok_or_else(|| self.unsupported_use("derive keys"))?;
        match (derivation_kind, &self.parameter) {
            (DeriveMechanism::Ecdh { .. }, Parameter::Ecdh { derivation, shared, public }) => {
                let peer = strip_octet_string(public);
                let hash = match *derivation {
                    CKD_NULL if shared.is_empty() => return Ok(DeriveMechanism::Ecdh { peer }),
                    CKD_SHA1_KDF => Hash::Sha1,
                    CKD_SHA224_KDF => Hash::Sha224,
                    CKD_SHA256_KDF => Hash::Sha256,
                    CKD_SHA384_KDF => Hash::Sha384,
                    CKD_SHA512_KDF => Hash::Sha512,
                    _ => {
                        return Err(invalid_parameter(
                            "ECDH supports CKD_NULL without shared data, and CKD_SHA1_KDF to \
                             CKD_SHA512_KDF",
                        ));
                    }
                };
                Ok(DeriveMechanism::EcdhX963 { peer, hash, info: shared })
            }
            (
                DeriveMechanism::Hkdf { .. },
                Parameter::Hkdf { extract: true, expand: true, hash, salt: Some(salt), info },
            ) => Ok(DeriveMechanism::Hkdf {
                hash: table::without_sha3(table::hash(*hash)?)?,
                salt,
                info,
            }),
            (DeriveMechanism::Hkdf { .. }, Parameter::Hkdf { .. }) => Err(invalid_parameter(
                "HKDF must extract and expand in one call, and its salt must not be a key",
            )),
            (
                DeriveMechanism::CounterKdf { .. },
                Parameter::CounterKdf { function, fixed_input },
            ) => {
                Ok(DeriveMechanism::CounterKdf { hash: table::hmac_hash(*function)?, fixed_input })
            }
            _ => Err(invalid_parameter("invalid parameter for this mechanism")),
        }
    }

    /// Returns the engine's mechanism for `C_WrapKey` and `C_UnwrapKey`.
    ///
    /// # Errors
    ///
    /// `CKR_MECHANISM_INVALID`, `CKR_MECHANISM_PARAM_INVALID`.
    pub(crate) fn wrapping(&self) -> Result<Wrapping> {
        let wrapping =
            table::capabilities(self.kind)?.iter().find_map(|capability| match capability {
                Capability::Wrap(wrapping) => Some(*wrapping),
                _ => None,
            });
        let oaep_hash = || match &self.parameter {
            Parameter::Oaep { hash, mask, label } if label.is_empty() => {
                table::without_sha3(table::hash_with_mgf(*hash, *mask)?)
            }
            _ => Err(invalid_parameter("key wrapping requires OAEP parameters without a label")),
        };
        let wrapping = wrapping.ok_or_else(|| self.unsupported_use("wrap keys"))?;
        match (wrapping, &self.parameter) {
            (Wrapping::Basic(WrapMechanism::RsaOaep(_)), _) => {
                Ok(Wrapping::Basic(WrapMechanism::RsaOaep(oaep_hash()?)))
            }
            (Wrapping::Basic(WrapMechanism::RsaAes(_)), _) => {
                Ok(Wrapping::Basic(WrapMechanism::RsaAes(oaep_hash()?)))
            }
            (
                Wrapping::Basic(WrapMechanism::AesGcm),
                Parameter::Gcm { additional, tag_bits: 128, .. },
            ) if additional.is_empty() => Ok(wrapping),
            (Wrapping::Basic(WrapMechanism::AesGcm), _) => Err(invalid_parameter(
                "AES-GCM wraps keys with a 128-bit tag and no additional data",
            )),
            (_, Parameter::None) => Ok(wrapping),
            (Wrapping::Basic(WrapMechanism::AesKw) | Wrapping::AesPadded, Parameter::Bytes(iv))
                if *iv == KW_IV =>
            {
                Ok(wrapping)
            }
            (Wrapping::Basic(WrapMechanism::AesKwp), Parameter::Bytes(iv)) if *iv == KWP_IV => {
                Ok(wrapping)
            }
            (Wrapping::RsaPkcs1, _) => Err(invalid_parameter("this mechanism has no parameter")),
            _ => Err(invalid_parameter("AES key wrap supports only the default IV")),
        }
    }

    fn unsupported_use(&self, operation: &str) -> Fault {
        let reason = format!("the mechanism {:#x} does not {operation}", self.kind);
        Fault::new(CKR_MECHANISM_INVALID, reason)
    }
}

#[cfg(test)]
mod tests {
    use cryptoki_sys::{
        CKG_MGF1_SHA1, CKG_MGF1_SHA256, CKM_AES_KEY_WRAP, CKM_ECDH1_DERIVE, CKM_RSA_PKCS_OAEP,
        CKM_SHA256, CKR_MECHANISM_PARAM_INVALID,
    };

    use super::*;

    #[test]
    fn derivation_parses_the_kdf() {
        let parameter = |derivation, shared: &[u8]| Mechanism {
            kind: CKM_ECDH1_DERIVE,
            parameter: Parameter::Ecdh { derivation, shared: shared.to_vec(), public: vec![4; 65] },
        };
        let raw = parameter(CKD_NULL, &[]);
        assert_eq!(raw.derivation(), Ok(DeriveMechanism::Ecdh { peer: &[4; 65] }));
        let hashed = parameter(CKD_SHA256_KDF, b"info");
        let expected =
            DeriveMechanism::EcdhX963 { peer: &[4; 65], hash: Hash::Sha256, info: b"info" };
        assert_eq!(hashed.derivation(), Ok(expected));
        let wrong = parameter(CKD_NULL, b"info");
        assert_eq!(wrong.derivation().unwrap_err().code, CKR_MECHANISM_PARAM_INVALID);
        assert_eq!(wrong.wrapping().unwrap_err().code, CKR_MECHANISM_INVALID);
    }

    #[test]
    fn wrapping_parses_the_hash_and_rejects_a_mismatched_mgf() {
        let oaep = |mgf| Mechanism {
            kind: CKM_RSA_PKCS_OAEP,
            parameter: Parameter::Oaep { hash: CKM_SHA256, mask: mgf, label: Vec::new() },
        };
        let wrapping = oaep(CKG_MGF1_SHA256).wrapping();
        assert_eq!(wrapping, Ok(Wrapping::Basic(WrapMechanism::RsaOaep(Hash::Sha256))));
        assert_eq!(oaep(CKG_MGF1_SHA1).wrapping().unwrap_err().code, CKR_MECHANISM_PARAM_INVALID);
        let kw = Mechanism { kind: CKM_AES_KEY_WRAP, parameter: Parameter::None };
        assert_eq!(kw.wrapping(), Ok(Wrapping::Basic(WrapMechanism::AesKw)));
    }
}
