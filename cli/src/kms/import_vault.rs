//! `hsm kms key import-vault`: imports a Transit key of Vault or OpenBao with its versions.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use hsm_kms_records::{Alias, AliasName, KeyEntry, KeyRecord, KeySpec, KeyUsage, Uuid};
use keycore_wire::{
    AddKeyVersion, Attributes, ImportKey, KeyAlgorithm, KeyId, KeyLabel, KeySelector, KeyTemplate,
    ListKeyVersions, PlainKey, SetKeyState, StateChange,
};
use serde_json::json;

use super::records::{self, error_with_advice};
use super::vault_export::{Description, Export, invalid};
use crate::connection::UserClient;
use crate::error::CliError;
use crate::idempotency::idempotency_key;
use crate::output::Output;

#[derive(Args)]
pub(crate) struct ImportVault {
    /// The output of: vault read -format=json transit/keys/NAME
    #[arg(long, value_name = "FILE")]
    info: PathBuf,
    /// The same for transit/export/KIND/NAME, where KIND is encryption-key, signing-key or, for the
    /// type hmac, hmac-key
    #[arg(long, value_name = "FILE")]
    keys: PathBuf,
    /// The same for transit/export/hmac-key/NAME; without it, existing HMACs don't verify
    #[arg(long, value_name = "FILE")]
    hmac_keys: Option<PathBuf>,
    /// The alias; use alias/MOUNT/NAME for a mount other than transit [default: alias/NAME]
    #[arg(long)]
    alias: Option<AliasName>,
    /// The usage of an RSA key; sign-and-encrypt requires rsa-sign-and-decrypt in the engines
    #[arg(long)]
    usage: Option<RsaUsage>,
}

#[derive(Clone, Copy, ValueEnum)]
enum RsaUsage {
    Sign,
    Encrypt,
    SignAndEncrypt,
}

impl ImportVault {
    pub(super) fn run(&self, engine: &UserClient) -> Result<Output, CliError> {
        let (description, spec) = Description::read(&self.info)?;
        let usage = self.usage(spec)?;
        let keys = description.read_export(&self.keys, spec.algorithm)?;
        let hmac_keys = self.read_hmac_keys(&description, spec, &keys)?;
        let alias = self.alias.clone().map_or_else(|| self.default_alias(&description), Ok)?;
        if records::find::<Alias>(engine, alias.as_str())?.is_some() {
            return Err(error_with_advice("another key has this alias", "choose one with --alias"));
        }
        let (first, last) = keys.numbers.clone().into_inner();
        let id = Uuid::from_random(idempotency_key()?.0);
        let mut import = Import { engine, labels: Vec::new() };
        let stored = import.key(id, &description, usage, keys, hmac_keys);
        if let Err(error) = stored.and_then(|entry| records::create(engine, &entry)) {
            import.discard();
            return Err(error);
        }
        records::create(engine, &Alias::new(alias.clone(), id, records::now()))?;

        let mut output = Output::new(
            format!("imported versions {first} to {last} as {alias}, the KMS key {id}"),
            json!({ "key_id": id, "alias": alias, "first_version": first, "last_version": last }),
        );
        if first > description.min_available_version.max(1) {
            output = output.note(format!(
                "Vault did not export the versions below {first}. If data still needs them, lower \
                 min_decryption_version there and import the key again."
            ));
        }
        if self.hmac_keys.is_none() && spec.usages() != [KeyUsage::Mac] {
            output = output.note("Without --hmac-keys, this key's HMACs differ from Vault's.");
        }
        if description.derived {
            output = output.note(format!(
                "The key is derived, so new data is encrypted with version {}, which Vault lacks.",
                last + 1
            ));
        }
        Ok(output.note("The exports contain the key in plain text: delete them."))
    }

    fn usage(&self, spec: KeySpec) -> Result<Attributes, CliError> {
        match (spec.algorithm.is_rsa(), self.usage) {
            (true, Some(RsaUsage::Sign)) => Ok(Attributes::SIGN),
            (true, Some(RsaUsage::Encrypt)) => Ok(Attributes::ENCRYPT),
            (true, Some(RsaUsage::SignAndEncrypt)) => {
                Ok(Attributes::SIGN.with(Attributes::ENCRYPT))
            }
            (true, None) => Err(CliError::Usage("an RSA key needs --usage sign or encrypt".into())),
            (false, Some(_)) => Err(CliError::Usage("--usage is only for RSA keys".into())),
            (false, None) => Ok(spec.usages()[0].attributes()),
        }
    }

