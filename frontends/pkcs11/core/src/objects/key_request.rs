//! Converts the templates of a new key to the engine's attributes, metadata and restrictions.

use cryptoki_sys::{
    CK_ATTRIBUTE_TYPE, CK_KEY_TYPE, CK_OBJECT_CLASS, CKA_ALLOWED_MECHANISMS, CKA_CHECK_VALUE,
    CKA_COPYABLE, CKA_DESTROYABLE, CKA_EC_POINT, CKA_ENCRYPT, CKA_EXTRACTABLE, CKA_ID,
    CKA_KEY_TYPE, CKA_LABEL, CKA_MODIFIABLE, CKA_MODULUS, CKA_PUBLIC_EXPONENT, CKA_PUBLIC_KEY_INFO,
    CKA_SENSITIVE, CKA_TOKEN, CKA_UNWRAP_TEMPLATE, CKA_VALUE, CKA_VALUE_LEN, CKA_WRAP,
    CKA_WRAP_TEMPLATE, CKA_WRAP_WITH_TRUSTED, CKK_AES, CKK_EC, CKK_GENERIC_SECRET, CKK_ML_KEM,
    CKK_RSA, CKM_RSA_PKCS, CKM_SHA1_RSA_PKCS, CKM_SHA1_RSA_PKCS_PSS, CKO_PRIVATE_KEY,
    CKO_PUBLIC_KEY, CKO_SECRET_KEY, CKR_TEMPLATE_INCOMPLETE, CKR_TEMPLATE_INCONSISTENT,
};
use keycore_wire::{
    Attribute, Attributes, ExpectedKey, KeyAlgorithm, KeyLabel, KeyMetadata, KeyOptions,
    KeyTemplate, UsageOption,
};

use crate::config::key_policy::{IN_SLOT, KeyKind, KeyOption, KeyPolicy, KeyPurpose};
use crate::fault::{Fault, Result};
use crate::mechanism::allowed::AllowedMechanisms;
use crate::objects::attributes::{OPTION_ATTRIBUTES, TEMPLATE_ATTRIBUTES, is_copyable};
use crate::objects::metadata::{self, code_of};
use crate::objects::private_key::is_generic;
use crate::objects::rules::{self, Call};
use crate::objects::unique_id::KeyPart;
use crate::objects::usages::RequestedUsages;
use crate::objects::wrap_template::WrapTemplate;
use crate::objects::{algorithm, public_key};
use crate::template::Template;

/// Keys with one of these usages are sensitive and never extractable.
const NEVER_EXTRACTABLE: Attributes = Attributes::WRAP.with(Attributes::DERIVE);

/// The checked templates of a new key.
pub(crate) struct KeyRequest {
    call: Call,
    class: CK_OBJECT_CLASS,
    key_type: CK_KEY_TYPE,
    /// The template of the private or the secret key.
    template: Template,
    /// The template of the public key, if a pair is generated.
    public: Option<Template>,
    /// The attributes that the engine turns on because of the key's origin.
    forced: Attributes,
}

impl KeyRequest {
    /// Checks the template of a private or a secret key.
    pub(crate) fn new(
        call: Call,
        class: CK_OBJECT_CLASS,
        key_type: CK_KEY_TYPE,
        template: &Template,
    ) -> Result<Self> {
        algorithm::representative(key_type)?;
        let template = check(call, class, key_type, template)?;
        let forced = Attributes::of(&[Attribute::Private])
            .set(Attribute::Sensitive, matches!(call, Call::Unwrap | Call::Derive));
        Ok(Self { call, class, key_type, template, public: None, forced })
    }

    /// Checks the templates of a key pair to generate.
    pub(crate) fn for_pair(
        key_type: CK_KEY_TYPE,
        public: &Template,
        private: &Template,
    ) -> Result<Self> {
        let public = check(Call::Generate, CKO_PUBLIC_KEY, key_type, public)?;
        let request = Self::new(Call::Generate, CKO_PRIVATE_KEY, key_type, private)?;
        Ok(Self { public: Some(public), ..request })
    }

    /// Records that the key's origin forces an attribute on, or does not.
    pub(crate) fn with_forced(self, attribute: Attribute, is_forced: bool) -> Self {
        Self { forced: self.forced.set(attribute, is_forced), ..self }
    }

    /// Whether the key outlives its session. In PKCS#11, the default is false.
    pub(crate) fn is_permanent(&self) -> bool {
        self.flag_or(CKA_TOKEN, false)
    }

