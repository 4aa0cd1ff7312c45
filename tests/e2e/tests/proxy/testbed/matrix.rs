//! Selects the cells of a matrix by the `HSM_TEST_…` variables, and checks them concurrently.

use std::fmt::Display;
use std::path::PathBuf;
use std::sync::Mutex;
use std::{env, thread};

use hsm_e2e::binaries;
use regex::Regex;

/// Returns the cells whose names match `HSM_TEST_CELLS`.
pub(crate) fn select<C: Display>(cells: impl Iterator<Item = C>) -> Vec<C> {
    let filter = Regex::new(&env::var("HSM_TEST_CELLS").unwrap_or_default()).unwrap();
    let cells: Vec<_> = cells.filter(|cell| filter.is_match(&cell.to_string())).collect();
    assert!(!cells.is_empty(), "HSM_TEST_CELLS matches no cell");
    cells
}

/// Returns the number of cells to run at once.
pub(crate) fn lanes<C>(default: usize, cells: &[C]) -> usize {
    number("HSM_TEST_THREADS").unwrap_or(default).min(cells.len())
}

/// Returns the directory of the programs under test.
pub(crate) fn programs() -> PathBuf {
    env::var_os("HSM_TEST_BIN_DIR").map_or_else(binaries, PathBuf::from)
}

/// Checks every cell, one at a time in each lane. Panics at the end if any has failed.
pub(crate) fn assert_all<L: Sync, C: Display + Sync>(
    lanes: &[L],
    cells: &[C],
    is_acceptable: impl Fn(&L, &C) -> bool + Sync,
) {
    let queue = Mutex::new(cells.iter());
    let next = || queue.lock().unwrap().next();
    let failed = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for lane in lanes {
            scope.spawn(|| {
                while let Some(cell) = next() {
                    if !is_acceptable(lane, cell) {
                        failed.lock().unwrap().push(cell.to_string());
                    }
                }
            });
        }
    });
    let mut failed = failed.into_inner().unwrap();
    failed.sort();
    println!("{} of {} cells failed", failed.len(), cells.len());
    assert!(failed.is_empty(), "these cells failed:\n{}", failed.join("\n"));
}

pub(crate) fn number(variable: &str) -> Option<usize> {
    let number = env::var(variable).ok()?.parse().ok().filter(|&number| number > 0);
    Some(number.unwrap_or_else(|| panic!("{variable} must be a positive number")))
}
