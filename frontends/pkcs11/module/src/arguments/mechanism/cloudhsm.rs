//! Reads the parameters of CloudHSM's vendor mechanisms.

use cryptoki_sys::{CK_GCM_PARAMS, CK_MECHANISM, CK_MECHANISM_TYPE, CK_PRF_DATA_PARAM, CK_ULONG};
use hsm_pkcs11_core::Parameter;

use super::{In, OldGcmParams, bytes, read_struct_at, structure};

/// The types of the KDF's data parameters. They differ from those of PKCS#11 3.0.
const COUNTER_FORMAT: CK_ULONG = 4;
const LABEL: CK_ULONG = 5;
const CONTEXT: CK_ULONG = 6;
const LENGTH_FORMAT: CK_ULONG = 7;

/// The method by which the encoded length is that of the derived key.
const SUM_OF_KEYS: CK_ULONG = 1;

/// CloudHSM's `CK_SP800_108_KDF_PARAMS`.
#[repr(C)]
#[derive(Clone, Copy)]
struct KdfParams {
    function: CK_MECHANISM_TYPE,
    count: CK_ULONG,
    parts: *const CK_PRF_DATA_PARAM,
}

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

/// Reads the counter KDF's parameter. The fixed input is the label, a zero byte, the context, and
/// the key's length in bits (SP 800-108, section 4.1). Supports only a 32-bit counter.
///
/// # Safety
///
/// As for [`super::parameter`].
pub(super) unsafe fn counter_kdf(mechanism: &CK_MECHANISM, key_len: CK_ULONG) -> Option<Parameter> {
    // SAFETY: guaranteed by this function's contract.
    unsafe {
        let params: KdfParams = structure(mechanism)?;
        (params.count == 4 && !params.parts.is_null()).then_some(())?;
        let part = |kind| {
            let mut parts = (0..4).filter_map(|index| In(params.parts.wrapping_add(index)).read());
            parts.find(|part| part.type_ == kind).map(|part| (part.pValue, part.ulValueLen))
        };
        let counter = part(COUNTER_FORMAT)?;
        let length = part(LENGTH_FORMAT)?;
        let counter_bits: CK_ULONG = read_struct_at(counter.0, counter.1)?;
        let [method, length_bits]: [CK_ULONG; 2] = read_struct_at(length.0, length.1)?;
        (counter_bits == 32 && method == SUM_OF_KEYS && matches!(length_bits, 8 | 16 | 32 | 64))
            .then_some(())?;
        let encoded = u128::from(key_len.checked_mul(8)?).to_be_bytes();
        let (excess, encoded) = encoded.split_at(encoded.len() - length_bits as usize / 8);
        excess.iter().all(|byte| *byte == 0).then_some(())?;
        let [label, context] =
            [part(LABEL)?, part(CONTEXT)?].map(|(value, length)| bytes(value.cast(), length));
        let fixed_input = [&label?[..], &[0], &context?, encoded].concat();
        Some(Parameter::CounterKdf { function: params.function, fixed_input })
    }
}
