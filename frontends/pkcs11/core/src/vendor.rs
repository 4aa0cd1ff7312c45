//! Constants that PKCS#11 3.2 lacks: the mechanisms of AWS CloudHSM and of the next version, and
//! this token's own attributes.

use cryptoki_sys::{CK_ATTRIBUTE_TYPE, CK_MECHANISM_TYPE};

/// ML-DSA of an external mu, from the draft of PKCS#11 3.3.
pub const CKM_ML_DSA_EXTERNAL_MU: CK_MECHANISM_TYPE = 0x403c;

/// The counter KDF of SP 800-108, with CloudHSM's parameter structures.
pub const CKM_CLOUDHSM_SP800_108_COUNTER_KDF: CK_MECHANISM_TYPE = 0x8000_0001;

/// AES-GCM whose ciphertext starts with the generated IV.
pub const CKM_CLOUDHSM_AES_GCM: CK_MECHANISM_TYPE = 0x8000_1087;

/// AES key wrap (RFC 3394).
pub(crate) const CKM_CLOUDHSM_AES_KEY_WRAP_NO_PAD: CK_MECHANISM_TYPE = 0x8000_2109;

/// AES key wrap (RFC 3394) of a key with PKCS#5 padding.
pub(crate) const CKM_CLOUDHSM_AES_KEY_WRAP_PKCS5_PAD: CK_MECHANISM_TYPE = 0x8000_210a;

/// AES key wrap with padding (RFC 5649).
pub(crate) const CKM_CLOUDHSM_AES_KEY_WRAP_ZERO_PAD: CK_MECHANISM_TYPE = 0x8000_216f;

/// The engine's attribute `sha1-sign`.
pub(crate) const CKA_HSM_SHA1_SIGN: CK_ATTRIBUTE_TYPE = 0xc853_4d01;

/// The engine's attribute `readable-secrets`.
pub(crate) const CKA_HSM_READABLE_SECRETS: CK_ATTRIBUTE_TYPE = 0xc853_4d02;
