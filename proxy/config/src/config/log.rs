//! The `[log]` table.

use std::path::PathBuf;

use schemars::JsonSchema;
use serde::de::Error;
use serde::{Deserialize, Deserializer};

/// `[log]`: the access log.
#[cfg_attr(doc, doc = "\nGains fields over time: construct it with `..Default::default()`.")]
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct LogSettings {
    /// The access log's file, `stdout` or `stderr`. Disabled by default. The file is reopened after
    /// a rename and on SIGUSR1.
    #[serde(deserialize_with = "access")]
    pub access: Option<PathBuf>,
    /// The access log format.
    pub format: LogFormat,
    /// Whether to log query strings, which often contain secrets.
    pub query: bool,
    /// Whether to log times in the system's time zone, or `TZ`, instead of UTC.
    pub local_time: bool,
}

/// Deserializes the log destination. Keywords such as `off` and `stdout` are case-insensitive. A
/// file with such a name needs a directory prefix, as in `./off`.
fn access<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<PathBuf>, D::Error> {
    let text = String::deserialize(deserializer)?;
    let word = text.to_ascii_lowercase();
    match &*word {
        "off" | "none" => Ok(None),
        "stdout" | "stderr" => Ok(Some(word.into())),
        "-" => Ok(Some("stdout".into())),
        "" | "true" | "on" | "yes" => {
            Err(D::Error::custom("write the path of a file, \"stdout\" or \"stderr\""))
        }
        "false" | "no" => Ok(None),
        _ if word == "syslog" || word.starts_with("syslog:") => Err(D::Error::custom(
            "syslog is not supported: use \"stdout\", which systemd forwards to its journal, or a \
             file",
        )),
        _ => Ok(Some(text.into())),
    }
}

/// An access log format.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum LogFormat {
    /// One JSON object per line.
    #[default]
    Json,
    /// NCSA's Common Log Format.
    Common,
    /// The Common Log Format plus `Referer` and `User-Agent`.
    Combined,
}