    /// Whether the public key outlives its session. By default it is stored with the private key.
    pub(crate) fn is_public_permanent(&self) -> bool {
        self.public_flag(CKA_TOKEN).unwrap_or(self.is_permanent())
    }

    /// Whether the public key is an object outside the key's record. That is the case unless both
    /// halves are token objects.
    pub(crate) fn has_separate_public_key(&self) -> bool {
        self.public.is_some() && !(self.is_permanent() && self.is_public_permanent())
    }

    /// Returns the usage sets to offer to the engine, best first.
    pub(crate) fn usages(&self, policy: &KeyPolicy, strict: bool) -> Result<Vec<Attributes>> {
        self.usages_preferring(policy.prefer.get(self.key_type), strict)
    }

    fn usages_preferring(
        &self,
        preferred: Option<KeyPurpose>,
        strict: bool,
    ) -> Result<Vec<Attributes>> {
        // Keys on secp256k1 only sign.
        let curve =
            algorithm::from_template(CKK_EC, self.public.as_ref().unwrap_or(&self.template));
        let preferred = preferred.filter(|_| curve != Ok(KeyAlgorithm::Secp256k1));
        let mut requested = self.requested_usages()?;
        let is_readable = self.call == Call::Derive && !self.forced.has(Attribute::Sensitive);
        if is_readable && !strict {
            requested.enabled = requested.enabled.without(NEVER_EXTRACTABLE);
        }
        let with_mechanism = self.allowed().usages(algorithm::representative(self.key_type)?);
        let is_unwrapped_or_derived = matches!(self.call, Call::Unwrap | Call::Derive);
        match requested.candidates(
            self.key_type,
            preferred,
            is_unwrapped_or_derived,
            with_mechanism,
            strict,
        ) {
            // Reading is a use too.
            Err(_) if is_readable && requested.enabled.is_empty() => Ok(vec![Attributes::NONE]),
            other => other,
        }
    }

    /// Returns the engine's template for a key with this usage.
    ///
    /// # Errors
    ///
    /// `CKR_TEMPLATE_INCONSISTENT` if `strict` is set and the key would differ from its template.
    pub(crate) fn engine_template(
        &self,
        label: KeyLabel,
        usage: Attributes,
        policy: &KeyPolicy,
        strict: bool,
    ) -> Result<KeyTemplate> {
        let attributes = self.attributes(usage, policy);
        if strict && let Some(differences) = self.differences(attributes.with(self.forced)) {
            let reason = format!("templates = \"strict\" refuses a key with {differences}");
            return Err(Fault::new(CKR_TEMPLATE_INCONSISTENT, reason));
        }
        let (wrap, unwrap) = self.wrap_templates()?;
        Ok(KeyTemplate {
            attributes,
            wrap_template: wrap.flags,
            unwrap_template: unwrap.flags,
            ..KeyTemplate::new(label, usage)
        })
    }

    /// Returns the metadata, restrictions and expected properties of the key.
    pub(crate) fn options(&self) -> Result<KeyOptions> {
        let mut options = KeyOptions { private: self.private_metadata()?, ..KeyOptions::default() };
        if self.has_separate_public_key() {
            options.public.set(code_of(CKA_TOKEN), &[0]);
        } else {
            options.public = self.public_metadata()?;
        }
        let (wrap, unwrap) = self.wrap_templates()?;
        options.restrictions.mechanisms =
            self.allowed().engine_names(algorithm::representative(self.key_type)?);
        options.restrictions.wraps = wrap.types;
        options.restrictions.unwraps = unwrap.types;
        options.expected = self.expected()?;
        Ok(options)
    }

    /// Returns the options for a key with this usage.
    pub(crate) fn usage_options(&self, usage: Attributes, policy: &KeyPolicy) -> Vec<UsageOption> {
        let allowed = self.allowed();
        let lists_sha1 =
            allowed.contains(CKM_SHA1_RSA_PKCS) || allowed.contains(CKM_SHA1_RSA_PKCS_PSS);
        let slot_adds = |option, needed| policy.options.contains(&option) && usage.has(needed);
        let default = |option| match (option, self.key_type) {
            (UsageOption::Sha1Sign, CKK_RSA) => {
                lists_sha1 || slot_adds(KeyOption::Sha1Sign, Attribute::Sign)
            }
            (UsageOption::ReadableSecrets, CKK_EC) => {
                slot_adds(KeyOption::ReadableSecrets, Attribute::Derive)
            }
            // Most unwrapping keys can't give this option.
            (UsageOption::ReadableSecrets, CKK_ML_KEM) if self.call != Call::Unwrap => {
                slot_adds(KeyOption::ReadableSecrets, Attribute::Decrypt)
            }
            _ => false,
        };
        let options = OPTION_ATTRIBUTES.into_iter();
        let options = options.filter(|(kind, option)| self.flag_or(*kind, default(*option)));
        options.map(|(_, option)| option).collect()
    }

