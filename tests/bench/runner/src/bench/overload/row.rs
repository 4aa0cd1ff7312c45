//! The figures of one load on one server, with a verdict for each goal.

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use crate::bench::client::HandshakeReport;
use crate::bench::goal::Goal;
use crate::bench::results::round;

#[derive(Default, Serialize)]
pub(super) struct Row {
    load: &'static str,
    server: &'static str,
    pub(super) version: Option<String>,
    /// The reason why the figures say nothing about the server.
    pub(super) invalid: Option<String>,
    figures: Vec<Figure>,
    pub(super) reports: BTreeMap<&'static str, HandshakeReport>,
}

impl Row {
    pub(super) fn new(load: &'static str, server: &'static str) -> Self {
        Self { load, server, ..Self::default() }
    }

    pub(super) fn add(&mut self, name: &'static str, value: f64) {
        self.figures.push(Figure { name, value: Some(value), goal: None });
    }

    pub(super) fn judge(&mut self, name: &'static str, value: impl Into<Option<f64>>, goal: Goal) {
        self.figures.push(Figure { name, value: value.into(), goal: Some(goal) });
    }

    pub(super) fn remove_goals(&mut self) {
        self.figures.iter_mut().for_each(|figure| figure.goal = None);
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}, {}", self.load, self.server)?;
        if let Some(reason) = &self.invalid {
            writeln!(f, "  INVALID, the load was not offered: {reason}")?;
        }
        for &Figure { name, value, goal } in &self.figures {
            let text = value.map_or("timed out".to_owned(), |value| round(value, 1).to_string());
            write!(f, "  {name:<20}{text:>9}")?;
            match goal.filter(|_| self.invalid.is_none()) {
                Some(goal) => writeln!(f, "  {}", goal.verdict(value))?,
                None => writeln!(f)?,
            }
        }
        Ok(())
    }
}

#[derive(Serialize)]
struct Figure {
    name: &'static str,
    /// `None` if the event did not happen in time.
    value: Option<f64>,
    goal: Option<Goal>,
}

/// Lists the invalid rows and the missed goals.
pub(super) fn summary(rows: &[Row]) -> String {
    let mut text = format!("rows measured: {}", rows.len());
    for Row { load, server, invalid, figures, .. } in rows {
        let is_missed = |it: &&Figure| it.goal.is_some_and(|goal| !goal.is_met_by(it.value));
        let missed: Vec<_> = figures.iter().filter(is_missed).map(|figure| figure.name).collect();
        if let Some(reason) = invalid {
            text += &format!("\nINVALID: {load}, {server}: {reason}");
        } else if !missed.is_empty() {
            text += &format!("\nNOT met: {load}, {server}: {}", missed.join(", "));
        }
    }
    text
}
