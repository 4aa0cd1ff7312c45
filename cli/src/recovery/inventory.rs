//! Collects the keys, shares and objects that an intruder may have added or changed.
//!
//! The engines record when a key or an object was created, but not when it was renamed, replaced or
//! shared. Older items are therefore listed too, in a group of their own.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};

use hsm_certs::{Certificate, ObjectStore, StoredSite, to_pem};
use keycore_client::Error;
use keycore_client::blocking::Client;
use keycore_files::shell_quote;
use keycore_wire::{
    Attribute, Attributes, ChangePublicReaders, KeyId, KeyInfo, KeySelector, KeyState, KeyVersions,
    ListKeyVersions, ListShares, NEVER_EXPIRES, ObjectFilter, ObjectInfo, PublicReaders,
    RefusalCode, SpkiSha256, UnixMillis, UserInfo,
};

use super::ca::RecordSummary;
use crate::cert::{RecordKind, Registry};
use crate::output::timestamp;
use crate::user_lists::format_reader;

/// One item for the operator to review.
pub(super) struct Finding {
    /// `key`, `share`, `public-reader`, `object` or `approval-key`.
    pub(super) kind: &'static str,
    pub(super) id: String,
    pub(super) label: String,
    pub(super) created_at: Option<UnixMillis>,
    /// Whether it is known to have been added or changed since the given time.
    pub(super) is_recent: bool,
    pub(super) is_ca_record: bool,
    pub(super) details: Vec<String>,
    /// The shell commands that remove it. Empty for a CA's record, or if a rotation ties it to a
    /// key that must stay.
    pub(super) remove: Vec<String>,
    /// The shell commands that keep a key from being deleted, or make it usable again.
    pub(super) restore: Vec<String>,
}

/// Returns the findings for a user's `keys`, their shares, and the user's objects.
pub(super) fn collect(
    client: Client,
    user: &UserInfo,
    keys: &[KeyInfo],
    since: UnixMillis,
) -> Result<Vec<Finding>, Error> {
    let client = RefCell::new(client);
    let mut objects = Vec::new();
    client.each_page(&ObjectFilter::All, &mut |page| objects.extend(page.objects))?;
    let mut client = client.into_inner();

    let contents = objects.iter().map(|object| &object.content);
    let ca_records = contents.filter(|content| RecordKind::of(content).is_some());
    let retained = keys.iter().filter(|key| key.retired_until == Some(NEVER_EXPIRES));
    let inventory = Inventory {
        hsm: format!("hsm --user={}", user.name),
        since,
        successors: keys.iter().filter_map(|key| Some((key.predecessor?, key))).collect(),
        retained: retained.map(|key| key.id).collect(),
        key_pairs: keys.iter().filter_map(|key| Some((key.spki_sha256?, key))).collect(),
        ca_keys: ca_records.filter_map(Registry::key_of).collect(),
    };
    let mut findings = Vec::new();
    for key in keys {
        let versions = versions(&mut client, key)?;
        findings.push(inventory.key(key, versions.as_ref()));
        // The shares of the newest version include those of the older ones.
        if versions.is_none_or(|versions| versions.current.id == key.id) {
            findings.extend(inventory.shares(&mut client, key)?);
        }
    }

    findings.extend(inventory.public_readers(&mut client, user)?);

    let mut labels = HashMap::<_, usize>::new();
    for object in &objects {
        *labels.entry(&object.content.label).or_default() += 1;
    }
    let is_unique = |object: &ObjectInfo| labels.get(&object.content.label) == Some(&1);
    findings.extend(objects.iter().map(|object| inventory.object(object, is_unique(object))));

    findings.extend(user.approval_key.map(|key| Finding {
        details: vec!["signs this user's approvals; an admin removes it".to_owned()],
        remove: vec![format!(
            "hsm user change-quorum token-sign remove {}",
            operand(user.name.as_str())
        )],
        ..Finding::new("approval-key", &key, user.name.as_str())
    }));
    // Shares and objects come before keys, so that the commands can be run in order.
    findings.sort_by(|a, b| {
        b.kind.cmp(a.kind).then_with(|| (&a.label, a.created_at).cmp(&(&b.label, b.created_at)))
    });
    Ok(findings)
}

impl Finding {
    fn new(kind: &'static str, id: &impl ToString, label: &str) -> Self {
        Self {
            kind,
            id: id.to_string(),
            label: label.to_owned(),
            created_at: None,
            is_recent: false,
            is_ca_record: false,
            details: Vec::new(),
            remove: Vec::new(),
            restore: Vec::new(),
        }
    }
}

