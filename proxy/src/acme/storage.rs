//! Where a site's certificate and the progress of its order are kept.

use std::path::Path;
use std::sync::Arc;

use super::cluster::Claim;
use super::error::Failure;
use super::state::{Progress, SiteFiles};
use crate::certs::chain::Chain;

/// All methods block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Place {
    Files(SiteFiles),
    Cluster(Arc<Claim>),
}

impl Place {
    pub(super) fn certificate(&self) -> Option<Chain> {
        match self {
            Self::Files(files) => Chain::load(&files.certificate).ok(),
            Self::Cluster(claim) => chain_of(&claim.read()?.0).ok(),
        }
    }

    /// Replaces the certificate by these, which are in DER.
    pub(super) fn install(&self, certificates: Vec<Vec<u8>>) -> Result<(), Failure> {
        match self {
            Self::Files(files) => {
                let pem = certificates.iter().map(|der| hsm_certs::to_pem("CERTIFICATE", der));
                files.install(&pem.collect::<String>())
            }
            Self::Cluster(claim) => claim.change(|chain, renewal| {
                (*chain, renewal.is_forced, renewal.failure) = (certificates, false, None);
            }),
        }
    }

    /// Begins anew if there is no progress for the purpose `of`.
    pub(super) fn read(&self, of: &str) -> Progress {
        match self {
            Self::Files(files) => files.read(of),
            Self::Cluster(claim) => {
                Progress::parse(&claim.read().unwrap_or_default().1.progress, of)
            }
        }
    }

    pub(super) fn write(&self, progress: &Progress) -> Result<(), Failure> {
        match self {
            Self::Files(files) => files.write(progress),
            Self::Cluster(claim) => claim.change(|_, renewal| renewal.progress = progress.bytes()),
        }
    }
}

/// Parses certificates in DER.
pub(super) fn chain_of(certificates: &[Vec<u8>]) -> Result<Chain, Failure> {
    if certificates.is_empty() {
        return Err(Failure::Malformed("it has no certificate"));
    }
    Ok(Chain::of(certificates.iter().cloned().map(Into::into).collect(), Path::new("its chain"))?)
}
