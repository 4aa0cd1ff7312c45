//! Reads and writes the records of the sites' CA for a renewal. `hsm cert` keeps these records, and
//! `docs/internals/store-format.md` has their format.
//!
//! The record of the original certificate holds its latest renewal. So a certificate has one line
//! of successors, however many clients ask, and a revocation ends that line.

use std::collections::BTreeMap;

use data_encoding::HEXLOWER;
use keycore_wire::{
    CreateObject, IdempotencyKey, KeyInfo, KeySelector, ListObjects, MAX_OBJECT,
    ORIGINAL_CERTIFICATE_ATTRIBUTE, ObjectAttribute, ObjectContent, ObjectFilter, ObjectInfo,
    RENEWED_CERTIFICATE_ATTRIBUTE, RefusalCode, ReplaceObject, SITE_CA_KEY, SITE_CA_USER,
    SpkiSha256, UserId,
};
use serde_json::Value;

use crate::crypto::private_key::sha256;
use crate::denial::Denial;
use crate::options::Now;
use crate::policy::Permission;
use crate::policy::renewal::{Renewal, SiteCertificate, not_renewed};
use crate::state::Engine;
use crate::store::records::PublicKeyPart;
use crate::store::user_index;
use crate::{keys, objects};

/// The CA's records of a certificate and its renewals.
pub(crate) struct Lineage {
    pub(crate) ca: PublicKeyPart,
    /// When the CA's own certificate expires, in Unix seconds.
    ca_expiry: i64,
    labels: Labels,
    /// The record of the certificate that `hsm` has issued.
    original: ObjectInfo,
    original_serial: String,
    pub(crate) latest: SiteCertificate,
    /// When the presented certificate became valid, in Unix seconds.
    start: i64,
    site_key: KeyInfo,
}

/// The hashes of a CA's key and name, which the labels of its records contain.
struct Labels {
    key: String,
    name: String,
}

impl Lineage {
    /// Finds the records for the caller's certificate `der`, and refuses a revoked one.
    pub(crate) fn find(
        engine: &Engine,
        permission: &Permission,
        der: &[u8],
    ) -> Result<Self, Denial> {
        if der.len() > MAX_OBJECT {
            return Err(unknown("the certificate is too large for a record"));
        }
        let ca = find_ca_key(engine)?.ok_or_else(|| unknown("the CA's key does not exist"))?;
        let owner = ca.info.owner;
        let presented = SiteCertificate::verify(der, &ca)
            .ok_or_else(|| unknown("the CA has not signed it for a TLS server"))?;
        let selector = KeySelector::SpkiSha256(SpkiSha256(sha256(&presented.spki)));
        let site_key = engine.transact(|txn| keys::find_own(txn, permission, &selector))?;

        let serial = HEXLOWER.encode(&presented.serial);
        let no_record = || unknown("the CA has no record of it");
        let (labels, ca_expiry, mut original) =
            find_record(engine, &ca, &serial)?.ok_or_else(no_record)?;
        let mut original_serial = serial;
        if let Some(number) = attribute(&original, ORIGINAL_CERTIFICATE_ATTRIBUTE) {
            original_serial = String::from_utf8_lossy(number).into_owned();
            original = issued(engine, owner, &labels, &original_serial)?.ok_or_else(no_record)?;
        }
        let start = presented.not_before;
        let latest = match attribute(&original, RENEWED_CERTIFICATE_ATTRIBUTE) {
            Some(der) => SiteCertificate::verify(der, &ca)
                .filter(|it| it.spki == presented.spki)
                .ok_or_else(|| not_renewed("the CA's record of it is damaged"))?,
            None => presented,
        };
        check_not_revoked(engine, owner, &labels, &original_serial)?;
        let site_key = site_key.content.info;
        Ok(Self { ca, ca_expiry, labels, original, original_serial, latest, start, site_key })
    }

    /// Returns the successor of the latest certificate, if that is due.
    pub(crate) fn renewal(&self, now: Now) -> Result<Option<Renewal>, Denial> {
        let now = (now.wall.0 / 1000).cast_signed();
        // Before the start, it is this clock that is wrong.
        if now < self.start || !self.latest.is_due(now) {
            return Ok(None);
        }
        Renewal::new(&self.latest, &self.site_key, &self.ca.info, self.ca_expiry, now).map(Some)
    }

    /// Records `new` as the latest certificate. Fails if another request has done so meanwhile.
    pub(crate) fn record(
        &self,
        engine: &Engine,
        as_ca: &Permission,
        new: &SiteCertificate,
        now: Now,
    ) -> Result<(), Denial> {
        let original = &self.original.content;
        let serial = HEXLOWER.encode(&new.serial);
        let label = self.labels.issued(&serial);
        let mut idempotency_key = IdempotencyKey([0; 16]);
        idempotency_key.0.copy_from_slice(&sha256(label.as_bytes())[..16]);
        let Ok(Value::Object(mut entry)) = serde_json::from_slice(&original.value) else {
            return Err(not_renewed("the CA's record of it is damaged"));
        };
        entry.insert("serial".to_owned(), serial.into());
        entry.insert("not_after".to_owned(), (new.not_after * 1000).into());
        let content = ObjectContent {
            label: label.try_into().map_err(|_| Denial::internal("a label is too long"))?,
            value: Value::Object(entry).to_string().into_bytes(),
            attributes: vec![ObjectAttribute {
                code: ORIGINAL_CERTIFICATE_ATTRIBUTE,
                value: self.original_serial.clone().into_bytes(),
            }],
            ..original.clone()
        };
        let latest =
            ObjectAttribute { code: RENEWED_CERTIFICATE_ATTRIBUTE, value: new.der.clone() };
        let updated = ObjectContent { attributes: vec![latest], ..original.clone() };
        if updated.length() > MAX_OBJECT {
            return Err(not_renewed("the certificate and its names exceed the size of a record"));
        }
        // In this order, no client gets a certificate that `hsm cert list` does not show.
        objects::create(engine, as_ca, &CreateObject { idempotency_key, content }, now)?;
        let ObjectInfo { id: object, version: expected, .. } = self.original;
        objects::replace(engine, as_ca, &ReplaceObject { object, expected, content: updated })?;
        Ok(())
    }
}

