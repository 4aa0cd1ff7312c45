//! `hsm cert list`, `revoke` and `crl`.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use data_encoding::HEXLOWER;
use hsm_certs::{Certificate, Days, Issuer};
use serde_json::{Value, json};
use time::{Duration, OffsetDateTime};

use super::read;
use super::registry::{Entry, Registry, millis};
use super::signing::{load_key, sign};
use crate::connection::{Connection, UserClient, list_users};
use crate::error::CliError;
use crate::file::OutputFile;
use crate::key_argument::KeyArgument;
use crate::output::{Output, table, timestamp};

/// How long a revoked certificate stays in the lists after it has expired (RFC 5280, section 3.3).
const LISTED_AFTER_EXPIRY: Duration = Duration::days(400);

#[derive(Args)]
pub(crate) struct Authority {
    /// The CA's certificate (a chain if it is not a root)
    #[arg(long, value_name = "FILE")]
    issuer: PathBuf,
    /// The CA's key
    #[arg(long, value_name = "KEY")]
    issuer_key: KeyArgument,
}

#[derive(Args)]
pub(crate) struct Revoke {
    /// Serial number in hexadecimal, as hsm cert list shows it
    #[arg(long, value_name = "HEX", required_unless_present = "file", conflicts_with = "file")]
    serial: Option<String>,
    /// The certificate, which need not be in that list
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    #[command(flatten)]
    authority: Authority,
}

#[derive(Args)]
pub(crate) struct Crl {
    #[command(flatten)]
    authority: Authority,
    /// Lifetime of the list. Once it has expired, the proxy refuses all clients of this CA
    #[arg(long, default_value = "30")]
    days: Days,
    #[command(flatten)]
    out: OutputFile,
}

impl Authority {
    pub(super) fn list(&self, connection: &Connection) -> Result<Output, CliError> {
        let mut entries =
            connection.as_user(|engine| Registry::new(&self.certificate(engine)?)?.all(engine))?;
        entries.sort_by_key(|entry| entry.not_after);
        let row = |entry: &Entry| {
            [
                entry.serial.clone(),
                state(entry).to_owned(),
                timestamp(entry.not_after),
                entry.subject.clone(),
                entry.names.join(","),
            ]
        };
        let rows: Vec<_> = entries.iter().map(row).collect();
        Ok(Output::new(
            table(["SERIAL", "STATE", "EXPIRES", "SUBJECT", "NAMES"], &rows),
            json!({ "certificates": entries.iter().map(to_json).collect::<Value>() }),
        ))
    }

    /// Returns the CA's certificate, if the user owns its key. Users can't see each other's
    /// records, so any other user's list would lack revocations.
    fn certificate(&self, engine: &UserClient) -> Result<Certificate, CliError> {
        let key = load_key(engine, &self.issuer_key)?;
        let users = list_users(|page| engine.call(page))?;
        if !users.iter().any(|user| user.id == key.info().owner && user.name == engine.user) {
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
        let entry = connection.as_user(|engine| {
            let ca = self.authority.certificate(engine)?;
            let registry = Registry::new(&ca)?;
            let entry = if let Some(path) = &self.file {
                let certificate = read(path, |pem| {
                    let certificate = Certificate::from_pem(pem)?;
                    certificate.verify_issuer(&ca).map(|()| certificate)
                })?;
                check_revocable(&certificate, &ca)?;
                Entry::new(&certificate)?
            } else {
                let serial = self.serial.as_deref().unwrap_or_default().replace(':', "");
                let mut known = registry.all(engine)?.into_iter();
                let found = known.find(|entry| entry.serial.eq_ignore_ascii_case(&serial));
                found.ok_or(CliError::NotPerformed {
                    problem: "this CA has no record of that serial number",
                    advice: Some("see hsm cert list, or specify the certificate with --file"),
                })?
            };
            registry.revoke(engine, entry)
        })?;
        let text = format!("revoked {} {}", entry.serial, entry.subject);
        Ok(Output::new(text.trim_end(), to_json(&entry)).note(
            "It is still accepted until you install a new revocation list: hsm cert crl. Engines \
             at tcp:// read no such list.",
        ))
    }
}

impl Crl {
    pub(super) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        self.out.check()?;
        let (pem, count) = connection.as_user(|engine| {
            let ca = self.authority.certificate(engine)?;
            let registry = Registry::new(&ca)?;
            if !engine.proposes {
                registry.begin_list(engine)?;
            }
            let entries = registry.revoked(engine)?;
            sign(engine, &self.authority.issuer_key, Some(self.days), &|key, now| {
                let oldest = millis(now - LISTED_AFTER_EXPIRY);
                let listed = entries.iter().filter(|entry| entry.not_after >= oldest);
                let listed: Vec<_> = listed.map(revocation).collect::<Result<_, _>>()?;
                // The number grows with the time, and within a second with each revocation.
                let number = millis(now).0 * 1000 + entries.len() as u64;
                let issuer = Issuer::new(ca.chain_pem().as_bytes(), key)?;
                Ok((issuer.revocation_list(&listed, number, now, self.days)?, listed.len()))
            })
        })?;
        let output =
            self.out.write("the revocation list", &pem, json!({ "crl": pem, "revoked": count }))?;
        // A list is public. With a strict umask, the proxy would keep using the previous one.
        let is_written =
            |path: &&Path| path.is_file() && fs::read(path).is_ok_and(|it| it == pem.as_bytes());
        let shared = self
            .out
            .file()
            .filter(is_written)
            .map(|path| fs::set_permissions(path, Permissions::from_mode(0o644)));
        Ok(match shared {
            Some(Err(error)) => output.note(format!("hsm: warning: can't set mode 0644: {error}")),
            _ => output,
        })
    }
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

/// Returns the serial number and the time of a revocation.
fn revocation(entry: &Entry) -> Result<(Vec<u8>, OffsetDateTime), CliError> {
    let seconds = entry.revoked_at.and_then(|time| i64::try_from(time.0 / 1000).ok());
    let time = seconds.and_then(|seconds| OffsetDateTime::from_unix_timestamp(seconds).ok());
    HEXLOWER.decode(entry.serial.as_bytes()).ok().zip(time).ok_or_else(|| CliError::Content {
        path: format!("the revocation of {}", entry.serial).into(),
        problem: "its serial number or time is invalid".to_owned(),
        advice: Some("see hsm object list, and the audit log".to_owned()),
    })
}

fn state(entry: &Entry) -> &'static str {
    match entry.revoked_at {
        Some(_) => "revoked",
        None if entry.not_after < millis(OffsetDateTime::now_utc()) => "expired",
        None => "valid",
    }
}

fn to_json(entry: &Entry) -> Value {
    json!({
        "serial": entry.serial,
        "state": state(entry),
        "subject": entry.subject,
        "names": entry.names,
        "not_after": timestamp(entry.not_after),
        "revoked_at": entry.revoked_at.map(timestamp),
    })
}
