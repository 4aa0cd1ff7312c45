//! Properties of a new key: what the template says, as far as the engine has it.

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

use crate::config::Templates;
use crate::fault::{Fault, Result};
use crate::level::Level;
use crate::mechanism::table::allowed_mechanisms;
use crate::module::Module;
use crate::objects::Key;
use crate::objects::attributes::{IN_TEMPLATES, is_of_keys};
use crate::objects::unique_id::{Half, UniqueId};
use crate::objects::usages::Asked;
use crate::template::Template;

/// Keys with one of these usages are sensitive and never extractable.
const NEVER_EXTRACTABLE: Attributes = Attributes::WRAP.with(Attributes::DERIVE);

/// Attributes that NSS notes in its own database, and gives to every token. They begin with "NSCP",
/// or are the older `CKA_NETSCAPE_DB`.
const OF_NSS: [core::ops::RangeInclusive<CK_ATTRIBUTE_TYPE>; 2] =
    [0xce53_4350..=0xce53_ffff, 0xd5a0_db00..=0xd5a0_db00];

/// What a caller wants of a new key.
pub(super) struct NewKey<'a> {
    pub(super) session: CK_SESSION_HANDLE,
    pub(super) key_type: CK_KEY_TYPE,
    /// The template of the private or the secret key.
    pub(super) template: &'a Template,
    /// That of the public key, if a pair is generated.
    pub(super) public: Option<&'a Template>,
    /// Whether it is unwrapped or derived.
    pub(super) is_second_hand: bool,
}

/// The handles of a new key: that of the private or the secret key, and that of the public key.
pub(super) struct Made {
    pub(super) key: CK_OBJECT_HANDLE,
    pub(super) public: Option<CK_OBJECT_HANDLE>,
}

impl NewKey<'_> {
    fn templates(&self) -> Vec<&Template> {
        core::iter::once(self.template).chain(self.public).collect()
    }

    /// Returns the value of an attribute from the first template that has it.
    fn given(&self, kind: CK_ATTRIBUTE_TYPE) -> &[u8] {
        self.templates().into_iter().find_map(|template| template.bytes(kind)).unwrap_or_default()
    }

    fn is_on(&self, kind: CK_ATTRIBUTE_TYPE, default: bool) -> Result<bool> {
        Ok(self.template.flag(kind)?.unwrap_or(default))
    }

    /// Whether it outlives the session. That is not PKCS#11's default.
    fn is_permanent(&self) -> Result<bool> {
        self.is_on(CKA_TOKEN, false)
    }

    /// Refuses attributes that no key has, or that only the engine sets.
    fn check(&self, class: CK_OBJECT_CLASS) -> Result<()> {
        for attribute in self.templates().iter().flat_map(|template| template.attributes()) {
            let kind = attribute.kind;
            let refused =
                |code, why| Err(Fault::new(code, format!("the attribute {kind:#x} {why}")));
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
                // Keys that are derived would not keep to it.
                CKA_DERIVE_TEMPLATE if !attribute.value.is_empty() => {
                    return refused(CKR_ATTRIBUTE_VALUE_INVALID, "is not supported");
                }
                CKA_ALWAYS_AUTHENTICATE if *attribute.value == [1] => {
                    return refused(CKR_ATTRIBUTE_VALUE_INVALID, "is not supported");
                }
                _ if is_of_keys(kind) || OF_NSS.iter().any(|range| range.contains(&kind)) => {}
                _ => return refused(CKR_ATTRIBUTE_TYPE_INVALID, "is not a key attribute"),
            }
        }
        let is_another = |kind, expected| {
            Ok::<_, Fault>(self.template.number(kind)?.is_some_and(|number| number != expected))
        };
        if is_another(CKA_CLASS, class)? || is_another(CKA_KEY_TYPE, self.key_type)? {
            let reason = "the template specifies a different class or key type";
            return Err(Fault::new(CKR_TEMPLATE_INCONSISTENT, reason));
        }
        Ok(())
    }

    /// Returns the attributes for a key with this usage.
    ///
    /// # Errors
    ///
    /// `CKR_TEMPLATE_INCONSISTENT` if `strict`, and the key can't be as the template says.
    fn attributes(&self, usage: Attributes, strict: bool) -> Result<Attributes> {
        let must_stay = usage.has_any(NEVER_EXTRACTABLE);
        let (sensitive, extractable) =
            (self.is_on(CKA_SENSITIVE, true)?, self.is_on(CKA_EXTRACTABLE, false)?);
        if strict && must_stay && (!sensitive || extractable) {
            let reason = format!("a key for {usage} is sensitive and not extractable");
            return Err(Fault::new(CKR_TEMPLATE_INCONSISTENT, reason));
        }
        let decrypts = usage.has_any(Attributes::of(&[Attribute::Decrypt, Attribute::Unwrap]));
        Ok(usage
            .set(Attribute::Token, self.is_permanent()?)
            // Many programs say that a key isn't sensitive without meaning anything by it. It only
            // makes a difference for keys that can be wrapped.
            .set(Attribute::Sensitive, sensitive || must_stay || !extractable)
            .set(Attribute::Extractable, extractable && !must_stay)
            .set(Attribute::Modifiable, self.is_on(CKA_MODIFIABLE, true)?)
            .set(Attribute::Destroyable, self.is_on(CKA_DESTROYABLE, true)?)
            .set(Attribute::WrapWithTrusted, self.is_on(CKA_WRAP_WITH_TRUSTED, false)?)
            .set(Attribute::Pkcs1Decrypt, decrypts && self.names_mechanism(CKM_RSA_PKCS)))
    }

    fn names_mechanism(&self, mechanism: CK_MECHANISM_TYPE) -> bool {
        let allowed = self.template.bytes(CKA_ALLOWED_MECHANISMS).unwrap_or_default();
        let (allowed, _) = allowed.as_chunks();
        allowed.iter().any(|allowed| CK_MECHANISM_TYPE::from_ne_bytes(*allowed) == mechanism)
    }

    /// Refuses a key that works with more mechanisms than the template allows. An engine limits the
    /// usages of a key, and not its mechanisms.
    fn check_mechanisms(&self, made: &KeyInfo) -> Result<()> {
        if self.template.bytes(CKA_ALLOWED_MECHANISMS).is_none_or(<[u8]>::is_empty) {
            return Ok(());
        }
        match allowed_mechanisms(made).into_iter().find(|kind| !self.names_mechanism(*kind)) {
            None => Ok(()),
            Some(kind) => {
                let reason = format!("the key would work with the mechanism {kind:#x}, too");
                Err(Fault::new(CKR_TEMPLATE_INCONSISTENT, reason))
            }
        }
    }

    /// Returns what a wrapping key demands of others.
    fn nested(&self, kind: CK_ATTRIBUTE_TYPE) -> Result<Option<AttributeTemplate>> {
        let given = Template::from_bytes(self.given(kind))?;
        let mut template = AttributeTemplate::default();
        for attribute in given.attributes() {
            let known = IN_TEMPLATES.iter().find(|(kind, _)| *kind == attribute.kind);
            let (Some((_, name)), Some(on)) = (known, given.flag(attribute.kind)?) else {
                let reason = format!("a template for other keys can't have {:#x}", attribute.kind);
                return Err(Fault::new(CKR_ATTRIBUTE_VALUE_INVALID, reason));
            };
            let side = if on { &mut template.on } else { &mut template.off };
            *side = side.set(*name, true);
        }
        Ok((!given.attributes().is_empty()).then_some(template))
    }
}