impl Labels {
    fn issued(&self, serial: &str) -> String {
        format!("issued:{}:{serial}:{}", self.key, self.name)
    }
}

fn find_ca_key(engine: &Engine) -> Result<Option<PublicKeyPart>, Denial> {
    let user = SITE_CA_USER.parse().map_err(|_| Denial::internal("a name is invalid"))?;
    let label = SITE_CA_KEY.parse().map_err(|_| Denial::internal("a label is invalid"))?;
    engine.transact(|txn| {
        let Some(user) = user_index::find(txn, &user)? else { return Ok(None) };
        let tag = keys::label_tag(txn.keys(), &keys::scope(UserId(user.id.0), None), &label);
        let key = txn.find(&tag, |key: &PublicKeyPart| key.info.label == label)?;
        Ok(key.map(|key| key.content))
    })
}

/// Returns the record of a serial number, with the labels and the expiry of its CA. One key may be
/// that of several CAs.
fn find_record(
    engine: &Engine,
    ca: &PublicKeyPart,
    serial: &str,
) -> Result<Option<(Labels, i64, ObjectInfo)>, Denial> {
    let key = HEXLOWER.encode(&sha256(&ca.spki)[..16]);
    for object in with_id(engine, ca.info.owner, "crl:state")? {
        let state: Value = serde_json::from_slice(&object.content.value).unwrap_or_default();
        let name = state["ca"]["name"].as_str().filter(|_| state["ca"]["key"] == *key);
        let Some(name) = name else { continue };
        let labels = Labels { key: key.clone(), name: name.to_owned() };
        if let Some(record) = issued(engine, ca.info.owner, &labels, serial)? {
            let expiry =
                state["unrecorded_until"].as_i64().map_or(i64::MAX, |millis| millis / 1000);
            return Ok(Some((labels, expiry, record)));
        }
    }
    Ok(None)
}

fn issued(
    engine: &Engine,
    owner: UserId,
    labels: &Labels,
    serial: &str,
) -> Result<Option<ObjectInfo>, Denial> {
    let Ok(label) = labels.issued(serial).try_into() else { return Ok(None) };
    let request = ListObjects { which: ObjectFilter::WithLabel(label), after: None, limit: 1 };
    Ok(objects::list_of(engine, owner, &request)?.objects.pop())
}

/// Refuses if the certificate `original` or any of its renewals is revoked.
fn check_not_revoked(
    engine: &Engine,
    owner: UserId,
    labels: &Labels,
    original: &str,
) -> Result<(), Denial> {
    let mut objects = with_id(engine, owner, &format!("revoked:{}", labels.key))?;
    // The last written entry for a serial number applies.
    objects.sort_by_key(|object| object.version);
    let mut entries = Vec::new();
    for object in objects {
        match serde_json::from_slice(&object.content.value) {
            Ok(Value::Array(imported)) => entries.extend(imported),
            Ok(entry) => entries.push(entry),
            Err(_) => return Err(not_renewed("one of the CA's revocation records is damaged")),
        }
    }
    let latest: BTreeMap<_, _> =
        entries.iter().filter_map(|entry| Some((entry["serial"].as_str()?, entry))).collect();
    for (serial, entry) in latest {
        if entry["undone"] == true {
            continue;
        }
        let record = issued(engine, owner, labels, serial)?;
        let renews = record.as_ref().and_then(|it| attribute(it, ORIGINAL_CERTIFICATE_ATTRIBUTE));
        if serial == original || renews == Some(original.as_bytes()) {
            return Err(not_renewed(format!("the CA has revoked the certificate {serial}")));
        }
    }
    Ok(())
}

fn with_id(engine: &Engine, owner: UserId, id: &str) -> Result<Vec<ObjectInfo>, Denial> {
    let id =
        id.as_bytes().to_vec().try_into().map_err(|_| Denial::internal("an id is too long"))?;
    objects::all_of(engine, owner, ObjectFilter::WithId(id))
}

fn attribute(object: &ObjectInfo, code: u64) -> Option<&[u8]> {
    let found = object.content.attributes.iter().find(|attribute| attribute.code == code);
    found.map(|attribute| &attribute.value[..])
}

fn unknown(reason: &str) -> Denial {
    let detail = format!("the certificate is not renewed by {SITE_CA_KEY}: {reason}");
    Denial::new(RefusalCode::NotFound, detail)
}
