//! Reads `CK_MECHANISM` and its parameter structures.

use core::ffi::c_void;

use cryptoki_sys::{
    CK_AES_CTR_PARAMS, CK_BYTE, CK_ECDH1_DERIVE_PARAMS, CK_EDDSA_PARAMS, CK_GCM_PARAMS,
    CK_HKDF_PARAMS, CK_MECHANISM, CK_PRF_DATA_PARAM, CK_RSA_AES_KEY_WRAP_PARAMS,
    CK_RSA_PKCS_OAEP_PARAMS, CK_RSA_PKCS_PSS_PARAMS, CK_SIGN_ADDITIONAL_CONTEXT,
    CK_SP800_108_BYTE_ARRAY, CK_SP800_108_COUNTER_FORMAT, CK_SP800_108_ITERATION_VARIABLE,
    CK_SP800_108_KDF_PARAMS, CK_ULONG, CKF_HKDF_SALT_DATA, CKF_HKDF_SALT_NULL,
    CKH_DETERMINISTIC_REQUIRED, CKM_AES_CMAC_GENERAL, CKM_AES_CTR, CKM_AES_GCM,
    CKM_ECDH1_COFACTOR_DERIVE, CKM_ECDH1_DERIVE, CKM_EDDSA, CKM_HASH_ML_DSA_SHA224,
    CKM_HASH_ML_DSA_SHAKE256, CKM_HKDF_DATA, CKM_HKDF_DERIVE, CKM_ML_DSA, CKM_RSA_AES_KEY_WRAP,
    CKM_RSA_PKCS_OAEP, CKM_RSA_PKCS_PSS, CKM_SHA_1_HMAC_GENERAL, CKM_SHA1_RSA_PKCS_PSS,
    CKM_SHA3_224_HMAC_GENERAL, CKM_SHA3_224_RSA_PKCS_PSS, CKM_SHA3_256_HMAC_GENERAL,
    CKM_SHA3_256_RSA_PKCS_PSS, CKM_SHA3_384_HMAC_GENERAL, CKM_SHA3_384_RSA_PKCS_PSS,
    CKM_SHA3_512_HMAC_GENERAL, CKM_SHA3_512_RSA_PKCS_PSS, CKM_SHA224_HMAC_GENERAL,
    CKM_SHA224_RSA_PKCS_PSS, CKM_SHA256_HMAC_GENERAL, CKM_SHA256_RSA_PKCS_PSS,
    CKM_SHA384_HMAC_GENERAL, CKM_SHA384_RSA_PKCS_PSS, CKM_SHA512_HMAC_GENERAL,
    CKM_SHA512_RSA_PKCS_PSS, CKM_SP800_108_COUNTER_KDF, CKR_MECHANISM_PARAM_INVALID,
};
use hsm_pkcs11_core::{Fault, Mechanism, Parameter, Result};

use super::{Argument, In, copy, null};

/// Maximum length of a byte string in a parameter. The engines accept up to 64 KiB.
const MAX_LEN: usize = 1 << 20;

/// A mechanism with its parameter, or NULL.
pub(crate) struct MechanismArgument(In<CK_MECHANISM>);

impl Argument for MechanismArgument {
    type First = *mut CK_MECHANISM;
    type Second = ();

    unsafe fn from_raw(first: *mut CK_MECHANISM, (): ()) -> Self {
        Self(In(first))
    }
}

impl MechanismArgument {
    /// Returns the mechanism, or `None` for NULL, which cancels an operation.
    pub(crate) fn optional(&self) -> Option<Mechanism> {
        self.0.read().map(|given| {
            // SAFETY: guaranteed by the caller of `from_raw`.
            let parameter = unsafe { parameter(&given) };
            Mechanism { kind: given.mechanism, parameter }
        })
    }

    /// Returns the mechanism, and refuses NULL.
    pub(crate) fn read(&self) -> Result<Mechanism> {
        self.optional().ok_or_else(null)
    }

