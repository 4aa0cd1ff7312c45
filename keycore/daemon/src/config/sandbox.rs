//! The `sandbox` setting.

use serde::Deserialize;

/// How a replica confines itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Sandbox {
    /// Landlock and seccomp; without them the replica does not start.
    Required,
    /// As much as the kernel supports; what is missing is logged as an error.
    BestEffort,
    /// No sandbox, for debugging.
    Off,
}
