//! Adds the findings of the running proxy, which also knows its sandbox and its traffic.
//!
//! They never fail the check: the checked file, a restart or an upgrade may be their repair.

use super::{CONFIGURATION, Entry, Outcome, Rule, start};
use crate::commands::admin_client::{self, Status, StatusFinding};
use crate::config::Config;
use crate::finding::{Kind, Severity};

pub(super) fn add_findings(config: &Config, outcome: &mut Outcome) {
    let Some(admin) = config.proxy.admin_listen.filter(|it| start::may_have_proxy(*it)) else {
        return;
    };
    match admin_client::status(admin) {
        Ok(Status { finding_count, findings }) => {
            if let more @ 1.. = finding_count.saturating_sub(findings.len()) {
                outcome.notes.push(format!("the running proxy has {more} more findings"));
            }
            findings.into_iter().for_each(|finding| add(finding, outcome));
        }
        Err(error) => {
            let note = format!("the running proxy's findings are unknown: admin-listen: {error}");
            outcome.notes.push(note.replace(keycore_files::is_unprintable, " "));
        }
    }
}

fn add(finding: StatusFinding, outcome: &mut Outcome) {
    let StatusFinding { kind, subject, severity, cause, remedy } = finding;
    let kind =
        Kind::ALL.into_iter().find(|it| it.label() == kind).map_or(Rule::Advice, Rule::Proxy);
    // The check has asked the engines itself.
    let mut listed = outcome.sections.iter().flat_map(|it| &it.entries);
    if kind == Kind::EngineWarning.into()
        || listed.any(|it| it.subject == subject && it.message.contains(&cause))
    {
        return;
    }
    let own = outcome.warnings.iter().position(|it| {
        !it.is_running
            && (it.subject == subject || it.subject == CONFIGURATION)
            && it.message.contains(&cause)
    });
    let message = match own {
        Some(index) => outcome.warnings.remove(index).message,
        None => format!("the running proxy reports: {subject}: {cause}; {remedy}"),
    };
    let message = message.replace(keycore_files::is_unprintable, " ");
    let entry =
        Entry { severity, is_running: own.is_none(), ..Entry::warning(kind, &subject, message) };
    // A site whose clients fail must not be listed as "ok".
    match outcome.sections.iter_mut().find(|it| it.subject == subject) {
        Some(section) if severity == Severity::Critical => section.entries.push(entry),
        _ => outcome.warnings.push(entry),
    }
}
