//! `hsm object`: manages certificates, public keys and data that are stored alongside keys, for
//! PKCS#11 applications.

use core::str::FromStr;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, ValueEnum};
use data_encoding::BASE64;
use hsm_certs::{Certificate, to_pem};
use keycore_wire::{
    CreateObject, DeleteObject, GivenId, GivenLabel, GivenNameTooLong, KeyInfo, ListObjects,
    MAX_OBJECT, ObjectClass, ObjectContent, ObjectFilter, ObjectId, ObjectInfo,
};
use serde_json::{Value, json};

use crate::cert::{self, RecordKind};
use crate::connection::{Connection, UserClient};
use crate::error::CliError;
use crate::file::{self, CryptoResult, OutputFile};
use crate::idempotency::idempotency_key;
use crate::key::{fetch_names, parse_given_id, parse_given_label};
use crate::output::{Output, fields, table, timestamp};
use crate::query::{key_by_spki, list_objects};
use crate::signer::read_public;

#[derive(Subcommand)]
pub(crate) enum ObjectCommand {
    /// List your certificates, public keys and data
    List,
    /// Print an object, or write it to a file
    Show {
        /// Id, or the label if no other object has it
        object: ObjectArgument,
        #[command(flatten)]
        out: OutputFile,
    },
    /// Store a certificate, a public key or data from a file
    Create(NewObject),
    /// Delete an object permanently
    Delete {
        /// Id, or the label if no other object has it
        object: ObjectArgument,
        /// Don't ask for confirmation
        #[arg(long)]
        yes: bool,
        /// Delete it even if it records a CA's revocations or guards its key
        #[arg(long)]
        forget_revocations: bool,
    },
}

#[derive(Args)]
pub(crate) struct NewObject {
    /// Content of the file: a certificate or a public key in PEM, or any data
    #[arg(long, default_value = "certificate", value_enum)]
    class: Class,
    /// Label by which programs find it
    #[arg(long, value_name = "TEXT", value_parser = parse_given_label)]
    label: GivenLabel,
    /// Id by which programs find it, in hexadecimal digits [default: that of its private key, if
    /// you have that]
    #[arg(long, value_name = "HEX", value_parser = parse_given_id)]
    id: Option<GivenId>,
    /// The file; it is not changed
    #[arg(long, value_name = "FILE")]
    file: PathBuf,
}

#[derive(Clone, Copy, ValueEnum)]
enum Class {
    Certificate,
    PublicKey,
    Data,
}

/// An object on the command line: an id, or a label if no object has that id.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ObjectArgument {
    id: Option<ObjectId>,
    label: GivenLabel,
}

impl FromStr for ObjectArgument {
    type Err = GivenNameTooLong;

    fn from_str(text: &str) -> Result<Self, GivenNameTooLong> {
        Ok(Self { id: text.parse().ok(), label: parse_given_label(text)? })
    }
}

impl ObjectCommand {
    pub(crate) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        match self {
            Self::List => connection.as_user(list),
            Self::Show { object, out } => {
                out.check()?;
                connection.as_user(|engine| show(&find(engine, object)?, out))
            }
            Self::Create(new) => new.create(connection),
            Self::Delete { object, yes, forget_revocations } => connection.as_user(|engine| {
                let object = find(engine, object)?;
                let class = object.content.class.name();
                let label = &object.content.label;
                if !forget_revocations {
                    check_deletable(&object.content)?;
                }
                connection.confirm(
                    *yes,
                    &format!("Delete the {class} {label} ({}) permanently? Type yes: ", object.id),
                )?;
                engine.call(&DeleteObject { object: object.id })?;
                Ok(Output::new(
                    format!("deleted {class} {label} ({})", object.id),
                    to_json(&object),
                ))
            }),
        }
    }
}

impl NewObject {
    fn create(&self, connection: &Connection) -> Result<Output, CliError> {
        // Read the file before logging in, because a wrong file is the more common mistake.
        let ObjectFile { class, value, spki, extra_certificates } =
            ObjectFile::read(self.class, &self.file)?;
        if value.len() > MAX_OBJECT {
            return Err(CliError::Content {
                path: self.file.clone(),
                problem: format!("an object has at most {MAX_OBJECT} bytes"),
                advice: None,
            });
        }
        let created = connection.as_user(|engine| {
            let id = match (&self.id, &spki) {
                (Some(id), _) => id.clone(),
                (None, Some(spki)) => id_of_key(engine, spki)?,
                (None, None) => GivenId::default(),
            };
            let label = self.label.clone();
            let value = value.clone();
            let attributes = Vec::new();
            let content = ObjectContent { class, id, label, value, attributes };
            engine.call(&CreateObject { idempotency_key: idempotency_key()?, content })
        })?;
        let output = Output::new(details(&created), to_json(&created));
        Ok(match extra_certificates {
            0 => output,
            extra_certificates => output.note(format!(
                "Only the first certificate of the file is stored; {extra_certificates} more \
                 follow in it."
            )),
        })
    }
}

/// The parsed file of a new object.
struct ObjectFile {
    class: ObjectClass,
    value: Vec<u8>,
    /// The public key of a certificate, or the public key itself.
    spki: Option<Vec<u8>>,
    /// The number of certificates after the first one.
    extra_certificates: usize,
}

