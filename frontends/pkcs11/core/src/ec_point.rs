//! The two encodings in which applications pass EC points: raw, or in a DER OCTET STRING.

use keycore_wire::der::{OCTET_STRING, Reader};

/// Lengths of an Ed25519 point or seed, and of uncompressed P-256, P-384 and P-521 points.
const RAW_LENGTHS: [usize; 4] = [32, 65, 97, 133];

/// Strips the OCTET STRING, if any, from a point or an Ed25519 seed. Applications use both forms.
pub(crate) fn strip_octet_string(value: &[u8]) -> &[u8] {
    // The first bytes of a raw value can look like a tag and a length, too.
    if RAW_LENGTHS.contains(&value.len()) {
        return value;
    }
    let mut reader = Reader::new(value);
    match reader.take(OCTET_STRING) {
        Ok(inner) if reader.is_empty() => inner,
        _ => value,
    }
}

#[cfg(test)]
mod tests {
    use keycore_wire::der::element;

    use super::*;

    #[test]
    fn a_raw_point_that_looks_like_an_octet_string_is_unchanged() {
        for length in RAW_LENGTHS {
            let mut raw = vec![0x55; length];
            raw[0] = OCTET_STRING;
            raw[1] = u8::try_from(length - 2).unwrap();
            assert_eq!(strip_octet_string(&raw), raw);
            assert_eq!(strip_octet_string(&element(OCTET_STRING, &[&raw])), raw);
        }
    }
}
