//! Counts each engine's signatures during a drill, using the proxy's status report.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::Deserialize;

use crate::commands::admin_client;

/// Signatures per engine since the proxy started. `None` if the status report was unavailable.
pub(super) struct SignatureCounts(Option<BTreeMap<String, u64>>);

#[derive(Deserialize)]
struct StatusReport {
    engines: Vec<Engine>,
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
struct Engine {
    name: String,
    up: bool,
    /// Unlike `answers`, this excludes refusals and late duplicates.
    timed_answers: u64,
}

impl SignatureCounts {
    /// Fetches the counts from the admin listener, if there is one.
    pub(super) fn fetch(admin: Option<SocketAddr>) -> Self {
        Self(admin.and_then(report).map(|report| {
            report.engines.into_iter().map(|engine| (engine.name, engine.timed_answers)).collect()
        }))
    }

    /// Returns the increase from `self` to `later`. Saturates at 0, because an engine's count
    /// resets when its connections are replaced.
    pub(super) fn delta_to(&self, later: &Self) -> Option<BTreeMap<String, u64>> {
        let before = self.0.as_ref()?;
        let now = later.0.as_ref()?;
        let delta = |(name, answers): (&String, &u64)| {
            let before = before.get(name).copied().unwrap_or(0);
            (name.clone(), answers.saturating_sub(before))
        };
        Some(now.iter().map(delta).collect())
    }
}

/// Returns the engines that the proxy can use now. `None` if the status report is unavailable.
pub(super) fn engines_in_use(admin: Option<SocketAddr>) -> Option<Vec<String>> {
    Some(report(admin?)?.engines.into_iter().filter(|it| it.up).map(|it| it.name).collect())
}

fn report(admin: SocketAddr) -> Option<StatusReport> {
    let body = admin_client::get(admin, &format!("/status.json?since={}", u64::MAX)).ok()?;
    serde_json::from_str(&body).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_delta_is_computed_per_engine() {
        let answers = |counts: &[(&str, u64)]| {
            SignatureCounts(Some(
                counts.iter().map(|(name, count)| ((*name).to_owned(), *count)).collect(),
            ))
        };
        let delta = answers(&[("0", 5), ("1", 7)])
            .delta_to(&answers(&[("0", 5), ("1", 9), ("2", 3)]))
            .unwrap();
        assert_eq!(
            delta.into_iter().collect::<Vec<_>>(),
            [("0".into(), 0), ("1".into(), 2), ("2".into(), 3)]
        );
        assert!(SignatureCounts(None).delta_to(&answers(&[])).is_none());
    }
}
