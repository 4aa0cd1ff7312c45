//! Reads `CK_MECHANISM` and its parameter structures.

use core::ffi::c_void;

use cryptoki_sys::{
    CK_AES_CTR_PARAMS, CK_BYTE, CK_ECDH1_DERIVE_PARAMS, CK_EDDSA_PARAMS, CK_GCM_PARAMS,
    CK_HKDF_PARAMS, CK_MECHANISM, CK_RSA_AES_KEY_WRAP_PARAMS, CK_RSA_PKCS_OAEP_PARAMS,
    CK_RSA_PKCS_PSS_PARAMS, CK_SIGN_ADDITIONAL_CONTEXT, CK_ULONG, CKF_HKDF_SALT_DATA,
    CKF_HKDF_SALT_NULL, CKH_DETERMINISTIC_REQUIRED, CKM_AES_CMAC_GENERAL, CKM_AES_CTR, CKM_AES_GCM,
    CKM_ECDH1_COFACTOR_DERIVE, CKM_ECDH1_DERIVE, CKM_EDDSA, CKM_HASH_ML_DSA_SHA224,
    CKM_HASH_ML_DSA_SHAKE256, CKM_HKDF_DATA, CKM_HKDF_DERIVE, CKM_ML_DSA, CKM_RSA_AES_KEY_WRAP,
    CKM_RSA_PKCS_OAEP, CKM_RSA_PKCS_PSS, CKM_SHA_1_HMAC_GENERAL, CKM_SHA1_RSA_PKCS_PSS,
    CKM_SHA3_224_HMAC_GENERAL, CKM_SHA3_224_RSA_PKCS_PSS, CKM_SHA3_256_HMAC_GENERAL,
    CKM_SHA3_256_RSA_PKCS_PSS, CKM_SHA3_384_HMAC_GENERAL, CKM_SHA3_384_RSA_PKCS_PSS,
    CKM_SHA3_512_HMAC_GENERAL, CKM_SHA3_512_RSA_PKCS_PSS, CKM_SHA224_HMAC_GENERAL,
    CKM_SHA224_RSA_PKCS_PSS, CKM_SHA256_HMAC_GENERAL, CKM_SHA256_RSA_PKCS_PSS,
    CKM_SHA384_HMAC_GENERAL, CKM_SHA384_RSA_PKCS_PSS, CKM_SHA512_HMAC_GENERAL,
    CKM_SHA512_RSA_PKCS_PSS, CKR_MECHANISM_PARAM_INVALID,
};
use hsm_pkcs11_core::{
    CKM_CLOUDHSM_AES_GCM, CKM_ML_DSA_EXTERNAL_MU, CounterKdf, Fault, Mechanism, Parameter, Result,
};

use super::{Argument, In, copy, null};

mod cloudhsm;
mod counter_kdf;

/// Maximum length of a byte string in a parameter.
const MAX_LEN: usize = 1 << 20;

/// A mechanism with its parameter, or NULL.
pub(crate) struct MechanismArgument(In<CK_MECHANISM>);

impl Argument for MechanismArgument {
    type Raw = *mut CK_MECHANISM;
    type RawLength = ();

    unsafe fn from_raw(first: *mut CK_MECHANISM, (): ()) -> Self {
        Self(In(first))
    }
}

impl MechanismArgument {
    /// Returns the mechanism, or `None` for NULL, which cancels an operation.
    pub(crate) fn optional(&self) -> Option<Mechanism> {
        self.0.read().map(|mechanism| {
            // SAFETY: guaranteed by the caller of `from_raw`.
            let parameter = unsafe { parameter(&mechanism) };
            Mechanism { kind: mechanism.mechanism, parameter }
        })
    }

    /// Returns the mechanism, and refuses NULL.
    pub(crate) fn read(&self) -> Result<Mechanism> {
        self.optional().ok_or_else(null)
    }

    /// Returns the mechanism if it is a counter KDF.
    pub(crate) fn counter_kdf(&self) -> Result<Option<CounterKdf>> {
        let mechanism = self.0.read().ok_or_else(null)?;
        // SAFETY: guaranteed by the caller of `from_raw`.
        unsafe { counter_kdf::read(&mechanism) }
    }

    /// Returns the size of the temporary key if the mechanism is `CKM_RSA_AES_KEY_WRAP`.
    pub(crate) fn aes_key_bits(&self) -> Option<CK_ULONG> {
        let mechanism = self.0.read().filter(|given| given.mechanism == CKM_RSA_AES_KEY_WRAP)?;
        // SAFETY: guaranteed by the caller of `from_raw`.
        unsafe { structure::<CK_RSA_AES_KEY_WRAP_PARAMS>(&mechanism) }
            .map(|params| params.ulAESKeyBits)
    }

