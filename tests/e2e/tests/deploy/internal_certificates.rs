//! The steps in docs/cluster.md that replace the certificates of a chart's release or an AWS stack.

use crate::workstation::page_commands;

/// The heading of the preparations, in docs/kubernetes.md and docs/aws.md.
pub(crate) const PREPARATION: &str = "## Replace the internal certificates";

/// The scripts of that procedure, in their order.
pub(crate) struct Steps {
    pub(crate) add_anchor: String,
    pub(crate) rounds: Vec<String>,
    pub(crate) drop_anchor: String,
}

impl Steps {
    /// Reads the steps. Instead of prompting, `hsm` finds each user's password in `passwords`.
    pub(crate) fn read(passwords: &str) -> Self {
        let all = page_commands("cluster.md", "### Replace a chart's or stack's certificates");
        let (anchor, rounds): (Vec<_>, Vec<_>) = all.lines().partition(|it| it.starts_with("hsm "));
        let hsm = format!("hsm() {{ command hsm --password-file {passwords}/$2 \"$@\"; }}");
        let last_three = anchor[anchor.len() - 3..].join("\n").replace("--keep-previous", "");
        Self {
            add_anchor: format!("{hsm}\n{}", anchor.join("\n")),
            rounds: rounds.into_iter().map(str::to_owned).collect(),
            drop_anchor: format!("{hsm}\n{last_three}"),
        }
    }
}

/// Returns the definition of the shell function `publish` in a page's preparations.
pub(crate) fn publish_function(preparation: &str) -> &str {
    preparation.lines().find(|line| line.starts_with("publish()")).unwrap()
}

/// Returns the lines of the `check` commands that name old keys.
pub(crate) fn old_keys(report: &str) -> String {
    assert!(!report.contains("keys were not checked"), "{report}");
    report.split_inclusive('\n').filter(|line| line.contains("no longer recommended")).collect()
}
