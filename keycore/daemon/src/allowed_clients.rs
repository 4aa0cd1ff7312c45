//! Decides which remote clients may connect, from the certificates in `allow-clients`.

use std::collections::HashSet;
use std::io;
use std::path::Path;

use keycore_files::{Kind, MAX_CERTIFICATE_FILE, pem_of_kind};

use crate::config::Config;

/// The client certificates that may connect, besides being valid under the trust anchor.
#[derive(Debug, Default)]
pub(crate) enum AllowedClients {
    #[default]
    All,
    /// Certificates in DER.
    Listed(HashSet<Vec<u8>>),
}

impl AllowedClients {
    /// Reads the directory, and describes each file that can't be used. Such a file excludes only
    /// its own client.
    ///
    /// # Errors
    ///
    /// If the directory can't be read.
    pub(crate) fn read(config: &Config) -> io::Result<(Self, Vec<String>)> {
        let Some(directory) = &config.allow_clients else { return Ok((Self::All, Vec::new())) };
        let mut certificates = HashSet::new();
        let mut problems = Vec::new();
        let unreadable = |error: io::Error| {
            let message = format!("can't read {}: {error}; see allow-clients", directory.display());
            io::Error::new(error.kind(), message)
        };
        for entry in directory.read_dir().map_err(unreadable)? {
            let path = entry.map_err(unreadable)?.path();
            if path.extension().is_none_or(|extension| extension != "pem") {
                continue;
            }
            match first_certificate(&path) {
                Ok(certificate) => certificates.extend(certificate),
                Err(error) => {
                    problems
                        .push(format!("the client of {} can't connect: {error}", path.display()));
                }
            }
        }
        Ok((Self::Listed(certificates), problems))
    }

    /// Like [`Self::read`], for a replica that must still serve its local clients. Without the
    /// directory, it admits no remote one.
    pub(crate) fn read_or_refuse_all(config: &Config) -> (Self, Vec<String>) {
        Self::read(config).unwrap_or_else(|error| {
            let problem = format!("clients on other machines can't connect: {error}");
            (Self::Listed(HashSet::new()), vec![problem])
        })
    }

    pub(crate) fn allows(&self, certificate: &[u8]) -> bool {
        match self {
            Self::All => true,
            Self::Listed(certificates) => certificates.contains(certificate),
        }
    }
}

fn first_certificate(path: &Path) -> io::Result<Option<Vec<u8>>> {
    let content = keycore_files::read(path, MAX_CERTIFICATE_FILE)?;
    let chain = pem_of_kind(&content, Kind::Certificate).map_err(io::Error::other)?;
    Ok(chain.first().map(|der| der.to_vec()))
}
