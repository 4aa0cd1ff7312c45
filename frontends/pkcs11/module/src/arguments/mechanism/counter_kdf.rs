//! Reads `CK_SP800_108_KDF_PARAMS`: the structures of PKCS#11 3.0, and those of CloudHSM.

use cryptoki_sys::{
    CK_MECHANISM, CK_MECHANISM_TYPE, CK_PRF_DATA_PARAM, CK_SP800_108_BYTE_ARRAY,
    CK_SP800_108_COUNTER_FORMAT, CK_SP800_108_DKM_LENGTH, CK_SP800_108_DKM_LENGTH_FORMAT,
    CK_SP800_108_ITERATION_VARIABLE, CK_SP800_108_KDF_PARAMS, CK_ULONG, CKM_SP800_108_COUNTER_KDF,
    CKR_MECHANISM_PARAM_INVALID,
};
use hsm_pkcs11_core::{CKM_CLOUDHSM_SP800_108_COUNTER_KDF, CounterKdf, Fault, KdfInput, Result};

use super::{In, bytes, read_struct_at, structure};

/// Maximum number of data parameters.
const MAX_PARTS: usize = 64;

// CloudHSM's own types of data parameters. The first is a byte array in PKCS#11 3.0.
const COUNTER_FORMAT: CK_ULONG = 4;
const LABEL: CK_ULONG = 5;
const CONTEXT: CK_ULONG = 6;
const LENGTH_FORMAT: CK_ULONG = 7;
const BYTE_ARRAY: CK_ULONG = 8;

/// CloudHSM's `CK_SP800_108_KDF_PARAMS`.
#[repr(C)]
#[derive(Clone, Copy)]
struct CloudHsmParams {
    function: CK_MECHANISM_TYPE,
    count: CK_ULONG,
    parts: *const CK_PRF_DATA_PARAM,
}

/// Reads a counter KDF. Returns `None` for other mechanisms.
///
/// # Safety
///
/// As for [`super::parameter`]. The functions below require the same.
pub(super) unsafe fn read(mechanism: &CK_MECHANISM) -> Result<Option<CounterKdf>> {
    // SAFETY: guaranteed by this function's contract.
    let kdf = unsafe {
        match mechanism.mechanism {
            CKM_SP800_108_COUNTER_KDF => match structure::<CK_SP800_108_KDF_PARAMS>(mechanism) {
                Some(params) if params.ulAdditionalDerivedKeys != 0 => {
                    let reason = "the KDF derives one key in a call, without additional keys";
                    return Err(Fault::new(CKR_MECHANISM_PARAM_INVALID, reason));
                }
                params => params.and_then(|params| standard(&params)),
            },
            CKM_CLOUDHSM_SP800_108_COUNTER_KDF => cloudhsm(mechanism),
            _ => return Ok(None),
        }
    };
    let reason = "the KDF accepts 1 to 64 data parameters: a counter, byte arrays and a length, \
                  each in the structure of its mechanism";
    kdf.map(Some).ok_or_else(|| Fault::new(CKR_MECHANISM_PARAM_INVALID, reason))
}

unsafe fn standard(params: &CK_SP800_108_KDF_PARAMS) -> Option<CounterKdf> {
    // SAFETY: as for `read`.
    unsafe {
        let input = |part: &CK_PRF_DATA_PARAM| match part.type_ {
            CK_SP800_108_ITERATION_VARIABLE => {
                let format: CK_SP800_108_COUNTER_FORMAT = value(part)?;
                let little_endian = format.bLittleEndian != 0;
                Some(KdfInput::Counter { bits: format.ulWidthInBits, little_endian })
            }
            CK_SP800_108_DKM_LENGTH => {
                let format: CK_SP800_108_DKM_LENGTH_FORMAT = value(part)?;
                Some(KdfInput::Length {
                    method: format.dkmLengthMethod,
                    bits: format.ulWidthInBits,
                    little_endian: format.bLittleEndian != 0,
                })
            }
            CK_SP800_108_BYTE_ARRAY => array(part),
            _ => None,
        };
        let parts = parts(params.pDataParams, params.ulNumberOfDataParams)?;
        let inputs = parts.iter().map(input).collect::<Option<_>>()?;
        Some(CounterKdf::new(CKM_SP800_108_COUNTER_KDF, params.prfType, inputs))
    }
}

/// CloudHSM's structures have no byte order. Its programs use its own types or the standard's.
unsafe fn cloudhsm(mechanism: &CK_MECHANISM) -> Option<CounterKdf> {
    // SAFETY: as for `read`.
    unsafe {
        let params: CloudHsmParams = structure(mechanism)?;
        let parts = parts(params.parts, params.count)?;
        let find = |kind| parts.iter().find(|part| part.type_ == kind);
        let has_standard_types = find(CK_SP800_108_ITERATION_VARIABLE).is_some();
        let input = |part: &CK_PRF_DATA_PARAM| match part.type_ {
            CK_SP800_108_BYTE_ARRAY if has_standard_types => array(part),
            CK_SP800_108_ITERATION_VARIABLE | COUNTER_FORMAT => {
                Some(KdfInput::Counter { bits: value(part)?, little_endian: false })
            }
            CK_SP800_108_DKM_LENGTH | LENGTH_FORMAT => {
                let [method, bits]: [CK_ULONG; 2] = value(part)?;
                Some(KdfInput::Length { method, bits, little_endian: false })
            }
            BYTE_ARRAY => array(part),
            _ => None,
        };
        let inputs = match (find(LABEL), find(CONTEXT)) {
            // These are in the order of SP 800-108, section 4.1, whatever their order in the call.
            (Some(label), Some(context)) if parts.len() == 4 => vec![
                input(find(COUNTER_FORMAT)?)?,
                array(label)?,
                KdfInput::Bytes(vec![0]),
                array(context)?,
                input(find(LENGTH_FORMAT)?)?,
            ],
            _ => parts.iter().map(input).collect::<Option<_>>()?,
        };
        Some(CounterKdf::new(mechanism.mechanism, params.function, inputs))
    }
}

unsafe fn parts(
    first: *const CK_PRF_DATA_PARAM,
    count: CK_ULONG,
) -> Option<Vec<CK_PRF_DATA_PARAM>> {
    let count = usize::try_from(count).ok().filter(|count| (1..=MAX_PARTS).contains(count))?;
    // The first part ends this if it is NULL.
    (0..count).map(|index| In(first.wrapping_add(index)).read()).collect()
}

unsafe fn value<T: Copy>(part: &CK_PRF_DATA_PARAM) -> Option<T> {
    // SAFETY: as for `read`.
    unsafe { read_struct_at(part.pValue, part.ulValueLen) }
}

unsafe fn array(part: &CK_PRF_DATA_PARAM) -> Option<KdfInput> {
    // SAFETY: as for `read`.
    unsafe { bytes(part.pValue.cast(), part.ulValueLen) }.map(KdfInput::Bytes)
}