    /// Overwrites the IV in `CK_GCM_PARAMS` with a generated one of the same length.
    pub(crate) fn write_iv(&self, iv: &[u8]) -> Result<()> {
        let invalid = |reason| Fault::new(CKR_MECHANISM_PARAM_INVALID, reason);
        // SAFETY: guaranteed by the caller of `from_raw`.
        let buffer = match self.0.read().and_then(|mechanism| unsafe { gcm(&mechanism) }) {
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

/// Checks that a buffer is writable by letting the kernel overwrite it, so that a `const` array
/// causes an error instead of a SIGSEGV.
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
/// `mechanism` comes from a caller that follows PKCS#11. The helpers below require the same.
unsafe fn parameter(mechanism: &CK_MECHANISM) -> Parameter {
    if mechanism.ulParameterLen == 0 {
        return Parameter::None;
    }
    // SAFETY: guaranteed by this function's contract.
    let parameter = unsafe {
        match mechanism.mechanism {
            CKM_RSA_PKCS_PSS
            | CKM_SHA1_RSA_PKCS_PSS
            | CKM_SHA224_RSA_PKCS_PSS
            | CKM_SHA256_RSA_PKCS_PSS
            | CKM_SHA384_RSA_PKCS_PSS
            | CKM_SHA512_RSA_PKCS_PSS
            | CKM_SHA3_224_RSA_PKCS_PSS
            | CKM_SHA3_256_RSA_PKCS_PSS
            | CKM_SHA3_384_RSA_PKCS_PSS
            | CKM_SHA3_512_RSA_PKCS_PSS => pss(mechanism),
            CKM_RSA_PKCS_OAEP => structure(mechanism).and_then(|params| oaep(&params)),
            CKM_RSA_AES_KEY_WRAP => oaep_with_aes(mechanism),
            CKM_AES_CTR => counter(mechanism),
            CKM_AES_GCM => gcm(mechanism).map(|(_, parameter)| parameter),
            CKM_CLOUDHSM_AES_GCM => cloudhsm::gcm(mechanism),
            CKM_ECDH1_DERIVE | CKM_ECDH1_COFACTOR_DERIVE => ecdh(mechanism),
            CKM_HKDF_DERIVE | CKM_HKDF_DATA => hkdf(mechanism),
            CKM_EDDSA => eddsa(mechanism),
            CKM_ML_DSA | CKM_ML_DSA_EXTERNAL_MU => context(mechanism, false),
            CKM_HASH_ML_DSA_SHA224..=CKM_HASH_ML_DSA_SHAKE256 => context(mechanism, true),
            CKM_SHA_1_HMAC_GENERAL
            | CKM_SHA224_HMAC_GENERAL
            | CKM_SHA256_HMAC_GENERAL
            | CKM_SHA384_HMAC_GENERAL
            | CKM_SHA512_HMAC_GENERAL
            | CKM_SHA3_224_HMAC_GENERAL
            | CKM_SHA3_256_HMAC_GENERAL
            | CKM_SHA3_384_HMAC_GENERAL
            | CKM_SHA3_512_HMAC_GENERAL
            | CKM_AES_CMAC_GENERAL => structure(mechanism).map(Parameter::Number),
            _ => bytes(mechanism.pParameter.cast(), mechanism.ulParameterLen).map(Parameter::Bytes),
        }
    };
    parameter.unwrap_or(Parameter::Unreadable)
}

unsafe fn pss(mechanism: &CK_MECHANISM) -> Option<Parameter> {
    // SAFETY: as for `parameter`.
    let params: CK_RSA_PKCS_PSS_PARAMS = unsafe { structure(mechanism) }?;
    Some(Parameter::Pss { hash: params.hashAlg, mask: params.mgf, salt: params.sLen })
}

unsafe fn oaep(params: &CK_RSA_PKCS_OAEP_PARAMS) -> Option<Parameter> {
    // SAFETY: as for `parameter`. `source` is ignored: it has only one valid value, and some
    // callers leave it 0 if there is no label.
    let label = unsafe { bytes(params.pSourceData.cast(), params.ulSourceDataLen) }?;
    Some(Parameter::Oaep { hash: params.hashAlg, mask: params.mgf, label })
}

/// `CKM_RSA_AES_KEY_WRAP`. [`MechanismArgument::aes_key_bits`] returns the other field.
unsafe fn oaep_with_aes(mechanism: &CK_MECHANISM) -> Option<Parameter> {
    // SAFETY: as for `parameter`.
    let params: CK_RSA_AES_KEY_WRAP_PARAMS = unsafe { structure(mechanism) }?;
    matches!(params.ulAESKeyBits, 128 | 192 | 256).then_some(())?;
    // SAFETY: as for `parameter`.
    unsafe { oaep(&In(params.pOAEPParams.cast_const()).read()?) }
}

unsafe fn counter(mechanism: &CK_MECHANISM) -> Option<Parameter> {
    // SAFETY: as for `parameter`.
    let params: CK_AES_CTR_PARAMS = unsafe { structure(mechanism) }?;
    Some(Parameter::Counter { bits: params.ulCounterBits, block: params.cb })
}

/// `CK_GCM_PARAMS` before PKCS#11 2.40, which NSS still uses.
#[repr(C)]
#[derive(Clone, Copy)]
struct OldGcmParams {
    iv: *mut CK_BYTE,
    iv_len: CK_ULONG,
    aad: *mut CK_BYTE,
    aad_len: CK_ULONG,
    tag_bits: CK_ULONG,
}

/// Reads `CK_GCM_PARAMS`. Also returns the address of the IV.
unsafe fn gcm(mechanism: &CK_MECHANISM) -> Option<(*mut CK_BYTE, Parameter)> {
    // SAFETY: as for `parameter`.
    unsafe {
        let params = structure(mechanism).or_else(|| {
            let old: OldGcmParams = structure(mechanism)?;
            Some(CK_GCM_PARAMS {
                pIv: old.iv,
                ulIvLen: old.iv_len,
                ulIvBits: 0,
                pAAD: old.aad,
                ulAADLen: old.aad_len,
                ulTagBits: old.tag_bits,
            })
        })?;
        let iv = bytes(params.pIv, params.ulIvLen)?;
        let aad = bytes(params.pAAD, params.ulAADLen)?;
        Some((params.pIv, Parameter::Gcm { iv, additional: aad, tag_bits: params.ulTagBits }))
    }
}

unsafe fn ecdh(mechanism: &CK_MECHANISM) -> Option<Parameter> {
    // SAFETY: as for `parameter`.
    unsafe {
        let params: CK_ECDH1_DERIVE_PARAMS = structure(mechanism)?;
        let shared = bytes(params.pSharedData, params.ulSharedDataLen)?;
        let public = bytes(params.pPublicData, params.ulPublicDataLen)?;
        Some(Parameter::Ecdh { derivation: params.kdf, shared, public })
    }
}

unsafe fn hkdf(mechanism: &CK_MECHANISM) -> Option<Parameter> {
    // SAFETY: as for `parameter`.
    unsafe {
        let params: CK_HKDF_PARAMS = structure(mechanism)?;
        let salt = match params.ulSaltType {
            0 | CKF_HKDF_SALT_NULL => Some(Vec::new()),
            CKF_HKDF_SALT_DATA => Some(bytes(params.pSalt, params.ulSaltLen)?),
            _ => None,
        };
        Some(Parameter::Hkdf {
            extract: params.bExtract != 0,
            expand: params.bExpand != 0,
            hash: params.prfHashMechanism,
            salt,
            info: bytes(params.pInfo, params.ulInfoLen)?,
        })
    }
}

unsafe fn eddsa(mechanism: &CK_MECHANISM) -> Option<Parameter> {
    // SAFETY: as for `parameter`.
    unsafe {
        let params: CK_EDDSA_PARAMS = structure(mechanism)?;
        let context = bytes(params.pContextData, params.ulContextDataLen)?;
        Some(Parameter::Context { hashed: params.phFlag != 0, context })
    }
}

unsafe fn context(mechanism: &CK_MECHANISM, hashed: bool) -> Option<Parameter> {
    // SAFETY: as for `parameter`.
    unsafe {
        let params: CK_SIGN_ADDITIONAL_CONTEXT = structure(mechanism)?;
        // The engines' signatures are randomized.
        (params.hedgeVariant != CKH_DETERMINISTIC_REQUIRED).then_some(())?;
        let context = bytes(params.pContext, params.ulContextLen)?;
        Some(Parameter::Context { hashed, context })
    }
}

/// Reads a parameter structure, if the parameter has exactly its size.
///
/// # Safety
///
/// As for [`parameter`]. Every bit pattern must be a valid `T`.
unsafe fn structure<T: Copy>(mechanism: &CK_MECHANISM) -> Option<T> {
    // SAFETY: guaranteed by this function's contract.
    unsafe { read_struct_at(mechanism.pParameter, mechanism.ulParameterLen) }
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
