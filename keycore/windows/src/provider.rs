//! Registers and pins the DLL of a key storage provider.

use core::ptr::{null, null_mut};

use windows_sys::Win32::Foundation::{NTSTATUS, STATUS_NOT_FOUND};
use windows_sys::Win32::Security::Cryptography::{
    BCryptAddContextFunctionProvider, BCryptRegisterProvider, BCryptRemoveContextFunctionProvider,
    BCryptUnregisterProvider, CRYPT_IMAGE_REG, CRYPT_INTERFACE_REG, CRYPT_LOCAL, CRYPT_OVERWRITE,
    CRYPT_PRIORITY_BOTTOM, CRYPT_PROVIDER_REG, NCRYPT_KEY_STORAGE_ALGORITHM,
    NCRYPT_KEY_STORAGE_INTERFACE,
};
use windows_sys::Win32::System::LibraryLoader::{
    GET_MODULE_HANDLE_EX_FLAG_FROM_ADDRESS, GET_MODULE_HANDLE_EX_FLAG_PIN, GetModuleHandleExW,
};

use crate::wide::wide;

/// Pins the DLL that contains this code, so that `FreeLibrary` does not unload it.
pub fn keep_library_loaded() {
    static ADDRESS_IN_DLL: u16 = 0;
    let flags = GET_MODULE_HANDLE_EX_FLAG_FROM_ADDRESS | GET_MODULE_HANDLE_EX_FLAG_PIN;
    let mut library = null_mut();
    // SAFETY: with these flags the pointer is only an address in the DLL, and is not read. The call
    // fails only for an address outside every DLL.
    unsafe { GetModuleHandleExW(flags, &raw const ADDRESS_IN_DLL, &raw mut library) };
}

/// Registers a provider with the lowest priority, so that the default is unchanged. `file` is the
/// name of its DLL in the system directory.
///
/// # Errors
///
/// The status of the call that failed.
pub fn register_provider(name: &str, file: &str) -> Result<(), NTSTATUS> {
    let name = wide(name);
    let mut file = wide(file);
    let mut functions = [NCRYPT_KEY_STORAGE_ALGORITHM.cast_mut()];
    let mut interface = CRYPT_INTERFACE_REG {
        dwInterface: NCRYPT_KEY_STORAGE_INTERFACE,
        dwFlags: CRYPT_LOCAL,
        cFunctions: 1,
        rgpszFunctions: functions.as_mut_ptr(),
    };
    let mut interfaces = [&raw mut interface];
    let mut image = CRYPT_IMAGE_REG {
        pszImage: file.as_mut_ptr(),
        cInterfaces: 1,
        rgpInterfaces: interfaces.as_mut_ptr(),
    };
    let aliases = null_mut();
    let in_kernel = null_mut();
    let provider = CRYPT_PROVIDER_REG {
        cAliases: 0,
        rgpszAliases: aliases,
        pUM: &raw mut image,
        pKM: in_kernel,
    };
    // SAFETY: everything that the structures point to outlives the call, which only reads it.
    checked(unsafe {
        BCryptRegisterProvider(name.as_ptr(), CRYPT_OVERWRITE, &raw const provider)
    })?;
    // SAFETY: the names are zero-terminated; null is the default context.
    checked(unsafe {
        BCryptAddContextFunctionProvider(
            CRYPT_LOCAL,
            null(),
            NCRYPT_KEY_STORAGE_INTERFACE,
            NCRYPT_KEY_STORAGE_ALGORITHM,
            name.as_ptr(),
            CRYPT_PRIORITY_BOTTOM,
        )
    })
}

/// Unregisters a provider if it is registered. Keeps the `KEY_STORAGE` function, which other
/// providers share.
///
/// # Errors
///
/// The status of the call that failed.
pub fn unregister_provider(name: &str) -> Result<(), NTSTATUS> {
    let name = wide(name);
    let ignore_not_found =
        |status| if status == STATUS_NOT_FOUND { Ok(()) } else { checked(status) };
    // SAFETY: the names are zero-terminated; null is the default context.
    ignore_not_found(unsafe {
        BCryptRemoveContextFunctionProvider(
            CRYPT_LOCAL,
            null(),
            NCRYPT_KEY_STORAGE_INTERFACE,
            NCRYPT_KEY_STORAGE_ALGORITHM,
            name.as_ptr(),
        )
    })?;
    // SAFETY: the name is zero-terminated.
    ignore_not_found(unsafe { BCryptUnregisterProvider(name.as_ptr()) })
}

fn checked(status: NTSTATUS) -> Result<(), NTSTATUS> {
    if status < 0 { Err(status) } else { Ok(()) }
}
