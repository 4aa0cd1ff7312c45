//! `hsm cert list`, `revoke` and `unrevoke`.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use hsm_certs::{Certificate, Issuer};
use keycore_wire::{KeyInfo, UnixMillis};
use serde_json::{Value, json};
use time::OffsetDateTime;

use super::guard::guard_own_key;
use super::read;
use super::registry::{Entries, Entry, Registry, millis};
use super::signing::load_key;
use crate::connection::{Connection, UserClient};
use crate::error::CliError;
use crate::key_argument::KeyArgument;
use crate::output::{Output, table, timestamp};
use crate::query::is_owner;

const SERIAL_ADVICE: &str = "copy it from hsm cert list, or from openssl x509 -noout -serial";

#[derive(Args)]
pub(crate) struct Authority {
    /// The CA's certificate (a chain if it is not a root)
    #[arg(long, value_name = "FILE")]
    issuer: PathBuf,
    /// The CA's key
    #[arg(long, value_name = "KEY")]
    pub(super) issuer_key: KeyArgument,
}

#[derive(Args)]
pub(crate) struct Revoke {
    /// Serial number in hexadecimal, as hsm cert list shows it
    #[arg(long, value_name = "HEX", required_unless_present = "file", conflicts_with = "file")]
    serial: Option<String>,
    /// The certificate, which need not be in that list
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Revoke the serial number even if the CA has no record of it
    #[arg(long, conflicts_with = "file")]
    unknown: bool,
    /// The reason that revocation lists state; it replaces that of an earlier revocation. A list
    /// still keeps a graver reason of the list that it replaces
    #[arg(long, value_enum)]
    reason: Option<Reason>,
    #[command(flatten)]
    authority: Authority,
}

#[derive(Args)]
pub(crate) struct Unrevoke {
    /// Serial number in hexadecimal, as hsm cert list shows it
    #[arg(long, value_name = "HEX")]
    serial: String,
    #[command(flatten)]
    authority: Authority,
}

/// The reason codes of RFC 5280, section 5.3.1.
#[derive(Clone, Copy, ValueEnum)]
enum Reason {
    Unspecified = 0,
    KeyCompromise = 1,
    CaCompromise = 2,
    AffiliationChanged = 3,
    Superseded = 4,
    CessationOfOperation = 5,
    CertificateHold = 6,
    PrivilegeWithdrawn = 9,
    // Only for attribute certificates, but an imported list may have it.
    #[value(hide = true)]
    AaCompromise = 10,
}

impl Authority {
    pub(super) fn list(&self, connection: &Connection) -> Result<Output, CliError> {
        let entries =
            connection.as_user(|engine| Registry::new(&self.certificate(engine)?)?.all(engine))?;
        let mut entries: Vec<_> = entries.into_values().collect();
        entries.sort_by_key(|entry| entry.not_after);
        let row = |entry: &Entry| {
            [
                entry.serial.clone(),
                state(entry).to_owned(),
                entry.not_after.map_or_else(|| "unknown".to_owned(), timestamp),
                entry.subject.clone(),
                entry.names.join(","),
                reason(entry).unwrap_or_default(),
            ]
        };
        let rows: Vec<_> = entries.iter().map(row).collect();
        Ok(Output::new(
            table(["SERIAL", "STATE", "EXPIRES", "SUBJECT", "NAMES", "REASON"], &rows),
            json!({ "certificates": entries.iter().map(to_json).collect::<Value>() }),
        ))
    }

    /// Returns the CA's certificate, if the user owns its key. Users can't see each other's
    /// records, so any other user's list would lack revocations.
    pub(super) fn certificate(&self, engine: &UserClient) -> Result<Certificate, CliError> {
        let key = load_key(engine, &self.issuer_key)?;
        if !is_owner(engine, key.info())? {
            return Err(CliError::NotPerformed {
                problem: "the CA's records belong to the owner of its key",
                advice: Some("run this command as that user"),
            });
        }
        Ok(read(&self.issuer, |pem| Issuer::new(pem, &key))?.certificate().clone())
    }
}

