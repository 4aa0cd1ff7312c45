//! The function lists, and the functions with which callers fetch them.

#![allow(unsafe_code, reason = "the interfaces contain pointers, and all threads share them")]

use core::ffi::CStr;

use cryptoki_sys::{
    CK_FLAGS, CK_FUNCTION_LIST, CK_FUNCTION_LIST_3_0, CK_FUNCTION_LIST_3_2, CK_INTERFACE,
    CK_VERSION, CKF_INTERFACE_FORK_SAFE,
};
use hsm_pkcs11_core::{Fault, Result};

use crate::arguments::{Buffer, In, Out, Text};
use crate::export::exported;
use crate::functions::{
    ciphers, digests, keys, library, messages, objects, random, sessions, signatures, slots,
};

/// The name of all interfaces that PKCS#11 defines.
const NAME: &CStr = c"PKCS 11";

exported! {
    /// Returns the PKCS#11 2.40 function list.
    fn C_GetFunctionList(functions: Out<*mut CK_FUNCTION_LIST>) {
        functions.fill(|| Ok(legacy_list()))
    }

    /// Returns the interfaces of all versions.
    fn C_GetInterfaceList(list[count]: Buffer<CK_INTERFACE>) {
        list.write_list(all())
    }

    /// Returns the interface of one version.
    fn C_GetInterface(
        name: Text,
        version: In<CK_VERSION>,
        interface: Out<*mut CK_INTERFACE>,
        flags: CK_FLAGS,
    ) {
        interface.fill(|| find(name.read(), version.read(), flags))
    }
}

/// Defines the function lists. Each version extends the previous one.
macro_rules! lists {
    (
        $first:ident { $($module:ident: $($name:ident)*;)* }
        $second:ident { $($module_2:ident: $($name_2:ident)*;)* }
        $third:ident { $($module_3:ident: $($name_3:ident)*;)* }
    ) => {
        static $first: CK_FUNCTION_LIST = CK_FUNCTION_LIST {
            version: CK_VERSION { major: 2, minor: 40 },
            $($($name: Some($module::$name),)*)*
        };
        static $second: CK_FUNCTION_LIST_3_0 = CK_FUNCTION_LIST_3_0 {
            version: CK_VERSION { major: 3, minor: 0 },
            $($($name: Some($module::$name),)*)*
            $($($name_2: Some($module_2::$name_2),)*)*
        };
        static $third: CK_FUNCTION_LIST_3_2 = CK_FUNCTION_LIST_3_2 {
            version: CK_VERSION { major: 3, minor: 2 },
            $($($name: Some($module::$name),)*)*
            $($($name_2: Some($module_2::$name_2),)*)*
            $($($name_3: Some($module_3::$name_3),)*)*
        };
    };
}

lists! {
    VERSION_2_40 {
        library: C_Initialize C_Finalize C_GetInfo;
        self: C_GetFunctionList;
        slots: C_GetSlotList C_GetSlotInfo C_GetTokenInfo C_GetMechanismList C_GetMechanismInfo
            C_InitToken C_WaitForSlotEvent;
        sessions: C_InitPIN C_SetPIN C_OpenSession C_CloseSession C_CloseAllSessions
            C_GetSessionInfo C_GetOperationState C_SetOperationState C_Login C_Logout
            C_GetFunctionStatus C_CancelFunction;
        objects: C_CreateObject C_CopyObject C_DestroyObject C_GetObjectSize C_GetAttributeValue
            C_SetAttributeValue C_FindObjectsInit C_FindObjects C_FindObjectsFinal;
        ciphers: C_EncryptInit C_Encrypt C_EncryptUpdate C_EncryptFinal
            C_DecryptInit C_Decrypt C_DecryptUpdate C_DecryptFinal;
        digests: C_DigestInit C_Digest C_DigestUpdate C_DigestKey C_DigestFinal
            C_DigestEncryptUpdate C_DecryptDigestUpdate C_SignEncryptUpdate C_DecryptVerifyUpdate;
        signatures: C_SignInit C_Sign C_SignUpdate C_SignFinal C_SignRecoverInit C_SignRecover
            C_VerifyInit C_Verify C_VerifyUpdate C_VerifyFinal C_VerifyRecoverInit C_VerifyRecover;
        keys: C_GenerateKey C_GenerateKeyPair C_WrapKey C_UnwrapKey C_DeriveKey;
        random: C_SeedRandom C_GenerateRandom;
    }
    VERSION_3_0 {
        self: C_GetInterfaceList C_GetInterface;
        sessions: C_LoginUser C_SessionCancel;
        messages: C_MessageEncryptInit C_EncryptMessage C_EncryptMessageBegin C_EncryptMessageNext
            C_MessageEncryptFinal C_MessageDecryptInit C_DecryptMessage C_DecryptMessageBegin
            C_DecryptMessageNext C_MessageDecryptFinal C_MessageSignInit C_SignMessage
            C_SignMessageBegin C_SignMessageNext C_MessageSignFinal C_MessageVerifyInit
            C_VerifyMessage C_VerifyMessageBegin C_VerifyMessageNext C_MessageVerifyFinal;
    }
    VERSION_3_2 {
        keys: C_EncapsulateKey C_DecapsulateKey C_WrapKeyAuthenticated C_UnwrapKeyAuthenticated;
        signatures: C_VerifySignatureInit C_VerifySignature C_VerifySignatureUpdate
            C_VerifySignatureFinal;
        sessions: C_GetSessionValidationFlags C_AsyncComplete C_AsyncGetID C_AsyncJoin;
    }
}