    /// Overwrites the IV in `CK_GCM_PARAMS` with a generated one of the same length.
    pub(crate) fn write_iv(&self, iv: &[u8]) -> Result<()> {
        let invalid = |reason| Fault::new(CKR_MECHANISM_PARAM_INVALID, reason);
        // SAFETY: guaranteed by the caller of `from_raw`.
        let buffer = match self.0.read().and_then(|given| unsafe { gcm(&given) }) {
            Some((buffer, Parameter::Gcm { iv: old, .. })) if old.len() == iv.len() => buffer,
            _ => return Err(invalid("CK_GCM_PARAMS changed during the call")),
        };
        // SAFETY: the caller's buffer has this length, and nothing else refers to it.
        unsafe {
            if !probe_writable(buffer, iv.len()) {
                return Err(invalid(
                    "the zero AES-GCM IV is in read-only memory: pass a writable buffer, and \
                     store the IV that the token writes there",
                ));
            }
            copy(iv, buffer);
        }
        Ok(())
    }
}

/// Has the kernel overwrite a buffer, so that a `const` array is an error instead of a SIGSEGV.
///
/// # Safety
///
/// The `length` bytes at `buffer` may be overwritten. `length` is at most 256; up to that size,
/// a short write from getrandom(2) means a fault.
unsafe fn probe_writable(buffer: *mut u8, length: usize) -> bool {
    // SAFETY: guaranteed by this function's contract. glibc's wrapper may use the vDSO, which would
    // not catch a fault.
    let written =
        unsafe { libc::syscall(libc::SYS_getrandom, buffer, length, libc::GRND_NONBLOCK) };
    match usize::try_from(written) {
        Ok(written) => written == length,
        Err(_) => std::io::Error::last_os_error().raw_os_error() != Some(libc::EFAULT),
    }
}

/// Reads the parameter of a mechanism.
///
/// # Safety
///
/// `given` comes from a caller that follows PKCS#11. The helpers below require the same.
unsafe fn parameter(given: &CK_MECHANISM) -> Parameter {
    if given.ulParameterLen == 0 {
        return Parameter::None;
    }
    // SAFETY: guaranteed by this function's contract.
    let parameter = unsafe {
        match given.mechanism {
            CKM_RSA_PKCS_PSS
            | CKM_SHA1_RSA_PKCS_PSS
            | CKM_SHA224_RSA_PKCS_PSS
            | CKM_SHA256_RSA_PKCS_PSS
            | CKM_SHA384_RSA_PKCS_PSS
            | CKM_SHA512_RSA_PKCS_PSS
            | CKM_SHA3_224_RSA_PKCS_PSS
            | CKM_SHA3_256_RSA_PKCS_PSS
            | CKM_SHA3_384_RSA_PKCS_PSS
            | CKM_SHA3_512_RSA_PKCS_PSS => pss(given),
            CKM_RSA_PKCS_OAEP => structure(given).and_then(|given| oaep(&given)),
            CKM_RSA_AES_KEY_WRAP => oaep_with_aes(given),
            CKM_AES_CTR => counter(given),
            CKM_AES_GCM => gcm(given).map(|(_, parameter)| parameter),
            CKM_ECDH1_DERIVE | CKM_ECDH1_COFACTOR_DERIVE => ecdh(given),
            CKM_HKDF_DERIVE | CKM_HKDF_DATA => hkdf(given),
            CKM_SP800_108_COUNTER_KDF => counter_kdf(given),
            CKM_EDDSA => eddsa(given),
            CKM_ML_DSA => context(given, false),
            CKM_HASH_ML_DSA_SHA224..=CKM_HASH_ML_DSA_SHAKE256 => context(given, true),
            CKM_SHA_1_HMAC_GENERAL
            | CKM_SHA224_HMAC_GENERAL
            | CKM_SHA256_HMAC_GENERAL
            | CKM_SHA384_HMAC_GENERAL
            | CKM_SHA512_HMAC_GENERAL
            | CKM_SHA3_224_HMAC_GENERAL
            | CKM_SHA3_256_HMAC_GENERAL
            | CKM_SHA3_384_HMAC_GENERAL
            | CKM_SHA3_512_HMAC_GENERAL
            | CKM_AES_CMAC_GENERAL => structure(given).map(Parameter::Number),
            _ => bytes(given.pParameter.cast(), given.ulParameterLen).map(Parameter::Bytes),
        }
    };
    parameter.unwrap_or(Parameter::Unreadable)
}

