//! Passes the first state of the bind mounts to the replicas, so that one that restarts still
//! notices a moved file.

use std::process::Command;
use std::sync::LazyLock;

use keycore_service::BindMounts;

const VARIABLE: &str = "HSM_ENGINE_MOUNTS";

/// Gives a replica the state at the time of the first call.
pub(crate) fn pass_to(replica: &mut Command) {
    static INITIAL: LazyLock<Option<String>> =
        LazyLock::new(|| BindMounts::open().map(BindMounts::into_initial));
    replica.envs(INITIAL.iter().map(|initial| (VARIABLE, initial)));
}

/// Opens a replica's mounts. Must be called before the sandbox hides `/proc`.
pub(crate) fn open() -> Option<BindMounts> {
    Some(BindMounts::open()?.with_initial(std::env::var(VARIABLE).ok()))
}
