//! The function table that ncrypt.dll calls.
//!
//! Key functions ignore the provider's handle, which may have been freed.

#![allow(unsafe_code, reason = "the functions receive raw pointers")]

use core::ffi::c_void;
use std::sync::Arc;

use windows_sys::Win32::Foundation::{
    HANDLE, NTE_NOT_SUPPORTED, NTSTATUS, STATUS_INVALID_PARAMETER, STATUS_SUCCESS,
};
use windows_sys::Win32::Security::Cryptography::{
    BCRYPT_INTERFACE_VERSION, BCryptBufferDesc, NCRYPT_KEY_STORAGE_FUNCTION_TABLE,
    NCryptAlgorithmName, NCryptKeyName,
};
use windows_sys::core::{HRESULT, PCWSTR};

use crate::algorithm::Algorithm;
use crate::arguments::{OutPtr, Output, bytes, cipher_padding, optional_text, padding, text};
use crate::caller_properties::CallerProperties;
use crate::error::{Error, Result, guard};
use crate::handles::{KEYS, PROVIDERS};
use crate::key::Key;
use crate::key_pair::KeyPair;
use crate::{lists, properties, system};

/// Returns the function table. This is the entry point that Windows looks up in the DLL.
///
/// # Safety
///
/// `table` is null, or valid for writes. The returned table is read-only.
#[unsafe(no_mangle)]
pub unsafe extern "system" fn GetKeyStorageInterface(
    _name: PCWSTR,
    table: *mut *mut NCRYPT_KEY_STORAGE_FUNCTION_TABLE,
    _flags: u32,
) -> NTSTATUS {
    // SAFETY: guaranteed by this function's contract.
    let Ok(pointer) = (unsafe { OutPtr::new(table) }) else { return STATUS_INVALID_PARAMETER };
    system::pin_library();
    pointer.set((&raw const TABLE).cast_mut());
    STATUS_SUCCESS
}

/// Defines each function inside [`guard`], and the table that lists them. The compiler checks their
/// signatures against Microsoft's.
macro_rules! table {
    ($( fn $name:ident($( $argument:tt : $type:ty ),* $(,)?) $body:block )*) => {
        static TABLE: NCRYPT_KEY_STORAGE_FUNCTION_TABLE = NCRYPT_KEY_STORAGE_FUNCTION_TABLE {
            Version: BCRYPT_INTERFACE_VERSION { MajorVersion: 1, MinorVersion: 0 },
            $( $name: Some($name), )*
        };
        $(
            #[allow(non_snake_case, unused_unsafe, clippy::too_many_arguments)]
            unsafe extern "system" fn $name($( $argument: $type ),*) -> HRESULT {
                // SAFETY: the caller follows ncrypt.h, which guarantees for each pointer what the
                // functions in `arguments` require.
                guard(stringify!($name), move || unsafe { $body })
            }
        )*
    };
}

