//! `hsm audit verify`: verifies the logs of all replicas.

use std::collections::BTreeMap;
use std::mem;
use std::path::Path;

use data_encoding::HEXLOWER;
use keycore_audit::{
    ADMIN_RESET, Changes, ManagementError, ManagementRecords, Outcome, OwnedRecord, Record,
    ReplicaReport, Report, Trust, Verification, VerifyError, Violation,
};
use keycore_files::printable;
use keycore_wire::MAX_ENGINES_PER_MACHINE;
use serde_json::{Value, json};

use super::anchors::{LogScope, TrustedAnchors};
use super::period::Period;
use super::record::{FormattedRecord, HEADERS, format_micros, format_record};
use crate::error::CliError;
use crate::output::{Output, table};

/// Maximum number of admin resets that are listed for each log. A forged log may have any number.
const MAX_RESETS: usize = 1000;

const NO_KEY: &str = "the checkpoints' signatures were not checked: --public-key FILE";

pub(super) fn verify(dir: &Path, mut trusted: TrustedAnchors) -> Result<Output, CliError> {
    let local = trusted.logs.engines();
    let trust = Trust {
        key: trusted.key,
        ml_dsa_key: trusted.ml_dsa_key.as_ref(),
        anchors: &trusted.anchors,
    };
    let mut resets = BTreeMap::<u16, Vec<_>>::new();
    let mut collect_reset = |record: &Record<'_>| {
        if record.entry.operation == ADMIN_RESET
            && record.entry.outcome == Outcome::Done
            && let resets = resets.entry(record.replica).or_default()
            && resets.len() < MAX_RESETS
        {
            resets.push((record.entry.time_micros, format_record(record)));
        }
    };
    let mut failures = mem::take(&mut trusted.rejected);
    let mut logs = match keycore_audit::verify_past_failures(dir, trust, &local, &mut collect_reset)
    {
        Ok(logs) => logs,
        Err(error) => return Err(failures.into_iter().next().map_or(error.into(), |(_, it)| it)),
    };
    for log in &mut logs {
        let replica = log.report.replica;
        failures.extend(log.failures.drain(..).map(|error| (replica, explain(error, &trusted))));
    }
    let report = Report { replicas: logs.iter().map(|log| log.report.clone()).collect() };
    let period = Period::new(logs.iter().map(|log| log.coverage.clone()).collect(), None, None);
    let kept = logs.iter().flat_map(|log| &log.management.records);
    for record in kept.filter_map(OwnedRecord::record) {
        collect_reset(&record);
    }
    let mut resets: Vec<_> = resets.into_values().flatten().collect();
    resets.sort_by_key(|(time_micros, _)| *time_micros);
    let resets: Vec<_> = resets.into_iter().map(|(_, reset)| reset).collect();
    let others: Vec<u16> = report
        .replicas
        .iter()
        .map(|report| report.replica)
        .filter(|replica| !local.contains(replica))
        .collect();
    let time = |micros: Option<u64>| micros.map_or_else(|| "-".to_owned(), format_micros);
    let headers =
        ["REPLICA", "SEGMENTS", "RECORDS", "FROM", "SIGNED TO", "BOOT", "FIRST", "LAST", "HEAD"];
    let rows: Vec<_> = report
        .replicas
        .iter()
        .map(|replica| {
            [
                replica.replica.to_string(),
                replica.segments.to_string(),
                replica.records.to_string(),
                replica.first.to_string(),
                replica.signed_to.to_string(),
                replica.boot.to_string(),
                time(replica.span_micros.map(|(first, _)| first)),
                time(replica.span_micros.map(|(_, last)| last)),
                HEXLOWER.encode(&replica.head.0),
            ]
        })
        .collect();
    let json_values: Vec<_> = logs
        .iter()
        .map(|log| {
            let replica = &log.report;
            let ranges = log.unauthenticated.iter();
            let ranges = ranges.map(|range| json!({ "first": range.first, "last": range.last }));
            json!({
                "replica": replica.replica,
                "segments": replica.segments,
                "first": replica.first,
                "records": replica.records,
                "boot": replica.boot,
                "checkpoints": replica.checkpoints,
                "signed_to": replica.signed_to,
                "ml_dsa_signed_to": replica.ml_dsa_signed_to,
                "first_at": replica.span_micros.map(|(first, _)| format_micros(first)),
                "last_at": replica.span_micros.map(|(_, last)| format_micros(last)),
                "head": HEXLOWER.encode(&replica.head.0),
                "bytes_in_progress": replica.in_progress,
                "changes": replica.changes.begun,
                "changes_in_progress": replica.changes.in_progress,
                "changes_unfinished": replica.changes.unfinished,
                "unfinished": list_unfinished(replica).map(|line| line.json).collect::<Vec<_>>(),
                "management": management_to_json(&log.management),
                "anchored": log.is_anchored,
                "unauthenticated": ranges.collect::<Value>(),
                "unlisted_failures": log.unlisted_failures,
            })
        })
        .collect();
    let signatures = match trusted.key {
        Some(_) => "every checkpoint is signed by the audit key",
        None => NO_KEY,
    };
    let anchored = describe_anchors(&logs, &trusted, &others);
    let (verdict, management) = match failures.is_empty() {
        true => (
            format!("all in order and unchanged; {signatures}; {anchored}"),
            describe_ml_dsa(&report.replicas, &trusted) + &describe_management(&logs),
        ),
        // The period has the gaps in the management records.
        false => (describe_limits(&logs, &trusted), String::new()),
    };
    let text = format!(
        "{}\n{}\n{} records, {verdict}.\n{}{management}{}{}",
        table(headers, &rows),
        period.text(),
        report.records(),
        describe_other_logs(&others),
        describe_resets(&resets),
        describe_changes(&report.replicas)
    );
    let data = json!({
        "records": report.records(),
        "signatures_checked": trusted.key.is_some(),
        "ml_dsa_checked": trusted.ml_dsa_key.is_some(),
        "anchors_checked":
            trusted.anchors.iter().filter(|anchor| local.contains(&anchor.replica)).count(),
        "chain_only": others,
        "admin_resets": resets.iter().map(|reset| &reset.json).collect::<Vec<_>>(),
        "replicas": json_values,
        "coverage": period.json(),
    });
    match failures.is_empty() {
        true => Ok(Output::new(text, data)),
        false => Err(combine_failures(failures, &logs, &text, data)),
    }
}

