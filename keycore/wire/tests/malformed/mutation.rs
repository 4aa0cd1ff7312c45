//! Random byte mutations. Also used by the tests of malformed backups and audit logs.

/// SplitMix64. The same seed gives the same mutations.
pub(crate) struct Random(pub(crate) u64);

impl Random {
    pub(crate) fn next(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let z = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }

    /// Returns a number below `end`, which must not be 0.
    pub(crate) fn below(&mut self, end: usize) -> usize {
        usize::try_from(self.next() % end as u64).unwrap()
    }

    pub(crate) fn byte(&mut self) -> u8 {
        self.next().to_le_bytes()[0]
    }
}

/// Applies one to four mutations: a bit flip, truncation, insertion, repetition or oversized
/// length.
pub(crate) fn mutate(random: &mut Random, body: &mut Vec<u8>) {
    for _ in 0..=random.below(4) {
        let offset = random.below(body.len().max(1));
        match random.below(6) {
            0 => body.truncate(offset),
            1 => body.insert(offset.min(body.len()), random.byte()),
            2 => body.extend_from_within(offset.min(body.len())..),
            // A varint that declares a huge length.
            3 if offset + 6 < body.len() => {
                body[offset..offset + 5].copy_from_slice(&[0xff, 0xff, 0xff, 0xff, 0x0f]);
            }
            _ if offset < body.len() => body[offset] ^= 1 << random.below(8),
            _ => {}
        }
    }
}
