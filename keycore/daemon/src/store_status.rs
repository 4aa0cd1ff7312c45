//! `hsm-engine store status`.

use std::io::{self, Write};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use keycore_files::duration_text;
use keycore_store::Standing;
use serde_json::json;

use crate::config::Config;
use crate::exit::StartError;
use crate::link::{self, StoreLink, status};
use crate::replica::store_path;

/// The last contact is stored at least this often. A frozen replica's status file says otherwise.
const IN_CONTACT_SECS: u64 = 15;

/// Prints the status.
///
/// # Errors
///
/// [`StartError::Unhealthy`] after the text of a machine that is out of contact or can't write.
pub(crate) fn print(config: &Config, as_json: bool) -> Result<(), StartError> {
    let (text, is_healthy) = describe(config, as_json)?;
    // Standard output may be closed.
    let _ignored = writeln!(io::stdout(), "{text}");
    if is_healthy || as_json { Ok(()) } else { Err(StartError::Unhealthy) }
}

fn describe(config: &Config, as_json: bool) -> Result<(String, bool), StartError> {
    let found = match store_path(config).exists() {
        true => StoreLink::look(config)?,
        false => (Standing::Own { revision: keycore_store::Revision(0) }, None),
    };
    let (standing, contact) = found;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    let since = contact.map(|at| u64::try_from(now).unwrap_or(u64::MAX).saturating_sub(at) / 1000);
    let replicas = status::of_all(config);
    let machine = link::machine(&standing).map(|(machine, _)| machine);
    let (word, revision) = match standing {
        Standing::Own { revision } => ("own", Some(revision.0)),
        Standing::Publishing { head, .. } => ("publishing", Some(head.revision.0)),
        Standing::Joining { .. } => ("joining", None),
        Standing::Shared { head, .. } => ("shared", Some(head.revision.0)),
    };
    let store = replicas.iter().find_map(|replica| replica.store.clone());
    let unreachable = replicas.iter().find_map(|replica| replica.unreachable.clone());
    let trouble = replicas.iter().find_map(|replica| replica.trouble.clone());
    let failure = replicas.iter().find_map(|replica| replica.failure.clone());
    let warnings = replicas.iter().map(|it| &it.warnings[..]).max_by_key(|it| it.len());
    let warnings = warnings.unwrap_or_default();
    let is_shared = matches!(standing, Standing::Shared { .. });
    let in_contact = replicas.iter().any(|replica| replica.in_contact)
        && since.is_some_and(|since| since <= IN_CONTACT_SECS);
    let is_healthy = !is_shared || in_contact && trouble.is_none() && failure.is_none();
    let signs_for = config.cluster.as_ref().filter(|_| is_shared).map(|cluster| match since {
        _ if !replicas.is_empty() && replicas.iter().all(|replica| replica.is_stale) => 0,
        since => cluster.stale_for.as_secs().saturating_sub(since.unwrap_or(u64::MAX)),
    });
    if as_json {
        let parted = replicas.iter().any(|replica| replica.parted);
        let object = json!({
            "standing": word,
            "revision": revision,
            "machine": machine,
            "last_contact_secs": since,
            "engines": replicas.len(),
            "store": store,
            "unreachable": unreachable,
            "trouble": trouble,
            "parted": parted,
            "failure": failure,
            "warnings": warnings,
            "signs_for_secs": signs_for,
            "healthy": is_healthy,
        });
        return Ok((object.to_string(), is_healthy));
    }
    let (revision, machine) = (revision.unwrap_or(0), machine.unwrap_or(0));
    let mut lines = vec![match standing {
        Standing::Own { .. } => "The store is this machine's own.".to_owned(),
        Standing::Publishing { .. } => "The store is being published.".to_owned(),
        Standing::Joining { .. } => {
            format!("This is machine {machine}, and the shared store's records are being copied.")
        }
        Standing::Shared { .. } => {
            format!("The store is shared. This is machine {machine}; it has change {revision}.")
        }
    }];
    lines.push(match (&store, replicas.len()) {
        (_, 0) => "No engine runs here.".to_owned(),
        (Some(store), _) => format!("hsm-store-link is connected: {store}."),
        (None, _) => "No hsm-store-link is connected.".to_owned(),
    });
    if is_shared {
        lines.push(match since {
            _ if in_contact => "It is in contact.".to_owned(),
            Some(since) => {
                let since = duration_text(Duration::from_secs(since));
                format!("Its last contact with the shared store was {since} ago.")
            }
            None => "It was never in contact with the shared store.".to_owned(),
        });
    }
    lines.extend(signs_for.filter(|_| !in_contact).map(|secs| match secs {
        0 => "No key can be used here.".to_owned(),
        _ => format!("Signing stops in {secs} s."),
    }));
    lines.extend(unreachable.map(|why| format!("The shared store is out of reach: {why}.")));
    lines.extend(trouble.map(|why| format!("Nothing can be changed: {why}.")));
    lines.extend(failure.map(|why| format!("Changes fail, because {why}.")));
    lines.extend(warnings.iter().map(|warning| format!("Warning: {warning}.")));
    // Stopped engines are no outage of the store.
    Ok((lines.join("\n"), is_healthy || replicas.is_empty()))
}