/// Combines one or more failures, each with its replica, and the report into one error.
fn combine_failures(
    mut failures: Vec<(u16, CliError)>,
    logs: &[Verification],
    report: &str,
    mut json: Value,
) -> CliError {
    let mut text = "All failures:\n".to_owned();
    for (replica, error) in &failures {
        text += &format!("  Replica {replica}: {error}\n");
    }
    for log in logs.iter().filter(|log| log.unlisted_failures > 0) {
        text += &format!("  Replica {}: {} more\n", log.report.replica, log.unlisted_failures);
    }
    let listed = failures.iter();
    json["failures"] = listed
        .map(|(replica, it)| json!({ "replica": replica, "detail": it.to_string() }))
        .collect();
    json["coverage"]["complete"] = false.into();
    // The exit code of an unreadable file must not hide that of tampering.
    let main = failures.iter().position(|(_, error)| error.exit_code() == CliError::DATA);
    let error = Box::new(failures.swap_remove(main.unwrap_or(0)).1);
    CliError::WithCoverage { error, text: format!("{text}\n{report}"), json }
}

/// States what the anchors have confirmed in a successful verification. A machine that is cut off
/// may have pruned the record that its last anchor signs.
fn describe_anchors(logs: &[Verification], trusted: &TrustedAnchors, others: &[u16]) -> String {
    if trusted.anchors.is_empty() {
        return "not compared with anchors, so records may be missing at the end: --live, or \
                --anchors FILE"
            .to_owned();
    }
    let mut unconfirmed = Vec::new();
    for log in logs {
        if !log.is_anchored && !others.contains(&log.report.replica) {
            unconfirmed.push(log.report.replica.to_string());
        }
    }
    if unconfirmed.is_empty() {
        return "each log agrees with its anchor".to_owned();
    }
    format!("no anchor confirms the end of replica {}", unconfirmed.join(", "))
}

