//! A bound for a measured value.

use serde::Serialize;

use super::results::round;

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Goal {
    AtLeast(f64),
    AtMost(f64),
}

impl Goal {
    pub(super) fn is_met_by(self, value: Option<f64>) -> bool {
        value.is_some_and(|value| match self {
            Self::AtLeast(min) => value >= min,
            Self::AtMost(max) => value <= max,
        })
    }

    pub(super) fn verdict(self, value: Option<f64>) -> String {
        let verdict = if self.is_met_by(value) { "met" } else { "**not met**" };
        match self {
            Self::AtLeast(min) => format!("≥ {}: {verdict}", round(min, 2)),
            Self::AtMost(max) => format!("≤ {}: {verdict}", round(max, 2)),
        }
    }
}
