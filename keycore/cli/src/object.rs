//! `hsm object`: certificates, public keys and data that users keep beside their keys, where
//! PKCS#11 programs find them.

use core::str::FromStr;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, ValueEnum};
use data_encoding::BASE64;
use hsm_certs::{Certificate, to_pem};
use keycore_wire::{
    CreateObject, DeleteObject, GivenId, GivenLabel, GivenNameTooLong, KeyInfo, ListObjects,
    MAX_OBJECT, ObjectClass, ObjectContent, ObjectId, ObjectInfo, ObjectsWanted,
};
use serde_json::{Value, json};

use crate::cert;
use crate::connection::{Connection, LoggedIn};
use crate::failure::Failure;
use crate::file::{self, CryptoResult, OutputFile};
use crate::idempotency::idempotency_key;
use crate::key::{given_id, given_label, names_of};
use crate::output::{Answer, fields, table, timestamp};
use crate::own_key::read_public;
use crate::query::{key_by_spki, list_objects};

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
    },
}

#[derive(Args)]
pub(crate) struct NewObject {
    /// Content of the file: a certificate or a public key in PEM, or any data
    #[arg(long, default_value = "certificate", value_enum)]
    class: Class,
    /// Label by which programs find it
    #[arg(long, value_name = "TEXT", value_parser = given_label)]
    label: GivenLabel,
    /// Id by which programs find it, in hexadecimal digits [default: that of its private key, if
    /// you have that]
    #[arg(long, value_name = "HEX", value_parser = given_id)]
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

/// How a command names an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum ObjectArgument {
    Id(ObjectId),
    Label(GivenLabel),
}

impl FromStr for ObjectArgument {
    type Err = GivenNameTooLong;

    fn from_str(text: &str) -> Result<Self, GivenNameTooLong> {
        match text.parse() {
            Ok(id) => Ok(Self::Id(id)),
            Err(_) => given_label(text).map(Self::Label),
        }
    }
}

impl ObjectCommand {
    pub(crate) fn run(&self, connection: &Connection) -> Result<Answer, Failure> {
        match self {
            Self::List => connection.as_user(list),
            Self::Show { object, out } => {
                out.check()?;
                connection.as_user(|engine| show(&find(engine, object)?, out))
            }
            Self::Create(new) => new.create(connection),
            Self::Delete { object, yes } => connection.as_user(|engine| {
                let object = find(engine, object)?;
                let (class, label) = (object.content.class.name(), &object.content.label);
                connection.confirm(
                    *yes,
                    &format!("Delete the {class} {label} ({}) permanently? Type yes: ", object.id),
                )?;
                engine.call(&DeleteObject { object: object.id })?;
                Ok(Answer::new(format!("deleted {class} {label} ({})", object.id), view(&object)))
            }),
        }
    }
}

impl NewObject {
    fn create(&self, connection: &Connection) -> Result<Answer, Failure> {
        // The file is read before the login, because a wrong file is the more frequent mistake.
        let NewFile { class, value, spki, more } = NewFile::read(self.class, &self.file)?;
        if value.len() > MAX_OBJECT {
            return Err(Failure::Content {
                path: self.file.clone(),
                problem: format!("an object has at most {MAX_OBJECT} bytes"),
                advice: None,
            });
        }
        let made = connection.as_user(|engine| {
            let id = match (&self.id, &spki) {
                (Some(id), _) => id.clone(),
                (None, Some(spki)) => id_of_key(engine, spki)?,
                (None, None) => GivenId::default(),
            };
            let (label, value, attributes) = (self.label.clone(), value.clone(), Vec::new());
            let content = ObjectContent { class, id, label, value, attributes };
            engine.call(&CreateObject { idempotency_key: idempotency_key()?, content })
        })?;
        let answer = Answer::new(details(&made), view(&made));
        Ok(match more {
            0 => answer,
            more => answer.note(format!(
                "Only the first certificate of the file is stored; {more} more follow in it."
            )),
        })
    }
}

/// What is in the file of a new object.
struct NewFile {
    class: ObjectClass,
    value: Vec<u8>,
    /// The public key of a certificate, or the public key itself.
    spki: Option<Vec<u8>>,
    /// Number of certificates behind the first one.
    more: usize,
}

impl NewFile {
    fn read(class: Class, path: &Path) -> Result<Self, Failure> {
        Ok(match class {
            Class::Certificate => {
                let chain = cert::read(path, Certificate::from_pem)?;
                // A key of a sort that engines don't have is nobody's here.
                let spki = chain.public_key().ok().map(|key| key.spki());
                let (value, more) = (chain.der().to_vec(), chain.chain().count() - 1);
                Self { class: ObjectClass::Certificate, value, spki, more }
            }
            Class::PublicKey => {
                let value = read_public(path)?;
                let spki = Some(value.clone());
                Self { class: ObjectClass::PublicKey, value, spki, more: 0 }
            }
            Class::Data => {
                let value = file::read(path, MAX_OBJECT)?;
                Self { class: ObjectClass::Data, value, spki: None, more: 0 }
            }
        })
    }
}

/// Returns the id by which programs find the private key; empty if the user may use no such key.
fn id_of_key(engine: &LoggedIn, spki: &[u8]) -> Result<GivenId, Failure> {
    let Some(KeyInfo { id: key, .. }) = key_by_spki(engine, spki)? else {
        return Ok(GivenId::default());
    };
    let own = || key.0.to_vec().try_into().unwrap_or_default();
    Ok(names_of(engine, key)?.id.unwrap_or_else(own))
}

fn find(engine: &LoggedIn, object: &ObjectArgument) -> Result<ObjectInfo, Failure> {
    let which = match object {
        ObjectArgument::Id(id) => ObjectsWanted::One(*id),
        ObjectArgument::Label(label) => ObjectsWanted::WithLabel(label.clone()),
    };
    let mut found = engine.call(&ListObjects { which, after: None, limit: 2 })?.objects;
    match (found.pop(), found.is_empty()) {
        (Some(object), true) => Ok(object),
        (Some(_), false) => Err(Failure::Declined {
            what: "several objects have this label",
            advice: Some("name the object by its id, as hsm object list shows it"),
        }),
        (None, _) => Err(Failure::Declined {
            what: "there is no such object",
            advice: Some("see hsm object list"),
        }),
    }
}

fn list(engine: &LoggedIn) -> Result<Answer, Failure> {
    let mut objects = list_objects(engine, &ObjectsWanted::All)?;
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
    Ok(Answer::new(text, json!({ "objects": objects.iter().map(view).collect::<Vec<_>>() })))
}

fn show(object: &ObjectInfo, out: &OutputFile) -> Result<Answer, Failure> {
    let (value, mut data) = (&object.content.value, view(object));
    let label = match object.content.class {
        ObjectClass::Certificate => "CERTIFICATE",
        ObjectClass::PublicKey => "PUBLIC KEY",
        ObjectClass::Data => {
            let text = BASE64.encode(value);
            data["value"] = text.clone().into();
            let made = CryptoResult { what: "the data", bytes: value, text, is_secret: false };
            return out.write_bytes(&made, data);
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

/// One object, for programs.
fn view(object: &ObjectInfo) -> Value {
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
