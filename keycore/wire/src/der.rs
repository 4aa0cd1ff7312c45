//! A strict reader for the few DER structures (X.690) in messages, such as public keys. Lengths
//! must be definite and minimal, and trailing bytes are rejected. Also defines the object
//! identifiers of key algorithms.

/// The bytes are not the DER that was expected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NotDer;

/// Tag of an INTEGER.
pub const INTEGER: u8 = 0x02;
/// Tag of a BIT STRING. The first content byte is the number of unused bits in the last byte.
pub const BIT_STRING: u8 = 0x03;
/// Tag of an OCTET STRING.
pub const OCTET_STRING: u8 = 0x04;
/// Tag of NULL.
pub const NULL: u8 = 0x05;
/// Tag of an OBJECT IDENTIFIER.
pub const OBJECT_IDENTIFIER: u8 = 0x06;
/// Tag of a UTF8String.
pub const UTF8_STRING: u8 = 0x0c;
/// Tag of a SEQUENCE.
pub const SEQUENCE: u8 = 0x30;
/// Tag of a SET.
pub const SET: u8 = 0x31;
/// The constructed, context-specific tag 0.
pub const CONTEXT_0: u8 = 0xa0;

/// 1.2.840.113549.1.1.1, rsaEncryption (RFC 8017).
pub const RSA_ENCRYPTION: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x01];
/// 1.2.840.113549.1.1.10, id-RSASSA-PSS (RFC 8017).
pub const RSASSA_PSS: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01, 0x0a];
/// 1.2.840.10045.2.1, id-ecPublicKey (RFC 5480).
pub const EC_PUBLIC_KEY: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01];
/// 1.2.840.10045.3.1.7, P-256 (RFC 5480).
pub const SECP256R1: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07];
/// 1.3.132.0.34, P-384 (RFC 5480).
pub const SECP384R1: &[u8] = &[0x2b, 0x81, 0x04, 0x00, 0x22];
/// 1.3.132.0.35, P-521 (RFC 5480).
pub const SECP521R1: &[u8] = &[0x2b, 0x81, 0x04, 0x00, 0x23];
/// 1.3.132.0.10 (SEC 2).
pub const SECP256K1: &[u8] = &[0x2b, 0x81, 0x04, 0x00, 0x0a];
/// 2.16.840.1.101.3.4.3.17, id-ml-dsa-44 (RFC 9881).
pub const ML_DSA_44: &[u8] = &[0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x03, 0x11];
/// 2.16.840.1.101.3.4.3.18, id-ml-dsa-65.
pub const ML_DSA_65: &[u8] = &[0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x03, 0x12];
/// 2.16.840.1.101.3.4.3.19, id-ml-dsa-87.
pub const ML_DSA_87: &[u8] = &[0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x03, 0x13];
/// 2.16.840.1.101.3.4.4.1, id-alg-ml-kem-512 (RFC 9935).
pub const ML_KEM_512: &[u8] = &[0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x04, 0x01];
/// 2.16.840.1.101.3.4.4.2, id-alg-ml-kem-768.
pub const ML_KEM_768: &[u8] = &[0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x04, 0x02];
/// 2.16.840.1.101.3.4.4.3, id-alg-ml-kem-1024.
pub const ML_KEM_1024: &[u8] = &[0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x04, 0x03];
/// 1.3.101.112, id-Ed25519 (RFC 8410).
pub const ED25519: &[u8] = &[0x2b, 0x65, 0x70];
/// id-sha1 (RFC 8017, appendix B.1).
pub const SHA_1: &[u8] = &[0x2b, 0x0e, 0x03, 0x02, 0x1a];
/// id-sha256 (RFC 8017, appendix B.1).
pub const SHA_256: &[u8] = &[0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x02, 0x01];
/// id-sha384 (RFC 8017, appendix B.1).
pub const SHA_384: &[u8] = &[0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x02, 0x02];
/// id-sha512 (RFC 8017, appendix B.1).
pub const SHA_512: &[u8] = &[0x60, 0x86, 0x48, 0x01, 0x65, 0x03, 0x04, 0x02, 0x03];

