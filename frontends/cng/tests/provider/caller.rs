//! Calls the provider's table as ncrypt.dll does.

#![allow(unsafe_code, reason = "calls the C function table")]

use core::ffi::c_void;
use core::ptr::{null, null_mut};

use windows_sys::Win32::Foundation::{NTE_BUFFER_TOO_SMALL, NTE_NO_MORE_ITEMS};
use windows_sys::Win32::Security::Cryptography::{
    BCRYPT_OAEP_PADDING_INFO, BCRYPT_PAD_OAEP, BCRYPT_PAD_PKCS1, BCRYPT_PAD_PSS,
    BCRYPT_PKCS1_PADDING_INFO, BCRYPT_PSS_PADDING_INFO, NCRYPT_KEY_STORAGE_FUNCTION_TABLE,
};

/// A result whose error is the `NTE_…` status.
pub(crate) type Outcome<T> = Result<T, i32>;

/// Calls a function of the table.
macro_rules! call {
    ($function:ident($($argument:expr),*)) => {{
        let function = $crate::caller::table().$function.unwrap();
        // SAFETY: tests pass null, or what ncrypt.h requires.
        match unsafe { function($($argument),*) } {
            0 => Ok(()),
            status => Err(status),
        }
    }};
}
pub(crate) use call;

