//! Storage for a site's certificate and the progress of its order.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use super::cluster::OrderClaim;
use super::error::AcmeError;
use super::order_params::OrderParams;
use super::state::{Progress, SiteFiles};
use super::{adoption, on_blocking_thread, with_file};
use crate::certs::chain::Chain;

/// Files in the state directory, or an object in the cluster. All methods but [`Self::run`] block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Storage {
    Files(SiteFiles),
    /// The site's object in the cluster, while this proxy has the exclusive right to order for it.
    Cluster(Arc<OrderClaim>),
}

impl Storage {
    /// Runs `work` on a blocking thread.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Self) -> Result<T, AcmeError> + Send + 'static,
    ) -> Result<T, AcmeError> {
        let this = self.clone();
        let work = move || work(&this);
        match self {
            Self::Files(files) => with_file(&files.certificate, work).await,
            Self::Cluster(_) => on_blocking_thread(work).await,
        }
    }

    pub(super) fn certificate(&self) -> Option<Chain> {
        match self {
            Self::Files(files) => Chain::load(&files.certificate).ok(),
            Self::Cluster(claim) => parse_chain(&claim.read()?.0).ok(),
        }
    }

    /// Replaces the certificate chain with these DER certificates.
    pub(super) fn install(
        &self,
        certificates: Vec<Vec<u8>>,
        protected: &BTreeSet<PathBuf>,
    ) -> Result<(), AcmeError> {
        match self {
            Self::Files(files) => adoption::replace(files, &parse_chain(&certificates)?, protected),
            Self::Cluster(claim) => claim.install(certificates, None),
        }
    }

    /// Like [`Self::install`], for a post-quantum certificate. It stands in for no other one.
    pub(super) fn install_post_quantum(&self, chain: &Chain) -> Result<(), AcmeError> {
        match self {
            Self::Files(files) => files.install(&chain.to_pem()),
            Self::Cluster(claim) => claim.install(
                chain.certificates().iter().map(|der| der.to_vec()).collect(),
                chain.properties().map(<[u8]>::to_vec),
            ),
        }
    }

    /// Returns the stored progress, or a fresh one if it has other `order_params`.
    pub(super) fn read(&self, order_params: &OrderParams) -> Progress {
        match self {
            Self::Files(files) => files.read().for_order(order_params),
            Self::Cluster(claim) => {
                let stored = Progress::parse(&claim.read().unwrap_or_default().1.progress);
                // Proxies with different settings take turns, and must still back off.
                Progress { failures: stored.failures, ..stored.for_order(order_params) }
            }
        }
    }

    pub(super) fn write(&self, progress: &Progress) -> Result<(), AcmeError> {
        match self {
            Self::Files(files) => files.write(progress),
            Self::Cluster(claim) => {
                // The object has attributes for these.
                let progress = Progress { failure: None, is_forced: false, ..progress.clone() };
                claim.change(|renewal| renewal.progress = progress.bytes())
            }
        }
    }
}

/// Parses certificates in DER.
pub(super) fn parse_chain(certificates: &[Vec<u8>]) -> Result<Chain, AcmeError> {
    if certificates.is_empty() {
        return Err(AcmeError::Malformed("it has no certificate"));
    }
    Ok(Chain::from_der(
        certificates.iter().cloned().map(Into::into).collect(),
        Path::new("its chain"),
    )?)
}