    fn read_hmac_keys(
        &self,
        description: &Description,
        spec: KeySpec,
        keys: &Export,
    ) -> Result<Vec<PlainKey>, CliError> {
        // A key of the type hmac is its own HMAC key.
        let Some(path) = self.hmac_keys.as_ref().filter(|_| spec.usages() != [KeyUsage::Mac])
        else {
            return Ok(Vec::new());
        };
        let versions = description.read_export(path, KeyAlgorithm::GenericSecret(32))?.versions;
        match (keys.versions.first(), versions.first()) {
            (Some(PlainKey::Aes(key)), Some(PlainKey::GenericSecret(hmac_key)))
                if key.expose() == hmac_key.expose() =>
            {
                let advice = "export encryption-key for --keys, and hmac-key for --hmac-keys";
                Err(invalid(path, "it has the same keys as --keys".to_owned(), advice))
            }
            _ => Ok(versions),
        }
    }

    fn default_alias(&self, description: &Description) -> Result<AliasName, CliError> {
        format!("alias/{}", description.name).parse().map_err(|error| {
            invalid(&self.info, format!("the key's name is no alias: {error}"), "use --alias")
        })
    }
}

/// An import in progress. Clients can't reach its keys until their record exists.
struct Import<'a> {
    engine: &'a UserClient,
    labels: Vec<KeyLabel>,
}

impl Import<'_> {
    /// Imports all versions, and returns the record for them.
    fn key(
        &mut self,
        id: Uuid,
        description: &Description,
        usage: Attributes,
        keys: Export,
        hmac_keys: Vec<PlainKey>,
    ) -> Result<KeyEntry, CliError> {
        let mut versions = keys.versions.into_iter();
        let oldest = versions.next().expect("an export has a version");
        let first_id = self.new_key(id.label(), usage, oldest)?;
        // The engines only decrypt with Vault's subkeys, so a derived key needs a version to
        // encrypt with.
        let generated = description.derived.then_some(None);
        let mut key = first_id;
        for material in versions.map(Some).chain(generated) {
            let request = AddKeyVersion { idempotency_key: idempotency_key()?, key, material };
            key = self.engine.call(&request)?.id;
        }
        for (number, secret) in keys.numbers.clone().zip(hmac_keys) {
            self.new_key(id.hmac_label(number), Attributes::SIGN, secret)?;
        }

        let (first, last) = keys.numbers.into_inner();
        let mut entry = KeyEntry::from(KeyRecord::new(id, first_id, records::now()));
        entry.key.rotate_every(description.auto_rotate_period, records::now());
        let settings = &mut entry.key.transit;
        settings.is_origin = true;
        settings.deletion_allowed = description.deletion_allowed;
        settings.min_decryption_version = description.min_decryption_version;
        settings.min_encryption_version = description.min_encryption_version;
        settings.last_hmac_version = last;
        entry.options.derived = description.derived;
        entry.options.vault_versions = Some((first, last));
        entry.options.min_available_version = if first > 1 { first } else { 0 };
        Ok(entry)
    }

    fn new_key(
        &mut self,
        label: KeyLabel,
        usage: Attributes,
        key: PlainKey,
    ) -> Result<KeyId, CliError> {
        self.labels.push(label.clone());
        let template = KeyTemplate::new(label, usage);
        Ok(self.engine.call(&ImportKey { idempotency_key: idempotency_key()?, template, key })?.id)
    }

    /// Deletes the keys of a failed import, as far as the engines can be reached.
    fn discard(self) {
        for label in self.labels {
            let found = self.engine.call(&ListKeyVersions { key: KeySelector::Label(label) });
            let Ok(found) = found else { break };
            let change = StateChange::ScheduleDeletion { after_secs: 0 };
            let request = SetKeyState { key: found.current.id, change, seen: found.revision };
            let _reported_error_matters_more = self.engine.call(&request);
        }
    }
}
