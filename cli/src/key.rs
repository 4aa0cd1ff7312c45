//! `hsm key`: generates, imports, lists, changes and deletes keys.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use hsm_certs::to_pem;
use keycore_files::{shell_path, shell_quote};
use keycore_wire::{
    Attributes, DeleteKey, GenerateKey, ImportKey, KeyAlgorithm, KeyId, KeyInfo, KeyPage,
    KeySelector, KeySource, ListKeys, ListSessionKeys, ListSharedKeys, MAX_PAGE, PublicKey,
    UserName,
};
use serde_json::json;

use crate::connection::{Connection, UserClient};
use crate::device_status::{self, NOT_DESTROYED};
use crate::error::CliError;
use crate::file::{OutputFile, is_standard_input};
use crate::idempotency::idempotency_key;
use crate::key_argument::KeyArgument;
use crate::output::Output;
use crate::query::{device_key, usage_options};
use crate::wait::Wait;

mod ca_guard;
mod family;
mod flag;
mod manage;
mod names;
mod new;
mod versions;
mod view;
mod wrap;

use ca_guard::CaGuard;
pub(crate) use family::report_trusted;
use manage::{Change, GracePeriod, rotate, set_attribute, share, shares, unshare, zeroize};
use names::{Names, add_to, describe, set_names};
pub(crate) use names::{fetch_names, parse_given_id, parse_given_label};
pub(crate) use new::NewKey;
use new::{Form, KeyFile, Pair, SecretKey};
use versions::{
    OlderVersions, States, VersionsCommand, data_loss_warning, is_kept_by_default, rotate_and_keep,
    with_state,
};
pub(crate) use view::{details, view};
use view::{details_with_state, is_kept_version, listing, view_with_state};
use wrap::{Recipient, Wrapped, unwrap, wrap};

#[derive(Subcommand)]
pub(crate) enum KeyCommand {
    /// Generate a key pair inside the engine
    #[command(subcommand)]
    #[command(after_help = "Example:
  hsm --user web key generate-asymmetric-pair ec --curve p384 --label www --usage tls-server")]
    GenerateAsymmetricPair(Pair),
    /// Generate a secret key inside the engine
    #[command(subcommand)]
    GenerateSymmetric(SecretKey),
    /// Import a key from an unencrypted file
    #[command(after_help = "Example:
  hsm --user web key import --label www --usage tls-server --file privkey.pem")]
    Import {
        #[command(flatten)]
        new: NewKey,
        /// Content of the file: a private key in PEM (PKCS#8, or the older RSA and EC forms), or
        /// the bytes of a secret key; generic-secret also reads the TSIG key files of BIND and Knot
        #[arg(long, default_value = "pem", value_enum)]
        form: Form,
        /// File with the key; it is not changed
        #[arg(long, value_name = "FILE")]
        file: PathBuf,
    },
    /// Export a key to a file, wrapped with another key
    Wrap {
        /// Label, id or hash of the public key; the key must be extractable
        key: KeyArgument,
        #[command(flatten)]
        wrapping: Recipient,
        #[command(flatten)]
        out: OutputFile,
    },
    /// Import a key that is wrapped with another key from a file
    Unwrap(Box<Wrapped>),
    /// List your keys
    List,
    /// Show one key
    Info {
        /// Label, id or hash of the public key
        key: KeyArgument,
    },
    /// Print or write the public key in PEM
    Public {
        /// Label, id or hash of the public key
        key: KeyArgument,
        #[command(flatten)]
        out: OutputFile,
    },
    /// Change an attribute or the label of a key, or set its unwrap family
    SetAttribute {
        /// Label, id or hash of the public key; an admin who sets trusted must use the id
        key: KeyArgument,
        #[command(flatten)]
        change: Change,
        /// Don't ask for confirmation before turning off decrypt, unwrap, derive or a MAC's verify
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        guard: CaGuard,
    },
    /// Set the id and the label by which PKCS#11 programs find a key
    SetNames {
        /// Label, id or hash of the public key
        key: KeyArgument,
        #[command(flatten)]
        names: Names,
    },
    /// Share a key with another crypto user
    Share {
        /// Label, id or hash of the public key
        key: KeyArgument,
        /// User who may use the key from now on
        #[arg(long, value_name = "USER")]
        with: UserName,
    },
    /// Stop sharing a key with a user
    Unshare {
        /// Label, id or hash of the public key
        key: KeyArgument,
        /// User who may no longer use the key
        #[arg(long, value_name = "USER")]
        with: UserName,
        #[command(flatten)]
        wait: Wait,
    },
    /// List the users with whom a key is shared
    Shares {
        /// Label, id or hash of the public key
        key: KeyArgument,
    },
    /// Replace a key by a new one
    Rotate {
        /// Label, id or hash of the public key
        key: KeyArgument,
        /// Delete the old key permanently after this time: 90s, 15m, 12h, 30d [default: keep it]
        #[arg(long, value_name = "TIME")]
        grace: Option<GracePeriod>,
        /// Keep the old key, and all earlier versions, until the whole key is deleted
        #[arg(long, conflicts_with = "grace")]
        keep: bool,
        /// Don't ask for confirmation if --grace 0s deletes the old key at once
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        guard: CaGuard,
    },
    #[command(flatten)]
    Versioning(VersionsCommand),
    /// Delete all keys and objects of a user permanently; admins only
    Zeroize {
        /// Name of the user
        #[arg(long, value_name = "USER")]
        owner: UserName,
        /// Don't ask for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        wait: Wait,
    },
    /// Delete a key permanently
    Delete {
        /// Label, id or hash of the public key
        key: KeyArgument,
        /// Don't ask for confirmation
        #[arg(long)]
        yes: bool,
        #[command(flatten)]
        wait: Wait,
        #[command(flatten)]
        guard: CaGuard,
    },
}

