//! Confidence intervals for medians.

use std::fmt;

use serde::Serialize;

/// A range that contains the true median with a probability of at least 95%, whatever the
/// distribution of the values is. With fewer than six values it is their range, and less certain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(crate) struct Interval {
    pub(crate) low: f64,
    pub(crate) high: f64,
}

impl Interval {
    pub(crate) fn of_median(mut values: Vec<f64>) -> Self {
        values.sort_by(f64::total_cmp);
        let count = values.len();
        // The number of values below the median is binomially distributed.
        let mut probability = 0.5_f64.powi(count as i32);
        let mut tail = probability;
        let mut excluded = 0;
        loop {
            probability *= (count - excluded) as f64 / (excluded + 1) as f64;
            tail += probability;
            if tail > 0.025 {
                break;
            }
            excluded += 1;
        }
        match values[excluded..count - excluded] {
            [] => Self::default(),
            [only] => Self { low: only, high: only },
            [low, .., high] => Self { low, high },
        }
    }
}

/// Uses the formatter's precision, or two decimals.
impl fmt::Display for Interval {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let digits = f.precision().unwrap_or(2);
        write!(f, "{:.digits$} to {:.digits$}", self.low, self.high)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranks_match_the_sign_test() {
        for (count, low, high) in
            [(0, 0, 0), (1, 1, 1), (5, 1, 5), (9, 2, 8), (15, 4, 12), (20, 6, 15), (100, 40, 61)]
        {
            let interval = Interval::of_median((1..=count).rev().map(f64::from).collect());
            assert_eq!(interval, Interval { low: low.into(), high: high.into() }, "{count}");
        }
    }
}
