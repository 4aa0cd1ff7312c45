//! A CA's issued and revoked certificates, as data objects of its user.
//!
//! Commands about different certificates write different objects, so they can't overwrite each
//! other. `docs/internals/store-format.md` has the format.

use std::collections::BTreeMap;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use hsm_certs::{Certificate, ObjectStore, Revocation, RevocationList};
use keycore_wire::{
    AuditContext, GivenId, GivenNameTooLong, ListObjects, ORIGINAL_CERTIFICATE_ATTRIBUTE,
    ObjectClass, ObjectContent, ObjectFilter, ObjectId, ObjectInfo, RecordChange, RecordEvent,
    SpkiSha256, UnixMillis,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use time::{Duration, OffsetDateTime};

use crate::connection::UserClient;
use crate::error::CliError;
use crate::query::list_objects;

/// Total length of the names that are recorded, in bytes of JSON. More may not fit in an object.
const MAX_NAMES_LEN: usize = 8192;

/// Number of imported revocations in one object.
const BATCH_SIZE: usize = 64;

/// How long the record of an issued certificate is kept after it has expired.
const KEPT_AFTER_EXPIRY: Duration = Duration::days(30);

/// Number of records that one request of [`Registry::prune`] examines.
const PRUNE_SAMPLE: u16 = 32;

const ISSUED: &str = "issued";
const REVOKED: &str = "revoked";
const CRL: &str = "crl";

/// The reason codes `keyCompromise` and `cACompromise` (RFC 5280, section 5.3.1).
const COMPROMISE_REASONS: [u8; 2] = [1, 2];

/// The codes `unspecified` and `certificateHold`, which leave open whether a revocation is final.
const OPEN_REASONS: [u8; 2] = [0, 6];

/// The records of one CA.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Registry {
    /// A hash of the CA's key.
    key: String,
    /// A hash of the CA's normalized name. A renewed certificate may spell it differently.
    name: String,
}

/// Records by serial number.
pub(super) type Entries = BTreeMap<String, Entry>;

impl Registry {
    pub(crate) fn new(ca: &Certificate) -> Result<Self, CliError> {
        let key = HEXLOWER.encode(&hash(&ca.public_key()?.spki()));
        Ok(Self { key, name: short_hash(&ca.normalized_subject()?) })
    }

    /// Records that the CA needs its key until the certificate `ca` expires.
    pub(super) fn guard(store: &dyn ObjectStore, ca: &Certificate) -> Result<(), CliError> {
        let mut state = ListState::new(&Self::new(ca)?);
        state.guard_until_expiry(ca)?;
        // Only the first use writes, so that issuing needs no further transaction.
        for object in store.all_labelled(&state.to_object()?.label)? {
            if decode::<ListState>(&object)?.guarded_until >= state.guarded_until {
                return Ok(());
            }
        }
        state.save(store)
    }

    /// Records a new certificate. Returns a warning if that fails: the certificate is valid anyway,
    /// and may have consumed approvals.
    pub(crate) fn record(&self, store: &dyn ObjectStore, issued: &Certificate) -> Option<String> {
        // If this fails, the next certificate tries again.
        let _ = self.prune(store, issued.der());
        let added = Entry::new(issued).and_then(|entry| {
            Ok(store.add(&self.object(ISSUED, &entry.serial, &self.encode(&entry))?)?)
        });
        added.err().map(|error| {
            format!(
                "the CA has no record of this certificate, so keep its file to revoke it: {error}"
            )
        })
    }

    /// Deletes records of expired certificates. It examines only a sample, which `seed` selects, so
    /// that issuing does not slow down as the CA grows.
    fn prune(&self, store: &dyn ObjectStore, seed: &[u8]) -> Result<(), CliError> {
        let oldest = millis(OffsetDateTime::now_utc() - KEPT_AFTER_EXPIRY);
        for after in [Some(ObjectId(hash(seed))), None] {
            let which = ObjectFilter::WithId(id(ISSUED, &self.key)?);
            let mut page = store.list(&ListObjects { which, after, limit: PRUNE_SAMPLE })?;
            // The engines mark the records that they need for renewals.
            page.objects.retain(|it| it.content.attributes.is_empty());
            page.objects.retain(|it| decode(it).is_ok_and(|it: Entry| it.expired_before(oldest)));
            store.delete_all(&page.objects)?;
            if page.more {
                break;
            }
        }
        Ok(())
    }