impl KeyCommand {
    pub(crate) fn run(&self, connection: &Connection) -> Result<Output, CliError> {
        match self {
            Self::GenerateAsymmetricPair(pair) => {
                let (algorithm, new) = pair.parts();
                connection.as_user(|engine| generate(engine, algorithm, new))
            }
            Self::GenerateSymmetric(secret) => {
                let (algorithm, new) = secret.parts();
                connection.as_user(|engine| generate(engine, algorithm, new))
            }
            Self::Import { new, form, file } => import(connection, new, *form, file),
            Self::Wrap { key, wrapping, out } => {
                out.check()?;
                connection.as_user(|engine| wrap(engine, key, wrapping, out))
            }
            Self::Unwrap(wrapped) => connection.as_user(|engine| unwrap(engine, wrapped)),
            Self::List => connection.as_user(list),
            Self::Info { key } => connection.as_user(|engine| {
                let (key, state) = with_state(engine, engine.find(key)?)?;
                let names = fetch_names(engine, key.id)?;
                let mut data = view_with_state(&key, state);
                add_to(&mut data, &names);
                let place = device_key(engine, &key)?;
                if let Some(place) = &place {
                    data["device"] = device_status::key_json(place);
                }
                let options = usage_options(engine, &key)?;
                data["options"] = options.clone().into();
                let family = match key.algorithm.is_rsa() {
                    true => family::describe(engine, KeySelector::Id(key.id))?,
                    false => None,
                };
                data["unwrap_family"] = family.into();
                let details = details_with_state(&key, state, place.as_ref(), &options, family);
                Ok(Output::new(details + &describe(&names), data))
            }),
            Self::Public { key, out } => {
                out.check()?;
                connection.as_user(|engine| {
                    let reply = engine.select(key, |key| PublicKey { key })?;
                    let pem = to_pem("PUBLIC KEY", &reply.spki);
                    let mut data = view(&reply.info);
                    data["public_key"] = pem.clone().into();
                    out.write("the public key", &pem, data)
                })
            }
            Self::SetAttribute { key, change, yes, guard } => connection.as_user(|engine| {
                if let Some(usage) = change.loses_data(engine, key)? {
                    let question = format!(
                        "Turn off {usage} permanently? Data and keys that need this key to \
                             {usage} them are lost. Type yes: "
                    );
                    connection.confirm(*yes, &question)?;
                }
                set_attribute(engine, key, change, guard)
            }),
            Self::SetNames { key, names } => {
                connection.as_user(|engine| set_names(engine, key, names))
            }
            Self::Share { key, with } => connection.as_user(|engine| share(engine, key, with)),
            Self::Unshare { key, with, wait } => {
                wait.as_user(connection, |engine| unshare(engine, key, with))
            }
            Self::Shares { key } => connection.as_user(|engine| shares(engine, key)),
            Self::Versioning(command) => command.run(connection),
            Self::Rotate { key, grace, keep, yes, guard } => {
                if grace.is_some_and(GracePeriod::is_zero) {
                    connection.confirm(
                        *yes,
                        "Without a grace period the old key is deleted permanently within \
                         seconds, and what it encrypted or wrapped is lost. Type yes: ",
                    )?;
                }
                connection.as_user(|engine| {
                    let key = engine.find(key)?;
                    guard.check(engine, &key)?;
                    crate::kms::check_rotation_allowed(&key)?;
                    match *grace {
                        Some(grace) => rotate(engine, key.id, grace),
                        None if *keep || is_kept_by_default(engine, &key)? => {
                            rotate_and_keep(engine, key.id)
                        }
                        None => rotate(engine, key.id, GracePeriod::MAX),
                    }
                })
            }
            Self::Zeroize { owner, yes, wait } => {
                connection.confirm(
                    *yes,
                    &format!(
                        "Delete all keys and objects of {owner} permanently? No copy is \
                         kept, and its CAs can sign no more revocation lists. Type yes: "
                    ),
                )?;
                wait.as_user(connection, |engine| zeroize(engine, owner))
            }
            Self::Delete { key, yes, wait, guard } => {
                wait.as_user(connection, |engine| delete(connection, engine, key, *yes, guard))
            }
        }
    }
}

