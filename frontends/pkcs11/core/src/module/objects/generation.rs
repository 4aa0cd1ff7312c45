//! `C_GenerateKey` and `C_GenerateKeyPair`.

use cryptoki_sys::{
    CK_KEY_TYPE, CK_OBJECT_HANDLE, CK_SESSION_HANDLE, CK_ULONG, CKA_EC_PARAMS, CKA_MODULUS_BITS,
    CKA_PARAMETER_SET, CKA_PUBLIC_EXPONENT, CKA_VALUE_LEN, CKK_AES, CKK_EC, CKK_EC_EDWARDS,
    CKK_GENERIC_SECRET, CKK_ML_DSA, CKK_RSA, CKM_AES_KEY_GEN, CKM_EC_EDWARDS_KEY_PAIR_GEN,
    CKM_EC_KEY_PAIR_GEN, CKM_EDDSA, CKM_GENERIC_SECRET_KEY_GEN, CKM_ML_DSA_KEY_PAIR_GEN,
    CKM_RSA_PKCS_KEY_PAIR_GEN, CKO_PRIVATE_KEY, CKO_SECRET_KEY, CKP_ML_DSA_44, CKP_ML_DSA_65,
    CKP_ML_DSA_87, CKR_ATTRIBUTE_VALUE_INVALID, CKR_CURVE_NOT_SUPPORTED, CKR_DEVICE_ERROR,
    CKR_KEY_SIZE_RANGE, CKR_MECHANISM_INVALID,
};
use keycore_wire::der::{OBJECT_IDENTIFIER, Reader, SECP256K1, SECP256R1, SECP384R1, SECP521R1};
use keycore_wire::{GenerateKey, KeyAlgorithm, MAX_GENERIC_SECRET};

use crate::fault::{Fault, Result};
use crate::mechanism::Mechanism;
use crate::module::Module;
use crate::module::objects::new_key::NewKey;
use crate::objects::public_key::is_ed25519;
use crate::template::Template;

impl Module {
    /// `C_GenerateKey`.
    ///
    /// # Errors
    ///
    /// `CKR_MECHANISM_INVALID`, `CKR_TEMPLATE_INCONSISTENT`.
    pub fn generate_key(
        &self,
        session: CK_SESSION_HANDLE,
        mechanism: &Mechanism,
        template: &Template,
    ) -> Result<CK_OBJECT_HANDLE> {
        let key_type = match mechanism.kind {
            CKM_AES_KEY_GEN => CKK_AES,
            CKM_GENERIC_SECRET_KEY_GEN => CKK_GENERIC_SECRET,
            _ => return Err(not_a_generator(mechanism)),
        };
        let algorithm = secret_key_algorithm(key_type, template.required_number(CKA_VALUE_LEN)?)?;
        let new =
            NewKey { session, key_type, template, public: None, is_unwrapped_or_derived: false };
        let created =
            self.create_key(&new, CKO_SECRET_KEY, |slot, idempotency_key, template| {
                self.call(slot, &GenerateKey { idempotency_key, algorithm, template })
            })?;
        Ok(created.key)
    }

    /// `C_GenerateKeyPair`. Returns the handles of the public key and the private key.
    ///
    /// # Errors
    ///
    /// `CKR_MECHANISM_INVALID`, `CKR_TEMPLATE_INCONSISTENT`.
    pub fn generate_key_pair(
        &self,
        session: CK_SESSION_HANDLE,
        mechanism: &Mechanism,
        public: &Template,
        private: &Template,
    ) -> Result<(CK_OBJECT_HANDLE, CK_OBJECT_HANDLE)> {
        let (key_type, algorithm) = match mechanism.kind {
            CKM_RSA_PKCS_KEY_PAIR_GEN => (CKK_RSA, rsa(public)?),
            CKM_EC_KEY_PAIR_GEN => (CKK_EC, curve(public.required(CKA_EC_PARAMS)?)?),
            // GnuTLS passes the signature mechanism to generate a key.
            CKM_EC_EDWARDS_KEY_PAIR_GEN | CKM_EDDSA => {
                if !is_ed25519(public.required(CKA_EC_PARAMS)?) {
                    return Err(unsupported_curve());
                }
                (CKK_EC_EDWARDS, KeyAlgorithm::Ed25519)
            }
            CKM_ML_DSA_KEY_PAIR_GEN => (CKK_ML_DSA, ml_dsa(public)?),
            _ => return Err(not_a_generator(mechanism)),
        };
        let new = NewKey {
            session,
            key_type,
            template: private,
            public: Some(public),
            is_unwrapped_or_derived: false,
        };
        let created =
            self.create_key(&new, CKO_PRIVATE_KEY, |slot, idempotency_key, template| {
                self.call(slot, &GenerateKey { idempotency_key, algorithm, template })
            })?;
        let public =
            created.public.ok_or_else(|| Fault::new(CKR_DEVICE_ERROR, "not a key pair"))?;
        Ok((public, created.key))
    }
}

