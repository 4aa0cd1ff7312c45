//! A minimal DER encoder for the keys of the vectors.

/// Encodes an element whose content is shorter than 64 KiB.
pub(super) fn element(tag: u8, content: &[u8]) -> Vec<u8> {
    keycore_wire::der::element(tag, &[content])
}

pub(super) fn sequence(elements: &[&[u8]]) -> Vec<u8> {
    element(0x30, &elements.concat())
}

pub(super) fn bit_string(bytes: &[u8]) -> Vec<u8> {
    element(0x03, &[&[0], bytes].concat())
}

/// Encodes the AlgorithmIdentifier of a key on a curve (RFC 5480).
pub(super) fn named_curve(oid: &[u8]) -> Vec<u8> {
    let ec_public_key = element(0x06, &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x02, 0x01]);
    sequence(&[&ec_public_key, &element(0x06, oid)])
}

/// Encodes a private key as PKCS#8 (RFC 5915). `scalar` is as long as the curve's field.
pub(super) fn ec_private_key(oid: &[u8], scalar: &[u8]) -> Vec<u8> {
    let key = sequence(&[&element(0x02, &[1]), &element(0x04, scalar)]);
    sequence(&[&element(0x02, &[0]), &named_curve(oid), &element(0x04, &key)])
}