/// A cursor over consecutive DER elements.
pub struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    /// Creates a reader over `bytes`.
    pub fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    /// Reads the next element, which must have `tag`, and returns its content.
    ///
    /// # Errors
    ///
    /// [`NotDer`] if the next element has another tag or a wrong length.
    pub fn take(&mut self, tag: u8) -> Result<&'a [u8], NotDer> {
        self.take_with_encoding(tag).map(|(_, content)| content)
    }

    /// Reads the next element, which must have `tag`. Returns its full encoding and its content.
    ///
    /// # Errors
    ///
    /// As [`take`](Self::take).
    pub fn take_with_encoding(&mut self, tag: u8) -> Result<(&'a [u8], &'a [u8]), NotDer> {
        let (&actual_tag, rest) = self.0.split_first().ok_or(NotDer)?;
        let (&first, rest) = rest.split_first().ok_or(NotDer)?;
        let (length, header) = match first {
            short @ 0..=0x7f => (usize::from(short), 2),
            0x81 => match rest {
                [length @ 0x80..=0xff, ..] => (usize::from(*length), 3),
                _ => return Err(NotDer),
            },
            0x82 => match rest {
                [high @ 1..=0xff, low, ..] => (usize::from(u16::from_be_bytes([*high, *low])), 4),
                _ => return Err(NotDer),
            },
            // No message here has 64 KiB or more, and DER has no indefinite length.
            _ => return Err(NotDer),
        };
        let element = self.0.get(..header + length).ok_or(NotDer)?;
        if actual_tag != tag {
            return Err(NotDer);
        }
        self.0 = &self.0[element.len()..];
        Ok((element, &element[header..]))
    }

    /// Returns the tag of the next element.
    pub fn next_tag(&self) -> Option<u8> {
        self.0.first().copied()
    }

    /// Whether no element is left.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Checks that there are no trailing bytes.
    ///
    /// # Errors
    ///
    /// [`NotDer`].
    pub fn end(self) -> Result<(), NotDer> {
        if self.0.is_empty() { Ok(()) } else { Err(NotDer) }
    }
}

/// Returns r and s of an ECDSA signature in DER (RFC 3279, section 2.2.3), each padded to `length`
/// bytes.
///
/// # Errors
///
/// [`NotDer`] if the signature is malformed, or if r or s is longer than `length`.
pub fn ecdsa_to_fixed(signature: &[u8], length: usize) -> Result<Vec<u8>, NotDer> {
    let mut outer = Reader::new(signature);
    let mut sequence = Reader::new(outer.take(SEQUENCE)?);
    let mut fixed = Vec::with_capacity(2 * length);
    for _ in 0..2 {
        let number = sequence.take(INTEGER)?;
        let number = number.strip_prefix(&[0]).unwrap_or(number);
        let padding = length.checked_sub(number.len()).ok_or(NotDer)?;
        fixed.resize(fixed.len() + padding, 0);
        fixed.extend_from_slice(number);
    }
    Ok(fixed)
}

/// The inverse of [`ecdsa_to_fixed`]. Returns `None` if r or s is zero.
pub fn ecdsa_from_fixed(fixed: &[u8]) -> Option<Vec<u8>> {
    let integer = |bytes: &[u8]| {
        let digits = &bytes[bytes.iter().position(|byte| *byte != 0)?..];
        let sign: &[u8] = if digits[0] < 0x80 { &[] } else { &[0] };
        Some(element(INTEGER, &[sign, digits]))
    };
    let (r, s) = fixed.split_at(fixed.len() / 2);
    Some(element(SEQUENCE, &[&integer(r)?, &integer(s)?]))
}

/// A SubjectPublicKeyInfo (RFC 5280, section 4.1.2.7).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PublicKeyInfo<'a> {
    /// The algorithm's object identifier.
    pub algorithm: &'a [u8],
    /// The object identifier of the curve, for an algorithm with several.
    pub curve: Option<&'a [u8]>,
    /// An RSAPublicKey, a point, or the key's bytes.
    pub bits: &'a [u8],
}

