//! Compares the audit logs of all replicas with their anchors in the store, and changes neither.

use std::fmt;

use keycore_audit::file;
use keycore_engine::{ExpectedLog, RolledBack, UnsealSecret};
use keycore_link::replica_number;
use keycore_store::Store;

use crate::config::Config;
use crate::exit::StartError;
use crate::link::{self, StoreLink, number};

/// Returns the problems of the audit logs that would stop a replica. `store` is `None` if there is
/// none yet.
///
/// # Errors
///
/// If the store can't be read, or the secret does not open it.
pub(crate) fn problems(
    config: &Config,
    store: Option<&mut dyn Store>,
    secret: Option<&UnsealSecret>,
    warnings: &mut Vec<String>,
) -> Result<Vec<StartError>, StartError> {
    let shared = match (&config.cluster, &store) {
        (Some(_), Some(_)) => link::machine(&StoreLink::read_state(config)?.0),
        _ => None,
    };
    let machine = shared.map_or_else(|| number::load(&config.state_dir), |(machine, _)| machine);
    let replicas: Vec<_> =
        (0..config.replicas).map(|index| replica_number(machine, index)).collect();
    // The anchors are read first, because a running engine writes its log before its anchor.
    let expected = match store {
        Some(store) => keycore_engine::preflight(store, secret, &replicas).map_err(|error| {
            StartError::from_open_error(error, secret.and_then(UnsealSecret::hint))
        })?,
        None => vec![ExpectedLog::Any; replicas.len()],
    };
    let directory = config.audit_path();
    let mut problems = Vec::new();
    let mut mismatches = Vec::new();
    let mut is_accepted = true;
    for (&replica, expected) in replicas.iter().zip(&expected) {
        let log = file::inspect(&directory, replica, expected.sequence()).or_else(|error| {
            let file::OpenError::Damaged { path, offset, .. } = error else { return Err(error) };
            let log = file::inspect_past_damage(&directory, replica, expected.sequence())?;
            warnings.push(format!(
                "the audit log {} is damaged at byte {offset}; a start or reload continues it in \
                 a new segment",
                path.display()
            ));
            Ok(log)
        });
        let log = match log {
            Ok(log) => log,
            Err(error) => {
                problems.push(error.into());
                continue;
            }
        };
        let mut accepted = config.accept_audit_loss.iter().filter(|loss| loss.replica == replica);
        if let Some(mismatch) = expected.mismatch(log.head, log.last) {
            is_accepted &= accepted.any(|loss| loss.anchored == mismatch.anchored);
            mismatches.push(mismatch);
        } else if *expected == ExpectedLog::Sealed && log.last == 0 && accepted.next().is_none() {
            problems.push(StartError::AuditMissing { replica, directory: directory.clone() });
        }
    }
    if !is_accepted {
        let mismatches = Mismatches(mismatches);
        problems.push(StartError::AuditMismatch {
            description: mismatches.to_string(),
            setting: mismatches.setting(),
            directory,
        });
    }
    Ok(problems)
}

/// The logs that differ from their anchors.
struct Mismatches(Vec<RolledBack>);

impl Mismatches {
    /// Returns the value of `accept-audit-loss` that accepts all of them.
    fn setting(&self) -> String {
        let entries = self.0.iter().map(|log| format!("\"{}@{}\"", log.replica, log.anchored));
        format!("[{}]", entries.collect::<Vec<_>>().join(", "))
    }
}

impl fmt::Display for Mismatches {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, log) in self.0.iter().enumerate() {
            write!(
                f,
                "{}the audit log of replica {} does not match its anchor in the store: it {}, and \
                 was anchored at record {}",
                if position == 0 { "" } else { "; " },
                log.replica,
                log.found(),
                log.anchored
            )?;
        }
        Ok(())
    }
}
