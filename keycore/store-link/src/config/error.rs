//! Errors in the configuration file.

use keycore_files::TomlError;

use super::Config;

/// The configuration file can't be loaded.
pub(crate) type LoadError = keycore_files::LoadError<ConfigError>;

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
        /// A one-line description of the problem.
        message: String,
    },
    /// Neither `[etcd]` nor `[postgres]` is configured.
    #[error(
        "no shared store: add an [etcd] table with endpoints, or a [postgres] table with hosts"
    )]
    NoStore,
    /// Both `[etcd]` and `[postgres]` are configured.
    #[error("a cluster has one shared store: remove the table [etcd] or [postgres]")]
    TwoStores,
    /// A client certificate is configured without a CA, so TLS is off.
    #[error("certificate and key also require ca, which is used to verify the server certificates")]
    NoCa,
    /// A certificate is configured without its key, or a key without its certificate.
    #[error("set both certificate and key, or neither")]
    HalfACertificate,
}

impl ConfigError {
    /// Converts an error of the parser.
    pub(super) fn new(text: &str, error: &toml::de::Error) -> Self {
        match TomlError::new::<Config>(text, error) {
            TomlError::UnknownKey { line, key, advice } => Self::UnknownKey { line, key, advice },
            TomlError::Invalid { line, message } => Self::Invalid { line, message },
        }
    }
}