unsafe fn pss(given: &CK_MECHANISM) -> Option<Parameter> {
    // SAFETY: as for `parameter`.
    let given: CK_RSA_PKCS_PSS_PARAMS = unsafe { structure(given) }?;
    Some(Parameter::Pss { hash: given.hashAlg, mask: given.mgf, salt: given.sLen })
}

unsafe fn oaep(given: &CK_RSA_PKCS_OAEP_PARAMS) -> Option<Parameter> {
    // SAFETY: as for `parameter`. `source` is ignored: it has only one valid value, and some
    // callers leave it 0 if there is no label.
    let label = unsafe { bytes(given.pSourceData.cast(), given.ulSourceDataLen) }?;
    Some(Parameter::Oaep { hash: given.hashAlg, mask: given.mgf, label })
}

/// `CKM_RSA_AES_KEY_WRAP`. The engine chooses the size of the temporary AES key, and the recipient
/// can infer it.
unsafe fn oaep_with_aes(given: &CK_MECHANISM) -> Option<Parameter> {
    // SAFETY: as for `parameter`.
    let given: CK_RSA_AES_KEY_WRAP_PARAMS = unsafe { structure(given) }?;
    matches!(given.ulAESKeyBits, 128 | 192 | 256).then_some(())?;
    // SAFETY: as for `parameter`.
    unsafe { oaep(&In(given.pOAEPParams.cast_const()).read()?) }
}

unsafe fn counter(given: &CK_MECHANISM) -> Option<Parameter> {
    // SAFETY: as for `parameter`.
    let given: CK_AES_CTR_PARAMS = unsafe { structure(given) }?;
    Some(Parameter::Counter { bits: given.ulCounterBits, block: given.cb })
}

/// `CK_GCM_PARAMS` before PKCS#11 2.40, which NSS still uses.
#[repr(C)]
#[derive(Clone, Copy)]
struct OldGcmParams {
    iv: *mut CK_BYTE,
    iv_length: CK_ULONG,
    additional: *mut CK_BYTE,
    additional_length: CK_ULONG,
    tag_bits: CK_ULONG,
}

/// Also returns the address of the IV.
unsafe fn gcm(given: &CK_MECHANISM) -> Option<(*mut CK_BYTE, Parameter)> {
    // SAFETY: as for `parameter`.
    unsafe {
        let given = structure(given).or_else(|| {
            let old: OldGcmParams = structure(given)?;
            Some(CK_GCM_PARAMS {
                pIv: old.iv,
                ulIvLen: old.iv_length,
                ulIvBits: 0,
                pAAD: old.additional,
                ulAADLen: old.additional_length,
                ulTagBits: old.tag_bits,
            })
        })?;
        let iv = bytes(given.pIv, given.ulIvLen)?;
        let additional = bytes(given.pAAD, given.ulAADLen)?;
        Some((given.pIv, Parameter::Gcm { iv, additional, tag_bits: given.ulTagBits }))
    }
}

unsafe fn ecdh(given: &CK_MECHANISM) -> Option<Parameter> {
    // SAFETY: as for `parameter`.
    unsafe {
        let given: CK_ECDH1_DERIVE_PARAMS = structure(given)?;
        let shared = bytes(given.pSharedData, given.ulSharedDataLen)?;
        let public = bytes(given.pPublicData, given.ulPublicDataLen)?;
        Some(Parameter::Ecdh { derivation: given.kdf, shared, public })
    }
}

