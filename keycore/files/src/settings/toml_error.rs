//! Turns errors of the TOML parser into one-line messages with advice.

use serde::de::DeserializeOwned;

use super::{correction, key_on_line, nearest, unknown_key};

/// An error in a TOML configuration file. Line numbers start at 1.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TomlError {
    /// A key that doesn't exist.
    #[error("line {line}: unknown key `{key}`; {advice}")]
    UnknownKey {
        /// Line of the key.
        line: usize,
        /// The key as written.
        key: String,
        /// Names the most similar valid key, or else all valid keys.
        advice: String,
    },
    /// A syntax error, or a value that has the wrong type or is out of range.
    #[error("line {line}: {message}")]
    Invalid {
        /// Line of the value.
        line: usize,
        /// The expected form, and the key if it is known.
        message: String,
    },
}

impl TomlError {
    /// Describes the `error` from parsing `text` as a `T`. A correction is suggested only after
    /// parsing `text` again with that correction applied.
    pub fn new<T: DeserializeOwned>(text: &str, error: &toml::de::Error) -> Self {
        let start = error.span().map_or(0, |span| span.start);
        let line = 1 + text.bytes().take(start).filter(|&byte| byte == b'\n').count();
        let mut message = error.message().trim().replace('\n', ", ");
        if let Some((key, valid)) = unknown_key(&message) {
            let advice = match nearest(key, valid.iter().copied()) {
                Some(similar) => format!("did you mean `{similar}`?"),
                None => format!("the keys are `{}`", valid.join("`, `")),
            };
            return Self::UnknownKey { line, key: key.to_owned(), advice };
        }
        if let Some(span) = error.span() {
            message = correction(text, span, &message, first_error::<T>).unwrap_or(message);
            if let Some(key) = key_on_line(text, start) {
                message = format!("{message} (key `{key}`)");
            }
        }
        Self::Invalid { line, message }
    }

    /// Returns the line of the error.
    pub fn line(&self) -> usize {
        match self {
            Self::UnknownKey { line, .. } | Self::Invalid { line, .. } => *line,
        }
    }
}

/// Parses `text`, and returns the byte offset and message of its first error.
fn first_error<T: DeserializeOwned>(text: &str) -> Result<(), (usize, String)> {
    toml::from_str::<T>(text)
        .map(drop)
        .map_err(|error| (error.span().map_or(0, |span| span.start), error.message().to_owned()))
}