fn generate(
    engine: &UserClient,
    algorithm: KeyAlgorithm,
    new: &NewKey,
) -> Result<Output, CliError> {
    let idempotency_key = idempotency_key()?;
    let request = GenerateKey { idempotency_key, algorithm, template: new.template() };
    let key = new.create(engine, KeySource::Generate(request))?;
    Ok(describe_new_key(&key))
}

/// Describes a new key, with a hint if its label is ambiguous on the command line.
pub(crate) fn describe_new_key(key: &KeyInfo) -> Output {
    let output = Output::new(details(key), view(key));
    let has_fallback =
        key.label.as_str().parse().is_ok_and(|key: KeyArgument| key.fallback.is_some());
    match KeyArgument::for_label(&key.label) {
        plain if has_fallback || plain == key.label.as_str() => output,
        prefixed => output.note(format!(
            "Use {} for this key in commands: its label alone would be read as something else.",
            shell_quote(prefixed)
        )),
    }
}

fn import(
    connection: &Connection,
    new: &NewKey,
    form: Form,
    file: &Path,
) -> Result<Output, CliError> {
    // Read the file before logging in, because a wrong file is the more common mistake.
    let KeyFile { key: plain, note, is_tsig } = form.read(file, &new.label)?;
    let key = connection.as_user(|engine| {
        let idempotency_key = idempotency_key()?;
        let request = ImportKey { idempotency_key, template: new.template(), key: plain };
        new.create(engine, KeySource::Import(request))
    })?;
    let mut output = describe_new_key(&key);
    if let Some(note) = note {
        output = output.note(note);
    }
    if is_tsig {
        return Ok(output.note(
            "Anyone who can read the file can use the key. Keep it on the name server, and destroy \
             all other copies.",
        ));
    }
    let could_serve_tls = matches!(form, Form::Pem) && !key.algorithm.is_ml_kem();
    if could_serve_tls && !key.attributes.has_any(Attributes::TLS_BOUND) {
        output = output.note(
            "This key is not for a site of hsm-proxy, which requires --usage tls-server: that \
             can't be set later. If it is\nmeant for one, delete it and import it again.",
        );
    }
    if is_standard_input(file) {
        return Ok(output.note(
            "If the key came from a file, it is still there, and anyone who can read the file \
             can use the key. When the imported key\nworks, destroy the file and all its copies \
             and backups.",
        ));
    }
    Ok(output.note(format!(
        "The key is still in {0}, and anyone who can read the file can use the key. When the \
         imported key works, destroy\nthe file and all its copies and backups:  shred -u {0}\n\
         (shred does little on SSDs and copy-on-write file systems; a key generated in an engine \
         was never in a file.)",
        shell_path(file)
    )))
}

