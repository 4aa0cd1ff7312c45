//! `hsm-store-link check`: tests whether this machine's engines can use the shared store.

use std::io::ErrorKind;

use keycore_link::{Content, Revision};

use crate::config::Config;
use crate::exit::StartError;
use crate::shared::{Inspect, Inspection};

/// Checks the resources that a configuration refers to. On success, returns the lines to print.
///
/// # Errors
///
/// [`StartError::CheckFailed`] with everything that has to be corrected.
pub(crate) async fn check<S: Inspect>(
    config: &Config,
    store: &S,
) -> Result<Vec<String>, StartError> {
    let Inspection { poll, mut problems, mut warnings, mut notes } = store.inspect().await;
    warnings.extend(store.expiry_warnings().await);
    if poll.as_ref().is_some_and(|poll| poll.head.is_some()) {
        problems.extend(check_records(store).await);
    }
    let store = S::NAME;
    let cluster = &config.cluster;
    notes.extend(poll.map(|poll| match poll.head {
        Some(head) => format!(
            "{store} has the cluster \"{cluster}\": machines {}, last change {}",
            poll.machines.len(),
            head.revision
        ),
        None => {
            format!("{store} has no cluster \"{cluster}\" yet: hsm-engine store publish creates it")
        }
    }));
    let directory = &config.socket_dir;
    match std::fs::read_dir(directory) {
        Ok(_) => {}
        Err(error) if error.kind() == ErrorKind::NotFound => {
            notes.push(format!("{} does not exist: the engines create it", directory.display()));
        }
        Err(error) if error.kind() == ErrorKind::PermissionDenied => problems.push(format!(
            "{} is not accessible to this user, who must be in the engines' group",
            directory.display()
        )),
        Err(error) => problems.push(format!("{}: {error}", directory.display())),
    }
    if !problems.is_empty() {
        return Err(StartError::CheckFailed(problems));
    }
    let notes = notes.iter().map(|note| format!("note: {note}"));
    Ok(notes.chain(warnings.iter().map(|warning| format!("warning: {warning}"))).collect())
}

/// Returns a problem if the store has a head but no cluster record. Only the engines know how many
/// records there should be, so other losses are reported by `hsm-engine store status`.
async fn check_records(store: &impl Inspect) -> Option<String> {
    if store.cluster_id().await.ok()?.is_some() {
        return None;
    }
    let head = store.look().await.ok()?.head?;
    let before = Revision(head.revision.0.checked_sub(1)?);
    let last = store.commits(before, head.revision).await.ok()?.pop();
    last.is_none_or(|last| last.content != Content::Erasure).then(|| {
        "the shared store has lost records of this cluster: run hsm-engine store publish on a \
         machine that has them"
            .to_owned()
    })
}