impl Module {
    /// Has an engine make a key. `send` sends the request.
    pub(super) fn make_key(
        &self,
        new: &NewKey<'_>,
        class: CK_OBJECT_CLASS,
        send: impl Fn(CK_SLOT_ID, IdempotencyKey, KeyTemplate) -> Result<KeyInfo>,
    ) -> Result<Made> {
        new.check(class)?;
        let token = new.is_permanent()?;
        let (slot, strict) = self.with(|library| {
            library.check_may_write(new.session, token)?;
            Ok((library.session(new.session)?.slot, library.config.templates == Templates::Strict))
        })?;
        if !token {
            self.tie_session(slot)?;
        }
        let names = given_names(new.given(CKA_ID), new.given(CKA_LABEL))?;
        let wanted = readable_name(&names);
        let asked = Asked::of(&new.templates())?;
        let mut usages = asked.candidates(new.key_type, new.is_second_hand, strict)?.into_iter();
        let mut usage = usages.next().unwrap_or_default();
        let mut label = own_label(wanted, false)?;
        let info = loop {
            let template = KeyTemplate {
                label: label.clone(),
                attributes: new.attributes(usage, strict)?,
                quorum_management: 0,
                quorum_usage: 0,
                wrap_template: new.nested(CKA_WRAP_TEMPLATE)?,
                unwrap_template: new.nested(CKA_UNWRAP_TEMPLATE)?,
                share_with: Vec::new(),
            };
            match send(slot, IdempotencyKey(random()?), template) {
                Ok(info) => break info,
                Err(fault) => match fault.refusal {
                    Some(RefusalCode::InvalidAttributes) => usage = usages.next().ok_or(fault)?,
                    // The label is taken; or the key itself is there already.
                    Some(RefusalCode::AlreadyExists) if label.as_str() == wanted => {
                        label = own_label(wanted, true)?;
                    }
                    _ => return Err(fault),
                },
            }
        };
        let lacks = asked.on.without(info.attributes);
        if !lacks.is_empty() {
            // A label would make each text new to the log, which repeats none.
            let text = format!(
                "an application requested a key with several purposes: it got {}, not {lacks}",
                info.attributes.and(Attributes::USAGES)
            );
            self.note(Level::Info, text);
        }
        let fits = if strict { new.check_mechanisms(&info) } else { Ok(()) };
        fits.and_then(|()| self.name_key(slot, &info, &names))
            .and_then(|key| self.add_key(new.session, slot, key))
            .inspect_err(|_| {
                // Nobody would know of the key.
                let _ = self.call(slot, &DeleteKey { key: info.id });
            })
    }