pub(crate) fn table() -> &'static NCRYPT_KEY_STORAGE_FUNCTION_TABLE {
    let name = wide(hsm_ksp::PROVIDER_NAME);
    let mut table = null_mut();
    // SAFETY: the table is static.
    unsafe {
        assert_eq!(hsm_ksp::GetKeyStorageInterface(name.as_ptr(), &raw mut table, 0), 0);
        &*table
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Provider(pub(crate) usize);

/// The provider handle and the key handle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Key(pub(crate) usize, pub(crate) usize);

#[derive(Clone, Copy)]
pub(crate) enum Padding<'a> {
    None,
    Pkcs1(Option<&'a str>),
    Pss(&'a str, u32),
    Oaep(&'a str, &'a [u8]),
}

impl Provider {
    pub(crate) fn open() -> Self {
        let name = wide(hsm_ksp::PROVIDER_NAME);
        let mut handle = 0;
        call!(OpenProvider(&raw mut handle, name.as_ptr(), 0)).unwrap();
        Self(handle)
    }

    pub(crate) fn free(self) -> Outcome<()> {
        call!(FreeProvider(self.0))
    }

    pub(crate) fn get(self, name: &str) -> Outcome<Vec<u8>> {
        let name = wide(name);
        fetch(|buffer, buffer_len, length| {
            call!(GetProviderProperty(self.0, name.as_ptr(), buffer, buffer_len, length, 0))
        })
    }

    pub(crate) fn set(self, name: &str, value: &[u8]) -> Outcome<()> {
        call!(SetProviderProperty(self.0, wide(name).as_ptr(), value.as_ptr(), size(value), 0))
    }

    pub(crate) fn supports(self, algorithm: &str) -> Outcome<()> {
        call!(IsAlgSupported(self.0, wide(algorithm).as_ptr(), 0))
    }

    /// Returns the name, class and operations of each algorithm.
    pub(crate) fn algorithms(self, operations: u32) -> Vec<(String, u32, u32)> {
        let mut count = 0;
        let mut list = null_mut();
        call!(EnumAlgorithms(self.0, operations, &raw mut count, &raw mut list, 0)).unwrap();
        // SAFETY: the list has `count` entries.
        let all = unsafe { core::slice::from_raw_parts(list, count as usize) };
        let all = all
            .iter()
            .map(|entry| (read_wide(entry.pszName), entry.dwClass, entry.dwAlgOperations))
            .collect();
        call!(FreeBuffer(list.cast())).unwrap();
        all
    }

    /// Returns the name, algorithm and legacy key spec of each key, sorted.
    pub(crate) fn keys(self, flags: u32) -> Outcome<Vec<(String, String, u32)>> {
        let mut all = Vec::new();
        let mut state = null_mut();
        while all.len() < 1000 {
            let mut key = null_mut();
            match call!(EnumKeys(self.0, null(), &raw mut key, &raw mut state, flags)) {
                Err(NTE_NO_MORE_ITEMS) => break,
                other => other?,
            }
            // SAFETY: the call has succeeded.
            let named = unsafe { *key };
            all.push((read_wide(named.pszName), read_wide(named.pszAlgid), named.dwLegacyKeySpec));
            call!(FreeBuffer(key.cast()))?;
        }
        call!(FreeBuffer(state))?;
        all.sort();
        Ok(all)
    }

    pub(crate) fn key(self, name: &str) -> Outcome<Key> {
        self.key_with(name, 0, 0)
    }

    pub(crate) fn key_with(self, name: &str, spec: u32, flags: u32) -> Outcome<Key> {
        let mut key = 0;
        call!(OpenKey(self.0, &raw mut key, wide(name).as_ptr(), spec, flags))?;
        Ok(Key(self.0, key))
    }

    pub(crate) fn create(self, algorithm: &str, name: Option<&str>, flags: u32) -> Outcome<Key> {
        let algorithm = wide(algorithm);
        let name = name.map(wide);
        let mut key = 0;
        let name = name.as_ref().map_or(null(), Vec::as_ptr);
        call!(CreatePersistedKey(self.0, &raw mut key, algorithm.as_ptr(), name, 0, flags))?;
        Ok(Key(self.0, key))
    }
}

impl Key {
    pub(crate) fn finalize(self) -> Outcome<Self> {
        call!(FinalizeKey(self.0, self.1, 0)).map(|()| self)
    }

    pub(crate) fn delete(self) -> Outcome<()> {
        call!(DeleteKey(self.0, self.1, 0))
    }

    pub(crate) fn free(self) -> Outcome<()> {
        call!(FreeKey(self.0, self.1))
    }

    pub(crate) fn get(self, name: &str, flags: u32) -> Outcome<Vec<u8>> {
        let name = wide(name);
        fetch(|buffer, buffer_len, length| {
            call!(GetKeyProperty(self.0, self.1, name.as_ptr(), buffer, buffer_len, length, flags))
        })
    }

    pub(crate) fn set(self, name: &str, value: &[u8], flags: u32) -> Outcome<()> {
        call!(SetKeyProperty(
            self.0,
            self.1,
            wide(name).as_ptr(),
            value.as_ptr(),
            size(value),
            flags
        ))
    }

    pub(crate) fn export(self, blob: &str) -> Outcome<Vec<u8>> {
        let blob = wide(blob);
        fetch(|buffer, buffer_len, length| {
            call!(ExportKey(
                self.0,
                self.1,
                0,
                blob.as_ptr(),
                null(),
                buffer,
                buffer_len,
                length,
                0
            ))
        })
    }

    pub(crate) fn public(self) -> Vec<u8> {
        self.export("PUBLICBLOB").unwrap()
    }

    pub(crate) fn sign(self, padding: Padding<'_>, digest: &[u8]) -> Outcome<Vec<u8>> {
        padding.with(|info, flags| self.sign_with(info, flags, digest))
    }

    pub(crate) fn sign_with(
        self,
        info: *const c_void,
        flags: u32,
        digest: &[u8],
    ) -> Outcome<Vec<u8>> {
        let input_ptr = digest.as_ptr();
        let input_len = size(digest);
        fetch(|buffer, buffer_len, length| {
            call!(SignHash(
                self.0, self.1, info, input_ptr, input_len, buffer, buffer_len, length, flags
            ))
        })
    }

    pub(crate) fn verify(
        self,
        padding: Padding<'_>,
        digest: &[u8],
        signature: &[u8],
    ) -> Outcome<()> {
        let input_ptr = digest.as_ptr();
        let input_len = size(digest);
        padding.with(|info, flags| {
            call!(VerifySignature(
                self.0,
                self.1,
                info,
                input_ptr,
                input_len,
                signature.as_ptr(),
                size(signature),
                flags
            ))
        })
    }

    pub(crate) fn encrypt(self, padding: Padding<'_>, input: &[u8]) -> Outcome<Vec<u8>> {
        let input_ptr = input.as_ptr();
        let input_len = size(input);
        padding.with(|info, flags| {
            fetch(|buffer, buffer_len, length| {
                call!(Encrypt(
                    self.0, self.1, input_ptr, input_len, info, buffer, buffer_len, length, flags
                ))
            })
        })
    }

    pub(crate) fn decrypt(self, padding: Padding<'_>, input: &[u8]) -> Outcome<Vec<u8>> {
        let input_ptr = input.as_ptr();
        let input_len = size(input);
        let mut length = 0;
        padding.with(|info, flags| {
            call!(Decrypt(
                self.0,
                self.1,
                input_ptr,
                input_len,
                info,
                null_mut(),
                0,
                &raw mut length,
                flags
            ))?;
            let mut plain = vec![0; length as usize];
            let buffer_len = length;
            let buffer = plain.as_mut_ptr();
            call!(Decrypt(
                self.0,
                self.1,
                input_ptr,
                input_len,
                info,
                buffer,
                buffer_len,
                &raw mut length,
                flags
            ))?;
            plain.truncate(length as usize);
            Ok(plain)
        })
    }
}

impl Padding<'_> {
    fn with<T>(self, run: impl FnOnce(*const c_void, u32) -> T) -> T {
        match self {
            Self::None => run(null(), 0),
            Self::Pkcs1(hash) => {
                let hash = hash.map(wide);
                let info = BCRYPT_PKCS1_PADDING_INFO {
                    pszAlgId: hash.as_ref().map_or(null(), Vec::as_ptr),
                };
                run((&raw const info).cast(), BCRYPT_PAD_PKCS1)
            }
            Self::Pss(hash, salt) => {
                let hash = wide(hash);
                let info = BCRYPT_PSS_PADDING_INFO { pszAlgId: hash.as_ptr(), cbSalt: salt };
                run((&raw const info).cast(), BCRYPT_PAD_PSS)
            }
            Self::Oaep(hash, label) => {
                let hash = wide(hash);
                let info = BCRYPT_OAEP_PADDING_INFO {
                    pszAlgId: hash.as_ptr(),
                    pbLabel: label.as_ptr().cast_mut(),
                    cbLabel: size(label),
                };
                run((&raw const info).cast(), BCRYPT_PAD_OAEP)
            }
        }
    }
}

/// Queries the length, then calls with a buffer one byte too short, then with an exact one. Checks
/// that nothing is written past the end of the buffer.
fn fetch(invoke: impl Fn(*mut u8, u32, *mut u32) -> Outcome<()>) -> Outcome<Vec<u8>> {
    const UNTOUCHED: u8 = 0xa5;
    let mut length = 0;
    invoke(null_mut(), 0, &raw mut length)?;
    let needed = length;
    let mut buffer = vec![UNTOUCHED; length as usize + 1];
    if needed > 0 {
        assert_eq!(
            invoke(buffer.as_mut_ptr(), needed - 1, &raw mut length),
            Err(NTE_BUFFER_TOO_SMALL)
        );
        assert!(length == needed && buffer.iter().all(|byte| *byte == UNTOUCHED));
    }
    invoke(buffer.as_mut_ptr(), needed, &raw mut length)?;
    assert_eq!((length, buffer.pop()), (needed, Some(UNTOUCHED)));
    Ok(buffer)
}

pub(crate) fn wide(text: &str) -> Vec<u16> {
    text.encode_utf16().chain([0]).collect()
}

/// Encodes a string property.
pub(crate) fn text(text: &str) -> Vec<u8> {
    wide(text).into_iter().flat_map(u16::to_le_bytes).collect()
}

/// Encodes a DWORD property.
pub(crate) fn number(number: u32) -> Vec<u8> {
    number.to_le_bytes().to_vec()
}

fn read_wide(text: *const u16) -> String {
    // SAFETY: the provider's strings are zero-terminated.
    let units = (0..).map(|index| unsafe { text.add(index).read() }).take_while(|unit| *unit != 0);
    String::from_utf16(&units.collect::<Vec<_>>()).unwrap()
}

fn size(bytes: &[u8]) -> u32 {
    bytes.len().try_into().unwrap()
}
