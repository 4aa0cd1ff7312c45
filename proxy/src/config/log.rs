use std::path::PathBuf;

use schemars::JsonSchema;
use serde::de::Error;
use serde::{Deserialize, Deserializer};

/// `[log]`: a line for each request.
#[cfg_attr(doc, doc = "\nGains fields over time: construct it with `..Default::default()`.")]
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(default, rename_all = "kebab-case", deny_unknown_fields)]
pub struct LogSettings {
    /// The file of the access log, `stdout` or `stderr`; there is none if absent. It is opened anew
    /// after it was renamed, and on SIGUSR1.
    #[serde(deserialize_with = "access")]
    pub access: Option<PathBuf>,
    /// How a request is written down.
    pub format: LogFormat,
    /// Whether queries are written, too, which often carry secrets.
    pub query: bool,
    /// Whether times are those of the system's time zone, or of `TZ`, in place of UTC.
    pub local_time: bool,
}

/// Reads where the log goes. Some words mean no log or a stream, in upper or lower case. A file of
/// such a name has to be written with its directory, as in `./off`.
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
            "there is no syslog here: write \"stdout\", which systemd passes on to its journal, or \
             a file",
        )),
        _ => Ok(Some(text.into())),
    }
}

/// A format of access logs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, JsonSchema)]
#[serde(rename_all = "kebab-case")]
pub enum LogFormat {
    /// A JSON object on each line.
    #[default]
    Json,
    /// NCSA's Common Log Format.
    Common,
    /// The same with `Referer` and `User-Agent`.
    Combined,
}