struct Inventory<'a> {
    /// The command prefix that runs `hsm` as the user.
    hsm: String,
    since: UnixMillis,
    /// The key that replaced each rotated key.
    successors: HashMap<KeyId, &'a KeyInfo>,
    /// The old versions that are retained indefinitely.
    retained: HashSet<KeyId>,
    key_pairs: HashMap<SpkiSha256, &'a KeyInfo>,
    /// The keys that have records of a CA, by [`Registry::key_hash`].
    ca_keys: HashSet<&'a str>,
}

impl Inventory<'_> {
    fn key(&self, key: &KeyInfo, versions: Option<&KeyVersions>) -> Finding {
        let hsm = &self.hsm;
        let id = key.id;
        let is_added = key.created_at >= self.since;
        let mut finding = Finding {
            created_at: Some(key.created_at),
            is_recent: is_added,
            details: vec![format!("{}, {}", key.algorithm, origin(key))],
            ..Finding::new("key", &id, key.label.as_str())
        };
        self.add_removal(&mut finding, key, versions);
        if is_added {
            return finding;
        }
        if let Some(successor) = self.successors.get(&id).filter(|key| key.created_at >= self.since)
        {
            // The key predates the compromise, and certificates may still depend on it.
            finding.is_recent = true;
            finding.remove.clear();
            finding.details.push(format!("rotated on {}", timestamp(successor.created_at)));
            if let Some(end) = key.retired_until.filter(|end| *end != NEVER_EXPIRES)
                && key.attributes.has(Attribute::Destroyable)
            {
                finding.details.push(format!("will be deleted on {}", timestamp(end)));
                finding.restore.push(format!("{hsm} key set-attribute id:{id} --off destroyable"));
            }
        }
        if let Some(KeyVersions { current, state, .. }) = versions {
            let newest = current.id;
            let enable = format!("{hsm} key enable id:{newest}");
            match state {
                KeyState::Enabled => {}
                KeyState::Disabled => {
                    finding.details.push("disabled".to_owned());
                    finding.restore.push(enable);
                }
                KeyState::PendingDeletion { at } => {
                    finding.details.push(format!("pending deletion on {}", timestamp(*at)));
                    let cancel = format!("{hsm} key cancel-deletion id:{newest}");
                    finding.restore.splice(0..0, [cancel, enable]);
                }
            }
        }
        finding
    }

    /// Adds the commands that remove a key. They name it by id, because labels can be changed.
    fn add_removal(&self, finding: &mut Finding, key: &KeyInfo, versions: Option<&KeyVersions>) {
        let hsm = &self.hsm;
        let id = key.id;
        // Retained versions, and those of a key that is not enabled, can only be deleted together.
        let linked_versions = versions.filter(|history| {
            let has_retained_version =
                history.versions.iter().any(|version| self.retained.contains(&version.id));
            history.versions.len() > 1
                && (has_retained_version || history.state != KeyState::Enabled)
        });
        if key.quorum_management > 1 {
            finding.details.push(format!("changes need {} approvals", key.quorum_management));
        }
        if key.created_at >= self.since
            && linked_versions.is_some_and(|history| {
                history.versions.iter().any(|version| version.created_at < self.since)
            })
        {
            finding.details.push("can't be deleted without its older versions".to_owned());
            return;
        }
        let newest = linked_versions.map_or(id, |history| history.current.id);
        if let Some(hash) = key.spki_sha256
            && self.ca_keys.contains(Registry::key_hash(hash).as_str())
            && key.retired_until.is_none()
        {
            // Without the key, the CA could neither revoke nor list its certificates.
            finding.details.push("the key of a CA; its certificates stay valid without it".into());
            finding.remove.push(format!("{hsm} key disable id:{id}"));
            return;
        }
        if !key.attributes.has(Attribute::Destroyable) {
            if !key.attributes.has(Attribute::Modifiable) {
                finding.details.push("can't be deleted, only disabled".to_owned());
                finding.remove.push(format!("{hsm} key disable id:{newest}"));
                return;
            }
            finding.remove.push(format!("{hsm} key set-attribute id:{id} --on destroyable"));
        }
        finding.remove.push(match linked_versions {
            Some(_) => format!("{hsm} key schedule-deletion id:{newest}"),
            None => format!("{hsm} key delete id:{id}"),
        });
    }

    fn shares(&self, client: &mut Client, key: &KeyInfo) -> Result<Vec<Finding>, Error> {
        let users = match client.call(&ListShares { key: key.id }) {
            Err(Error::Refused(refusal)) if refusal.code == RefusalCode::NotFound => Vec::new(),
            shares => shares?.with,
        };
        let finding = |user| Finding {
            // A rotation copies the shares of the old version.
            is_recent: key.created_at >= self.since && key.predecessor.is_none(),
            details: vec![format!("shared with {user}")],
            remove: vec![format!("{} key unshare id:{} --with={user}", self.hsm, key.id)],
            ..Finding::new("share", &key.id, key.label.as_str())
        };
        Ok(users.into_iter().map(finding).collect())
    }

    fn public_readers(&self, client: &mut Client, user: &UserInfo) -> Result<Vec<Finding>, Error> {
        let (add, remove) = <(PublicReaders, PublicReaders)>::default();
        let readers = client.call(&ChangePublicReaders { add, remove })?.readers;
        let finding = |reader: String| Finding {
            details: vec!["lists certificates and public keys without a login".to_owned()],
            remove: vec![format!("{} user public-readers --remove {reader}", self.hsm)],
            ..Finding::new("public-reader", &reader, user.name.as_str())
        };
        Ok(readers.iter().map(format_reader).map(finding).collect())
    }

    fn object(&self, object: &ObjectInfo, has_unique_label: bool) -> Finding {
        let ObjectInfo { id, created_at, content, .. } = object;
        let mut finding = Finding {
            created_at: Some(*created_at),
            is_recent: *created_at >= self.since,
            details: vec![content.class.name().to_owned()],
            remove: vec![format!("{} object delete {id}", self.hsm)],
            ..Finding::new("object", id, content.label.as_str())
        };
        if !has_unique_label {
            finding.details.push("another object has the same label".to_owned());
        }
        let Some(site) = StoredSite::from_any_content(content) else {
            if let Some(kind) = RecordKind::of(content) {
                let summary = RecordSummary::new(kind, object);
                finding.is_ca_record = true;
                // Undoing replaces the record, which keeps the date of the revocation.
                finding.is_recent |= summary.has_undone_revocation;
                finding.details.extend(summary.details);
                // Deleting a record would hide its certificate, and leave it valid.
                finding.remove.clear();
            }
            return finding;
        };
        // `site remove` takes effect on the proxies immediately, but it selects objects by label.
        let name = site.name.as_str();
        if has_unique_label && StoredSite::label(name).as_ref() == Some(&content.label) {
            finding.remove = vec![format!("{} site remove {}", self.hsm, operand(name))];
        }
        if let Some(leaf) = site.chain.first() {
            match certified_key(leaf).and_then(|key| self.key_pairs.get(&key)) {
                Some(key) => {
                    finding.is_recent |= key.created_at >= self.since;
                    finding.details.push(format!(
                        "certificate for id:{} ({})",
                        key.id,
                        origin(key)
                    ));
                }
                None => finding.details.push("the user does not own the certificate's key".into()),
            }
        }
        finding
    }
}