impl Revoke {
    pub(super) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        connection.as_user(|engine| {
            let ca = self.authority.certificate(engine)?;
            let registry = Registry::new(&ca)?;
            let mut entry = if let Some(path) = &self.file {
                let certificate = read(path, |pem| {
                    let certificate = Certificate::from_pem(pem)?;
                    certificate.verify_issuer(&ca).map(|()| certificate)
                })?;
                check_revocable(&certificate, &ca)?;
                let Entry { serial, subject, names, not_after, .. } = Entry::new(&certificate)?;
                let earlier = registry.revocations(engine)?.remove(&serial).unwrap_or_default();
                Entry { serial, subject, names, not_after, ..earlier }
            } else {
                let serial = parse_serial(self.serial.as_deref().unwrap_or_default())?;
                match registry.all(engine)?.remove(&serial) {
                    Some(entry) => entry,
                    None => self.unknown_entry(serial)?,
                }
            };
            entry = self.revoked(entry);
            registry.set(engine, &entry)?;
            let mut text = format!("revoked {} {}", entry.serial, entry.subject);
            // They have the same key and names, and a site may serve any of them.
            let renewals = registry.renewals(engine, &entry.serial)?;
            let mut all =
                if renewals.is_empty() { Entries::new() } else { registry.all(engine)? };
            let now = millis(OffsetDateTime::now_utc());
            for other in renewals.iter().filter_map(|serial| all.remove(serial)) {
                if !other.expired_before(now) {
                    text += &format!("\nrevoked {}, which has the same original", other.serial);
                    registry.set(engine, &self.revoked(other))?;
                }
            }
            let output = Output::new(text.trim_end(), to_json(&entry)).note(
                "It is still accepted until you install a new revocation list: hsm cert crl. \
                 Engines at tcp:// read no such list.",
            );
            // The guard's record also lets `has_revoked` find this CA by its name.
            Ok(output.warnings(guard_own_key(engine.direct()?, &ca)))
        })
    }

    fn revoked(&self, mut entry: Entry) -> Entry {
        if !entry.is_revoked() {
            // Only its later time distinguishes this revocation from one that was undone.
            let earliest = entry.revoked_at.map(|time| UnixMillis(time.0.saturating_add(1000)));
            let revoked_at = earliest.max(Some(millis(OffsetDateTime::now_utc())));
            entry = Entry { revoked_at, reason: 0, invalid_since: None, undone: false, ..entry };
        }
        entry.reason = self.reason.map_or(entry.reason, |reason| reason as u8);
        entry
    }

    fn unknown_entry(&self, serial: String) -> Result<Entry, CliError> {
        let (problem, advice) = if !self.unknown {
            (
                "this CA has no record of that serial number",
                "see hsm cert list, or specify the certificate with --file; if the number is \
                 right, add --unknown",
            )
        } else if serial.len() + usize::from(serial.as_str() >= "8") > 40 {
            // A verifier may reject the whole list for such an entry. The sign needs a bit, too.
            ("a serial number has at most 20 bytes", SERIAL_ADVICE)
        } else {
            return Ok(Entry { serial, ..Entry::default() });
        };
        Err(CliError::NotPerformed { problem, advice: Some(advice) })
    }
}

impl Unrevoke {
    pub(super) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        let serial = parse_serial(&self.serial)?;
        connection.as_user(|engine| {
            let ca = self.authority.certificate(engine)?;
            let registry = Registry::new(&ca)?;
            let mut all = registry.all(engine)?;
            let found = all.remove(&serial).filter(|it| it.revoked_at.is_some());
            let mut entry = found.ok_or(CliError::NotPerformed {
                problem: "this CA has no record of that revocation",
                advice: Some("see hsm cert list; if only a list has it, run hsm cert import-crl"),
            })?;
            let mut warnings = Vec::new();
            for other in registry.renewals(engine, &serial)? {
                if all.get(&other).is_some_and(Entry::is_revoked) {
                    warnings.push(format!(
                        "{other} has the same original and stays revoked, so neither is renewed; \
                         if that is not intended, unrevoke it too"
                    ));
                }
            }
            entry.undone = true;
            registry.set(engine, &entry)?;
            let text = format!("undid the revocation of {serial} {}", entry.subject);
            let output = Output::new(text.trim_end(), to_json(&entry)).note(
                "It is refused until you install a revocation list without it: hsm cert crl. If \
                 the replaced list has a graver reason for it, that command revokes it again and \
                 names it; then repeat both commands.",
            );
            Ok(output.warnings(warnings).warnings(guard_own_key(engine.direct()?, &ca)))
        })
    }
}