/// States what a failed verification has not established, apart from the gaps.
fn describe_limits(logs: &[Verification], trusted: &TrustedAnchors) -> String {
    let mut text = match trusted.key {
        Some(_) => "authenticated only outside the gaps and up to SIGNED TO".to_owned(),
        None => format!("none authenticated, because {NO_KEY}"),
    };
    for log in logs.iter().filter(|log| !log.is_anchored) {
        let replica = log.report.replica;
        text += &format!(".\nNo anchor confirms the end of replica {replica}");
    }
    text
}

/// Adds advice to a failure if its cause may be harmless.
fn explain(error: ManagementError, trusted: &TrustedAnchors) -> CliError {
    let machine = |replica: u16| replica / MAX_ENGINES_PER_MACHINE;
    if let ManagementError::Log(VerifyError::Broken { path, wrong, .. }) = &error
        && matches!(wrong, Violation::RolledBack { .. })
        && trusted.logs == LogScope::All
        && !path.exists()
        && let [first, .., last] = &trusted.anchors[..]
        && machine(first.replica) != machine(last.replica)
    {
        return CliError::Content {
            path: path.clone(),
            problem: "this log has an anchor, but is missing".to_owned(),
            advice: Some(
                "the cluster has several machines: if the directory has the logs of only one, add \
                 --machine NUMBER. Otherwise this log was removed"
                    .to_owned(),
            ),
        };
    }
    error.into()
}

/// Lists the logs that were checked against neither the key nor the anchors, if there are any.
fn describe_other_logs(others: &[u16]) -> String {
    let numbers: Vec<_> = others.iter().map(ToString::to_string).collect();
    match &numbers[..] {
        [] => String::new(),
        _ => format!(
            "Only the hash chain was checked for logs that don't belong to this machine, such as \
             those from before it joined the cluster: {}.\n",
            numbers.join(", ")
        ),
    }
}

/// States how far ML-DSA protects each log. A log without such signatures is valid, because 0.7.0
/// wrote none, so only this text reveals that they were removed.
fn describe_ml_dsa(replicas: &[ReplicaReport], trusted: &TrustedAnchors) -> String {
    if trusted.key.is_none() {
        return String::new();
    }
    if trusted.ml_dsa_key.is_none() {
        return "ML-DSA signatures were not checked: hsm audit public-key writes both keys.\n"
            .to_owned();
    }
    let describe = |log: &ReplicaReport| match log.ml_dsa_signed_to {
        0 => format!("no record of replica {}", log.replica),
        last => format!("replica {} to record {last}", log.replica),
    };
    format!(
        "Signed with ML-DSA: {}.\n",
        replicas.iter().map(describe).collect::<Vec<_>>().join(", ")
    )
}

/// Describes what is left of each log's deleted segments, if any were deleted.
fn describe_management(logs: &[Verification]) -> String {
    let mut text = String::new();
    let logs = logs.iter().map(|log| (&log.report, &log.management));
    for (log, kept) in logs.filter(|(log, _)| log.first > 1) {
        text += &format!(
            "Replica {} also keeps {} management records from before record {}.\n",
            log.replica,
            kept.records.len(),
            log.first
        );
        for gap in &kept.gaps {
            let cause = match gap.is_damaged {
                true => "files were changed or removed, and the loss was accepted",
                false => "their segments were deleted or moved away before they were copied",
            };
            text += &format!("  Records {} to {}: {cause}.\n", gap.first, gap.last);
        }
        for (user, count) in &kept.evicted {
            let user = printable(user);
            text += &format!("  {user} exceeded the size limit, and lost {count} old records.\n");
        }
    }
    text
}

fn management_to_json(kept: &ManagementRecords) -> Value {
    let gaps = kept.gaps.iter();
    let gaps =
        gaps.map(|gap| json!({ "first": gap.first, "last": gap.last, "damaged": gap.is_damaged }));
    let evicted =
        kept.evicted.iter().map(|(user, count)| json!({ "user": user, "records": count }));
    json!({
        "records": kept.records.len(),
        "gaps": gaps.collect::<Vec<_>>(),
        "evicted": evicted.collect::<Vec<_>>(),
    })
}

