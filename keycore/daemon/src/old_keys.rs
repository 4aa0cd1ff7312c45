//! Names the cluster's keys that are no longer recommended, and how to replace them.
//!
//! It asks the running engines, because `check` can't unseal every store.

use std::io;
use std::path::Path;

use keycore_wire::{ListOldKeys, OldKey, OldKeyList, OldKeyRole, RefusalCode, ReplyError};

use crate::config::Config;
use crate::directory::Lock;
use crate::probe;

const FOR_CA: &str = "See \"Replace a CA's key\" in docs/private-ca.md";

const FOR_APPROVER: &str = "Register an ML-DSA or P-384 key: `hsm --user USER user change-quorum \
                            token-sign register --key FILE`";

const FOR_SECOND_FACTOR: &str =
    "Register an ML-DSA or P-384 key: `hsm --user USER user change-mfa register --key FILE`";

/// Returns one note for each remedy, or one on why the keys are unknown. `path` is the file of
/// `config`.
pub(crate) fn notes(config: &Config, path: &Path) -> Vec<String> {
    if !config.store_path().exists() {
        return Vec::new();
    }
    let mut reason = "the engines are not running".to_owned();
    let running = if Lock::is_held(&config.supervisor_lock_path()) { config.replicas } else { 0 };
    for index in 0..running {
        reason = match probe::ask(&config.socket_path(index), &ListOldKeys)
            .map_err(io::Error::downcast)
        {
            Ok(list) => return describe(&list, path),
            Err(Ok(ReplyError::Refused(refusal))) => match refusal.code {
                RefusalCode::WrongClusterState => return Vec::new(),
                _ => refusal.to_string(),
            },
            Err(_) => "no engine answers".to_owned(),
        };
    }
    vec![format!("the types of the cluster's keys were not checked: {reason}")]
}

fn describe(list: &OldKeyList, path: &Path) -> Vec<String> {
    let for_identity = if path.with_file_name("setup.toml").exists() {
        "Run `hsm setup --engines-only`"
    } else {
        "See \"Replace the trust anchor\" in docs/cluster.md"
    };
    let mut groups: Vec<(&str, Vec<String>)> = Vec::new();
    for OldKey { role, algorithm } in &list.keys {
        let (name, remedy) = match role {
            OldKeyRole::Cluster => ("the cluster's key".to_owned(), for_identity),
            OldKeyRole::ClusterIntermediate => {
                ("the cluster's intermediate CA".to_owned(), for_identity)
            }
            OldKeyRole::TrustAnchor => ("the trust anchor".to_owned(), for_identity),
            OldKeyRole::PreviousTrustAnchor => {
                ("the previous trust anchor".to_owned(), for_identity)
            }
            OldKeyRole::Ca { owner, label } => (format!("the CA key {label} of {owner}"), FOR_CA),
            OldKeyRole::Approver(user) => (format!("the approval key of {user}"), FOR_APPROVER),
            OldKeyRole::SecondFactor(user) => {
                (format!("the second factor of {user}"), FOR_SECOND_FACTOR)
            }
        };
        let name = format!("{name} ({algorithm})");
        match groups.iter_mut().find(|(known, _)| *known == remedy) {
            Some((_, names)) => names.push(name),
            None => groups.push((remedy, vec![name])),
        }
    }
    let mut notes = Vec::new();
    for (remedy, names) in groups {
        notes.push(format!("keys that are no longer recommended: {}. {remedy}", names.join(", ")));
    }
    if list.more {
        notes.push(
            "further keys are no longer recommended; replace these, and check again".to_owned(),
        );
    }
    notes
}
