//! Normalizes secp256k1 signatures. Both s and its negation are valid, but libsecp256k1 accepts
//! only the lower one (BIP 146).

use keycore_wire::der::{ecdsa_from_fixed, ecdsa_to_fixed};

/// The upper and lower halves of the group's order (SEC 2, section 2.4.1).
const ORDER: [u128; 2] = [u128::MAX - 1, 0xbaae_dce6_af48_a03b_bfd2_5e8c_d036_4141];

/// Returns the DER signature with the lower s, or `None` if it is malformed.
pub(super) fn normalize(der: &[u8]) -> Option<Vec<u8>> {
    let fixed = ecdsa_to_fixed(der, 32).ok()?;
    let (r, s) = fixed.split_at(32);
    let s = [*s.first_chunk()?, *s.last_chunk()?].map(u128::from_be_bytes);
    let (lower, borrow) = ORDER[1].overflowing_sub(s[1]);
    let negated = [ORDER[0].checked_sub(s[0])?.checked_sub(borrow.into())?, lower];
    let s = s.min(negated).map(u128::to_be_bytes).concat();
    ecdsa_from_fixed(&[r, &s].concat())
}
