//! `hsm-store-link remove`: deletes a cluster that no machine uses from the shared store.

use std::time::Duration;

use keycore_link::{Head, Revision};

use crate::cluster_name::ClusterName;
use crate::exit::StartError;
use crate::link::random_id;
use crate::shared::{Inspect, Unreachable, WriteOutcome};

/// Every running link writes its entry several times within this period.
const QUIET_PERIOD: Duration = Duration::from_secs(4);

/// Deletes the cluster if `is_confirmed`, and returns the text to print.
pub(crate) async fn remove<S: Inspect>(
    store: &S,
    cluster: &ClusterName,
    is_confirmed: bool,
) -> Result<String, StartError> {
    let name = format!("{}, cluster \"{cluster}\"", S::NAME);
    let failed = |reason: String| StartError::RemoveFailed(format!("{name}: {reason}"));
    let unreachable = |Unreachable(reason)| failed(reason);
    let inspection = store.inspect().await;
    let before = inspection.poll.ok_or_else(|| failed(inspection.problems.join("; ")))?;
    tokio::time::sleep(QUIET_PERIOD).await;
    let poll = store.look().await.map_err(unreachable)?;
    if poll != before {
        return Err(failed("a machine still uses it, so nothing was removed".to_owned()));
    }
    if !is_confirmed {
        let content = match poll.head {
            Some(head) => format!("it has the records up to change {}", head.revision),
            None => "it has no published records".to_owned(),
        };
        return Err(failed(format!("{content}. Nothing is removed without --yes")));
    }
    let head = match poll.head {
        Some(head) => head,
        // An interrupted publication leaves records without a head.
        None => {
            let id = random_id();
            if store.begin_publication(id).await.map_err(unreachable)? != WriteOutcome::Made {
                return Err(failed("it has changed meanwhile, or rejects writes".to_owned()));
            }
            Head { revision: Revision(0), id }
        }
    };
    match store.clear(head).await.map_err(unreachable)? {
        WriteOutcome::Made => {}
        WriteOutcome::Conflict(_) => return Err(failed("it has changed meanwhile".to_owned())),
        WriteOutcome::Refused(reason) => return Err(failed(reason)),
    }
    for machine in poll.machines {
        store.remove_machine(machine.number).await.map_err(unreachable)?;
    }
    Ok(match poll.head {
        Some(_) => format!("{name}: removed"),
        None => format!("{name}: it had no published records; any leftovers are removed"),
    })
}
