//! Creates keys: converts a template to the engine's attributes, labels and usages.

use std::sync::Arc;

use aws_lc_rs::rand;
use cryptoki_sys::{
    CK_ATTRIBUTE_TYPE, CK_KEY_TYPE, CK_MECHANISM_TYPE, CK_OBJECT_CLASS, CK_OBJECT_HANDLE,
    CK_SESSION_HANDLE, CK_SLOT_ID, CKA_ALLOWED_MECHANISMS, CKA_ALWAYS_AUTHENTICATE,
    CKA_ALWAYS_SENSITIVE, CKA_CLASS, CKA_DERIVE_TEMPLATE, CKA_DESTROYABLE, CKA_EXTRACTABLE, CKA_ID,
    CKA_KEY_GEN_MECHANISM, CKA_KEY_TYPE, CKA_LABEL, CKA_LOCAL, CKA_MODIFIABLE,
    CKA_NEVER_EXTRACTABLE, CKA_SENSITIVE, CKA_TOKEN, CKA_TRUSTED, CKA_UNIQUE_ID,
    CKA_UNWRAP_TEMPLATE, CKA_WRAP_TEMPLATE, CKA_WRAP_WITH_TRUSTED, CKM_RSA_PKCS,
    CKR_ATTRIBUTE_READ_ONLY, CKR_ATTRIBUTE_TYPE_INVALID, CKR_ATTRIBUTE_VALUE_INVALID,
    CKR_DEVICE_ERROR, CKR_TEMPLATE_INCONSISTENT,
};
use keycore_wire::{
    Attribute, AttributeTemplate, Attributes, DeleteKey, GivenNameTooLong, GivenNames,
    IdempotencyKey, KeyClass, KeyInfo, KeyLabel, KeySelector, KeyTemplate, PublicKey, RefusalCode,
    SetGivenNames,
};

use crate::config::TemplatePolicy;
use crate::fault::{Fault, Result};
use crate::level::Level;
use crate::mechanism::table::allowed_mechanisms;
use crate::module::Module;
use crate::objects::Key;
use crate::objects::attributes::{TEMPLATE_ATTRIBUTES, is_key_attribute};
use crate::objects::unique_id::{KeyPart, UniqueId};
use crate::objects::usages::RequestedUsages;
use crate::template::Template;

/// Keys with one of these usages are sensitive and never extractable.
const NEVER_EXTRACTABLE: Attributes = Attributes::WRAP.with(Attributes::DERIVE);

/// Vendor attributes that NSS keeps in its own database but passes to every token: the "NSCP"
/// range, and the older `CKA_NETSCAPE_DB`.
const NSS_ATTRIBUTES: [core::ops::RangeInclusive<CK_ATTRIBUTE_TYPE>; 2] =
    [0xce53_4350..=0xce53_ffff, 0xd5a0_db00..=0xd5a0_db00];

/// A request for a new key.
pub(super) struct NewKey<'a> {
    pub(super) session: CK_SESSION_HANDLE,
    pub(super) key_type: CK_KEY_TYPE,
    /// The template of the private or the secret key.
    pub(super) template: &'a Template,
    /// The template of the public key, if a pair is generated.
    pub(super) public: Option<&'a Template>,
    pub(super) is_unwrapped_or_derived: bool,
}

/// The handles of a new private or secret key, and of its public key if it has one.
pub(super) struct NewKeyHandles {
    pub(super) key: CK_OBJECT_HANDLE,
    pub(super) public: Option<CK_OBJECT_HANDLE>,
}

