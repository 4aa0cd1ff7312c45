//! Known-answer tests.

use aws_lc_rs::error::Unspecified;

use crate::crypto::fault::is_fault_injected;

/// A computation whose result is known.
pub(crate) struct KnownAnswer {
    /// The name shown in reports.
    pub(crate) name: &'static str,
    /// The source of the answer.
    pub(crate) source: &'static str,
    pub(super) expected: &'static [u8],
    pub(super) compute: fn() -> Result<Vec<u8>, Unspecified>,
}

impl KnownAnswer {
    /// Runs the test, and returns whether the answer is right.
    pub(crate) fn passes(&self) -> bool {
        let computed = (self.compute)();
        !is_fault_injected(self.name) && computed.is_ok_and(|computed| computed == self.expected)
    }
}

/// The answers of a verification.
pub(super) const ACCEPTED: u8 = 1;
pub(super) const REFUSED: u8 = 0;

/// Converts the results of verifications to an answer.
pub(super) fn verdicts<E, const N: usize>(outcomes: [Result<(), E>; N]) -> Vec<u8> {
    outcomes.into_iter().map(|outcome| if outcome.is_ok() { ACCEPTED } else { REFUSED }).collect()
}

/// Decodes hexadecimal digits. In a constant, invalid input is a compile error.
pub(super) const fn hex<const N: usize>(digits: &str) -> [u8; N] {
    const fn value(digit: u8) -> u8 {
        match digit {
            b'0'..=b'9' => digit - b'0',
            b'a'..=b'f' => digit - b'a' + 10,
            _ => panic!("not a hexadecimal digit"),
        }
    }
    let digits = digits.as_bytes();
    assert!(digits.len() == 2 * N, "not the right number of digits");
    let mut bytes = [0; N];
    let mut index = 0;
    while index < N {
        bytes[index] = value(digits[2 * index]) << 4 | value(digits[2 * index + 1]);
        index += 1;
    }
    bytes
}
