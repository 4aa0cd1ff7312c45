//! The per-message parameter, which is both input and output.

use core::ffi::c_void;

use cryptoki_sys::{CK_GCM_MESSAGE_PARAMS, CK_ULONG, CKG_NO_GENERATE, CKR_MECHANISM_PARAM_INVALID};
use hsm_pkcs11_core::{Fault, MessageParameter, Result};

use super::{Argument, In, copy};

/// Maximum length of an IV or a tag, in bytes. No mechanism has longer ones.
const MAX_LEN: CK_ULONG = 256;

/// A pointer to `CK_GCM_MESSAGE_PARAMS` and its length, which is 0 if there is no parameter.
pub(crate) struct MessageArgument(*mut c_void, CK_ULONG);

impl Argument for MessageArgument {
    type Raw = *mut c_void;
    type RawLength = CK_ULONG;

    unsafe fn from_raw(first: *mut c_void, second: CK_ULONG) -> Self {
        Self(first, second)
    }
}

impl MessageArgument {
    /// Copies the parameter from the caller.
    pub(crate) fn read(&self) -> Result<MessageParameter> {
        let params = self.structure()?;
        let bytes = |pointer: *const u8, length: usize| match length {
            0 => Vec::new(),
            // SAFETY: guaranteed by the caller of `from_raw`, and `structure` has checked the
            // lengths.
            _ => unsafe { core::slice::from_raw_parts(pointer, length) }.to_vec(),
        };
        Ok(MessageParameter {
            iv: bytes(params.pIv, params.ulIvLen as usize),
            fixed_bits: params.ulIvFixedBits,
            generator: params.ivGenerator,
            tag: bytes(params.pTag, tag_length(&params) as usize),
        })
    }

    /// Writes the tag, and the IV if the token has generated it.
    pub(crate) fn write(&self, output: &MessageParameter) -> Result<()> {
        let params = self.structure()?;
        let fits = output.iv.len() as CK_ULONG == params.ulIvLen
            && output.tag.len() as CK_ULONG == tag_length(&params);
        if !fits {
            return Err(invalid_parameter());
        }
        // SAFETY: guaranteed by the caller of `from_raw`, and the lengths match the caller's
        // buffers.
        unsafe {
            if output.generator != CKG_NO_GENERATE {
                copy(&output.iv, params.pIv);
            }
            copy(&output.tag, params.pTag);
        }
        Ok(())
    }

    /// Refuses a parameter, because message signatures have none.
    pub(crate) fn must_be_empty(&self) -> Result<()> {
        if self.1 == 0 { Ok(()) } else { Err(invalid_parameter()) }
    }

    fn structure(&self) -> Result<CK_GCM_MESSAGE_PARAMS> {
        if self.1 != size_of::<CK_GCM_MESSAGE_PARAMS>() as CK_ULONG {
            return Err(invalid_parameter());
        }
        In::<CK_GCM_MESSAGE_PARAMS>(self.0.cast())
            .read()
            .filter(|params| {
                let tag = tag_length(params);
                params.ulIvLen <= MAX_LEN
                    && tag <= MAX_LEN
                    && (params.ulIvLen == 0 || !params.pIv.is_null())
                    && (tag == 0 || !params.pTag.is_null())
            })
            .ok_or_else(invalid_parameter)
    }
}

fn tag_length(params: &CK_GCM_MESSAGE_PARAMS) -> CK_ULONG {
    params.ulTagBits.div_ceil(8)
}

fn invalid_parameter() -> Fault {
    let reason = "the message parameter is not a complete CK_GCM_MESSAGE_PARAMS";
    Fault::new(CKR_MECHANISM_PARAM_INVALID, reason)
}