    /// Returns the names and attributes of the public key.
    pub(crate) fn public_metadata(&self) -> Result<KeyMetadata> {
        let Some(template) = &self.public else { return Ok(KeyMetadata::default()) };
        let mut public =
            metadata::from_template(KeyPart::Public, &without_empty_id(template.clone()))?;
        for kind in [CKA_MODIFIABLE, CKA_DESTROYABLE] {
            public.set(code_of(kind), &[self.public_flag(kind).unwrap_or(true).into()]);
        }
        if self.public_flag(CKA_TOKEN) == Some(true)
            || self.public_flag(CKA_DESTROYABLE) == Some(false)
        {
            public.set(code_of(CKA_TOKEN), &[1]);
        }
        Ok(public)
    }

    /// Returns warnings about a key that was created with these attributes.
    pub(crate) fn warnings(&self, attributes: Attributes, policy: &KeyPolicy) -> Vec<String> {
        let usage = attributes.and(Attributes::USAGES);
        let requested = self.requested_usages().unwrap_or_default().enabled;
        let preferred = policy.prefer.get(self.key_type);
        let mut warnings = Vec::new();
        if let Some(differences) = self.differences(attributes) {
            let mut text = format!("a new key differs from its template: it has {differences}");
            if preferred.is_some_and(|purpose| usage.has_any(purpose.usages())) {
                text += &format!(". It can {usage}, as the slot prefers");
            } else if !usage.has_all(requested) {
                text += &format!(". It can {usage}. {}", self.advice_on_purpose(usage));
            }
            warnings.push(text);
        }
        if self.key_type == CKK_RSA && requested.is_empty() && preferred.is_none() {
            warnings.push(format!(
                "the template of a new RSA key has no usage, so it can {usage}. {}",
                self.advice_on_purpose(usage)
            ));
        }
        let is_oaep_only = usage.has(Attribute::Decrypt) && !usage.has(Attribute::Pkcs1Decrypt);
        if self.key_type == CKK_RSA
            && is_oaep_only
            && self.template.bytes(CKA_ALLOWED_MECHANISMS).is_none()
        {
            warnings.push(format!(
                "a new RSA key decrypts only with OAEP. If new keys must decrypt with \
                 CKM_RSA_PKCS, list it in CKA_ALLOWED_MECHANISMS, {}",
                KeyOption::Pkcs1Decrypt.advice()
            ));
        }
        warnings
    }

    /// Explains how to get a key with another `usage`. Names only the settings that would have that
    /// effect on this request.
    fn advice_on_purpose(&self, usage: Attributes) -> String {
        let offered = |preferred| self.usages_preferring(preferred, false).unwrap_or_default();
        let mut settings = Vec::new();
        if let Some(kind) = KeyKind::new(self.key_type) {
            for &purpose in kind.purposes() {
                let is_gained = |offer: &Attributes| offer.has_any(purpose.usages());
                if !is_gained(&usage) && offered(Some(purpose)).last().is_some_and(is_gained) {
                    settings.push(format!("prefer.{kind} = \"{purpose}\""));
                }
            }
        }
        let mut text = "A key has one purpose, which can't be changed. For another, ".to_owned();
        if !settings.is_empty() {
            text += &format!("set {} {IN_SLOT}, or ", settings.join(" or "));
        }
        text += "enable only that one in the template (pkcs11-tool has --usage-decrypt, \
                 --usage-derive and --usage-wrap)";
        let is_dual_use = |it: &Attributes| it.has(Attribute::Sign) && it.has(Attribute::Decrypt);
        if !is_dual_use(&usage) && offered(None).iter().any(is_dual_use) {
            text += ". Engines with rsa-sign-and-decrypt = true allow a key that signs and \
                     decrypts; docs/keys.md has the risks";
        }
        text
    }