struct Interfaces([CK_INTERFACE; 3]);

// SAFETY: the pointers refer to immutable statics.
unsafe impl Sync for Interfaces {}

/// Newest first, because that is the default for a caller that specifies no version.
static INTERFACES: Interfaces = Interfaces([
    interface((&raw const VERSION_3_2).cast()),
    interface((&raw const VERSION_3_0).cast()),
    interface((&raw const VERSION_2_40).cast()),
]);

const fn interface(functions: *const CK_VERSION) -> CK_INTERFACE {
    CK_INTERFACE {
        pInterfaceName: NAME.as_ptr().cast_mut().cast(),
        pFunctionList: functions.cast_mut().cast(),
        flags: CKF_INTERFACE_FORK_SAFE,
    }
}

/// All interfaces.
fn all() -> &'static [CK_INTERFACE] {
    &INTERFACES.0
}

/// Returns the PKCS#11 2.40 function list. The caller must not write to it.
fn legacy_list() -> *mut CK_FUNCTION_LIST {
    (&raw const VERSION_2_40).cast_mut()
}

/// Finds an interface. The caller must not write to it.
///
/// # Errors
///
/// `CKR_ARGUMENTS_BAD` if there is none. `CKR_FUNCTION_NOT_SUPPORTED` would keep OpenSSL's provider
/// from trying another version.
fn find(
    name: Option<&[u8]>,
    version: Option<CK_VERSION>,
    flags: CK_FLAGS,
) -> Result<*mut CK_INTERFACE> {
    let versions = [VERSION_3_2.version, VERSION_3_0.version, VERSION_2_40.version];
    let is_requested = |offered: &CK_VERSION| {
        version.is_none_or(|requested| {
            (requested.major, requested.minor) == (offered.major, offered.minor)
        })
    };
    let index = versions.iter().position(is_requested).filter(|_| {
        name.is_none_or(|name| name == NAME.to_bytes()) && flags & !CKF_INTERFACE_FORK_SAFE == 0
    });
    let interface = index.map(|index| (&raw const INTERFACES.0[index]).cast_mut());
    interface.ok_or_else(|| Fault::arguments("there is no interface of this name and version"))
}

#[cfg(test)]
mod tests {
    use cryptoki_sys::CKR_ARGUMENTS_BAD;

    use super::*;

    /// Returns the version of the interface that `find` selects.
    fn selected_version(
        name: Option<&str>,
        version: Option<(u8, u8)>,
        flags: CK_FLAGS,
    ) -> core::result::Result<(u8, u8), u64> {
        let version = version.map(|(major, minor)| CK_VERSION { major, minor });
        let interface =
            find(name.map(str::as_bytes), version, flags).map_err(|fault| fault.code)?;
        // SAFETY: `find` returns an interface, whose function list begins with its version.
        let version = unsafe { (*interface).pFunctionList.cast::<CK_VERSION>().read() };
        Ok((version.major, version.minor))
    }

    #[test]
    fn interface_version_defaults_to_the_newest() {
        for version in [(3, 2), (3, 0), (2, 40)] {
            assert_eq!(selected_version(Some("PKCS 11"), Some(version), 0), Ok(version));
            assert_eq!(selected_version(None, Some(version), CKF_INTERFACE_FORK_SAFE), Ok(version));
        }
        assert_eq!(selected_version(None, None, 0), Ok((3, 2)));
        assert_eq!(selected_version(Some("PKCS 11"), None, CKF_INTERFACE_FORK_SAFE), Ok((3, 2)));
    }

    #[test]
    fn an_unknown_interface_is_a_bad_argument() {
        for version in [(3, 1), (4, 0), (2, 20)] {
            assert_eq!(selected_version(None, Some(version), 0), Err(CKR_ARGUMENTS_BAD));
        }
        assert_eq!(selected_version(Some("Vendor"), None, 0), Err(CKR_ARGUMENTS_BAD));
        assert_eq!(selected_version(None, None, 2), Err(CKR_ARGUMENTS_BAD));
    }
}
