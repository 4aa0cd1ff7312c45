//! The table of results, with a verdict for each goal.

use std::fmt;

use serde::Serialize;

pub(super) use crate::bench::goal::Goal;
use crate::bench::results::round;

pub(super) const HEADER: &str =
    "| token | measurement | hsm-proxy | nginx | goal |\n|---|---|---|---|---|\n";

#[derive(Serialize)]
pub(super) struct Row {
    token: &'static str,
    measurement: &'static str,
    /// `None` if the measurement does not apply, or the event never happened.
    ours: Option<f64>,
    nginx: Option<f64>,
    goal: Option<Goal>,
}

impl Row {
    pub(super) fn new(
        token: &'static str,
        measurement: &'static str,
        ours: impl Into<Option<f64>>,
        nginx: impl Into<Option<f64>>,
    ) -> Self {
        Self { token, measurement, ours: ours.into(), nginx: nginx.into(), goal: None }
    }

    pub(super) fn with_goal(self, goal: Goal) -> Self {
        Self { goal: Some(goal), ..self }
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let cell =
            |value: Option<f64>| value.map_or("-".to_owned(), |value| round(value, 2).to_string());
        let goal = self.goal.map(|goal| goal.verdict(self.ours)).unwrap_or_default();
        let Self { token, measurement, .. } = self;
        write!(
            f,
            "| {token} | {measurement} | {} | {} | {goal} |",
            cell(self.ours),
            cell(self.nginx)
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_value_meets_no_goal() {
        let row = |ours, goal| Row::new("a", "b", ours, None).with_goal(goal).to_string();
        assert_eq!(row(Some(2.0), Goal::AtMost(2.0)), "| a | b | 2 | - | ≤ 2: met |");
        for (ours, goal) in [(None, Goal::AtMost(2.0)), (Some(1.9), Goal::AtLeast(2.0))] {
            assert!(row(ours, goal).contains("not met"));
        }
    }
}
