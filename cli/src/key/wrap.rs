//! `hsm key wrap` and `unwrap`: exports and imports keys encrypted with another key.

use std::path::PathBuf;

use clap::Args;
use data_encoding::BASE64;
use keycore_wire::{
    KeyForm, KeySource, MAX_WRAPPED, UnwrapKey, WrapKey, WrapKeyFor, WrapMechanism, WrapRecipient,
};
use serde_json::json;

use super::describe_new_key;
use super::new::{Form, NewKey};
use super::versions::OlderVersions;
use crate::connection::UserClient;
use crate::error::CliError;
use crate::file::{self, CryptoResult, OutputFile};
use crate::idempotency::idempotency_key;
use crate::key_argument::KeyArgument;
use crate::output::Output;
use crate::public_key;

/// The wrapping key and the mechanism.
#[derive(Debug, Args)]
pub(crate) struct Wrapping {
    /// Label, id or hash of the public key of the wrapping key
    #[arg(long, value_name = "KEY")]
    wrapping_key: KeyArgument,
    /// Mechanism, such as aes-kwp, aes-gcm, rsa-oaep-sha256 or rsa-aes-sha256
    #[arg(long)]
    mechanism: WrapMechanism,
}

/// The key for which a key is wrapped, and the mechanism.
#[derive(Debug, Args)]
pub(crate) struct Recipient {
    /// Label, id or hash of the public key of the wrapping key
    #[arg(long, value_name = "KEY", required_unless_present = "public_key")]
    wrapping_key: Option<KeyArgument>,
    /// PEM file with another party's RSA public key, instead of --wrapping-key
    #[arg(long, value_name = "FILE", conflicts_with = "wrapping_key")]
    public_key: Option<PathBuf>,
    /// Mechanism, such as aes-kwp, aes-gcm, rsa-oaep-sha256 or rsa-aes-sha256
    #[arg(long)]
    mechanism: WrapMechanism,
}

/// A file with a wrapped key.
#[derive(Debug, Args)]
pub(crate) struct Wrapped {
    #[command(flatten)]
    wrapping: Wrapping,
    #[command(flatten)]
    new: NewKey,
    /// Content of the wrapped key: a private key in PKCS#8 (pem), or the bytes of a secret key
    #[arg(long, default_value = "pem", value_enum)]
    form: Form,
    /// File with the wrapped key, as bytes or Base64; - is standard input
    #[arg(long, value_name = "FILE")]
    file: PathBuf,
}

pub(super) fn wrap(
    engine: &UserClient,
    key: &KeyArgument,
    wrapping: &Recipient,
    out: &OutputFile,
) -> Result<Output, CliError> {
    let key = engine.find(key)?;
    let mechanism = wrapping.mechanism;
    let (kek, wrapped) = match (&wrapping.wrapping_key, &wrapping.public_key) {
        (Some(kek), _) => {
            let kek = engine.find(kek)?.id;
            let request = WrapKey { wrapping: kek, key: key.id, mechanism };
            (kek.to_string(), engine.call(&request)?.bytes)
        }
        (None, Some(path)) => {
            let spki = public_key::read(path)?;
            let request =
                WrapKeyFor { key: key.id, recipient: WrapRecipient::Rsa(&spki, mechanism) };
            (public_key::sha256(&spki).to_string(), engine.call(&request)?.bytes)
        }
        (None, None) => return Err(CliError::Usage("--wrapping-key is missing".to_owned())),
    };
    let text = BASE64.encode(&wrapped);
    let data = json!({
        "key": key.id.to_string(),
        "wrapping_key": kek,
        "mechanism": mechanism.to_string(),
        "wrapped": text,
    });
    let what = format!("key {}, wrapped,", key.label);
    let result = CryptoResult { description: &what, bytes: &wrapped, text, is_secret: true };
    let output = out.write_bytes(&result, data)?;
    let advice = "Data that they encrypted still requires them. Repeat the command with id:ID for \
                  each.";
    Ok(OlderVersions::find(engine, &key).report(output, "were not exported", advice))
}

pub(super) fn unwrap(engine: &UserClient, wrapped: &Wrapped) -> Result<Output, CliError> {
    let bytes = file::read_bytes_or_base64(&wrapped.file, MAX_WRAPPED)?;
    let kek = engine.find(&wrapped.wrapping.wrapping_key)?;
    let unwrap = UnwrapKey {
        idempotency_key: idempotency_key()?,
        unwrapping: kek.id,
        mechanism: wrapped.wrapping.mechanism,
        form: match wrapped.form {
            Form::Pem => KeyForm::Pkcs8,
            Form::Aes => KeyForm::Aes,
            Form::GenericSecret => KeyForm::GenericSecret,
        },
        wrapped: &bytes,
        template: wrapped.new.template(),
    };
    let key = match wrapped.new.has_options() {
        true => wrapped.new.create(engine, KeySource::Unwrap(unwrap)),
        false => engine.call_with_key(&kek, &unwrap),
    };
    Ok(describe_new_key(&key?))
}
