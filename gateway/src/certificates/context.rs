//! The state that the tasks of all certificates share.

use serde::Deserialize;
use tokio::sync::watch;

use super::engines::Engines;
use super::records::Records;
use super::reports::Reports;
use crate::translate::CertificateStates;

pub(super) struct Context {
    pub(super) controller_name: String,
    pub(super) client: kube::Client,
    pub(super) engines: Engines,
    pub(super) records: Records,
    pub(super) reports: Reports,
    /// The states for the translation, including handovers.
    pub(super) states: watch::Sender<CertificateStates>,
    pub(super) secrets: SecretAccess,
}

/// Whether listeners may refer to Secrets.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum SecretAccess {
    /// No Secret is read.
    #[default]
    None,
    /// The keys of referenced Secrets are imported into the engines.
    Import,
}

/// The result of a successful poll of a certificate's source.
#[derive(Debug, Eq, PartialEq)]
pub(super) enum Progress {
    /// The certificate is up to date.
    Done,
    /// A new certificate is expected. Contains the status message.
    Waiting(String),
}