impl ObjectFile {
    fn read(class: Class, path: &Path) -> Result<Self, CliError> {
        Ok(match class {
            Class::Certificate => {
                let chain = cert::read(path, Certificate::from_pem)?;
                // If engines don't support the key type, no user can have the private key.
                let spki = chain.public_key().ok().map(|key| key.spki());
                let value = chain.der().to_vec();
                let extra_certificates = chain.chain().count() - 1;
                Self { class: ObjectClass::Certificate, value, spki, extra_certificates }
            }
            Class::PublicKey => {
                let value = read_public(path)?;
                let spki = Some(value.clone());
                Self { class: ObjectClass::PublicKey, value, spki, extra_certificates: 0 }
            }
            Class::Data => {
                let value = file::read(path, MAX_OBJECT)?;
                Self { class: ObjectClass::Data, value, spki: None, extra_certificates: 0 }
            }
        })
    }
}

/// Returns the PKCS#11 id of the private key, or an empty id if the user has no access to one.
fn id_of_key(engine: &UserClient, spki: &[u8]) -> Result<GivenId, CliError> {
    let Some(KeyInfo { id: key, .. }) = key_by_spki(engine, spki)? else {
        return Ok(GivenId::default());
    };
    let key_id = || key.0.to_vec().try_into().unwrap_or_default();
    Ok(fetch_names(engine, key)?.id.unwrap_or_else(key_id))
}

fn find(engine: &UserClient, object: &ObjectArgument) -> Result<ObjectInfo, CliError> {
    let search = |which| engine.call(&ListObjects { which, after: None, limit: 2 });
    if let Some(id) = object.id
        && let Some(found) = search(ObjectFilter::One(id))?.objects.pop()
    {
        return Ok(found);
    }
    let mut matches = search(ObjectFilter::WithLabel(object.label.clone()))?.objects;
    match (matches.pop(), matches.is_empty()) {
        (Some(object), true) => Ok(object),
        (Some(_), false) => Err(CliError::NotPerformed {
            problem: "several objects have this label",
            advice: Some("name the object by its id, as hsm object list shows it"),
        }),
        (None, _) => Err(CliError::NotPerformed {
            problem: "there is no such object",
            advice: Some("see hsm object list"),
        }),
    }
}

/// Refuses an object that a CA needs for its next revocation list.
fn check_deletable(object: &ObjectContent) -> Result<(), CliError> {
    let (problem, advice) = match RecordKind::of(object) {
        Some(RecordKind::Revoked) => (
            "this object records a CA's revocations",
            "to undo one, use hsm cert unrevoke; if the record is no longer needed, add \
             --forget-revocations",
        ),
        Some(RecordKind::State) => (
            "this object guards a CA's key, and records the number of its last revocation list",
            "if the CA is retired, add --forget-revocations",
        ),
        Some(RecordKind::Issued | RecordKind::Latest) | None => return Ok(()),
    };
    Err(CliError::NotPerformed { problem, advice: Some(advice) })
}

fn list(engine: &UserClient) -> Result<Output, CliError> {
    let mut objects = list_objects(engine, &ObjectFilter::All)?;
    objects.sort_by(|a, b| a.content.label.cmp(&b.content.label));
    let rows: Vec<_> = objects
        .iter()
        .map(|ObjectInfo { id, created_at, content, .. }| {
            [
                content.label.to_string(),
                content.class.name().to_owned(),
                content.value.len().to_string(),
                timestamp(*created_at),
                id.to_string(),
                content.id.to_string(),
            ]
        })
        .collect();
    let text = table(["LABEL", "CLASS", "BYTES", "CREATED", "ID", "PKCS#11 ID"], &rows);
    Ok(Output::new(text, json!({ "objects": objects.iter().map(to_json).collect::<Vec<_>>() })))
}

fn show(object: &ObjectInfo, out: &OutputFile) -> Result<Output, CliError> {
    let value = &object.content.value;
    let mut data = to_json(object);
    let label = match object.content.class {
        ObjectClass::Certificate => "CERTIFICATE",
        ObjectClass::PublicKey => "PUBLIC KEY",
        ObjectClass::Data => {
            let text = BASE64.encode(value);
            data["value"] = text.clone().into();
            let result =
                CryptoResult { description: "the data", bytes: value, text, is_secret: false };
            return out.write_bytes(&result, data);
        }
    };
    let pem = to_pem(label, value);
    data["pem"] = pem.clone().into();
    out.write("the object", &pem, data)
}

fn details(ObjectInfo { id, created_at, content, .. }: &ObjectInfo) -> String {
    fields(&[
        ("label", content.label.to_string()),
        ("id", id.to_string()),
        ("class", content.class.name().to_owned()),
        ("PKCS#11 id", content.id.to_string()),
        ("created", timestamp(*created_at)),
    ])
}

/// Formats an object as JSON.
fn to_json(object: &ObjectInfo) -> Value {
    let ObjectInfo { id, owner, version, created_at, content } = object;
    json!({
        "id": id.to_string(),
        "class": content.class.name(),
        "given_id": content.id.to_string(),
        "given_label": content.label.as_str(),
        "bytes": content.value.len(),
        "version": version,
        "owner": owner.to_string(),
        "created_at": timestamp(*created_at),
    })
}
