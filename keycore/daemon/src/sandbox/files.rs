//! Landlock: the files and the port that a replica can reach.

use std::path::Path;

use landlock::{
    ABI, Access, AccessFs, AccessNet, CompatLevel, Compatible, NetPort, Ruleset, RulesetAttr,
    RulesetCreatedAttr, RulesetError, RulesetStatus, Scope, path_beneath_rules,
};

use super::{ConfineError, Policy, can_read};

/// The version of Landlock that the rules are written for: Linux 6.12. An older kernel enforces the
/// part that it supports.
const TARGET_VERSION: ABI = ABI::V6;

/// The oldest version that can confine files: Linux 5.13.
const OLDEST_VERSION: ABI = ABI::V1;

/// Confines this thread, and those that it starts, to the files and the port in `policy`.
pub(super) fn confine(policy: &Policy) -> Result<(), ConfineError> {
    // rustix reads the page size once, on some kernels from /proc, and caches it. Reading it after
    // this point would panic.
    let _cached = rustix::param::page_size();
    let all_access = AccessFs::from_all(TARGET_VERSION);
    let status = Ruleset::default()
        .set_compatibility(CompatLevel::HardRequirement)
        .handle_access(AccessFs::from_all(OLDEST_VERSION))
        .map_err(|_| ConfineError::NoLandlock)?
        .set_compatibility(CompatLevel::BestEffort)
        .handle_access(all_access)?
        .handle_access(AccessNet::from_all(TARGET_VERSION))?
        .scope(Scope::from_all(TARGET_VERSION))?
        .create()?
        .add_rules(path_beneath_rules(&policy.write, all_access & !AccessFs::Execute))?
        .add_rules(path_beneath_rules(
            &policy.read,
            AccessFs::from_read(TARGET_VERSION) & !AccessFs::Execute,
        ))?
        .add_rules(
            policy.port.map(|port| Ok::<_, RulesetError>(NetPort::new(port, AccessNet::BindTcp))),
        )?
        .restrict_self()?;
    if status.ruleset == RulesetStatus::NotEnforced {
        return Err(ConfineError::NoLandlock);
    }
    // Verify the sandbox with a file that exists and is world-readable.
    if can_read(Path::new("/proc/self/status")) {
        return Err(ConfineError::Ineffective("reading other files"));
    }
    Ok(())
}