fn list(engine: &UserClient) -> Result<Output, CliError> {
    let own = pages(|after| engine.call(&ListKeys { after, limit: MAX_PAGE }))?;
    let shared = pages(|after| engine.call(&ListSharedKeys { after, limit: MAX_PAGE }))?;
    let session = engine.call(&ListSessionKeys)?.keys;
    let states = States::fetch(engine, own.iter().chain(&shared))?;
    let families = family::list(engine, own.iter().chain(&shared).chain(&session))?;
    let view = |key: &KeyInfo| {
        let mut data = view_with_state(key, states.get(key));
        let family = families.iter().find(|(other, _)| other.id == key.id);
        data["unwrap_family"] = family.map(|(_, family)| *family).into();
        data
    };
    let views = |keys: &[KeyInfo]| keys.iter().map(view).collect::<Vec<_>>();
    let data = json!({ "keys": views(&own), "shared": views(&shared), "session": views(&session) });
    let mut text = listing(&own, &states);
    if !shared.is_empty() {
        text.push_str("\n\nShared with you:\n");
        text.push_str(&listing(&shared, &states));
    }
    if !session.is_empty() {
        text.push_str("\n\nSession keys:\n");
        text.push_str(&listing(&session, &states));
    }
    if !families.is_empty() {
        text.push_str("\n\nUnwrap families:\n");
        text.extend(families.iter().map(|(key, family)| format!("{}: {family}\n", key.label)));
    }
    Ok(Output::new(text, data).warnings(own.iter().filter_map(data_loss_warning)))
}

/// Reads all pages of a list and sorts the keys by label.
fn pages(
    page: impl Fn(Option<KeyId>) -> Result<KeyPage, CliError>,
) -> Result<Vec<KeyInfo>, CliError> {
    let mut keys: Vec<KeyInfo> = Vec::new();
    loop {
        let next = page(keys.last().map(|key| key.id))?;
        let more = next.more && !next.keys.is_empty();
        keys.extend(next.keys);
        if !more {
            keys.sort_by(|a, b| a.label.cmp(&b.label));
            return Ok(keys);
        }
    }
}

fn delete(
    connection: &Connection,
    engine: &UserClient,
    key: &KeyArgument,
    yes: bool,
    guard: &CaGuard,
) -> Result<Output, CliError> {
    let key = engine.find(key)?;
    guard.check(engine, &key)?;
    // The engines would delete the oldest of many, but only hsm-kms keeps the others' numbers then.
    if is_kept_version(&key) {
        return Err(CliError::NotPerformed {
            problem: "the versions of this key can only be deleted together",
            advice: Some(
                "to retire only this version, run hsm key set-attribute id:ID --off USAGE for each \
                 of its usages. hsm key schedule-deletion deletes the current version too",
            ),
        });
    }
    // After a rotation two keys have the same label.
    let older = OlderVersions::find(engine, &key);
    let old = older
        .newest()
        .map(|old| format!("; its previous version, id:{old}, is kept"))
        .unwrap_or_default();
    let place = device_key(engine, &key)?;
    let remains = place.as_ref().map_or("No copy is kept".to_owned(), |place| {
        format!("It remains in device {}", place.device)
    });
    let question = format!(
        "Delete {} key {} ({}) permanently? {remains}{old}. Type yes: ",
        key.algorithm, key.label, key.id
    );
    connection.confirm(yes, &question)?;
    engine.call(&DeleteKey { key: key.id })?;
    let output = Output::new(format!("deleted key {} ({}){old}", key.label, key.id), view(&key));
    let output = if place.is_some() { output.note(NOT_DESTROYED) } else { output };
    let advice = "They can still be used. Beginning with the first in this list, block them with \
                  hsm key disable id:ID, or delete each with hsm key delete id:ID.";
    Ok(older.report(output, "were not deleted", advice))
}
