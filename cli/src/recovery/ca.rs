//! The part of the report that concerns a user's CAs.
//!
//! An intruder can sign without leaving a record, and can change or delete the records. They are
//! therefore only evidence, and the remedy is a new CA.

use keycore_files::printable;
use keycore_wire::{ObjectInfo, UserName};

use crate::cert::{Entry, RecordKind};

/// The section of the manual with the steps of [`Replacement`].
pub(super) const MANUAL: &str = "\"Recover a CA after a break-in\" in docs/private-ca.md";

/// The content of one of a CA's records.
pub(super) struct RecordSummary {
    pub(super) details: Vec<String>,
    pub(super) has_undone_revocation: bool,
}

impl RecordSummary {
    pub(super) fn new(kind: RecordKind, object: &ObjectInfo) -> Self {
        let mut summary = Self { details: Vec::new(), has_undone_revocation: false };
        if matches!(kind, RecordKind::State | RecordKind::Latest) {
            summary.details.push("a CA's record of its revocation lists".to_owned());
            return summary;
        }
        let Ok(entries) = Entry::all_in(object) else {
            summary.details.push("a damaged record of a CA".to_owned());
            return summary;
        };
        // An import can have many thousands of entries, so only the undone ones are named.
        let is_import = kind == RecordKind::Revoked && entries.len() > 1;
        if is_import {
            summary.details.push(format!("a CA imported {} revocations", entries.len()));
        }
        for Entry { serial, subject, names, undone, .. } in entries {
            // The intruder chooses this text, and a line break could forge a command.
            let certificate = printable(format!("{serial} {subject} {}", names.join(",")).trim());
            if kind == RecordKind::Issued {
                summary.details.push(format!("a CA issued {certificate}"));
            } else if undone {
                summary.has_undone_revocation = true;
                summary
                    .details
                    .push(format!("revocation UNDONE at an unknown time: {certificate}"));
            } else if !is_import {
                summary.details.push(format!("a CA revoked {certificate}"));
            }
        }
        summary
    }
}

/// The steps that replace a CA.
pub(super) struct Replacement {
    /// The label of the new key, and the name of its files.
    label: String,
    /// The commands that create the new CA and its first list.
    create: [String; 3],
    /// The command that issues a certificate.
    issue: String,
}

impl Replacement {
    /// `suffix` must be random, so that the intruder can't have planted a key with the new label.
    pub(super) fn new(user: &UserName, suffix: &str) -> Self {
        let hsm = format!("hsm --user={user}");
        let label = format!("ca-{suffix}");
        let issuer = format!("--issuer {label}.pem --issuer-key {label}");
        Self {
            create: [
                format!("{hsm} key generate-asymmetric-pair ec --curve p384 --label {label}"),
                format!("{hsm} cert ca-init --key {label} --cn {label} --out {label}.pem"),
                format!("{hsm} cert crl {issuer} --out {label}.crl"),
            ],
            issue: format!(
                "{hsm} cert issue-client --csr CLIENT.csr {issuer} --out CLIENT.new.pem"
            ),
            label,
        }
    }

    pub(super) fn text(&self) -> String {
        let Self { label, create, issue } = self;
        let create = create.join("\n       ");
        format!(
            "\
This user has a CA. The intruder may have signed certificates and CAs that no record shows, so
revoking is not enough. Keep the records as evidence, and replace each of the user's CAs and roots:
  1. Create a new root:
       {create}
  2. Issue a certificate to each client that you know, from a request that you get from that client
     (for a server, use cert issue):
       {issue}
  3. Replace the old CAs and their roots wherever they are trusted. In each such site, set
       client-ca = \"/etc/hsm-proxy/{label}.pem\"
       client-crl = \"/etc/hsm-proxy/{label}.crl\"
     and on every proxy, run
       install -m 0644 {label}.pem {label}.crl /etc/hsm-proxy/
       hsm-proxy reload
The intruder has access until step 3. Before the old CA's next list, use hsm cert revoke for each
undone revocation and each certificate that you do not recognize.
See {MANUAL}."
        )
    }
}
