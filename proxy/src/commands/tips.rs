//! Tips for the commands and options that users know from other servers.

use clap::error::{ContextKind, ContextValue, ErrorKind};

/// Names the right command or option, if `error` is about a common guess.
pub(super) fn with_tip(mut error: clap::Error) -> clap::Error {
    let context = |kind| error.get(kind).map(ToString::to_string).unwrap_or_default();
    let usage = context(ContextKind::Usage);
    let command = usage.split_whitespace().nth(2).unwrap_or_default();
    let word = match error.kind() {
        ErrorKind::InvalidSubcommand => context(ContextKind::InvalidSubcommand),
        ErrorKind::UnknownArgument => context(ContextKind::InvalidArg),
        _ => return error,
    };
    let tip = match (command, &*word) {
        ("<COMMAND>", "validate" | "test" | "configtest" | "-t") => {
            "`hsm-proxy check --config FILE` validates a configuration"
        }
        ("<COMMAND>", "version" | "-v") => "`hsm-proxy --version` prints the version",
        ("<COMMAND>", "start" | "serve" | "-c" | "-f" | "--config") => {
            "`hsm-proxy run --config FILE` serves, and `hsm-proxy dev` also starts local engines"
        }
        ("<COMMAND>", "status") => {
            "`hsm-proxy ready` asks the running proxy, and `hsm-proxy check` tests its sites"
        }
        ("dev", "--port" | "-p" | "--host" | "--bind") => {
            "give the address and the port as in `--listen 127.0.0.1:9000`"
        }
        ("dev", url) if url.contains("://") => "name your application with `--to URL`",
        ("dev" | "run" | "check" | "reload" | "ready" | "certificates", file)
            if !file.starts_with('-') =>
        {
            CONFIG_TIP
        }
        (
            "dev" | "run" | "check" | "reload" | "ready" | "certificates" | "explain" | "drill",
            "-c" | "-f" | "--file",
        ) => CONFIG_TIP,
        _ => return error,
    };
    error.remove(ContextKind::SuggestedSubcommand);
    error.remove(ContextKind::SuggestedArg);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
    error
}

const CONFIG_TIP: &str = "name the configuration with `--config FILE`";
