//! Reads the parameter of CloudHSM's AES-GCM.

use cryptoki_sys::{CK_GCM_PARAMS, CK_MECHANISM};
use hsm_pkcs11_core::Parameter;

use super::{OldGcmParams, bytes, structure};

/// Reads `CK_GCM_PARAMS` without the IV, which is part of the ciphertext.
///
/// # Safety
///
/// As for [`super::parameter`].
pub(super) unsafe fn gcm(mechanism: &CK_MECHANISM) -> Option<Parameter> {
    // SAFETY: guaranteed by this function's contract.
    unsafe {
        let (iv, aad, aad_len, tag_bits) = match structure::<CK_GCM_PARAMS>(mechanism) {
            Some(params) => (params.pIv, params.pAAD, params.ulAADLen, params.ulTagBits),
            None => {
                let old: OldGcmParams = structure(mechanism)?;
                (old.iv, old.aad, old.aad_len, old.tag_bits)
            }
        };
        iv.is_null().then_some(())?;
        Some(Parameter::Gcm { iv: Vec::new(), additional: bytes(aad, aad_len)?, tag_bits })
    }
}
