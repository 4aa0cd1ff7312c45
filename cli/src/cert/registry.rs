//! A CA's issued and revoked certificates, as data objects of its user.
//!
//! Each issue and each revocation creates an object that never changes, so concurrent commands
//! can't overwrite each other. `docs/internals/store-format.md` has the format.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use hsm_certs::{Certificate, ObjectStore};
use keycore_wire::{
    GivenId, GivenNameTooLong, ObjectClass, ObjectContent, ObjectFilter, UnixMillis,
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use time::OffsetDateTime;

use crate::connection::UserClient;
use crate::error::CliError;
use crate::query::list_objects;

/// Number of names that are recorded. More may not fit in an object.
const MAX_NAMES: usize = 50;

/// The records of one CA.
pub(crate) struct Registry {
    /// A hash of the CA's key. A renewed certificate may spell its name differently.
    ca: String,
}

/// The record of a certificate.
#[derive(Serialize, Deserialize)]
pub(super) struct Entry {
    /// In lower-case hexadecimal.
    pub(super) serial: String,
    pub(super) subject: String,
    pub(super) names: Vec<String>,
    pub(super) not_after: UnixMillis,
    pub(super) revoked_at: Option<UnixMillis>,
}

const ISSUED: &str = "issued";
const REVOKED: &str = "revoked";

impl Registry {
    pub(crate) fn new(ca: &Certificate) -> Result<Self, CliError> {
        let identity = ca.public_key()?.spki();
        Ok(Self { ca: HEXLOWER.encode(&digest(&SHA256, &identity).as_ref()[..16]) })
    }

    /// Records a new certificate. Returns a warning if that fails: the certificate is valid anyway,
    /// and may have consumed approvals.
    pub(crate) fn record(&self, store: &dyn ObjectStore, issued: &Certificate) -> Option<String> {
        let added = Entry::new(issued).and_then(|entry| {
            Ok(store.add(&self.object(ISSUED, &entry.serial, &json!(entry))?)?)
        });
        added.err().map(|error| {
            format!(
                "the CA has no record of this certificate, so only its file can revoke it: {error}"
            )
        })
    }

    /// Records a revocation, unless there is one, and returns the stored record.
    pub(super) fn revoke(&self, engine: &UserClient, entry: Entry) -> Result<Entry, CliError> {
        let entry = Entry { revoked_at: Some(millis(OffsetDateTime::now_utc())), ..entry };
        engine.direct()?.add(&self.object(REVOKED, &entry.serial, &json!(entry))?)?;
        let stored = self.revoked(engine)?.into_iter().find(|stored| stored.serial == entry.serial);
        stored.ok_or(CliError::NotPerformed {
            problem: "the object of this revocation was changed or deleted",
            advice: Some("see hsm object list, and run the command again"),
        })
    }

    /// Records that a revocation list is being written. As a change, this brings the engine up to
    /// date, and fails on a machine that is cut off and may have missed a revocation.
    pub(super) fn begin_list(&self, engine: &UserClient) -> Result<(), CliError> {
        let now = json!(millis(OffsetDateTime::now_utc()));
        engine.direct()?.put(&self.object("crl", "latest", &now)?)?;
        Ok(())
    }

    /// Returns the revoked certificates, ordered by serial number.
    pub(super) fn revoked(&self, engine: &UserClient) -> Result<Vec<Entry>, CliError> {
        self.read(engine, &[REVOKED])
    }

    /// Returns all known certificates, ordered by serial number.
    pub(super) fn all(&self, engine: &UserClient) -> Result<Vec<Entry>, CliError> {
        self.read(engine, &[REVOKED, ISSUED])
    }

    /// Reads the records of these kinds. For each certificate, the first kind takes precedence.
    fn read(&self, engine: &UserClient, kinds: &[&str]) -> Result<Vec<Entry>, CliError> {
        let mut entries = BTreeMap::new();
        for kind in kinds {
            for object in list_objects(engine, &ObjectFilter::WithId(self.id(kind)?))? {
                let entry: Entry =
                    serde_json::from_slice(&object.content.value).map_err(|error| {
                        CliError::Content {
                            path: format!("object {}", object.id).into(),
                            problem: format!("not the record of a certificate: {error}"),
                            advice: Some("see hsm object show, and the audit log".to_owned()),
                        }
                    })?;
                entries.entry(entry.serial.clone()).or_insert(entry);
            }
        }
        Ok(entries.into_values().collect())
    }

    fn id(&self, kind: &str) -> Result<GivenId, CliError> {
        format!("{kind}:{}", self.ca).into_bytes().try_into().map_err(too_long)
    }

    fn object(&self, kind: &str, name: &str, value: &Value) -> Result<ObjectContent, CliError> {
        Ok(ObjectContent {
            class: ObjectClass::Data,
            id: self.id(kind)?,
            label: format!("{kind}:{}:{name}", self.ca).try_into().map_err(too_long)?,
            value: value.to_string().into_bytes(),
            attributes: Vec::new(),
        })
    }
}

impl Entry {
    pub(super) fn new(certificate: &Certificate) -> Result<Self, CliError> {
        let summary = certificate.summary()?;
        Ok(Self {
            serial: HEXLOWER.encode(&summary.serial),
            subject: summary.subject,
            names: summary.names.into_iter().take(MAX_NAMES).collect(),
            not_after: millis(summary.not_after),
            revoked_at: None,
        })
    }
}

pub(super) fn millis(time: OffsetDateTime) -> UnixMillis {
    UnixMillis(u64::try_from(time.unix_timestamp()).unwrap_or(0) * 1000)
}

fn too_long(error: GivenNameTooLong) -> CliError {
    CliError::Usage(format!("the serial number is too long: {error}"))
}