impl NewKey<'_> {
    fn templates(&self) -> Vec<&Template> {
        core::iter::once(self.template).chain(self.public).collect()
    }

    /// Returns the value of an attribute from the first template that has it.
    fn value(&self, kind: CK_ATTRIBUTE_TYPE) -> &[u8] {
        self.templates().into_iter().find_map(|template| template.bytes(kind)).unwrap_or_default()
    }

    fn flag_or(&self, kind: CK_ATTRIBUTE_TYPE, default: bool) -> Result<bool> {
        Ok(self.template.flag(kind)?.unwrap_or(default))
    }

    /// Whether the key outlives its session. In PKCS#11, the default is false.
    fn is_permanent(&self) -> Result<bool> {
        self.flag_or(CKA_TOKEN, false)
    }

    /// Refuses attributes that no key has, or that only the engine sets.
    fn check(&self, class: CK_OBJECT_CLASS) -> Result<()> {
        for attribute in self.templates().iter().flat_map(|template| template.attributes()) {
            let kind = attribute.kind;
            let refused =
                |code, reason| Err(Fault::new(code, format!("the attribute {kind:#x} {reason}")));
            match kind {
                CKA_LOCAL
                | CKA_ALWAYS_SENSITIVE
                | CKA_NEVER_EXTRACTABLE
                | CKA_KEY_GEN_MECHANISM
                | CKA_UNIQUE_ID => {
                    return refused(CKR_ATTRIBUTE_READ_ONLY, "is set by the engine");
                }
                CKA_TRUSTED if *attribute.value == [1] => {
                    return refused(
                        CKR_ATTRIBUTE_READ_ONLY,
                        "is set by an admin: hsm key set-attribute",
                    );
                }
                // Derived keys would ignore the template.
                CKA_DERIVE_TEMPLATE if !attribute.value.is_empty() => {
                    return refused(CKR_ATTRIBUTE_VALUE_INVALID, "is not supported");
                }
                CKA_ALWAYS_AUTHENTICATE if *attribute.value == [1] => {
                    return refused(CKR_ATTRIBUTE_VALUE_INVALID, "is not supported");
                }
                _ if is_key_attribute(kind)
                    || NSS_ATTRIBUTES.iter().any(|range| range.contains(&kind)) => {}
                _ => return refused(CKR_ATTRIBUTE_TYPE_INVALID, "is not a key attribute"),
            }
        }
        let differs = |kind, expected| {
            Ok::<_, Fault>(self.template.number(kind)?.is_some_and(|number| number != expected))
        };
        if differs(CKA_CLASS, class)? || differs(CKA_KEY_TYPE, self.key_type)? {
            let reason = "the template specifies a different class or key type";
            return Err(Fault::new(CKR_TEMPLATE_INCONSISTENT, reason));
        }
        Ok(())
    }

    /// Returns the attributes for a key with this usage.
    ///
    /// # Errors
    ///
    /// `CKR_TEMPLATE_INCONSISTENT` if `strict` is set and the template can't be satisfied.
    fn attributes(&self, usage: Attributes, strict: bool) -> Result<Attributes> {
        let is_never_extractable = usage.has_any(NEVER_EXTRACTABLE);
        let sensitive = self.flag_or(CKA_SENSITIVE, true)?;
        let extractable = self.flag_or(CKA_EXTRACTABLE, false)?;
        if strict && is_never_extractable && (!sensitive || extractable) {
            let reason = format!("a key for {usage} must be sensitive and not extractable");
            return Err(Fault::new(CKR_TEMPLATE_INCONSISTENT, reason));
        }
        let decrypts = usage.has_any(Attributes::of(&[Attribute::Decrypt, Attribute::Unwrap]));
        Ok(usage
            .set(Attribute::Token, self.is_permanent()?)
            // Many applications clear CKA_SENSITIVE without needing to. It only matters for keys
            // that can be wrapped.
            .set(Attribute::Sensitive, sensitive || is_never_extractable || !extractable)
            .set(Attribute::Extractable, extractable && !is_never_extractable)
            .set(Attribute::Modifiable, self.flag_or(CKA_MODIFIABLE, true)?)
            .set(Attribute::Destroyable, self.flag_or(CKA_DESTROYABLE, true)?)
            .set(Attribute::WrapWithTrusted, self.flag_or(CKA_WRAP_WITH_TRUSTED, false)?)
            .set(Attribute::Pkcs1Decrypt, decrypts && self.lists_allowed_mechanism(CKM_RSA_PKCS)))
    }

    fn lists_allowed_mechanism(&self, mechanism: CK_MECHANISM_TYPE) -> bool {
        let allowed = self.template.bytes(CKA_ALLOWED_MECHANISMS).unwrap_or_default();
        let (allowed, _) = allowed.as_chunks();
        allowed.iter().any(|allowed| CK_MECHANISM_TYPE::from_ne_bytes(*allowed) == mechanism)
    }

    /// Refuses a key that works with more mechanisms than the template allows. Engines restrict a
    /// key's usages, not its mechanisms.
    fn check_mechanisms(&self, created: &KeyInfo) -> Result<()> {
        if self.template.bytes(CKA_ALLOWED_MECHANISMS).is_none_or(<[u8]>::is_empty) {
            return Ok(());
        }
        match allowed_mechanisms(created)
            .into_iter()
            .find(|kind| !self.lists_allowed_mechanism(*kind))
        {
            None => Ok(()),
            Some(kind) => {
                let reason = format!("the key would work with the mechanism {kind:#x}, too");
                Err(Fault::new(CKR_TEMPLATE_INCONSISTENT, reason))
            }
        }
    }

    /// Parses a wrap or unwrap template.
    fn nested_template(&self, kind: CK_ATTRIBUTE_TYPE) -> Result<Option<AttributeTemplate>> {
        let nested = Template::from_bytes(self.value(kind))?;
        let mut template = AttributeTemplate::default();
        for attribute in nested.attributes() {
            let row = TEMPLATE_ATTRIBUTES.iter().find(|(kind, _)| *kind == attribute.kind);
            let (Some((_, name)), Some(on)) = (row, nested.flag(attribute.kind)?) else {
                let reason = format!("a wrap or unwrap template can't have {:#x}", attribute.kind);
                return Err(Fault::new(CKR_ATTRIBUTE_VALUE_INVALID, reason));
            };
            let constraints = if on { &mut template.on } else { &mut template.off };
            *constraints = constraints.set(*name, true);
        }
        Ok((!nested.attributes().is_empty()).then_some(template))
    }
}

