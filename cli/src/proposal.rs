//! Keeps a proposed command from taking effect.
//!
//! A command runs as a proposal only if it is listed here, so a new one is refused by default. It
//! then reaches the engines only through `UserClient::call`, which sends reads and proposes
//! everything else.

use clap::ArgMatches;

use crate::error::CliError;

/// The commands that have no effect before their first request to change something or to use a key,
/// by group. The engine decides whether that request needs approvals.
const COMMANDS: [(&str, &str); 16] = [
    ("backup", "create"),
    ("cert", "csr self-signed ca-init issue issue-client trust-anchor crl"),
    ("cluster", "change-unseal rotate-key csr set-certificate forget zeroize"),
    ("crypto", "sign verify mac encrypt decrypt derive encapsulate decapsulate random"),
    ("device", "bind unbind adopt prune move"),
    (
        "key",
        "generate-asymmetric-pair generate-symmetric import wrap unwrap set-attribute set-names \
         share unshare rotate disable enable schedule-deletion cancel-deletion zeroize delete",
    ),
    ("kms access-key", "create delete"),
    ("kms key", "adopt import-vault cancel-trim reset-policy"),
    ("kms principal", "set delete"),
    ("object", "create delete"),
    ("quorum token-sign", "delete set-quorum-value set-timeout set-self-approval"),
    ("session", "end"),
    ("user", "create delete change-password set-peer-uid logout recover"),
    ("user", "public-readers trusted-keys"),
    ("user change-mfa", "remove"),
    ("user change-quorum token-sign", "remove"),
];

/// Refuses a command line that can't be proposed.
pub(crate) fn check(mut matches: &ArgMatches) -> Result<(), CliError> {
    let mut path = Vec::new();
    while let Some((name, arguments)) = matches.subcommand() {
        let is_listed = |(group, names): &(&str, &str)| {
            *group == path.join(" ") && names.split(' ').any(|listed| listed == name)
        };
        if COMMANDS.iter().any(is_listed) {
            return Ok(());
        }
        path.push(name);
        matches = arguments;
    }
    Err(not_proposable())
}

pub(crate) fn not_proposable() -> CliError {
    CliError::Usage("this command needs no approval, or changes nothing: just run it".to_owned())
}
