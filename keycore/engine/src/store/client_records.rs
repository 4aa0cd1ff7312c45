//! The records of the remote clients that the cluster admits, and their in-memory copy.

use std::collections::HashMap;
use std::sync::Arc;

use keycore_store::{Kind, RecordId};
use keycore_wire::{ADMISSION_RECORD_KIND, CertificateSha256, ClientName, UserId};
use serde::{Deserialize, Serialize};

use crate::store::records::Content;

/// A client certificate that is or was admitted. The record's id is [`record_id`].
#[derive(PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ClientRecord {
    pub(crate) name: ClientName,
    pub(crate) certificate: CertificateSha256,
    pub(crate) trust_anchor: CertificateSha256,
    /// The crypto user as whom it logs in.
    pub(crate) user: UserId,
    /// The record of a removed client stays, so that its certificate can't be admitted again.
    pub(crate) is_removed: bool,
    /// Whether its machine uses a certificate from another anchor. This one stays admitted, so that
    /// its open connections continue.
    pub(crate) is_replaced: bool,
}

impl Content for ClientRecord {
    const KIND: Kind = Kind(9);
}

/// Exists if only certificates with a [`ClientRecord`] may connect.
#[derive(Default, Serialize, Deserialize)]
pub(crate) struct AdmissionRequired {
    /// Unused, but part of the stored format. Engines of 0.8.0 add their machines to it.
    enforced_by: Vec<u16>,
}

impl Content for AdmissionRequired {
    const KIND: Kind = Kind(ADMISSION_RECORD_KIND);
}

/// The cluster's verdict on a client certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// The client is admitted.
    Admitted,
    /// The client was removed, or was never admitted.
    Refused,
    /// The cluster keeps no list, so the engine's settings decide.
    Unmanaged,
}

/// The part of the snapshot that decides about remote clients.
#[derive(Default)]
pub(crate) struct KnownClients {
    pub(crate) records: HashMap<RecordId, Arc<ClientRecord>>,
    pub(crate) is_admission_required: bool,
}

impl KnownClients {
    pub(crate) fn admission(&self, certificate: CertificateSha256) -> Admission {
        match self.find(certificate) {
            Some(client) if client.is_removed => Admission::Refused,
            Some(_) => Admission::Admitted,
            None if self.is_admission_required => Admission::Refused,
            None => Admission::Unmanaged,
        }
    }

    pub(crate) fn find(&self, certificate: CertificateSha256) -> Option<&Arc<ClientRecord>> {
        self.records.get(&record_id(certificate)).filter(|it| it.certificate == certificate)
    }

    /// Returns whether any client logs in as this user, or did before its removal.
    pub(crate) fn has_user(&self, user: UserId) -> bool {
        self.records.values().any(|client| client.user == user)
    }
}

/// Returns the first half of the hash, so that records are in the order of the hashes.
pub(crate) fn record_id(certificate: CertificateSha256) -> RecordId {
    let mut id = [0; 16];
    id.copy_from_slice(&certificate.0[..16]);
    RecordId(id)
}