table! {
    fn OpenProvider(provider: *mut usize, _: PCWSTR, _: u32) {
        OutPtr::new(provider)?.set(PROVIDERS.add(CallerProperties::default()));
        Ok(())
    }

    fn FreeProvider(provider: usize) {
        PROVIDERS.free(provider)
    }

    fn GetProviderProperty(
        provider: usize, name: PCWSTR, buffer: *mut u8, buffer_len: u32, length: *mut u32, _: u32,
    ) {
        let name = text(name)?;
        let output = Output::new(buffer, buffer_len, length)?;
        output.write(&PROVIDERS.with(provider, |stored| properties::provider_property(stored, &name))?)
    }

    fn SetProviderProperty(provider: usize, name: PCWSTR, value: *const u8, length: u32, _: u32) {
        let name = text(name)?;
        let value = bytes(value, length)?;
        PROVIDERS.with(provider, |stored| properties::set_provider_property(stored, &name, value))
    }

    fn IsAlgSupported(provider: usize, algorithm: PCWSTR, _: u32) {
        PROVIDERS.check(provider)?;
        let named = Algorithm::from_name(&text(algorithm)?);
        named.map(drop).map_err(|_| Error::expected(NTE_NOT_SUPPORTED, "no such algorithm"))
    }

    fn EnumAlgorithms(
        provider: usize, operations: u32, count: *mut u32, list: *mut *mut NCryptAlgorithmName,
        _: u32,
    ) {
        PROVIDERS.check(provider)?;
        let count = OutPtr::new(count)?;
        let list = OutPtr::new(list)?;
        let algorithms = lists::algorithms(operations);
        count.set(algorithms.0);
        list.set(algorithms.1);
        Ok(())
    }

    fn EnumKeys(
        provider: usize, _: PCWSTR, key: *mut *mut NCryptKeyName, state: *mut *mut c_void,
        flags: u32,
    ) {
        PROVIDERS.check(provider)?;
        let key = OutPtr::new(key)?;
        let state = OutPtr::new(state)?;
        if state.get().is_null() {
            state.set(lists::keys()?);
        }
        key.set(lists::next_key(state.get(), flags)?);
        Ok(())
    }

    fn FreeBuffer(buffer: *mut c_void) {
        lists::free(buffer)
    }

    fn OpenKey(provider: usize, key: *mut usize, name: PCWSTR, _: u32, flags: u32) {
        PROVIDERS.check(provider)?;
        OutPtr::new(key)?.set(KEYS.add(Key::open(text(name)?, flags)?));
        Ok(())
    }

    fn CreatePersistedKey(
        provider: usize, key: *mut usize, algorithm: PCWSTR, name: PCWSTR, spec: u32, flags: u32,
    ) {
        PROVIDERS.check(provider)?;
        let key = OutPtr::new(key)?;
        let algorithm = text(algorithm)?;
        let name = optional_text(name)?;
        key.set(KEYS.add(Key::create(&algorithm, name, spec, flags)?));
        Ok(())
    }

    fn FinalizeKey(_: usize, key: usize, _: u32) {
        KEYS.with(key, Key::finalize)
    }

    fn DeleteKey(_: usize, key: usize, _: u32) {
        // On failure the handle stays open, and the caller frees it.
        KEYS.with(key, |key| key.delete())?;
        KEYS.free(key)
    }

    fn FreeKey(_: usize, key: usize) {
        KEYS.free(key)
    }

    fn GetKeyProperty(
        _: usize, key: usize, name: PCWSTR, buffer: *mut u8, buffer_len: u32, length: *mut u32,
        _: u32,
    ) {
        let name = text(name)?;
        let output = Output::new(buffer, buffer_len, length)?;
        output.write(&KEYS.with(key, |key| key.property(&name))?)
    }

    fn SetKeyProperty(
        _: usize, key: usize, name: PCWSTR, value: *const u8, length: u32, flags: u32,
    ) {
        let name = text(name)?;
        let value = bytes(value, length)?;
        KEYS.with(key, |key| key.set_property(&name, value, flags))
    }

    fn ExportKey(
        _: usize, key: usize, wrapping: usize, blob: PCWSTR, _: *const BCryptBufferDesc,
        buffer: *mut u8, buffer_len: u32, length: *mut u32, _: u32,
    ) {
        let pair = pair(key)?;
        let output = Output::new(buffer, buffer_len, length)?;
        if wrapping != 0 {
            return Err(Error::unsupported("exporting wrapped keys is not supported"));
        }
        output.write(&pair.export(&text(blob)?)?)
    }

    fn SignHash(
        _: usize, key: usize, info: *const c_void, digest: *const u8, digest_length: u32,
        buffer: *mut u8, buffer_len: u32, length: *mut u32, flags: u32,
    ) {
        let pair = pair(key)?;
        let output = Output::new(buffer, buffer_len, length)?;
        // Don't sign for a length query.
        if !output.report_len(pair.algorithm.signature_length())? {
            return Ok(());
        }
        let padding = padding(pair.algorithm, info, flags)?;
        output.write(&pair.sign(&padding, bytes(digest, digest_length)?)?)
    }

    fn VerifySignature(
        _: usize, key: usize, info: *const c_void, digest: *const u8, digest_length: u32,
        signature: *const u8, length: u32, flags: u32,
    ) {
        let pair = pair(key)?;
        let padding = padding(pair.algorithm, info, flags)?;
        pair.verify(&padding, bytes(digest, digest_length)?, bytes(signature, length)?)
    }

    fn Encrypt(
        _: usize, key: usize, input: *const u8, input_length: u32, info: *const c_void,
        buffer: *mut u8, buffer_len: u32, length: *mut u32, flags: u32,
    ) {
        let pair = pair(key)?;
        let output = Output::new(buffer, buffer_len, length)?;
        let padding = cipher_padding(pair.algorithm, info, flags)?;
        output.write(&pair.encrypt(&padding, bytes(input, input_length)?)?)
    }

    fn Decrypt(
        _: usize, key: usize, input: *const u8, input_length: u32, info: *const c_void,
        buffer: *mut u8, buffer_len: u32, length: *mut u32, flags: u32,
    ) {
        let pair = pair(key)?;
        let output = Output::new(buffer, buffer_len, length)?;
        if buffer.is_null() {
            // Don't decrypt for a length query: report the maximum plaintext length.
            return output.report_len(pair.algorithm.signature_length()).map(drop);
        }
        let padding = cipher_padding(pair.algorithm, info, flags)?;
        output.write(&pair.decrypt(&padding, bytes(input, input_length)?)?)
    }

    fn ImportKey(
        _: usize, _: usize, _: PCWSTR, _: *const BCryptBufferDesc, _: *mut usize, _: *const u8,
        _: u32, _: u32,
    ) {
        Err(Error::unsupported("use hsm key import to import keys into the engines"))
    }

    fn PromptUser(_: usize, _: usize, _: PCWSTR, _: u32) {
        not_implemented()
    }

    fn NotifyChangeKey(_: usize, _: *mut HANDLE, _: u32) {
        not_implemented()
    }

    fn SecretAgreement(_: usize, _: usize, _: usize, _: *mut usize, _: u32) {
        not_implemented()
    }

    fn DeriveKey(
        _: usize, _: usize, _: PCWSTR, _: *const BCryptBufferDesc, _: *mut u8, _: u32, _: *mut u32,
        _: u32,
    ) {
        not_implemented()
    }

    fn FreeSecret(_: usize, _: usize) {
        not_implemented()
    }

    fn KeyDerivation(
        _: usize, _: usize, _: *const BCryptBufferDesc, _: *mut u8, _: u32, _: *mut u32, _: u32,
    ) {
        not_implemented()
    }

    fn CreateClaim(
        _: usize, _: usize, _: usize, _: u32, _: *const BCryptBufferDesc, _: *mut u8, _: u32,
        _: *mut u32, _: u32,
    ) {
        not_implemented()
    }

    fn VerifyClaim(
        _: usize, _: usize, _: usize, _: u32, _: *const BCryptBufferDesc, _: *const u8, _: u32,
        _: *mut BCryptBufferDesc, _: u32,
    ) {
        not_implemented()
    }
}

fn pair(key: usize) -> Result<Arc<KeyPair>> {
    KEYS.with(key, |key| key.pair())
}

fn not_implemented() -> Result<()> {
    Err(Error::unsupported("this provider does not support the function"))
}
