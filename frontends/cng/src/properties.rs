//! `NCryptGetProperty` and `NCryptSetProperty`, of providers and of keys. The names are those of
//! "Key Storage Property Identifiers" in Microsoft's reference.

use hsm_pkcs11_core::Level;
use keycore_wire::MAX_GIVEN_NAME;
use windows_sys::Win32::Foundation::{NTE_NOT_FOUND, NTE_NOT_SUPPORTED};
use windows_sys::Win32::Security::Cryptography::{
    NCRYPT_ALLOW_DECRYPT_FLAG, NCRYPT_ALLOW_SIGNING_FLAG, NCRYPT_IMPL_HARDWARE_FLAG,
    NCRYPT_MACHINE_KEY_FLAG, NCRYPT_PERSIST_FLAG, NCRYPT_PERSIST_ONLY_FLAG,
};

use crate::PROVIDER_NAME;
use crate::algorithm::{Algorithm, CURVES, RSA_BITS};
use crate::caller_properties::CallerProperties;
use crate::error::{Error, Result};
use crate::key::{Key, State};
use crate::module::MODULE;

/// Properties for dialogs. This provider shows none, but applications set them anyway.
const DIALOG_PROPERTIES: [&str; 2] = ["HWND Handle", "Use Context"];

const CERTIFICATE: &str = "SmartCardKeyCertificate";
const ACCESS_LIST: &str = "Security Descr";

pub(crate) fn provider_property(
    caller_properties: &CallerProperties,
    name: &str,
) -> Result<Vec<u8>> {
    let version = |part: &str| part.parse::<u32>().unwrap_or_default();
    Ok(match name {
        "Name" => text(PROVIDER_NAME),
        // To Windows, this means that keys are not stored in local files.
        "Impl Type" => numbers(&[NCRYPT_IMPL_HARDWARE_FLAG]),
        "Max Name Length" => numbers(&[MAX_GIVEN_NAME as u32]),
        "Security Descr Support" => numbers(&[0]),
        "Version" => numbers(&[version(env!("CARGO_PKG_VERSION_MAJOR")) << 16
            | version(env!("CARGO_PKG_VERSION_MINOR"))]),
        _ => caller_properties.get(name).ok_or_else(|| no_such_property(name))?,
    })
}

pub(crate) fn set_provider_property(
    caller_properties: &mut CallerProperties,
    name: &str,
    value: &[u8],
) -> Result<()> {
    if DIALOG_PROPERTIES.contains(&name) {
        caller_properties.insert(name, value)
    } else {
        Err(no_such_property(name))
    }
}

impl Key {
    /// Returns a property regardless of the flags: .NET passes `NCRYPT_PERSIST_ONLY_FLAG` even for
    /// built-in properties.
    pub(crate) fn property(&self, name: &str) -> Result<Vec<u8>> {
        let found = match (name, &self.state) {
            (ACCESS_LIST, _) => return Err(no_access_lists()),
            (CERTIFICATE, State::Finalized(pair)) => pair.certificate()?,
            _ => self.built_in(name).or_else(|| self.caller_properties.get(name)),
        };
        // .NET treats this status as "not set", and throws on any other.
        found.ok_or_else(|| Error::expected(NTE_NOT_FOUND, format!("the key has no {name:?}")))
    }

    pub(crate) fn set_property(&mut self, name: &str, value: &[u8], flags: u32) -> Result<()> {
        match name {
            // Applications write back values that they have read.
            _ if self.built_in(name).as_deref() == Some(value) => Ok(()),
            "Length" => self.set_length(number(value)?),
            "ECCCurveName" => self.set_curve(value),
            // Every new key can sign: certreq requests decrypt-only keys, and then signs the CSR
            // with them.
            "Key Usage" => {
                let decrypts = number(value)? & NCRYPT_ALLOW_DECRYPT_FLAG != 0;
                self.draft().map(|draft| draft.decrypts = decrypts)
            }
            // Certificate templates routinely allow export. The key remains non-exportable, and
            // reading the property shows that.
            "Export Policy" => {
                let allows_export = number(value)? != 0;
                self.draft()?;
                if allows_export {
                    let text = "an application allows the export of a new key, but keys in the \
                                engines can't be exported through CNG";
                    MODULE.log_message(Level::Warn, text);
                }
                Ok(())
            }
            "Key Type" => {
                self.is_machine_key = number(value)? & NCRYPT_MACHINE_KEY_FLAG != 0;
                Ok(())
            }
            // NCRYPT_UI_POLICY_BLOB: a version, then the flags.
            "UI Policy" if value.get(4..8) == Some(&[0; 4]) => Ok(()),
            "UI Policy" => Err(Error::unsupported("prompting before key use is not supported")),
            "SmartCardPin" | "SmartCardSecurePin" => Err(Error::unsupported(
                "do not configure a PIN: the password is read from Credential Manager or a file",
            )),
            ACCESS_LIST => Err(no_access_lists()),
            CERTIFICATE if self.name.is_some() => self.pair()?.store_certificate(value),
            _ if DIALOG_PROPERTIES.contains(&name) => self.caller_properties.insert(name, value),
            // .NET marks ephemeral keys with a custom property.
            _ if self.name.is_none()
                && self.built_in(name).is_none()
                && flags & (NCRYPT_PERSIST_FLAG | NCRYPT_PERSIST_ONLY_FLAG) != 0 =>
            {
                self.caller_properties.insert(name, value)
            }
            _ => Err(Error::unsupported(format!("the property {name:?} can't be set"))),
        }
    }