/// Returns whether `ca`, whose key belongs to the user, has revoked a certificate.
pub(crate) fn is_revoked(
    engine: &UserClient,
    ca: &Certificate,
    certificate: &Certificate,
) -> Result<bool, CliError> {
    let serial = Entry::new(certificate)?.serial;
    Ok(Registry::new(ca)?.revocations(engine)?.get(&serial).is_some_and(Entry::is_revoked))
}

/// Records a new certificate of `ca`. Returns whether that has succeeded, and any warnings.
pub(super) fn record_issue(
    engine: &UserClient,
    (ca, key): (&Certificate, &KeyInfo),
    issued: &Certificate,
) -> Result<(bool, Vec<String>), CliError> {
    let mut unguarded = None;
    let unrecorded = match is_owner(engine, key) {
        Ok(true) => {
            unguarded = guard_own_key(engine.direct()?, ca);
            Registry::new(ca)?.record(engine.direct()?, issued)
        }
        // Another user can neither guard the key, nor see whether the owner has.
        Ok(false) => Some(
            "the CA has no record of this certificate, because another user owns its key; keep \
             the file, so that the owner can revoke it"
                .to_owned(),
        ),
        Err(error) => Some(format!("the CA has no record of this certificate: {error}")),
    };
    let revoked = match Registry::has_revoked(engine, ca) {
        Ok(is_revoked) => is_revoked.then(|| {
            "the issuer or a CA above it is revoked, so verifiers will refuse this certificate; \
             use another CA"
                .to_owned()
        }),
        Err(error) => Some(format!("can't check whether the issuer is revoked: {error}")),
    };
    Ok((unrecorded.is_none(), [unguarded, unrecorded, revoked].into_iter().flatten().collect()))
}

/// Returns a serial number as the records spell it.
fn parse_serial(text: &str) -> Result<String, CliError> {
    let digits = text.replace(':', "").to_ascii_lowercase();
    if digits.is_empty() || !digits.bytes().all(|digit| digit.is_ascii_hexdigit()) {
        return Err(CliError::NotPerformed {
            problem: "the serial number is not hexadecimal",
            advice: Some(SERIAL_ADVICE),
        });
    }
    let digits = digits.trim_start_matches('0');
    Ok(format!("{digits:0>width$}", width = digits.len().max(1).next_multiple_of(2)))
}

/// Refuses a file whose revocation would leave one of its certificates valid.
fn check_revocable(certificate: &Certificate, ca: &Certificate) -> Result<(), CliError> {
    let is_sibling = |der: &[u8]| {
        Certificate::from_pem(der)
            .is_ok_and(|it| it.verify_issuer(ca).is_ok() && it.verify_issuer(&it).is_err())
    };
    let (problem, advice) = if certificate.verify_issuer(certificate).is_ok() {
        ("a root can't be revoked", "remove it wherever it is trusted, such as in client-ca")
    } else if certificate.summary()?.has_negative_serial {
        ("a list can't name this negative serial number", "replace the CA, and reissue the others")
    } else if certificate.chain().skip(1).any(is_sibling) {
        ("the file has several certificates of this CA", "revoke each from a file of its own")
    } else {
        return Ok(());
    };
    Err(CliError::NotPerformed { problem, advice: Some(advice) })
}

fn reason(entry: &Entry) -> Option<String> {
    let mut reasons = Reason::value_variants().iter();
    let reason = reasons.find(|reason| entry.is_revoked() && **reason as u8 == entry.reason)?;
    Some(reason.to_possible_value()?.get_name().to_owned())
}

fn state(entry: &Entry) -> &'static str {
    match entry.is_revoked() {
        true => "revoked",
        false if entry.expired_before(millis(OffsetDateTime::now_utc())) => "expired",
        false => "valid",
    }
}

fn to_json(entry: &Entry) -> Value {
    json!({
        "serial": entry.serial,
        "state": state(entry),
        "subject": entry.subject,
        "names": entry.names,
        "not_after": entry.not_after.map(timestamp),
        "revoked_at": entry.revoked_at.filter(|_| !entry.undone).map(timestamp),
        "reason": reason(entry),
    })
}