    /// Gives a new key its names, and finds out what else programs ask for.
    pub(super) fn name_key(
        &self,
        slot: CK_SLOT_ID,
        info: &KeyInfo,
        names: &GivenNames,
    ) -> Result<Key> {
        let mut names = names.clone();
        names.label = names.label.filter(|label| label.as_str() != info.label.as_str());
        // The names of a session's key are only known to this process, like the key.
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

    /// Adds a new key to those that are known.
    pub(super) fn add_key(
        &self,
        session: CK_SESSION_HANDLE,
        slot: CK_SLOT_ID,
        key: Key,
    ) -> Result<Made> {
        self.with(|library| {
            let known = &mut library.slot(slot)?.known;
            let (id, class) = (key.info.id, key.info.algorithm.class());
            if !key.info.attributes.has(Attribute::Token) {
                known.end_with(id, session);
            }
            known.keys.set(Arc::new(key));
            let mut handle = |half| library.handles.of(slot, UniqueId::Key(id, half));
            Ok(match class {
                KeyClass::SecretKey => Made { key: handle(Half::Secret), public: None },
                KeyClass::KeyPair => {
                    let public = Some(handle(Half::Public));
                    Made { key: handle(Half::Private), public }
                }
            })
        })
    }
}

/// Returns the label that a program gives, or else its id if that is text, as keytool's is.
pub(super) fn readable_name(names: &GivenNames) -> &str {
    let label = names.label.as_ref().map_or("", |label| label.as_str());
    let id = names.id.as_ref().and_then(|id| core::str::from_utf8(id.as_bytes()).ok());
    match id {
        Some(id) if label.is_empty() && id.chars().all(|c| c.is_ascii_graphic() || c == ' ') => id,
        _ => label,
    }
}

/// Reads `CKA_ID` and `CKA_LABEL`. An empty id is the same as none: the key has the engine's. A label
/// may be empty.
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

/// Returns the engine's own label for a key that a program calls `wanted`. It is the same if it can
/// be one and is not `taken`; otherwise it gets a suffix by chance.
pub(super) fn own_label(wanted: &str, taken: bool) -> Result<KeyLabel> {
    if !taken && let Ok(same) = wanted.parse() {
        return Ok(same);
    }
    let readable = wanted.chars().map(|c| if c.is_ascii_graphic() { c } else { '-' });
    let readable: String = readable.take(KeyLabel::MAX - 9).collect();
    let readable = if readable.is_empty() { "pkcs11" } else { &readable };
    let suffix = u32::from_ne_bytes(random()?);
    let label = format!("{readable}-{suffix:08x}").parse();
    label.map_err(|_| Fault::new(CKR_ATTRIBUTE_VALUE_INVALID, "the label is invalid"))
}

/// Returns random bytes of this process.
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
    fn labels_of_programs_become_labels_of_the_engine() {
        assert_eq!(
            own_label("web/www.example.org", false).unwrap().as_str(),
            "web/www.example.org"
        );
        for (wanted, begins) in [
            ("", "pkcs11-"),
            ("two words", "two-words-"),
            ("Schlüssel", "Schl-ssel-"),
            (&"a".repeat(100), "aaaa"),
        ] {
            let label = own_label(wanted, false).unwrap();
            assert!(label.as_str().starts_with(begins), "{label}");
            assert_ne!(label, own_label(wanted, false).unwrap());
        }
        let taken = own_label("web", true).unwrap();
        assert!(taken.as_str().starts_with("web-") && taken.as_str().len() == 12, "{taken}");
    }

    #[test]
    fn names_are_read_and_the_readable_one_is_found() {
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
    fn a_template_narrows_and_strict_ones_are_refused() {
        let template = Template::default()
            .with_flag(CKA_TOKEN, true)
            .with_flag(CKA_SENSITIVE, false)
            .with_flag(CKA_EXTRACTABLE, true);
        let new = NewKey {
            session: 1,
            key_type: cryptoki_sys::CKK_AES,
            template: &template,
            public: None,
            is_second_hand: false,
        };
        let of = |usage, strict| new.attributes(usage, strict).map(|all| all.to_string());
        let free = "encrypt,decrypt,extractable,token,modifiable,destroyable";
        assert_eq!(of(Attributes::ENCRYPT, true).unwrap(), free);
        let bound = "wrap,unwrap,sensitive,token,modifiable,destroyable";
        assert_eq!(of(Attributes::WRAP, false).unwrap(), bound);
        assert_eq!(of(Attributes::WRAP, true).unwrap_err().code, CKR_TEMPLATE_INCONSISTENT);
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
                is_second_hand: false,
            };
            let code_of =
                new.check(cryptoki_sys::CKO_SECRET_KEY).map_or_else(|fault| fault.code, |()| 0);
            assert_eq!(code_of, code, "{kind:#x}");
        }
    }
}