impl Module {
    /// Creates a key on the engines, with the request that `send` sends.
    pub(super) fn create_key(
        &self,
        new: &NewKey<'_>,
        class: CK_OBJECT_CLASS,
        send: impl Fn(CK_SLOT_ID, IdempotencyKey, KeyTemplate) -> Result<KeyInfo>,
    ) -> Result<NewKeyHandles> {
        new.check(class)?;
        let is_token_object = new.is_permanent()?;
        let (slot, strict) = self.with(|library| {
            library.check_may_write(new.session, is_token_object)?;
            Ok((
                library.session(new.session)?.slot,
                library.config.templates == TemplatePolicy::Strict,
            ))
        })?;
        if !is_token_object {
            // Make the engines delete this session key when the process disconnects.
            self.tie_session(slot)?;
        }
        let names = given_names(new.value(CKA_ID), new.value(CKA_LABEL))?;
        let requested_label = readable_name(&names);
        let requested = RequestedUsages::from_templates(&new.templates())?;
        let mut usages =
            requested.candidates(new.key_type, new.is_unwrapped_or_derived, strict)?.into_iter();
        let mut usage = usages.next().unwrap_or_default();
        let mut label = engine_label(requested_label, false)?;
        let info = loop {
            let template = KeyTemplate {
                label: label.clone(),
                attributes: new.attributes(usage, strict)?,
                quorum_management: 0,
                quorum_usage: 0,
                wrap_template: new.nested_template(CKA_WRAP_TEMPLATE)?,
                unwrap_template: new.nested_template(CKA_UNWRAP_TEMPLATE)?,
                share_with: Vec::new(),
            };
            match send(slot, IdempotencyKey(random()?), template) {
                Ok(info) => break info,
                Err(fault) => match fault.refusal {
                    Some(RefusalCode::InvalidAttributes) => usage = usages.next().ok_or(fault)?,
                    // The label is taken, or the key itself already exists.
                    Some(RefusalCode::AlreadyExists) if label.as_str() == requested_label => {
                        label = engine_label(requested_label, true)?;
                    }
                    _ => return Err(fault),
                },
            }
        };
        let missing = requested.enabled.without(info.attributes);
        if !missing.is_empty() {
            // Omit the label, so that the log can suppress repeats.
            let text = format!(
                "an application requested a key with several purposes: it got {}, not {missing}",
                info.attributes.and(Attributes::USAGES)
            );
            self.log_message(Level::Info, text);
        }
        let mechanism_check = if strict { new.check_mechanisms(&info) } else { Ok(()) };
        mechanism_check
            .and_then(|()| self.name_key(slot, &info, &names))
            .and_then(|key| self.add_key(new.session, slot, key))
            .inspect_err(|_| {
                // The caller gets no handle, so the key would be orphaned.
                let _ = self.call(slot, &DeleteKey { key: info.id });
            })
    }