/// Lists the admin resets, if there are any, because no user or quorum has authorized them.
fn describe_resets(resets: &[FormattedRecord]) -> String {
    let rows: Vec<_> = resets.iter().map(|reset| reset.row.clone()).collect();
    match &rows[..] {
        [] => String::new(),
        _ => {
            format!("Passwords that were reset with the unseal secret:\n{}", table(HEADERS, &rows))
        }
    }
}

/// Returns the changes without a recorded outcome that the report lists.
fn list_unfinished(replica: &ReplicaReport) -> impl Iterator<Item = FormattedRecord> {
    replica.changes.named.iter().filter_map(|change| Some(format_record(&change.record()?)))
}

/// Summarizes the changes, and lists those without a recorded outcome.
fn describe_changes(replicas: &[ReplicaReport]) -> String {
    let sum = |part: fn(&Changes) -> u64| {
        replicas.iter().map(|replica| part(&replica.changes)).sum::<u64>()
    };
    let is_pruned = replicas.iter().any(|replica| replica.first > 1);
    let scope = if is_pruned { "In the remaining segments: " } else { "" };
    let total = format!("{scope}{}", sum(|changes| changes.begun));
    let unfinished_count = sum(|changes| changes.unfinished);
    let running = match sum(|changes| changes.in_progress) {
        0 => String::new(),
        running => format!(", {running} in progress"),
    };
    if unfinished_count == 0 {
        return format!("{total} changes{running}; every finished change has a recorded outcome.");
    }
    let rows: Vec<_> = replicas.iter().flat_map(list_unfinished).map(|line| line.row).collect();
    let more = match unfinished_count - rows.len() as u64 {
        0 => String::new(),
        more => format!("and {more} more\n"),
    };
    format!(
        "{total} changes{running}; {unfinished_count} have no record of their outcome: the engine \
         was killed in between, or could not write it. Check whether they took effect:\n{}{more}",
        table(HEADERS, &rows)
    )
}

#[cfg(test)]
mod tests {
    use keycore_audit::{Command, Entry, Log, Outcome, Subject, file};

    use super::*;

    fn no_trust() -> TrustedAnchors {
        TrustedAnchors {
            key: None,
            ml_dsa_key: None,
            anchors: Vec::new(),
            logs: LogScope::All,
            rejected: Vec::new(),
        }
    }

    #[test]
    fn a_change_without_an_outcome_is_shown() {
        let dir = tempfile::tempdir().unwrap();
        let (chain, sink, _) = file::open(dir.path(), 0).unwrap();
        let mut log = Log::new(chain, Box::new(sink));
        for (user, outcome) in
            [("ann", Outcome::Begun), ("ann", Outcome::Done), ("ben", Outcome::Begun)]
        {
            let micros = user.len() as u64 + u64::from(user.as_bytes()[0]);
            log.append(&Entry {
                command: Command::Management,
                opcode: 0x20,
                outcome,
                ..Entry::by_engine(micros, "UserCreate", Subject::User(user), "")
            })
            .unwrap();
        }
        log.sync().unwrap();
        let shown = |dir: &Path| {
            let report = keycore_audit::verify(dir, Trust::default()).unwrap();
            verify(dir, no_trust()).unwrap();
            describe_changes(&report.replicas)
        };
        assert_eq!(
            shown(dir.path()),
            "2 changes, 1 in progress; every finished change has a recorded outcome."
        );
        drop(log);
        let text = shown(dir.path());
        assert!(text.starts_with("2 changes; 1 have no record of their outcome"), "{text}");
        assert!(text.contains("0/3     -     UserCreate  user ben  begun"), "{text}");
        assert!(!text.contains("ann"), "{text}");
    }

    #[test]
    fn missing_log_error_names_the_directory() {
        let directory = tempfile::tempdir().unwrap();
        let failure =
            verify(directory.path(), no_trust()).err().expect("an empty directory is not a log");
        assert_eq!(failure.exit_code(), CliError::READ);
        assert!(failure.to_string().contains(&directory.path().display().to_string()));
    }
}
