//! The unseal file: a secret or shares, encrypted with a key that only the device can recover.
//!
//! "File format" in `docs/auto-unseal.md` specifies it. Every release must open the files of all
//! earlier ones.

use aws_lc_rs::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use data_encoding::BASE64;
use keycore_wire::{ClusterId, Secret};
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::protocol::{WrapMethod, Wrapped};

/// The most shares that a cluster can require.
pub(super) const MAX_PARTS: usize = 16;

const VERSION: u32 = 1;

/// The HKDF `info`.
const KEY_PURPOSE: &[u8] = b"hsm-device-link unseal file 1";

/// A parsed unseal file.
pub(super) struct UnsealFile {
    cluster: ClusterId,
    wrapping: Wrapping,
    nonce: [u8; NONCE_LEN],
    ciphertext: Vec<u8>,
}

/// How the key of an unseal file is recovered.
pub(super) enum Wrapping {
    /// The device decrypts it with `key`.
    Device { key: String, wrapped: Wrapped },
    /// It is the output of `unwrap-program`.
    Program,
}

impl UnsealFile {
    /// Encrypts `parts`, each of at most 65,535 bytes, with `file_key`.
    pub(super) fn seal(
        cluster: ClusterId,
        wrapping: Wrapping,
        file_key: &[u8],
        parts: &[Secret],
    ) -> Result<Self, FormatError> {
        let mut nonce = [0; NONCE_LEN];
        aws_lc_rs::rand::fill(&mut nonce).map_err(|_| FormatError::Encryption)?;
        let length: usize = parts.iter().map(|part| 2 + part.expose().len()).sum();
        let mut content = Zeroizing::new(Vec::with_capacity(length + AES_256_GCM.tag_len()));
        for part in parts {
            let length = u16::try_from(part.expose().len()).map_err(|_| FormatError::Encryption)?;
            content.extend_from_slice(&length.to_be_bytes());
            content.extend_from_slice(part.expose());
        }
        cipher(file_key)?
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(cluster.0),
                &mut *content,
            )
            .map_err(|_| FormatError::Encryption)?;
        Ok(Self { cluster, wrapping, nonce, ciphertext: content.to_vec() })
    }

    /// Decrypts the secret or the shares.
    pub(super) fn open(&self, file_key: &[u8]) -> Result<Vec<Secret>, FormatError> {
        let mut content = Zeroizing::new(self.ciphertext.clone());
        let nonce = Nonce::assume_unique_for_key(self.nonce);
        let plaintext =
            cipher(file_key)?.open_in_place(nonce, Aad::from(self.cluster.0), &mut content);
        let mut rest = &*plaintext.map_err(|_| FormatError::WrongKey)?;
        let mut parts = Vec::new();
        while let Some((length, tail)) = rest.split_first_chunk() {
            let split = tail.split_at_checked(u16::from_be_bytes(*length).into());
            let (part, tail) = split.ok_or(FormatError::Field("ciphertext"))?;
            parts.push(Secret::new(part.to_vec()));
            rest = tail;
        }
        if !rest.is_empty() || !(1..=MAX_PARTS).contains(&parts.len()) {
            return Err(FormatError::Field("ciphertext"));
        }
        Ok(parts)
    }

    pub(super) fn parse(bytes: &[u8]) -> Result<Self, FormatError> {
        #[derive(Deserialize)]
        struct Header {
            version: u32,
        }

        // Only the message of an error: its excerpt could show a secret that was saved by mistake.
        let invalid = |error: toml::de::Error| FormatError::Syntax(error.message().to_owned());
        let text =
            keycore_files::text(bytes).map_err(|error| FormatError::Syntax(error.to_string()))?;
        match toml::from_str(&text).map_err(invalid)? {
            Header { version: VERSION } => {}
            Header { version } => return Err(FormatError::Version(version)),
        }
        let Fields { cluster, nonce, ciphertext, device, .. } =
            toml::from_str(&text).map_err(invalid)?;
        let decode =
            |name, text: &str| BASE64.decode(text.as_bytes()).map_err(|_| FormatError::Field(name));
        let wrapping = match device {
            Some(DeviceFields { key, method, wrapped_key }) => {
                let ciphertext = decode("wrapped-key", &wrapped_key)?;
                Wrapping::Device { key, wrapped: Wrapped { method, ciphertext, key: None } }
            }
            None => Wrapping::Program,
        };
        Ok(Self {
            cluster: cluster.parse().map_err(|_| FormatError::Field("cluster"))?,
            wrapping,
            nonce: decode("nonce", &nonce)?.try_into().map_err(|_| FormatError::Field("nonce"))?,
            ciphertext: decode("ciphertext", &ciphertext)?,
        })
    }

    pub(super) fn to_text(&self) -> String {
        let device = match &self.wrapping {
            Wrapping::Device { key, wrapped } => Some(DeviceFields {
                key: key.clone(),
                method: wrapped.method,
                wrapped_key: BASE64.encode(&wrapped.ciphertext),
            }),
            Wrapping::Program => None,
        };
        let fields = Fields {
            version: VERSION,
            cluster: self.cluster.to_string(),
            nonce: BASE64.encode(&self.nonce),
            ciphertext: BASE64.encode(&self.ciphertext),
            device,
        };
        // Strings and a number always have a TOML form, and `wrap` parses the result again.
        let text = toml::to_string(&fields).unwrap_or_default();
        format!("# Written by hsm device wrap-unseal. See docs/auto-unseal.md.\n{text}")
    }

    pub(super) fn cluster(&self) -> ClusterId {
        self.cluster
    }

    pub(super) fn wrapping(&self) -> &Wrapping {
        &self.wrapping
    }
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum FormatError {
    #[error("the unseal file is damaged: {0}")]
    Syntax(String),
    #[error("the unseal file is damaged: `{0}` is invalid")]
    Field(&'static str),
    #[error("the unseal file has version {0}; install the release that wrote it, or a later one")]
    Version(u32),
    #[error("the key from the device or from unwrap-program does not decrypt the unseal file")]
    WrongKey,
    #[error("the unseal file can't be encrypted")]
    Encryption,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Fields {
    version: u32,
    cluster: String,
    nonce: String,
    ciphertext: String,
    device: Option<DeviceFields>,
}

#[derive(Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", deny_unknown_fields)]
struct DeviceFields {
    key: String,
    method: WrapMethod,
    wrapped_key: String,
}

/// Derives the AES key, because a program's output can have any length and encoding.
fn cipher(file_key: &[u8]) -> Result<LessSafeKey, FormatError> {
    let secret = Salt::new(HKDF_SHA256, &[]).extract(file_key);
    let key = secret.expand(&[KEY_PURPOSE], &AES_256_GCM).map_err(|_| FormatError::Encryption)?;
    Ok(LessSafeKey::new(UnboundKey::from(key)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A file of the first release with this format. Never regenerate it.
    const RELEASED: &str = include_str!("version-1.unseal");
    const FILE_KEY: &[u8] = b"0123456789abcdef0123456789abcdef";

    fn open(bytes: &[u8]) -> Result<Vec<Vec<u8>>, FormatError> {
        let parts = UnsealFile::parse(bytes)?.open(FILE_KEY)?;
        Ok(parts.iter().map(|part| part.expose().to_vec()).collect())
    }

    #[test]
    fn a_released_file_opens_in_any_text_encoding() {
        let windows = format!("\u{feff}{RELEASED}").replace('\n', "\r\n");
        let utf16: Vec<_> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for bytes in [RELEASED.as_bytes(), windows.as_bytes(), &utf16] {
            assert_eq!(open(bytes).unwrap(), [&b"first"[..], b"second\n\0"]);
        }
    }

    #[test]
    fn each_wrap_method_keeps_its_name() {
        for (name, expected) in [
            ("aes-cbc", WrapMethod::AesCbc),
            ("rsa-oaep-sha256", WrapMethod::RsaOaepSha256),
            ("rsa-oaep-sha1", WrapMethod::RsaOaepSha1),
            ("aws-kms", WrapMethod::AwsKms),
        ] {
            let text = RELEASED.replace("aws-kms", name);
            let file = UnsealFile::parse(text.as_bytes()).unwrap();
            let Wrapping::Device { key, wrapped } = file.wrapping() else { panic!("{name}") };
            assert_eq!((&**key, wrapped.method), ("alias/unseal", expected));
            assert_eq!(file.to_text(), text);
        }
    }

    #[test]
    fn changed_files_are_rejected() {
        for (from, to, expected) in [
            ("version = 1", "version = 2\nnew = 1", "has version 2"),
            ("cluster = \"00", "cluster = \"01", "does not decrypt"),
            ("cluster = \"00", "cluster = \"", "`cluster` is invalid"),
            ("nonce = \"", "nonce = \"AAAA", "`nonce` is invalid"),
            ("ciphertext = \"", "ciphertext = \"AAAA", "does not decrypt"),
            ("[device]", "[other]", "unknown field"),
            ("version = 1", "hunter2", "is damaged"),
        ] {
            let message = open(RELEASED.replace(from, to).as_bytes()).unwrap_err().to_string();
            assert!(message.contains(expected) && !message.contains("hunter2"), "{message}");
        }
    }

    #[test]
    fn each_file_has_its_own_nonce() {
        let parts = [Secret::new(b"secret".to_vec())];
        let seal = || UnsealFile::seal(ClusterId([1; 16]), Wrapping::Program, FILE_KEY, &parts);
        let [first, second] = [seal(), seal()].map(|file| file.unwrap().to_text());
        assert_ne!(first, second);
        assert_eq!(open(first.as_bytes()).unwrap(), [b"secret"]);
    }
}
