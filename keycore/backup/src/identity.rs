//! X25519 identities and recipients, in the text format of `age-keygen`.

use core::fmt;
use core::str::FromStr;

use aws_lc_rs::agreement::{PrivateKey, X25519};
use aws_lc_rs::digest::{SHA256, digest};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::rand;
use bech32::primitives::decode::CheckedHrpstring;
use bech32::{Bech32, Hrp};
use data_encoding::HEXLOWER;
use zeroize::{Zeroize, Zeroizing};

/// Maximum number of recipients of a backup.
pub(crate) const MAX_RECIPIENTS: usize = 32;

const RECIPIENT_HRP: Hrp = Hrp::parse_unchecked("age");
const IDENTITY_HRP: Hrp = Hrp::parse_unchecked("age-secret-key-");

/// A recipient of backups: an X25519 public key, `age1…`.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Recipient(pub(crate) [u8; 32]);

impl Recipient {
    /// Returns a short identifier of the recipient, which is not enough to encrypt to it.
    pub fn fingerprint(&self) -> Fingerprint {
        let hash = digest(&SHA256, self.to_string().as_bytes());
        Fingerprint(hash.as_ref().first_chunk().copied().unwrap_or_default())
    }
}

impl fmt::Display for Recipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        bech32::encode_lower_to_fmt::<Bech32, _>(f, RECIPIENT_HRP, &self.0).map_err(|_| fmt::Error)
    }
}

impl fmt::Debug for Recipient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Recipient {
    type Err = InvalidKeyText;

    fn from_str(text: &str) -> Result<Self, InvalidKeyText> {
        let mut key = [0; 32];
        let lower = !text.bytes().any(|byte| byte.is_ascii_uppercase());
        if lower && decode(text, RECIPIENT_HRP, &mut key) {
            Ok(Self(key))
        } else {
            Err(InvalidKeyText::Recipient)
        }
    }
}

/// First eight bytes of the SHA-256 of a recipient's text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Fingerprint(pub [u8; 8]);

impl fmt::Display for Fingerprint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&HEXLOWER.encode(&self.0))
    }
}

/// The key that decrypts backups: an X25519 private key, `AGE-SECRET-KEY-1…`. Wiped when dropped.
/// Has no `Debug`, so that it can't be printed by accident.
pub struct Identity(pub(crate) Zeroizing<[u8; 32]>);

impl Identity {
    /// Maximum size of an identity file, in bytes.
    pub const MAX_TEXT: usize = 4096;

    /// Generates a new identity.
    ///
    /// # Errors
    ///
    /// If the random generator fails.
    pub fn generate() -> Result<Self, Unspecified> {
        let mut key = Zeroizing::new([0; 32]);
        rand::fill(&mut *key)?;
        Ok(Self(key))
    }

    /// Reads a file that `age-keygen` has written: comments after `#`, empty lines, and one
    /// identity.
    ///
    /// # Errors
    ///
    /// [`InvalidKeyText::Identity`] if there is no identity, more than one, or anything else.
    pub fn parse(text: &[u8]) -> Result<Self, InvalidKeyText> {
        let text = core::str::from_utf8(text).map_err(|_| InvalidKeyText::Identity)?;
        let mut lines =
            text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
        let mut key = Zeroizing::new([0; 32]);
        match (lines.next(), lines.next()) {
            (Some(line), None) if line.is_ascii() && decode(line, IDENTITY_HRP, &mut key) => {
                Ok(Self(key))
            }
            _ => Err(InvalidKeyText::Identity),
        }
    }

    /// Creates an identity from `bytes`, and wipes them.
    pub fn from_bytes(bytes: &mut [u8; 32]) -> Self {
        let identity = Self(Zeroizing::new(*bytes));
        bytes.zeroize();
        identity
    }

    /// Returns the bytes of the private key, for splitting it into shares.
    pub fn expose(&self) -> &[u8; 32] {
        &self.0
    }

    /// Encodes the identity as one line of text.
    pub fn to_text(&self) -> Zeroizing<String> {
        // Preallocated, because reallocating would leave copies of the key in memory.
        let mut text = Zeroizing::new(String::with_capacity(128));
        let encoded = bech32::encode_upper_to_fmt::<Bech32, _>(&mut *text, IDENTITY_HRP, &*self.0);
        debug_assert!(encoded.is_ok(), "writing to a string can't fail");
        text
    }

    /// Returns the recipient that belongs to this identity.
    ///
    /// # Errors
    ///
    /// If the cryptographic library fails.
    pub fn recipient(&self) -> Result<Recipient, Unspecified> {
        let key = PrivateKey::from_private_key(&X25519, &*self.0).map_err(|_| Unspecified)?;
        let public = key.compute_public_key()?;
        public.as_ref().try_into().map(Recipient).map_err(|_| Unspecified)
    }
}

/// Decodes Bech32 (BIP 173) of exactly 32 bytes.
fn decode(text: &str, prefix: Hrp, out: &mut [u8; 32]) -> bool {
    let Ok(checked) = CheckedHrpstring::new::<Bech32>(text) else { return false };
    if checked.hrp() != prefix {
        return false;
    }
    let mut bytes = checked.byte_iter();
    let complete = out.iter_mut().all(|slot| bytes.next().map(|byte| *slot = byte).is_some());
    complete && bytes.next().is_none()
}

/// Why a text is not a recipient or an identity.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum InvalidKeyText {
    /// Expected `age1…`.
    #[error("not an age recipient: expected age1 and 58 more characters")]
    Recipient,
    /// Expected `AGE-SECRET-KEY-1…`.
    #[error("not an age identity: expected a line AGE-SECRET-KEY-1 and 58 more characters")]
    Identity,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The key pair from age's test kit (C2SP CCTV).
    const PAIR: (&str, &str) = (
        "AGE-SECRET-KEY-1GFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPQ4EGAEX",
        "age1zvkyg2lqzraa2lnjvqej32nkuu0ues2s82hzrye869xeexvn73equnujwj",
    );

    #[test]
    fn text_format_matches_age() {
        let identity =
            Identity::parse(format!("# a comment\n\n{}\n", PAIR.0).as_bytes()).ok().unwrap();
        assert_eq!(identity.expose(), &[0x42; 32]);
        assert_eq!(identity.to_text().as_str(), PAIR.0);
        let recipient = identity.recipient().unwrap();
        assert_eq!(recipient.to_string(), PAIR.1);
        assert_eq!(PAIR.1.parse(), Ok(recipient));
    }

    #[test]
    fn invalid_key_texts_are_refused() {
        let two = format!("{0}\n{0}", PAIR.0);
        let flipped = PAIR.0.replace("GAEX", "GAEZ");
        for text in ["", "# nothing", PAIR.1, &two, &flipped, &PAIR.0[1..]] {
            assert_eq!(
                Identity::parse(text.as_bytes()).err(),
                Some(InvalidKeyText::Identity),
                "{text}"
            );
        }
        for text in ["", PAIR.0, &PAIR.1.to_uppercase(), &PAIR.1.replace("age1z", "age1q")] {
            assert_eq!(text.parse::<Recipient>(), Err(InvalidKeyText::Recipient), "{text}");
        }
    }
}