    /// Stores the id and label of a new key, and fetches its public key.
    pub(super) fn name_key(
        &self,
        slot: CK_SLOT_ID,
        info: &KeyInfo,
        names: &GivenNames,
    ) -> Result<Key> {
        let mut names = names.clone();
        names.label = names.label.filter(|label| label.as_str() != info.label.as_str());
        // The id and label of a session key are kept only in this process.
        if info.attributes.has(Attribute::Token) && names != GivenNames::default() {
            self.call(slot, &SetGivenNames { key: info.id, names: names.clone() })?;
        }
        let spki = match info.algorithm.class() {
            KeyClass::KeyPair => {
                self.call(slot, &PublicKey { key: KeySelector::Id(info.id) })?.spki
            }
            KeyClass::SecretKey => Vec::new(),
        };
        Ok(Key::from(keycore_wire::NamedKey { info: info.clone(), names, spki }))
    }

    /// Adds a new key to the cache, and returns its handles.
    pub(super) fn add_key(
        &self,
        session: CK_SESSION_HANDLE,
        slot: CK_SLOT_ID,
        key: Key,
    ) -> Result<NewKeyHandles> {
        self.with(|library| {
            let cache = &mut library.slot(slot)?.cache;
            let id = key.info.id;
            let class = key.info.algorithm.class();
            if !key.info.attributes.has(Attribute::Token) {
                cache.add_session_key(id, session);
            }
            cache.keys.set(Arc::new(key));
            let mut handle = |part| library.handles.get_or_insert(slot, UniqueId::Key(id, part));
            Ok(match class {
                KeyClass::SecretKey => NewKeyHandles { key: handle(KeyPart::Secret), public: None },
                KeyClass::KeyPair => {
                    let public = Some(handle(KeyPart::Public));
                    NewKeyHandles { key: handle(KeyPart::Private), public }
                }
            })
        })
    }
}

/// Returns the application's label, or else its id if that is printable text, as keytool's is.
pub(super) fn readable_name(names: &GivenNames) -> &str {
    let label = names.label.as_ref().map_or("", |label| label.as_str());
    let id = names.id.as_ref().and_then(|id| core::str::from_utf8(id.as_bytes()).ok());
    match id {
        Some(id) if label.is_empty() && id.chars().all(|c| c.is_ascii_graphic() || c == ' ') => id,
        _ => label,
    }
}

/// Parses `CKA_ID` and `CKA_LABEL`. An empty id selects the engine's key id. A label may be empty.
pub(super) fn given_names(id: &[u8], label: &[u8]) -> Result<GivenNames> {
    let invalid = |reason: String| Fault::new(CKR_ATTRIBUTE_VALUE_INVALID, reason);
    let label = core::str::from_utf8(label).map_err(|error| invalid(error.to_string()))?;
    let id = (!id.is_empty()).then(|| id.to_vec().try_into()).transpose();
    let label = label.to_owned().try_into();
    Ok(GivenNames {
        id: id.map_err(|error: GivenNameTooLong| invalid(error.to_string()))?,
        label: Some(label.map_err(|error: GivenNameTooLong| invalid(error.to_string()))?),
    })
}

/// Converts the label that the application has requested to an engine label. If it is taken or is
/// not valid, it is sanitized and gets a random suffix.
pub(super) fn engine_label(requested_label: &str, is_taken: bool) -> Result<KeyLabel> {
    if !is_taken && let Ok(same) = requested_label.parse() {
        return Ok(same);
    }
    let readable = requested_label.chars().map(|c| if c.is_ascii_graphic() { c } else { '-' });
    let readable: String = readable.take(KeyLabel::MAX - 9).collect();
    let readable = if readable.is_empty() { "pkcs11" } else { &readable };
    let suffix = u32::from_ne_bytes(random()?);
    let label = format!("{readable}-{suffix:08x}").parse();
    label.map_err(|_| Fault::new(CKR_ATTRIBUTE_VALUE_INVALID, "the label is invalid"))
}