unsafe fn hkdf(given: &CK_MECHANISM) -> Option<Parameter> {
    // SAFETY: as for `parameter`.
    unsafe {
        let given: CK_HKDF_PARAMS = structure(given)?;
        let salt = match given.ulSaltType {
            0 | CKF_HKDF_SALT_NULL => Some(Vec::new()),
            CKF_HKDF_SALT_DATA => Some(bytes(given.pSalt, given.ulSaltLen)?),
            _ => None,
        };
        Some(Parameter::Hkdf {
            extract: given.bExtract != 0,
            expand: given.bExpand != 0,
            hash: given.prfHashMechanism,
            salt,
            info: bytes(given.pInfo, given.ulInfoLen)?,
        })
    }
}

/// Supports only a big-endian 32-bit counter, followed by any number of byte arrays.
unsafe fn counter_kdf(given: &CK_MECHANISM) -> Option<Parameter> {
    const MAX_PARTS: CK_ULONG = 64;
    // SAFETY: as for `parameter`.
    unsafe {
        let given: CK_SP800_108_KDF_PARAMS = structure(given)?;
        let count = given.ulNumberOfDataParams;
        if given.ulAdditionalDerivedKeys != 0 || !(1..=MAX_PARTS).contains(&count) {
            return None;
        }
        let part = |index: CK_ULONG| -> Option<CK_PRF_DATA_PARAM> {
            In(given.pDataParams.cast_const().wrapping_add(usize::try_from(index).ok()?)).read()
        };
        if given.pDataParams.is_null() {
            return None;
        }
        let first = part(0).filter(|part| part.type_ == CK_SP800_108_ITERATION_VARIABLE)?;
        let format: CK_SP800_108_COUNTER_FORMAT = read_struct_at(first.pValue, first.ulValueLen)?;
        (format.bLittleEndian == 0 && format.ulWidthInBits == 32).then_some(())?;
        let mut fixed_input = Vec::new();
        for index in 1..count {
            let text = part(index).filter(|part| part.type_ == CK_SP800_108_BYTE_ARRAY)?;
            fixed_input.extend(bytes(text.pValue.cast(), text.ulValueLen)?);
        }
        Some(Parameter::CounterKdf { function: given.prfType, fixed_input })
    }
}

unsafe fn eddsa(given: &CK_MECHANISM) -> Option<Parameter> {
    // SAFETY: as for `parameter`.
    unsafe {
        let given: CK_EDDSA_PARAMS = structure(given)?;
        let context = bytes(given.pContextData, given.ulContextDataLen)?;
        Some(Parameter::Context { hashed: given.phFlag != 0, context })
    }
}

unsafe fn context(given: &CK_MECHANISM, hashed: bool) -> Option<Parameter> {
    // SAFETY: as for `parameter`.
    unsafe {
        let given: CK_SIGN_ADDITIONAL_CONTEXT = structure(given)?;
        // The engines' signatures are randomized.
        (given.hedgeVariant != CKH_DETERMINISTIC_REQUIRED).then_some(())?;
        let context = bytes(given.pContext, given.ulContextLen)?;
        Some(Parameter::Context { hashed, context })
    }
}

/// Reads a parameter structure, if the parameter has exactly its size.
///
/// # Safety
///
/// As for [`parameter`]. Every bit pattern must be a valid `T`.
unsafe fn structure<T: Copy>(given: &CK_MECHANISM) -> Option<T> {
    // SAFETY: guaranteed by this function's contract.
    unsafe { read_struct_at(given.pParameter, given.ulParameterLen) }
}

/// Like [`structure`], but for a structure that another one points to.
unsafe fn read_struct_at<T: Copy>(pointer: *const c_void, length: CK_ULONG) -> Option<T> {
    (length == size_of::<T>() as CK_ULONG).then(|| In(pointer.cast()).read()).flatten()
}

/// Copies bytes from the caller. Returns `None` if they are too long, or NULL with a nonzero
/// length.
///
/// # Safety
///
/// As for [`parameter`].
unsafe fn bytes(pointer: *const u8, length: CK_ULONG) -> Option<Vec<u8>> {
    match usize::try_from(length).ok()? {
        0 => Some(Vec::new()),
        length if length <= MAX_LEN && !pointer.is_null() => {
            // SAFETY: the caller guarantees the length.
            Some(unsafe { core::slice::from_raw_parts(pointer, length) }.to_vec())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests;