    /// Returns the serial numbers of the other certificates that the engines have made as renewals
    /// of the same original as `serial`, and that of the original.
    pub(super) fn renewals(
        &self,
        engine: &UserClient,
        serial: &str,
    ) -> Result<Vec<String>, CliError> {
        let original_of = |object: &ObjectInfo| {
            let attribute = object.content.attributes.first()?;
            if attribute.code == ORIGINAL_CERTIFICATE_ATTRIBUTE {
                String::from_utf8(attribute.value.clone()).ok()
            } else {
                decode(object).ok().map(|entry: Entry| entry.serial)
            }
        };
        let label = self.object(ISSUED, serial, &Value::Null)?.label;
        let own = list_objects(engine, &ObjectFilter::WithLabel(label))?;
        let Some(original) = own.first().and_then(original_of) else { return Ok(Vec::new()) };
        let mut serials = Vec::new();
        for object in list_objects(engine, &ObjectFilter::WithId(id(ISSUED, &self.key)?))? {
            if original_of(&object).as_ref() == Some(&original) {
                serials.push(decode::<Entry>(&object)?.serial);
            }
        }
        serials.retain(|other| other != serial);
        Ok(serials)
    }

    /// Records a revocation, or that it is undone.
    pub(super) fn set(&self, engine: &UserClient, entry: &Entry) -> Result<(), CliError> {
        engine.direct()?.put(&self.object(REVOKED, &entry.serial, &self.encode(entry))?)?;
        let action = if entry.undone { "UnrevokeCertificate" } else { "RevokeCertificate" };
        audit(
            engine,
            action,
            &json!({ "ca": self, "serial": entry.serial, "reason": entry.reason }),
        )
    }

    /// Completes `known` from `lists`, and returns the serial numbers of the added or changed
    /// entries. They are also recorded, except in a proposal.
    pub(super) fn import(
        &self,
        engine: &UserClient,
        lists: &[RevocationList],
        known: &mut Entries,
    ) -> Result<Vec<String>, CliError> {
        let mut new = Entries::new();
        for entry in lists.iter().flat_map(|list| &list.entries).map(Entry::from_revocation) {
            let old = new.get(&entry.serial).or_else(|| known.get(&entry.serial));
            if old.is_none_or(|old| entry.supersedes(old)) {
                new.insert(entry.serial.clone(), entry);
            }
        }
        if new.is_empty() {
            return Ok(Vec::new());
        }
        let issued = self.read(engine, ISSUED)?;
        for (serial, entry) in &mut new {
            if let Some(record) = issued.get(serial) {
                entry.not_after = record.not_after;
            } else if let Some(record) = known.get(serial) {
                entry.not_after = record.not_after;
                entry.subject.clone_from(&record.subject);
            }
        }
        let records: Vec<_> = new.values().map(|entry| self.encode(entry)).collect();
        if !engine.proposes {
            for batch in records.chunks(BATCH_SIZE).map(Value::from) {
                let name = format!("list-{}", short_hash(&batch.to_string()));
                engine.direct()?.put(&self.object(REVOKED, &name, &batch)?)?;
            }
            audit(engine, "ImportRevocations", &json!({ "ca": self, "entries": records.len() }))?;
        }
        let serials = new.keys().cloned().collect();
        known.append(&mut new);
        Ok(serials)
    }

    /// Records that a revocation list is being processed. As a change, this brings the engine up to
    /// date, and fails on a machine that is cut off and may have missed a revocation.
    pub(super) fn begin_list(&self, engine: &UserClient) -> Result<(), CliError> {
        let now = json!(millis(OffsetDateTime::now_utc()));
        let label = format!("{CRL}:{}:latest", self.key);
        engine.direct()?.put(&object(id(CRL, &self.key)?, label, &now)?)?;
        Ok(())
    }

    pub(super) fn state(&self, engine: &UserClient) -> Result<ListState, CliError> {
        let stored = states(engine, &self.key)?.into_iter().find(|state| state.ca == *self);
        Ok(stored.unwrap_or_else(|| ListState::new(self)))
    }

    /// Returns the revocations, including those that are undone.
    pub(super) fn revocations(&self, engine: &UserClient) -> Result<Entries, CliError> {
        self.read(engine, REVOKED)
    }