    /// Lists the attributes of a key that are not as its templates request.
    fn differences(&self, attributes: Attributes) -> Option<String> {
        // On an ML-KEM key, these mean encapsulation, which is always as requested.
        let attributes = match self.key_type {
            CKK_ML_KEM => attributes.without(Attributes::ENCRYPT),
            _ => attributes,
        };
        let flags = TEMPLATE_ATTRIBUTES.iter().map(|(kind, flag)| (*kind, attributes.has(*flag)));
        let copyable = (CKA_COPYABLE, is_copyable(attributes) && self.flag_or(CKA_COPYABLE, true));
        let own = flags.chain([copyable]).filter(|(kind, on)| self.flag_or(*kind, *on) != *on);
        let public = [(CKA_ENCRYPT, Attribute::Encrypt), (CKA_WRAP, Attribute::Wrap)].into_iter();
        let public = public
            .filter(|(kind, flag)| self.public_flag(*kind) == Some(true) && !attributes.has(*flag));
        let all = own.chain(public.map(|(kind, _)| (kind, false)));
        let all: Vec<_> = all.map(|(kind, on)| format!("{} = {on}", rules::name(kind))).collect();
        (!all.is_empty()).then(|| all.join(", "))
    }

    /// Returns the attributes for a key with this usage.
    fn attributes(&self, usage: Attributes, policy: &KeyPolicy) -> Attributes {
        let is_extractable =
            |default| self.flag_or(CKA_EXTRACTABLE, default) && !usage.has_any(NEVER_EXTRACTABLE);
        let allowed = self.allowed();
        let is_rsa = self.key_type == CKK_RSA;
        let decrypts = usage.has_any(Attributes::of(&[Attribute::Decrypt, Attribute::Unwrap]));
        let slot_adds_pkcs1 = policy.options.contains(&KeyOption::Pkcs1Decrypt)
            && usage.has(Attribute::Decrypt)
            && allowed.check(CKM_RSA_PKCS).is_ok();
        let decrypts_pkcs1 = decrypts && allowed.contains(CKM_RSA_PKCS) || slot_adds_pkcs1;
        usage
            .set(Attribute::Token, self.is_permanent())
            // Many applications clear CKA_SENSITIVE without needing to. It only matters for keys
            // that can be wrapped, and the slot's default must not let any known key wrap them.
            .set(Attribute::Sensitive, self.flag_or(CKA_SENSITIVE, true) || !is_extractable(false))
            .set(Attribute::Extractable, is_extractable(policy.extractable))
            .set(Attribute::Modifiable, self.flag_or(CKA_MODIFIABLE, true))
            .set(Attribute::Destroyable, self.flag_or(CKA_DESTROYABLE, true))
            .set(Attribute::WrapWithTrusted, self.flag_or(CKA_WRAP_WITH_TRUSTED, false))
            .set(Attribute::Pkcs1Decrypt, is_rsa && decrypts_pkcs1)
    }

    /// Returns the metadata of the private or secret key. A missing name is the public key's.
    fn private_metadata(&self) -> Result<KeyMetadata> {
        let is_secret = is_generic(self.key_type) || self.key_type == CKK_AES;
        let template = self.template.clone();
        let mut template = if is_secret { template } else { without_empty_id(template) };
        let public = without_empty_id(self.public.clone().unwrap_or_default());
        for (kind, default) in [(CKA_ID, None), (CKA_LABEL, Some(&[][..]))] {
            if let (None, Some(name)) = (template.bytes(kind), public.bytes(kind).or(default)) {
                template = template.with(kind, name.to_vec());
            }
        }
        let mut private = metadata::from_template(KeyPart::Private, &template)?;
        if is_generic(self.key_type) && self.key_type != CKK_GENERIC_SECRET {
            private.set(code_of(CKA_KEY_TYPE), &self.key_type.to_ne_bytes());
        }
        Ok(private)
    }

