//! Bounds the work that a client can cause with one path.

use std::cell::Cell;

/// The allowance for each byte of a request's path. One unit is one pass over one byte.
const UNITS_PER_BYTE: usize = 26;

/// The allowance of any request, which lets short paths have more interpretations.
const BASE_UNITS: usize = 9 * 1024;

/// The fixed cost of a pass, mostly for its allocation.
const PASS_OVERHEAD: usize = 32;

/// The cost of a comparison with the restricted routes, in passes.
const COMPARISON_PASSES: usize = 3;

/// The additional cost of folding a byte that is not ASCII.
const NON_ASCII_UNITS: usize = 20;

/// The work that is left for one request's path.
///
/// Every function that derives or compares interpretations requires it. The allowance is
/// proportional to the path's length, so that no path costs 20 times as much as a plain one.
pub(crate) struct Budget(Cell<usize>);

/// A path has too many interpretations to compare them all.
#[derive(Debug)]
pub(crate) struct TooManyInterpretations;

impl Budget {
    pub(crate) fn new(path: &str) -> Self {
        Self(Cell::new(BASE_UNITS + UNITS_PER_BYTE * path.len()))
    }

    /// Charges for one pass over an interpretation.
    pub(crate) fn charge_pass(&self, path: &[u8]) -> Result<(), TooManyInterpretations> {
        self.charge(PASS_OVERHEAD + path.len())
    }

    /// Charges for folding an interpretation and comparing it with the restricted routes.
    pub(crate) fn charge_comparison(&self, path: &[u8]) -> Result<(), TooManyInterpretations> {
        let non_ascii =
            if path.is_ascii() { 0 } else { path.iter().filter(|byte| !byte.is_ascii()).count() };
        self.charge(COMPARISON_PASSES * (PASS_OVERHEAD + path.len()) + NON_ASCII_UNITS * non_ascii)
    }

    fn charge(&self, units: usize) -> Result<(), TooManyInterpretations> {
        self.0.set(self.0.get().checked_sub(units).ok_or(TooManyInterpretations)?);
        Ok(())
    }
}