    /// Returns all known certificates.
    pub(super) fn all(&self, engine: &UserClient) -> Result<Entries, CliError> {
        let mut all = self.read(engine, ISSUED)?;
        for (serial, mut entry) in self.revocations(engine)? {
            if let Some(Entry { subject, names, not_after, .. }) = all.remove(&serial) {
                entry = Entry { subject, names, not_after, ..entry };
            }
            all.insert(serial, entry);
        }
        Ok(all)
    }

    /// Returns whether one of the user's CAs has revoked a certificate of this chain. The chain
    /// may lack the issuer's key, so this compares its name, the serial number and the expiry.
    pub(super) fn has_revoked(engine: &UserClient, chain: &Certificate) -> Result<bool, CliError> {
        for der in chain.chain() {
            let certificate = Certificate::from_pem(der)?;
            if certificate.verify_issuer(&certificate).is_ok() {
                continue;
            }
            let name = short_hash(&certificate.normalized_issuer()?);
            let Entry { serial, not_after, .. } = Entry::new(&certificate)?;
            for state in states(engine, &name)?.iter().filter(|state| state.ca.name == name) {
                if let Some(entry) = state.ca.revocations(engine)?.get(&serial)
                    && !entry.undone
                    && entry.not_after.or(not_after) == not_after
                {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// Returns whether this is the key of an unexpired CA, under any name.
    pub(crate) fn is_in_use(engine: &UserClient, key: SpkiSha256) -> Result<bool, CliError> {
        let key = Self::key_hash(key);
        let now = Some(millis(OffsetDateTime::now_utc()));
        let states = states(engine, &key)?;
        if states.iter().any(|state| state.ca.key == key && state.guarded_until >= now) {
            return Ok(true);
        }
        // A CA that only 0.5.0 or older has used may have nothing but these records.
        for kind in [ISSUED, REVOKED] {
            if records(engine, kind, &key)?.iter().any(|entry| entry.not_after >= now) {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the hash of the CA's key in a record's label, as [`Self::key_hash`] spells it.
    pub(crate) fn key_of(record: &ObjectContent) -> Option<&str> {
        record.label.as_str().split(':').nth(1)
    }

    /// Returns the part of a key's hash that identifies its records.
    pub(crate) fn key_hash(key: SpkiSha256) -> String {
        HEXLOWER.encode(&key.0[..16])
    }

    /// Reads the newest record of this kind for each certificate.
    fn read(&self, engine: &UserClient, kind: &str) -> Result<Entries, CliError> {
        let mut entries = Entries::new();
        for entry in records(engine, kind, &self.key)? {
            if entry.issuer.as_ref().is_none_or(|name| *name == self.name) {
                entries.insert(entry.serial.clone(), entry);
            }
        }
        Ok(entries)
    }

    fn encode(&self, entry: &Entry) -> Value {
        json!(Entry { issuer: Some(self.name.clone()), ..entry.clone() })
    }

    fn object(&self, kind: &str, item: &str, value: &Value) -> Result<ObjectContent, CliError> {
        object(id(kind, &self.key)?, format!("{kind}:{}:{item}:{}", self.key, self.name), value)
    }
}

/// The kinds of objects that belong to a CA.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum RecordKind {
    Issued,
    Revoked,
    /// A [`ListState`].
    State,
    /// The time of the last list.
    Latest,
}

impl RecordKind {
    /// Classifies an object by its id, by which a CA finds its records.
    pub(crate) fn of(object: &ObjectContent) -> Option<Self> {
        match str::from_utf8(object.id.as_bytes()).ok()?.split_once(':')? {
            (ISSUED, _) => Some(Self::Issued),
            (REVOKED, _) => Some(Self::Revoked),
            (CRL, "state") => Some(Self::State),
            (CRL, _) => Some(Self::Latest),
            _ => None,
        }
    }
}

/// The record of a certificate.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(crate) struct Entry {
    /// In lower-case hexadecimal.
    pub(crate) serial: String,
    pub(crate) subject: String,
    pub(crate) names: Vec<String>,
    /// `None` if only the serial number is known.
    pub(super) not_after: Option<UnixMillis>,
    pub(super) revoked_at: Option<UnixMillis>,
    /// The reason code of RFC 5280.
    #[serde(default)]
    pub(super) reason: u8,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) invalid_since: Option<UnixMillis>,
    /// Whether the revocation is undone. The record stays, so that no old list brings it back.
    #[serde(default)]
    pub(crate) undone: bool,
    /// The hash of the CA's name. Records of 0.4.0 have none, and apply to all CAs with the key.
    pub(super) issuer: Option<String>,
}

impl Entry {
    pub(super) fn new(certificate: &Certificate) -> Result<Self, CliError> {
        let summary = certificate.summary()?;
        let mut length = 0;
        let fits = |name: &String| {
            length += json!(name).to_string().len() + 1;
            length <= MAX_NAMES_LEN
        };
        Ok(Self {
            serial: HEXLOWER.encode(&summary.serial),
            subject: summary.subject,
            names: summary.names.into_iter().take_while(fits).collect(),
            not_after: Some(millis(summary.not_after)),
            ..Self::default()
        })
    }

    /// Returns the records in an object of issued or revoked certificates.
    pub(crate) fn all_in(object: &ObjectInfo) -> Result<Vec<Self>, CliError> {
        match object.content.value.first() {
            Some(b'[') => decode(object),
            _ => Ok(vec![decode(object)?]),
        }
    }

    fn from_revocation(revocation: &Revocation) -> Self {
        Self {
            serial: HEXLOWER.encode(&revocation.serial),
            revoked_at: Some(millis(revocation.time)),
            reason: revocation.reason,
            invalid_since: revocation.invalid_since.map(millis),
            ..Self::default()
        }
    }

    pub(super) fn to_revocation(&self) -> Result<Revocation, CliError> {
        let serial = HEXLOWER.decode(self.serial.as_bytes()).ok();
        let Some((serial, time)) = serial.zip(self.revoked_at.and_then(date_time)) else {
            return Err(CliError::Content {
                path: format!("the revocation of {}", self.serial).into(),
                problem: "its serial number or time is invalid".to_owned(),
                advice: Some("see hsm object list, and the audit log".to_owned()),
            });
        };
        let mut revocation = Revocation::new(serial, time);
        revocation.reason = self.reason;
        revocation.invalid_since = self.invalid_since.and_then(date_time);
        Ok(revocation)
    }

    /// Returns whether this entry of a list replaces `old`, which has the same serial number.
    fn supersedes(&self, old: &Self) -> bool {
        let is_revoked_again = old.undone && old.revoked_at < self.revoked_at;
        // A CA keeps the date when it changes the reason, such as that of a hold.
        let is_graver = self.gravity() > old.gravity();
        let dates_invalidity = self.gravity() == old.gravity()
            && self.invalid_since.is_some()
            && old.invalid_since.is_none();
        is_revoked_again || is_graver || (dates_invalidity && !old.undone)
    }

    fn gravity(&self) -> u8 {
        if COMPROMISE_REASONS.contains(&self.reason) {
            2
        } else {
            u8::from(!OPEN_REASONS.contains(&self.reason))
        }
    }

    pub(super) fn is_revoked(&self) -> bool {
        self.revoked_at.is_some() && !self.undone
    }

    pub(super) fn expired_before(&self, time: UnixMillis) -> bool {
        self.not_after.is_some_and(|end| end < time)
    }
}

/// The record of a CA's earlier lists, and of how long it must sign new ones.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct ListState {
    ca: Registry,
    /// The highest CRL number so far.
    pub(super) number: [u8; 20],
    /// The start of the list with that number.
    pub(super) this_update: Option<UnixMillis>,
    /// Whether `hsm cert crl` has signed a list.
    pub(super) has_signed: bool,
    /// The time of the cluster's last restore before that list.
    pub(super) restored_at: Option<UnixMillis>,
    /// The expiry of the CA's certificate. Under this name, 0.5.0 also guards the key until then.
    #[serde(rename = "unrecorded_until")]
    guarded_until: Option<UnixMillis>,
}

impl ListState {
    fn new(ca: &Registry) -> Self {
        Self {
            ca: ca.clone(),
            number: [0; 20],
            this_update: None,
            has_signed: false,
            restored_at: None,
            guarded_until: None,
        }
    }

    /// Makes later lists follow this one.
    pub(super) fn observe(&mut self, list: &RevocationList) {
        let observed = (list.number, Some(millis(list.this_update)));
        (self.number, self.this_update) = observed.max((self.number, self.this_update));
    }

    /// Keeps the key guarded at least until the certificate `ca` expires.
    pub(super) fn guard_until_expiry(&mut self, ca: &Certificate) -> Result<(), CliError> {
        self.guarded_until = self.guarded_until.max(Some(millis(ca.summary()?.not_after)));
        Ok(())
    }

    /// Stores the state, and keeps what other commands have stored since it was read.
    pub(super) fn save(&self, store: &dyn ObjectStore) -> Result<(), CliError> {
        let object = self.to_object()?;
        store.update(&object.label, &|stored| {
            let mut state = self.clone();
            for other in stored.iter().flat_map(decode) {
                state.merge(&other);
            }
            ObjectContent { value: json!(state).to_string().into_bytes(), ..object.clone() }
        })?;
        Ok(())
    }

    fn merge(&mut self, other: &Self) {
        if (other.number, other.this_update) > (self.number, self.this_update) {
            self.number = other.number;
            self.this_update = other.this_update;
        }
        if !self.has_signed {
            self.has_signed = other.has_signed;
            self.restored_at = other.restored_at;
        }
        self.guarded_until = self.guarded_until.max(other.guarded_until);
    }

    fn to_object(&self) -> Result<ObjectContent, CliError> {
        Ok(ObjectContent { id: id(CRL, "state")?, ..self.ca.object(CRL, "state", &json!(self))? })
    }
}

/// Returns the states of all the user's CAs. A damaged one is an error only if its label has this
/// hash of a key or name, so that it can't block the CA that replaces a compromised one.
fn states(engine: &UserClient, hash: &str) -> Result<Vec<ListState>, CliError> {
    let mut states = Vec::new();
    for object in list_objects(engine, &ObjectFilter::WithId(id(CRL, "state")?))? {
        match decode(&object) {
            Ok(state) => states.push(state),
            Err(error) if object.content.label.as_str().contains(hash) => return Err(error),
            Err(_) => {}
        }
    }
    Ok(states)
}

/// Returns a key's records of one kind, in the order in which they were written.
fn records(engine: &UserClient, kind: &str, key: &str) -> Result<Vec<Entry>, CliError> {
    let mut objects = list_objects(engine, &ObjectFilter::WithId(id(kind, key)?))?;
    objects.sort_by_key(|object| object.version);
    let mut entries = Vec::new();
    for object in &objects {
        entries.extend(Entry::all_in(object)?);
    }
    Ok(entries)
}

fn decode<T: DeserializeOwned>(object: &ObjectInfo) -> Result<T, CliError> {
    serde_json::from_slice(&object.content.value).map_err(|error| CliError::Content {
        path: format!("object {}", object.id).into(),
        problem: format!("not the record of a CA: {error}"),
        advice: Some("see hsm object show, and the audit log".to_owned()),
    })
}

/// Names the action in the audit log, where the engine itself records only a changed object.
fn audit(engine: &UserClient, action: &str, parameters: &Value) -> Result<(), CliError> {
    let parameters = &parameters.to_string();
    let context = AuditContext { service: "ca", action, parameters, ..AuditContext::default() };
    engine.call(&RecordChange::new(RecordEvent { context, error: "" })).map(drop)
}

fn id(kind: &str, scope: &str) -> Result<GivenId, CliError> {
    format!("{kind}:{scope}").into_bytes().try_into().map_err(too_long)
}

fn object(id: GivenId, label: String, value: &Value) -> Result<ObjectContent, CliError> {
    Ok(ObjectContent {
        class: ObjectClass::Data,
        id,
        label: label.try_into().map_err(too_long)?,
        value: value.to_string().into_bytes(),
        attributes: Vec::new(),
    })
}

fn hash(bytes: &[u8]) -> [u8; 16] {
    let hash = digest(&SHA256, bytes);
    core::array::from_fn(|index| hash.as_ref()[index])
}

fn short_hash(text: &str) -> String {
    HEXLOWER.encode(&hash(text.as_bytes())[..8])
}

pub(super) fn millis(time: OffsetDateTime) -> UnixMillis {
    UnixMillis(u64::try_from(time.unix_timestamp()).unwrap_or(0) * 1000)
}

pub(super) fn date_time(time: UnixMillis) -> Option<OffsetDateTime> {
    OffsetDateTime::from_unix_timestamp(i64::try_from(time.0 / 1000).ok()?).ok()
}

fn too_long(error: GivenNameTooLong) -> CliError {
    CliError::Usage(format!("the serial number is too long: {error}"))
}