/// Returns the versions and the state of a key, or `None` if it is enabled and has never been
/// rotated.
fn versions(client: &mut Client, key: &KeyInfo) -> Result<Option<KeyVersions>, Error> {
    use RefusalCode::{LimitReached, NotFound};
    // Keys that are not enabled are listed without usages.
    let is_enabled = key.attributes.has_any(Attributes::USAGES);
    if is_enabled && key.predecessor.is_none() && key.retired_until.is_none() {
        return Ok(None);
    }
    match client.call(&ListKeyVersions { key: KeySelector::Id(key.id) }) {
        Err(Error::Refused(refusal)) if matches!(refusal.code, LimitReached | NotFound) => Ok(None),
        result => result.map(Some),
    }
}

fn origin(key: &KeyInfo) -> &'static str {
    match (key.is_confined(), key.attributes.has(Attribute::Local)) {
        (true, true) => "generated in the engines",
        (true, false) => "generated in a device",
        (false, true) => "extractable: a copy may exist",
        (false, false) => "imported: a copy may exist",
    }
}

/// Returns the hash of the public key of a certificate in DER.
fn certified_key(der: &[u8]) -> Option<SpkiSha256> {
    let certificate = Certificate::from_pem(to_pem("CERTIFICATE", der).as_bytes()).ok()?;
    let spki = certificate.public_key().ok()?.spki();
    let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &spki);
    Some(SpkiSha256(hash.as_ref().try_into().ok()?))
}

/// Formats the last argument of a command, so that neither the shell nor `hsm` interprets it.
fn operand(text: &str) -> String {
    let separator = if text.starts_with('-') { "-- " } else { "" };
    format!("{separator}{}", shell_quote(text))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn operands_are_quoted_for_the_shell() {
        assert_eq!(operand("a.example"), "a.example");
        assert_eq!(operand("*.example"), "'*.example'");
        assert_eq!(operand("$(id)'"), r"'$(id)'\'''");
        assert_eq!(operand("-web"), "-- -web");
    }
}