/// Returns the algorithm of a secret key with this type and length.
pub(super) fn secret_key_algorithm(key_type: CK_KEY_TYPE, bytes: CK_ULONG) -> Result<KeyAlgorithm> {
    let algorithm = match (key_type, bytes) {
        (CKK_AES, 16) => Some(KeyAlgorithm::Aes128),
        (CKK_AES, 24) => Some(KeyAlgorithm::Aes192),
        (CKK_AES, 32) => Some(KeyAlgorithm::Aes256),
        (CKK_AES, _) => None,
        _ => u16::try_from(bytes)
            .ok()
            .filter(|bytes| (1..=MAX_GENERIC_SECRET).contains(bytes))
            .map(KeyAlgorithm::GenericSecret),
    };
    algorithm.ok_or_else(|| {
        Fault::new(
            CKR_KEY_SIZE_RANGE,
            format!("{bytes} bytes is not a valid length for this key type"),
        )
    })
}

fn rsa(template: &Template) -> Result<KeyAlgorithm> {
    let exponent = template.bytes(CKA_PUBLIC_EXPONENT).unwrap_or_default();
    let exponent: Vec<_> = exponent.iter().skip_while(|byte| **byte == 0).collect();
    if !exponent.is_empty() && exponent != [&1, &0, &1] {
        let reason = "the RSA public exponent must be 65537";
        return Err(Fault::new(CKR_ATTRIBUTE_VALUE_INVALID, reason));
    }
    match template.required_number(CKA_MODULUS_BITS)? {
        2048 => Ok(KeyAlgorithm::Rsa2048),
        3072 => Ok(KeyAlgorithm::Rsa3072),
        4096 => Ok(KeyAlgorithm::Rsa4096),
        bits => {
            let reason = format!("an RSA key must have 2048, 3072 or 4096 bits, not {bits}");
            Err(Fault::new(CKR_KEY_SIZE_RANGE, reason))
        }
    }
}

fn curve(parameters: &[u8]) -> Result<KeyAlgorithm> {
    match Reader::new(parameters).take(OBJECT_IDENTIFIER) {
        Ok(SECP256R1) => Ok(KeyAlgorithm::P256),
        Ok(SECP384R1) => Ok(KeyAlgorithm::P384),
        Ok(SECP521R1) => Ok(KeyAlgorithm::P521),
        Ok(SECP256K1) => Ok(KeyAlgorithm::Secp256k1),
        _ => Err(unsupported_curve()),
    }
}

fn ml_dsa(template: &Template) -> Result<KeyAlgorithm> {
    match template.required_number(CKA_PARAMETER_SET)? {
        CKP_ML_DSA_44 => Ok(KeyAlgorithm::MlDsa44),
        CKP_ML_DSA_65 => Ok(KeyAlgorithm::MlDsa65),
        CKP_ML_DSA_87 => Ok(KeyAlgorithm::MlDsa87),
        _ => Err(Fault::new(
            CKR_ATTRIBUTE_VALUE_INVALID,
            "CKA_PARAMETER_SET is not an ML-DSA parameter set",
        )),
    }
}

fn unsupported_curve() -> Fault {
    let reason = "supported curves are P-256, P-384, P-521, secp256k1 and, with the Edwards \
         mechanism, Ed25519";
    Fault::new(CKR_CURVE_NOT_SUPPORTED, reason)
}

fn not_a_generator(mechanism: &Mechanism) -> Fault {
    let reason = format!("the mechanism {:#x} can't generate this type of key", mechanism.kind);
    Fault::new(CKR_MECHANISM_INVALID, reason)
}
