//! Operations on the clients that a cluster admits by their certificates.

use serde::{Deserialize, Serialize};

use crate::ids::CertificateSha256;
use crate::message::description::{AuditDescription, Described, Target, describe_without_details};
use crate::message::request::Done;
use crate::names::{ClientName, UserName};

/// The crypto user who may change the admitted clients, if its process has the engine's own uid.
pub const TRUST_ANCHOR_USER: &str = "trust-anchor";

/// The kind of the record that [`RequireAdmission`] writes. A backup's manifest counts it.
pub const ADMISSION_RECORD_KIND: u8 = 10;

/// Lists a page of the admitted and removed clients, in the order of their certificates' hashes.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ListClients {
    /// The last certificate of the previous page.
    pub after: Option<CertificateSha256>,
}

/// Up to [`MAX_PAGE`](crate::MAX_PAGE) clients, and the conditions for connecting.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientPage {
    /// The certificate of the CA that issues the clients' certificates, in DER. It is empty until
    /// the cluster has a certificate.
    #[serde(with = "serde_bytes")]
    pub trust_anchor: Vec<u8>,
    /// The CA that this one replaces, while the engines also accept its clients; otherwise empty.
    #[serde(with = "serde_bytes")]
    pub previous_anchor: Vec<u8>,
    /// The machines that refuse all other clients, which are all of the cluster. It is `None`
    /// before [`RequireAdmission`].
    pub enforced_by: Option<Vec<u16>>,
    /// The clients of this page.
    pub clients: Vec<ClientInfo>,
    /// Whether another page follows.
    pub more: bool,
}

/// A client that is or was admitted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientInfo {
    /// The name of its machine.
    pub name: ClientName,
    /// Its certificate.
    pub certificate: CertificateSha256,
    /// The certificate of its issuer.
    pub trust_anchor: CertificateSha256,
    /// The crypto user as whom it logs in; `None` if that user was deleted.
    pub user: Option<UserName>,
    /// Whether it was removed, which is permanent.
    pub is_removed: bool,
    /// Whether its machine has confirmed that it uses a certificate from another anchor.
    pub is_replaced: bool,
}

/// Lets the holder of a client certificate connect, and log in as a crypto user without a password.
///
/// Refused with `AlreadyExists` if the certificate was removed, or has another name or user.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct AdmitClient {
    /// The name of its machine, for audit records and for [`RemoveClient`].
    pub name: ClientName,
    /// Its certificate.
    pub certificate: CertificateSha256,
    /// The certificate of its issuer.
    pub trust_anchor: CertificateSha256,
    /// The crypto user.
    pub user: UserName,
}

impl Described for AdmitClient {
    type Reply = Done;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::new(Target::User(&self.user))
            .with_details(format_args!("client {}, certificate {}", self.name, self.certificate))
    }
}

/// Permanently refuses all certificates that were admitted under a name, and closes their
/// connections. Every call also ends all sessions of their user, so that other clients fetch their
/// secrets again.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RemoveClient {
    /// The name of its machine.
    pub name: ClientName,
}

impl Described for RemoveClient {
    type Reply = Done;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        AuditDescription::new(Target::Nothing).with_details(format_args!("client {}", self.name))
    }
}

/// Makes every engine refuse the remote clients that [`AdmitClient`] has not admitted. It can't be
/// undone.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct RequireAdmission;

/// Records that the caller's machine has installed the certificate of this connection. Its
/// certificates from another anchor count as replaced, and others from the same anchor are removed.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct ConfirmClient;

describe_without_details! {
    ConfirmClient => Done;
    ListClients => ClientPage;
    RequireAdmission => Done;
}