    fn built_in(&self, name: &str) -> Option<Vec<u8>> {
        let algorithm = self.algorithm();
        let (signs, decrypts) = match &self.state {
            State::Draft(draft) => (true, draft.decrypts),
            State::Finalized(pair) => (pair.signs, pair.decrypts),
        };
        let flag = |is_set: bool, flag: u32| if is_set { flag } else { 0 };
        Some(match (name, algorithm) {
            ("Name" | "Unique Name", _) => text(self.name.as_ref()?),
            ("Algorithm Name", _) => text(algorithm.name()),
            ("Algorithm Group", _) => text(algorithm.group()),
            ("ECCCurveName", Algorithm::Ecdsa(curve)) => text(curve.names[0]),
            ("Length" | "PublicKeyLength", _) => numbers(&[algorithm.bits()]),
            ("SignatureLength", _) | ("Block Length", Algorithm::Rsa { .. }) => {
                numbers(&[algorithm.signature_length()])
            }
            // NCRYPT_SUPPORTED_LENGTHS: minimum, maximum, increment, default.
            ("Lengths", Algorithm::Rsa { .. }) => {
                let [min, next, max] = RSA_BITS;
                numbers(&[min, max, next - min, min])
            }
            ("Lengths", Algorithm::Ecdsa(curve)) => {
                numbers(&[curve.bits, curve.bits, 0, curve.bits])
            }
            ("Key Usage", _) => {
                numbers(&[flag(signs, NCRYPT_ALLOW_SIGNING_FLAG)
                    | flag(decrypts, NCRYPT_ALLOW_DECRYPT_FLAG)])
            }
            ("Key Type", _) => numbers(&[flag(self.is_machine_key, NCRYPT_MACHINE_KEY_FLAG)]),
            ("Export Policy", _) => numbers(&[0]),
            ("Impl Type", _) => numbers(&[NCRYPT_IMPL_HARDWARE_FLAG]),
            _ => return None,
        })
    }

    fn set_length(&mut self, bits: u32) -> Result<()> {
        let draft = self.draft()?;
        let requested = match draft.algorithm {
            Algorithm::Rsa { .. } => RSA_BITS.contains(&bits).then_some(Algorithm::Rsa { bits }),
            Algorithm::Ecdsa(_) => CURVES
                .iter()
                .find(|curve| draft.accepts_any_curve && curve.bits == bits)
                .map(Algorithm::Ecdsa),
        };
        draft.algorithm = requested.ok_or_else(|| {
            Error::unsupported(format!(
                "{} does not support {bits}-bit keys; RSA keys have 2048, 3072 or 4096 bits",
                draft.algorithm.name()
            ))
        })?;
        Ok(())
    }

    fn set_curve(&mut self, value: &[u8]) -> Result<()> {
        let units: Vec<_> =
            value.as_chunks().0.iter().map(|unit| u16::from_le_bytes(*unit)).collect();
        let name = String::from_utf16_lossy(&units);
        let name = name.trim_end_matches('\0');
        let draft = self.draft()?;
        let named = CURVES
            .iter()
            .find(|curve| curve.names.iter().any(|known| known.eq_ignore_ascii_case(name)))
            .map(Algorithm::Ecdsa)
            .filter(|named| draft.accepts_any_curve || *named == draft.algorithm);
        draft.algorithm = named.ok_or_else(|| {
            Error::unsupported(format!(
                "ECDSA requires the curve nistP256, nistP384 or nistP521, not {name:?}"
            ))
        })?;
        Ok(())
    }
}

/// Encodes a sequence of DWORDs.
pub(crate) fn numbers(numbers: &[u32]) -> Vec<u8> {
    numbers.iter().flat_map(|number| number.to_le_bytes()).collect()
}

fn number(value: &[u8]) -> Result<u32> {
    let bytes = value.try_into().map_err(|_| Error::parameter("the property must be a DWORD"))?;
    Ok(u32::from_le_bytes(bytes))
}

/// Encodes zero-terminated UTF-16.
fn text(text: &str) -> Vec<u8> {
    text.encode_utf16().chain([0]).flat_map(u16::to_le_bytes).collect()
}

fn no_such_property(name: &str) -> Error {
    Error::expected(NTE_NOT_SUPPORTED, format!("the provider has no property {name:?}"))
}

/// Accepting an access control list would promise a protection that nothing enforces.
fn no_access_lists() -> Error {
    Error::expected(
        NTE_NOT_SUPPORTED,
        "keys have no access control list: they are owned by a crypto user",
    )
}