    /// Returns what the template says about the key material, for the engine to check.
    fn expected(&self) -> Result<ExpectedKey> {
        let template = &self.template;
        let has = |kind| template.bytes(kind).is_some_and(|value| !value.is_empty());
        let key_type = Some(algorithm::representative(self.key_type)?.into());
        let algorithm = match algorithm::from_template(self.key_type, template) {
            Err(fault) if fault.code == CKR_TEMPLATE_INCOMPLETE => None,
            // Applications pass 0 for a length that they don't know.
            Err(_) if template.number(CKA_VALUE_LEN)? == Some(0) => None,
            other => Some(other?),
        };
        let mut expected = ExpectedKey { key_type, algorithm, ..ExpectedKey::default() };
        if has(CKA_CHECK_VALUE) {
            let value = template.required(CKA_CHECK_VALUE)?.try_into();
            expected.check_value = Some(value.map_err(|_| rules::mismatch(CKA_CHECK_VALUE))?);
        }
        if has(CKA_PUBLIC_KEY_INFO)
            || has(CKA_EC_POINT)
            || self.call == Call::Unwrap && has(CKA_MODULUS)
        {
            // For ML-DSA and ML-KEM, CKA_VALUE would be read as the public key.
            let mut public = template.clone().without(CKA_VALUE);
            if self.key_type == CKK_RSA && !has(CKA_PUBLIC_EXPONENT) {
                public = public.replacing(CKA_PUBLIC_EXPONENT, vec![1, 0, 1]);
            }
            expected.spki_sha256 =
                Some(public_key::spki_sha256(&public_key::from_template(&public)?));
        }
        Ok(expected)
    }

    fn requested_usages(&self) -> Result<RequestedUsages> {
        if self.class == CKO_SECRET_KEY {
            return RequestedUsages::from_template(&self.template);
        }
        RequestedUsages::from_pair(
            self.key_type,
            &self.template,
            self.public.as_ref().unwrap_or(&Template::default()),
        )
    }

    fn wrap_templates(&self) -> Result<(WrapTemplate, WrapTemplate)> {
        let wrapping = self.public.as_ref().unwrap_or(&self.template);
        Ok((
            WrapTemplate::parse(wrapping, CKA_WRAP_TEMPLATE)?,
            WrapTemplate::parse(&self.template, CKA_UNWRAP_TEMPLATE)?,
        ))
    }

    fn allowed(&self) -> AllowedMechanisms {
        AllowedMechanisms::from_bytes(
            self.template.bytes(CKA_ALLOWED_MECHANISMS).unwrap_or_default(),
        )
    }

    fn flag_or(&self, kind: CK_ATTRIBUTE_TYPE, default: bool) -> bool {
        self.template.bytes(kind).map_or(default, |value| value == [1])
    }

    fn public_flag(&self, kind: CK_ATTRIBUTE_TYPE) -> Option<bool> {
        Some(self.public.as_ref()?.bytes(kind)? == [1])
    }
}

fn check(
    call: Call,
    class: CK_OBJECT_CLASS,
    key_type: CK_KEY_TYPE,
    template: &Template,
) -> Result<Template> {
    if template.number(CKA_KEY_TYPE)?.is_some_and(|requested| requested != key_type) {
        return Err(rules::mismatch(CKA_KEY_TYPE));
    }
    rules::check_new(call, class, Some(key_type), template)
}

/// Bindings pass an empty id by default. A key pair then gets the token's default, because programs
/// match its halves and its certificate by id.
fn without_empty_id(template: Template) -> Template {
    if template.bytes(CKA_ID) == Some(&[]) { template.without(CKA_ID) } else { template }
}

#[cfg(test)]
mod tests {

    use super::*;

    #[test]
    fn a_conflicting_template_is_narrowed_or_refused_if_strict() {
        let template = Template::default()
            .with_flag(CKA_TOKEN, true)
            .with_flag(CKA_SENSITIVE, false)
            .with_flag(CKA_EXTRACTABLE, true);
        let request = KeyRequest::new(Call::Generate, CKO_SECRET_KEY, CKK_AES, &template).unwrap();
        let attributes_for = |usage, strict| {
            let policy = KeyPolicy::default();
            let template = request.engine_template("key".parse().unwrap(), usage, &policy, strict);
            template.map(|template| template.attributes.to_string())
        };
        let extractable_key = "encrypt,decrypt,extractable,token,modifiable,destroyable";
        assert_eq!(attributes_for(Attributes::ENCRYPT, true).unwrap(), extractable_key);
        let wrapping_key = "wrap,unwrap,sensitive,token,modifiable,destroyable";
        assert_eq!(attributes_for(Attributes::WRAP, false).unwrap(), wrapping_key);
        let refused = attributes_for(Attributes::WRAP, true).unwrap_err();
        assert_eq!(refused.code, CKR_TEMPLATE_INCONSISTENT);
        assert!(
            refused.reason.ends_with("CKA_SENSITIVE = true, CKA_EXTRACTABLE = false"),
            "{refused}"
        );
    }
}