impl<'a> PublicKeyInfo<'a> {
    /// Parses a SubjectPublicKeyInfo from DER.
    ///
    /// # Errors
    ///
    /// [`NotDer`].
    pub fn read(spki: &'a [u8]) -> Result<Self, NotDer> {
        let mut outer = Reader::new(spki);
        let mut info = Reader::new(outer.take(SEQUENCE)?);
        outer.end()?;
        let mut identifier = Reader::new(info.take(SEQUENCE)?);
        let algorithm = identifier.take(OBJECT_IDENTIFIER)?;
        let curve = match identifier.next_tag() {
            Some(OBJECT_IDENTIFIER) => Some(identifier.take(OBJECT_IDENTIFIER)?),
            _ => None,
        };
        let bits = info.take(BIT_STRING)?;
        info.end()?;
        // No supported key has unused bits.
        Ok(Self { algorithm, curve, bits: bits.strip_prefix(&[0]).ok_or(NotDer)? })
    }
}

/// Encodes an element whose content is the concatenation of `parts`, less than 64 KiB in total.
pub fn element(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let mut element = header(tag, parts.iter().map(|part| part.len()).sum());
    element.extend(parts.concat());
    element
}

/// Encodes the tag and length of an element. `length` must be less than 64 KiB.
pub fn header(tag: u8, length: usize) -> Vec<u8> {
    let mut element = vec![tag];
    match length {
        short @ 0..=0x7f => element.push(short as u8),
        byte @ 0x80..=0xff => element.extend([0x81, byte as u8]),
        long => {
            element.push(0x82);
            element.extend(u16::try_from(long).unwrap_or(u16::MAX).to_be_bytes());
        }
    }
    element
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_elements_in_order_to_the_end() {
        let mut reader = Reader::new(&[0x02, 1, 5, 0x04, 2, 8, 9]);
        assert_eq!(reader.take(INTEGER), Ok(&[5][..]));
        assert_eq!(reader.next_tag(), Some(OCTET_STRING));
        assert_eq!(
            reader.take_with_encoding(OCTET_STRING),
            Ok((&[0x04, 2, 8, 9][..], &[8, 9][..]))
        );
        assert!(reader.is_empty());
        assert_eq!(reader.end(), Ok(()));
    }

    #[test]
    fn ecdsa_numbers_are_padded_and_never_truncated() {
        let signature = [0x30, 7, 0x02, 2, 0, 0x80, 0x02, 1, 5];
        assert_eq!(ecdsa_to_fixed(&signature, 2), Ok(vec![0, 0x80, 0, 5]));
        assert_eq!(ecdsa_to_fixed(&signature, 0), Err(NotDer));
        assert_eq!(ecdsa_to_fixed(&signature[..8], 2), Err(NotDer));
    }

    #[test]
    fn refuses_lengths_that_are_long_indefinite_or_beyond_the_end() {
        for bytes in [
            &[0x30u8][..],
            &[0x30, 0x80, 0, 0],
            &[0x30, 0x81, 0x7f],
            &[0x30, 0x82, 0x00, 0x80],
            &[0x30, 0x83, 1, 0, 0],
            &[0x30, 2, 0],
        ] {
            assert_eq!(Reader::new(bytes).take(SEQUENCE), Err(NotDer), "{bytes:02x?}");
        }
    }

    #[test]
    fn reads_the_long_forms_in_their_shortest_encoding() {
        for length in [0x80usize, 0xff, 0x100, 0xffff] {
            let mut bytes = if length < 0x100 {
                vec![0x04, 0x81, u8::try_from(length).unwrap()]
            } else {
                let [high, low] = u16::try_from(length).unwrap().to_be_bytes();
                vec![0x04, 0x82, high, low]
            };
            bytes.resize(bytes.len() + length, 1);
            assert_eq!(element(OCTET_STRING, &[&vec![1; length]]), bytes);
            assert_eq!(Reader::new(&bytes).take(OCTET_STRING).unwrap().len(), length);
        }
    }
}
