//! Reads OpenSSH private keys. Even `ssh-keygen -p -m PKCS8` can't convert those for Ed25519.
//!
//! The format is described in OpenSSH's `PROTOCOL.key`, with the types of RFC 4251, section 5. The
//! ssh-key 0.6 crate is not used: it rejects the half of all P-521 keys whose scalar is shorter
//! than the field, and it builds RSA keys with the same prime twice.

use p256::pkcs8::der::asn1::AnyRef;
use p256::pkcs8::{EncodePrivateKey, ObjectIdentifier};
use rsa::{BoxedUint, PrivateKey};
use zeroize::Zeroizing;

use super::{EC, KeyFileError, wrap};

const MAGIC: &[u8] = b"openssh-key-v1\0";

/// id-Ed25519 (RFC 8410, section 3).
const ED25519: ObjectIdentifier = ObjectIdentifier::new_unwrap("1.3.101.112");

/// Converts a key to PKCS#8.
pub(super) fn to_pkcs8(bytes: &[u8]) -> Result<Zeroizing<Vec<u8>>, KeyFileError> {
    let mut file = SshReader(bytes.strip_prefix(MAGIC).ok_or_else(KeyFileError::damaged)?);
    let [cipher, _kdf, _options] = file.strings().ok_or_else(KeyFileError::damaged)?;
    if cipher != b"none" {
        return Err(KeyFileError::new(
            "the private key is encrypted",
            "remove the password from a copy in memory, not on a disk: ssh-keygen -p -N '' -f \
             /dev/shm/COPY",
        ));
    }
    let (Some(1), Some([_public, private])) = (file.read_u32(), file.strings()) else {
        return Err(KeyFileError::damaged());
    };
    let mut fields = SshReader(private);
    let check = fields.read_u32();
    let check_copy = fields.read_u32();
    let Some([kind]) = fields.strings().filter(|_| check == check_copy) else {
        return Err(KeyFileError::damaged());
    };
    let curve = match kind {
        b"ssh-ed25519" => return ed25519(fields).ok_or_else(KeyFileError::damaged),
        b"ssh-rsa" => return rsa(fields).ok_or_else(KeyFileError::damaged),
        b"ecdsa-sha2-nistp256" => ("1.2.840.10045.3.1.7", 32),
        b"ecdsa-sha2-nistp384" => ("1.3.132.0.34", 48),
        b"ecdsa-sha2-nistp521" => ("1.3.132.0.35", 66),
        _ => {
            return Err(KeyFileError {
                problem: "an OpenSSH key that is neither RSA, ECDSA nor Ed25519".to_owned(),
                advice: None,
            });
        }
    };
    ecdsa(fields, curve).ok_or_else(KeyFileError::damaged)
}

/// Converts an Ed25519 key, whose private part is the seed followed by the public key.
fn ed25519(mut fields: SshReader<'_>) -> Option<Zeroizing<Vec<u8>>> {
    let [_public, private] = fields.strings()?;
    from_ed25519_seed(private.get(..32)?)
}

/// Converts the 32 bytes of an Ed25519 private key to PKCS#8.
pub(crate) fn from_ed25519_seed(seed: &[u8]) -> Option<Zeroizing<Vec<u8>>> {
    wrap(ED25519, None, &octet_string(&[], seed)).ok()
}

/// Converts a key to an ECPrivateKey (RFC 5915, section 3). The curve goes into the PKCS#8 header.
fn ecdsa(mut fields: SshReader<'_>, (curve, length): (&str, usize)) -> Option<Zeroizing<Vec<u8>>> {
    let [_curve, _point, number] = fields.strings()?;
    let number = strip_leading_zeros(number);
    let mut scalar = Zeroizing::new(vec![0; length]);
    scalar.get_mut(length.checked_sub(number.len())?..)?.copy_from_slice(number);
    let content = octet_string(&[2, 1, 1], &scalar);
    let key = Zeroizing::new([&[0x30, u8::try_from(content.len()).ok()?], &content[..]].concat());
    wrap(EC, Some(AnyRef::from(&ObjectIdentifier::new(curve).ok()?)), &key).ok()
}

fn rsa(mut fields: SshReader<'_>) -> Option<Zeroizing<Vec<u8>>> {
    let [n, e, d, _coefficient, p, q] = fields.strings()?.map(BoxedUint::from_be_slice_vartime);
    let key = PrivateKey::from_components_with_wide_primes(n, e, d, vec![p, q]).ok()?;
    Some(key.to_pkcs8_der().ok()?.to_bytes())
}

/// Encodes an OCTET STRING of less than 128 bytes, preceded by `prefix`.
fn octet_string(prefix: &[u8], content: &[u8]) -> Zeroizing<Vec<u8>> {
    let length = u8::try_from(content.len()).unwrap_or_default();
    Zeroizing::new([prefix, &[4, length], content].concat())
}

fn strip_leading_zeros(number: &[u8]) -> &[u8] {
    &number[number.iter().take_while(|byte| **byte == 0).count()..]
}

/// A reader for the SSH wire encoding.
struct SshReader<'a>(&'a [u8]);

impl<'a> SshReader<'a> {
    fn read_u32(&mut self) -> Option<u32> {
        let (number, rest) = self.0.split_first_chunk()?;
        self.0 = rest;
        Some(u32::from_be_bytes(*number))
    }

    /// Reads `N` values of type `string` or `mpint`.
    fn strings<const N: usize>(&mut self) -> Option<[&'a [u8]; N]> {
        let mut strings = [&[][..]; N];
        for string in &mut strings {
            let length = usize::try_from(self.read_u32()?).ok()?;
            (*string, self.0) = self.0.split_at_checked(length)?;
        }
        Some(strings)
    }
}
