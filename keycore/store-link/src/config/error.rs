//! Mistakes in a configuration file, with their lines.

use std::ops::Range;

use keycore_files::{correction, key_on_line, nearest, unknown_key};

use super::Config;

/// A configuration that can't be used until the file is corrected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigError {
    /// A key that doesn't exist.
    #[error("line {line}: unknown key `{key}`; {advice}")]
    UnknownKey {
        /// Line of the key, from 1.
        line: usize,
        /// The key as written.
        key: String,
        /// The nearest valid key, or all of them.
        advice: String,
    },
    /// Not TOML, or a value of the wrong type or out of bounds.
    #[error("line {line}: {message}")]
    Invalid {
        /// Line of the value, from 1.
        line: usize,
        /// What was expected, in one line.
        message: String,
    },
    /// No shared store.
    #[error(
        "no shared store: add an [etcd] table with endpoints, or a [postgres] table with hosts"
    )]
    NoStore,
    /// Both shared stores.
    #[error("a cluster has one shared store: remove the table [etcd] or [postgres]")]
    TwoStores,
    /// A certificate for connections that have no TLS.
    #[error("certificate and key also require ca, which is used to verify the server certificates")]
    NoCa,
    /// A certificate without its key, or the other way round.
    #[error("set both certificate and key, or neither")]
    HalfACertificate,
}

impl ConfigError {
    /// Converts an error of the parser.
    pub(super) fn new(text: &str, error: &toml::de::Error) -> Self {
        let start = error.span().map_or(0, |span| span.start.min(text.len()));
        let line = 1 + text.as_bytes()[..start].iter().filter(|&&byte| byte == b'\n').count();
        let mut message = error.message().trim().replace('\n', ", ");
        if let Some((key, valid)) = unknown_key(&message) {
            return Self::UnknownKey { line, key: key.to_owned(), advice: advice(key, &valid) };
        }
        if let Some(correction) = error.span().and_then(|span| corrected(text, span, &message)) {
            message = correction;
        }
        if let Some(key) = error.span().and_then(|span| key_on_line(text, span.start)) {
            message = format!("{message} (key `{key}`)");
        }
        Self::Invalid { line, message }
    }
}

/// Advice how to write a value that has the wrong type.
fn corrected(text: &str, value: Range<usize>, message: &str) -> Option<String> {
    correction(text, value, message, |changed| {
        let error = toml::from_str::<Config>(changed).err();
        error.map_or(Ok(()), |error| {
            Err((error.span().map_or(0, |span| span.start), error.message().to_owned()))
        })
    })
}

fn advice(key: &str, valid: &[&str]) -> String {
    match nearest(key, valid.iter().copied()) {
        Some(meant) => format!("did you mean `{meant}`?"),
        None => {
            let all: Vec<_> = valid.iter().map(|valid| format!("`{valid}`")).collect();
            format!("the keys are {}", all.join(", "))
        }
    }
}
