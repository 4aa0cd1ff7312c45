//! The registry, Credential Manager, and the entry points for regsvr32.

use std::panic::resume_unwind;
use std::path::PathBuf;

use keycore_windows::{
    keep_library_loaded, machine_setting, register_provider, unregister_provider,
};
use windows_sys::Win32::Foundation::{NTE_FAIL, NTSTATUS};
use windows_sys::core::HRESULT;

use super::{CREDENTIAL, Credential};
use crate::PROVIDER_NAME;
use crate::error::{Error, Result, guard};

/// The key below `HKEY_LOCAL_MACHINE` whose value names the configuration file. Environment
/// variables are ignored, because callers may be more privileged than the user who set them.
const KEY: &str = r"SOFTWARE\hsm-proxy\ksp";
const VALUE: &str = "Settings";

/// The name of the DLL in System32, and in SysWOW64 for 32-bit programs.
const FILE: &str = "hsm_ksp.dll";

pub(crate) fn settings_file() -> Result<PathBuf> {
    let config_error = |problem: String| {
        Error::config(format!(r"the value {VALUE} of HKLM\{KEY} {problem}: run register.ps1"))
    };
    let setting = machine_setting(KEY, VALUE);
    let file =
        PathBuf::from(setting.map_err(|error| config_error(format!("can't be read ({error})")))?);
    if file.is_absolute() {
        Ok(file)
    } else {
        Err(config_error("is not an absolute path".to_owned()))
    }
}

pub(crate) fn credential() -> Result<Option<Credential>> {
    // This thread may be impersonating a client, who must not choose the user for the whole
    // process. A new thread runs as the process's own account.
    let reader = std::thread::Builder::new().spawn(|| keycore_windows::credential(CREDENTIAL));
    let found =
        reader.and_then(|reader| reader.join().unwrap_or_else(|panic| resume_unwind(panic)));
    let found = found.map_err(|error| {
        Error::config(format!("can't read the credential {CREDENTIAL}: {error}"))
    })?;
    Ok(found.map(|found| Credential { user: found.user, password: found.password }))
}

/// Prevents Windows from unloading the DLL when the last provider handle is freed. Key handles may
/// still be open, and a new login would make an engine compute a slow password hash again.
pub(crate) fn pin_library() {
    keep_library_loaded();
}

#[allow(unsafe_code, reason = "regsvr32 finds it by this name")]
#[unsafe(no_mangle)]
extern "system" fn DllRegisterServer() -> HRESULT {
    guard("DllRegisterServer", || register_provider(PROVIDER_NAME, FILE).map_err(refused))
}

#[allow(unsafe_code, reason = "regsvr32 finds it by this name")]
#[unsafe(no_mangle)]
extern "system" fn DllUnregisterServer() -> HRESULT {
    guard("DllUnregisterServer", || unregister_provider(PROVIDER_NAME).map_err(refused))
}

fn refused(status: NTSTATUS) -> Error {
    Error::new(
        NTE_FAIL,
        format!("Windows returned {status:#010x}; administrator rights are required"),
    )
}