/// Returns random bytes from the local generator.
pub(crate) fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    rand::fill(&mut bytes)
        .map_err(|_| Fault::new(CKR_DEVICE_ERROR, "the random number generator has failed"))?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn application_labels_become_valid_engine_labels() {
        assert_eq!(
            engine_label("web/www.example.org", false).unwrap().as_str(),
            "web/www.example.org"
        );
        for (requested_label, prefix) in [
            ("", "pkcs11-"),
            ("two words", "two-words-"),
            ("Schlüssel", "Schl-ssel-"),
            (&"a".repeat(100), "aaaa"),
        ] {
            let label = engine_label(requested_label, false).unwrap();
            assert!(label.as_str().starts_with(prefix), "{label}");
            assert_ne!(label, engine_label(requested_label, false).unwrap());
        }
        let suffixed = engine_label("web", true).unwrap();
        assert!(
            suffixed.as_str().starts_with("web-") && suffixed.as_str().len() == 12,
            "{suffixed}"
        );
    }

    #[test]
    fn names_are_parsed_and_the_printable_one_is_chosen() {
        for (id, label, expected, readable) in [
            (&[][..], "", "its own id, label \"\"", ""),
            (&[1], "é", "id 01, label \"é\"", "é"),
            (b"tomcat", "", "id 746f6d636174, label \"\"", "tomcat"),
            (&[1], "", "id 01, label \"\"", ""),
        ] {
            let names = given_names(id, label.as_bytes()).unwrap();
            assert_eq!((&*names.to_string(), readable_name(&names)), (expected, readable));
        }
        for (id, label) in [(&[0; 256][..], &[][..]), (&[], &[0xff])] {
            assert_eq!(given_names(id, label).unwrap_err().code, CKR_ATTRIBUTE_VALUE_INVALID);
        }
    }

    #[test]
    fn a_conflicting_template_is_narrowed_or_refused_if_strict() {
        let template = Template::default()
            .with_flag(CKA_TOKEN, true)
            .with_flag(CKA_SENSITIVE, false)
            .with_flag(CKA_EXTRACTABLE, true);
        let new = NewKey {
            session: 1,
            key_type: cryptoki_sys::CKK_AES,
            template: &template,
            public: None,
            is_unwrapped_or_derived: false,
        };
        let attributes_for =
            |usage, strict| new.attributes(usage, strict).map(|all| all.to_string());
        let extractable_key = "encrypt,decrypt,extractable,token,modifiable,destroyable";
        assert_eq!(attributes_for(Attributes::ENCRYPT, true).unwrap(), extractable_key);
        let wrapping_key = "wrap,unwrap,sensitive,token,modifiable,destroyable";
        assert_eq!(attributes_for(Attributes::WRAP, false).unwrap(), wrapping_key);
        assert_eq!(
            attributes_for(Attributes::WRAP, true).unwrap_err().code,
            CKR_TEMPLATE_INCONSISTENT
        );
    }

    #[test]
    fn attributes_that_only_the_engine_sets_are_refused() {
        for (kind, value, code) in [
            (CKA_LOCAL, 1, CKR_ATTRIBUTE_READ_ONLY),
            (CKA_TRUSTED, 1, CKR_ATTRIBUTE_READ_ONLY),
            (CKA_ALWAYS_AUTHENTICATE, 1, CKR_ATTRIBUTE_VALUE_INVALID),
            (CKA_DERIVE_TEMPLATE, 1, CKR_ATTRIBUTE_VALUE_INVALID),
            (0x8000_0001, 1, CKR_ATTRIBUTE_TYPE_INVALID),
            (CKA_CLASS, 9, CKR_TEMPLATE_INCONSISTENT),
            (CKA_TRUSTED, 0, 0),
            (0xd5a0_db00, 1, 0),
        ] {
            let template = match kind {
                CKA_CLASS => Template::default().with_number(kind, value),
                _ => Template::default().with_flag(kind, value == 1),
            };
            let new = NewKey {
                session: 1,
                key_type: cryptoki_sys::CKK_AES,
                template: &template,
                public: None,
                is_unwrapped_or_derived: false,
            };
            let actual_code =
                new.check(cryptoki_sys::CKO_SECRET_KEY).map_or_else(|fault| fault.code, |()| 0);
            assert_eq!(actual_code, code, "{kind:#x}");
        }
    }
}
