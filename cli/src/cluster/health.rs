//! The part of `hsm cluster info` about engines that refuse requests.

use keycore_client::blocking::Client;
use keycore_wire::{EngineHealth, Refusal, RefusalCode};
use serde_json::{Value, json};

/// Fetches the reasons why an engine currently refuses requests. Older engines report none.
pub(super) fn fetch(client: &mut Client) -> Vec<Refusal> {
    client.call(&EngineHealth).map(|health| health.troubles).unwrap_or_default()
}

/// Formats the problems as text, omitting those that the table of engines already shows.
pub(super) fn lines(engine: &str, problems: &[Refusal]) -> String {
    problems
        .iter()
        .filter(|problem| {
            !matches!(problem.code, RefusalCode::Sealed | RefusalCode::SelfTestFailed)
        })
        .map(|problem| match problem.code {
            RefusalCode::ClockOff => format!("\n{engine}: {problem}"),
            _ => format!("\n{engine} refuses requests: {problem}"),
        })
        .collect()
}

/// Formats the problems as a JSON array.
pub(super) fn json(problems: &[Refusal]) -> Value {
    problems
        .iter()
        .map(|problem| {
            json!({
                "code": problem.code.code(),
                "name": problem.code.name(),
                "reason": problem.detail,
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn problems_are_listed_unless_the_table_shows_them() {
        let problems = [
            Refusal::new(RefusalCode::AuditUnavailable, "the disk is full"),
            Refusal::new(RefusalCode::Sealed, "sealed"),
        ];
        assert_eq!(lines("/run/e", &problems), "\n/run/e refuses requests: the disk is full");
        let clock = [Refusal::new(RefusalCode::ClockOff, "the clock is 40 s ahead")];
        assert_eq!(lines("/run/e", &clock), "\n/run/e: the clock is 40 s ahead");
        assert_eq!(json(&problems)[0]["name"], "AuditUnavailable");
        assert_eq!(json(&[]), json!([]));
    }
}
