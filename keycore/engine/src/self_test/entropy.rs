//! Health tests of the random generator (NIST SP 800-90B, section 4.4), applied to its output.
//!
//! The noise source belongs to the kernel or the FIPS module. These tests check the output of the
//! generator, which keys are made of. They find errors that have happened in practice: a generator
//! that is stuck, or that was never seeded and repeats itself. The output should have 8 bits of
//! entropy per byte. For noise sources the standard proposes a probability of false alarms from
//! 2^-20 to 2^-40 per sample. Here it is 2^-64, because a false alarm stops the engine, and the
//! engine draws many bytes.

use aws_lc_rs::error::Unspecified;
use aws_lc_rs::rand;

use super::ENTROPY;
use super::known_answer::{ACCEPTED, KnownAnswer, REFUSED, verdicts};
use crate::crypto::fault::is_fault_injected;

/// Number of bytes sampled and tested before a key is generated.
pub(super) const SAMPLE_LEN: usize = 64;

/// Bytes that are tested at start (section 4.3, requirement 4).
const STARTUP_SAMPLE_LEN: usize = 1024;

/// Repetition count test: this many equal bytes in a row raise an alarm, 1 + 64 bits / 8 bits.
const REPETITION_CUTOFF: u32 = 9;
/// Adaptive proportion test: this many bytes that are equal to the first one of their window raise
/// an alarm.
const PROPORTION_CUTOFF: u32 = 26;
/// Size of a window, for samples that are not binary.
const WINDOW_SIZE: u32 = 512;

pub(super) const GENERATOR: &[KnownAnswer] = &[KnownAnswer {
    name: ENTROPY,
    source: "NIST SP 800-90B, 4.4: repetition count and adaptive proportion; a stuck and a biased \
             source",
    expected: &[ACCEPTED, REFUSED, REFUSED],
    compute: || {
        let mut sample = [0; STARTUP_SAMPLE_LEN];
        draw(&mut sample)?;
        let mut biased = sample;
        let mut zeros = sample;
        biased.iter_mut().step_by(4).for_each(|byte| *byte = 0xa5);
        zeros[STARTUP_SAMPLE_LEN / 2..].fill(0);
        Ok(verdicts([sample, zeros, biased].map(|bytes| EntropyHealth::default().feed(&bytes))))
    },
}];

/// The output of the generator is not random.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct HealthTestError;

/// The state of both tests.
#[derive(Debug, Default)]
pub(super) struct EntropyHealth {
    last: Option<u8>,
    /// How often `last` was repeated in a row.
    repetitions: u32,
    /// The first byte of the window.
    first: u8,
    /// Number of bytes in the window so far, and of those that are equal to the first one.
    window_len: u32,
    matches_first: u32,
}

impl EntropyHealth {
    /// Runs both tests on the next bytes of generator output.
    pub(super) fn feed(&mut self, sample: &[u8]) -> Result<(), HealthTestError> {
        sample.iter().try_for_each(|&byte| self.take(byte))
    }

    fn take(&mut self, byte: u8) -> Result<(), HealthTestError> {
        self.repetitions = if self.last == Some(byte) { self.repetitions + 1 } else { 1 };
        self.last = Some(byte);
        if self.window_len == 0 {
            (self.first, self.matches_first) = (byte, 0);
        }
        self.matches_first += u32::from(byte == self.first);
        self.window_len = (self.window_len + 1) % WINDOW_SIZE;
        if self.repetitions >= REPETITION_CUTOFF || self.matches_first >= PROPORTION_CUTOFF {
            Err(HealthTestError)
        } else {
            Ok(())
        }
    }
}

/// Fills `bytes` from the generator.
pub(super) fn draw(bytes: &mut [u8]) -> Result<(), Unspecified> {
    rand::fill(bytes)?;
    if is_fault_injected(ENTROPY) {
        bytes.fill(0x55);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of bytes of `source` until the alarm, or `None` if 1,000,000 pass.
    fn alarm_after(source: impl FnMut(usize) -> u8) -> Option<usize> {
        let mut health = EntropyHealth::default();
        (0..1_000_000)
            .map(source)
            .position(|byte| health.feed(&[byte]).is_err())
            .map(|index| index + 1)
    }

    #[test]
    fn detects_stuck_and_biased_sources() {
        let healthy: Vec<u8> = {
            let mut sample = vec![0; 1_000_000];
            draw(&mut sample).unwrap();
            sample
        };
        assert_eq!(alarm_after(|position| healthy[position]), None, "the generator itself");
        assert_eq!(alarm_after(|_| 0), Some(9), "stuck");
        assert_eq!(
            alarm_after(|position| if position < 700 { healthy[position] } else { 0xff })
                .map(|after| after > 700),
            Some(true)
        );
        assert_eq!(
            alarm_after(|position| (position % 16).to_le_bytes()[0]),
            Some(25 * 16 + 1),
            "four bits in a byte"
        );
        assert!(
            alarm_after(|position| if position % 8 == 0 { 7 } else { healthy[position] }).is_some(),
            "one byte in eight is known"
        );
    }

    #[test]
    fn nine_equal_bytes_raise_an_alarm_but_eight_do_not() {
        let run = |count: usize| {
            EntropyHealth::default().feed(&[&[1, 2, 3][..], &vec![9; count]].concat())
        };
        assert_eq!((run(8), run(9)), (Ok(()), Err(HealthTestError)));
    }

    #[test]
    fn a_window_spans_several_draws() {
        let mut health = EntropyHealth::default();
        let alternating = [5, 6, 7, 8];
        let alarm = (0..200).position(|_| health.feed(&alternating).is_err());
        assert_eq!(alarm, Some(25), "the 26th draw of four");
    }
}
