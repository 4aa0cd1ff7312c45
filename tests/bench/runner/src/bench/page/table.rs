//! The times of all servers for one page, link and protocol, with this proxy's goals.

use std::fmt;

use serde::Serialize;

use super::content::{Event, HINTS, Page, Times};
use super::link::{Link, Protocol, SLOW};
use crate::bench::goal::Goal;
use crate::bench::peers::Kind;
use crate::bench::results::median;

const PEERS: &[Kind] = &[Kind::Nginx, Kind::Haproxy, Kind::GivenHaproxy, Kind::Caddy];

#[derive(Serialize)]
pub(super) struct Table {
    page: &'static str,
    link: &'static str,
    protocol: &'static str,
    limit_ms: Times,
    rows: Vec<Row>,
    goals: Vec<(Event, &'static str, Goal)>,
}

#[derive(Serialize)]
struct Row {
    server: &'static str,
    kind: Kind,
    median_ms: Times,
    rounds_ms: Vec<Times>,
}

impl Table {
    pub(super) fn new(page: &Page, link: &Link, protocol: &Protocol) -> Self {
        Self {
            page: page.name,
            link: link.name,
            protocol: protocol.name,
            limit_ms: page.limits(link, protocol),
            rows: Vec::new(),
            goals: Vec::new(),
        }
    }

    pub(super) fn add(&mut self, server: &'static str, kind: Kind, rounds_ms: Vec<Times>) {
        let median_of = |event| median(rounds_ms.iter().map(|times| times[event]).collect());
        let median_ms = self.limit_ms.keys().map(|event| (*event, median_of(event))).collect();
        self.rows.push(Row { server, kind, median_ms, rounds_ms });
    }

    /// Derives the goals from the rows. A goal is omitted if its reference was not measured.
    pub(super) fn set_goals(&mut self) {
        for (&event, &limit) in &self.limit_ms {
            let best = |kinds: &[Kind]| {
                let rows = self.rows.iter().filter(|row| kinds.contains(&row.kind));
                rows.map(|row| row.median_ms[&event]).reduce(f64::min)
            };
            let bounds = match event {
                Event::Urgent => vec![("best peer", best(PEERS))],
                Event::Lazy => vec![("1.25 × best peer", best(PEERS).map(|it| 1.25 * it))],
                Event::FirstPaint if self.page == HINTS.name => {
                    vec![("1.05 × best peer", best(PEERS).map(|it| 1.05 * it))]
                }
                _ if self.page == HINTS.name || self.link != SLOW.name => Vec::new(),
                Event::Total => {
                    vec![("1.05 × baseline", best(&[Kind::Baseline]).map(|it| 1.05 * it))]
                }
                _ => vec![("best peer", best(PEERS)), ("1.25 × limit", Some(1.25 * limit))],
            };
            for (name, bound) in bounds {
                self.goals.extend(bound.map(|bound| (event, name, Goal::AtMost(bound))));
            }
        }
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut line = |name: &str, cell: &dyn Fn(&Event) -> String| {
            write!(f, "{name:<30}")?;
            self.limit_ms.keys().try_for_each(|event| write!(f, "{:>22}", cell(event)))?;
            writeln!(f)
        };
        let title = format!("{}, {}, {} (ms)", self.page, self.link, self.protocol);
        line(&title, &|event| event.name().to_owned())?;
        line("the link's limit", &|event| self.limit_ms[event].to_string())?;
        for row in &self.rows {
            line(row.server, &|event| {
                let times = row.rounds_ms.iter().map(|times| times[event]);
                let min = times.clone().fold(f64::MAX, f64::min);
                format!("({min}-{}) {:5.0}", times.fold(0.0, f64::max), row.median_ms[event])
            })?;
        }
        for row in self.rows.iter().filter(|row| row.kind == Kind::Ours) {
            for (event, name, goal) in &self.goals {
                let verdict = goal.verdict(Some(row.median_ms[event]));
                writeln!(f, "  {}, {}, {name} {verdict}", row.server, event.name())?;
            }
        }
        Ok(())
    }
}
