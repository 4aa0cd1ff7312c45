//! Creates and changes keys on engines that predate `CreateKey` and `ChangeKey`.
//!
//! They need several requests, and store only a key's attributes and one id and label. Applications
//! that worked with them must keep working, so descriptive attributes are ignored with a warning.
//! Restrictions are refused, because the key would lack them permanently.

use cryptoki_sys::{CK_SLOT_ID, CKR_TEMPLATE_INCONSISTENT};
use keycore_wire::{
    Attribute, AttributeChange, ChangeKey, CreateKey, DeleteKey, GivenNames, KeepKey, KeyClass,
    KeyDetails, KeyInfo, KeyMetadata, KeyOptions, KeySelector, KeySource, NamedKey, PublicKey,
    SetAttribute, SetGivenNames,
};

use crate::fault::{Fault, Result};
use crate::level::Level;
use crate::module::Module;
use crate::objects::Key;
use crate::objects::attributes::TEMPLATE_ATTRIBUTES;
use crate::objects::metadata::code_of;

impl Module {
    /// Creates a key. Fails with `unsupported` if that requires a newer engine.
    pub(super) fn create_key_in_steps(
        &self,
        slot: CK_SLOT_ID,
        CreateKey { source, options }: &CreateKey<'_>,
        unsupported: Fault,
    ) -> Result<KeyDetails> {
        let KeyOptions { private, public, restrictions, usage, .. } = options;
        let is_named = private.names != GivenNames::default();
        if !restrictions.is_empty()
            || !usage.is_empty()
            || is_named && !source.template().attributes.has(Attribute::Modifiable)
        {
            return Err(unsupported);
        }
        let info = match source {
            KeySource::Generate(request) => self.call(slot, request),
            KeySource::Import(request) => self.call(slot, request),
            KeySource::Derive(request) => self.call(slot, request),
            KeySource::Unwrap(request) => self.call(slot, request),
            _ => Err(unsupported),
        }?;
        let key = info.id;
        let completed = self.complete_key(slot, info, options).inspect_err(|_| {
            // The caller gets no handle, so the key would be orphaned.
            let _ = self.call(slot, &DeleteKey { key });
        })?;
        if !(private.attributes.is_empty() && public.is_empty()) {
            self.warn_of_older_engine();
        }
        Ok(completed.into())
    }

    /// Checks and names a new key, and fetches its public key.
    fn complete_key(
        &self,
        slot: CK_SLOT_ID,
        info: KeyInfo,
        options: &KeyOptions,
    ) -> Result<NamedKey> {
        if let Some(reason) = options.expected.mismatch(&info) {
            return Err(Fault::new(CKR_TEMPLATE_INCONSISTENT, reason));
        }
        let names = options.private.names.clone();
        if names != GivenNames::default() {
            self.call(slot, &SetGivenNames { key: info.id, names: names.clone() })?;
        }
        let spki = match info.algorithm.class() {
            KeyClass::KeyPair => {
                self.call(slot, &PublicKey { key: KeySelector::Id(info.id) })?.spki
            }
            KeyClass::SecretKey => Vec::new(),
        };
        Ok(NamedKey { info, names, spki })
    }

    /// Changes a key. Both halves of a pair change, and a failure may leave a part of the change.
    pub(super) fn change_key_in_steps(
        &self,
        slot: CK_SLOT_ID,
        key: &Key,
        change: &ChangeKey,
        unsupported: Fault,
    ) -> Result<Key> {
        if !change.revoke.is_empty() {
            return Err(unsupported);
        }
        let mut info = key.info.clone();
        let mut stored = KeyMetadata::default();
        match change.keep_as.clone() {
            Some(label) => info = self.call(slot, &KeepKey { key: info.id, label })?,
            None => stored.names = key.private.names.clone(),
        }
        let old_names = stored.names.clone();
        stored.merge(&change.public);
        stored.merge(&change.private);
        let names = stored.names;
        if names != old_names {
            self.call(slot, &SetGivenNames { key: info.id, names: names.clone() })?;
        }
        for (attribute, on) in flag_changes(change) {
            if info.attributes.has(attribute) != on {
                let change = AttributeChange::Set(attribute, on);
                info = self.call(slot, &SetAttribute { key: info.id, change })?;
            }
        }
        if !(change.private.attributes.is_empty() && change.public.is_empty()) {
            self.warn_of_older_engine();
        }
        Ok(NamedKey { info, names, spki: key.spki.clone() }.into())
    }

    fn warn_of_older_engine(&self) {
        let text = "this engine gives both halves of a key pair the same names and flags, and \
                    ignores attributes such as CKA_SUBJECT: upgrade hsm-engine";
        self.log_message(Level::Warn, text);
    }
}

/// Returns the changes to the flags of both halves, in an order that the engines accept.
fn flag_changes(change: &ChangeKey) -> Vec<(Attribute, bool)> {
    let public = TEMPLATE_ATTRIBUTES.iter().filter_map(|&(kind, attribute)| {
        let on = change.public.attribute(code_of(kind))? == [1];
        (!matches!(attribute, Attribute::Token | Attribute::Private)).then_some((attribute, on))
    });
    let on = change.on.iter().map(|attribute| (attribute, true));
    let off = change.off.iter().map(|attribute| (attribute, false));
    let mut all: Vec<_> = on.chain(off).chain(public).collect();
    all.sort_by_key(|&(attribute, _)| {
        (attribute == Attribute::Modifiable, attribute != Attribute::Pkcs1Decrypt)
    });
    all
}
