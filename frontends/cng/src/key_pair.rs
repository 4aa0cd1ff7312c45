//! Key pairs in the engines: finding, generating and deleting them, and their certificates.
//!
//! A key's name is its label in PKCS#11, so both libraries see the same keys.

use std::collections::BTreeSet;

use cryptoki_sys::{
    CK_ATTRIBUTE_TYPE, CK_OBJECT_CLASS, CK_OBJECT_HANDLE, CK_SESSION_HANDLE, CK_ULONG, CKA_CLASS,
    CKA_DECRYPT, CKA_EC_PARAMS, CKA_ID, CKA_LABEL, CKA_MODULUS, CKA_MODULUS_BITS,
    CKA_PUBLIC_KEY_INFO, CKA_SIGN, CKA_TOKEN, CKA_VALUE, CKM_EC_KEY_PAIR_GEN,
    CKM_RSA_PKCS_KEY_PAIR_GEN, CKO_CERTIFICATE, CKO_PRIVATE_KEY, CKO_PUBLIC_KEY,
    CKR_OBJECT_HANDLE_INVALID,
};
use hsm_pkcs11_core::{AttributeAnswer, Mechanism, Parameter, Template};
use keycore_wire::der::{OBJECT_IDENTIFIER, element};
use windows_sys::Win32::Foundation::{NTE_BAD_KEYSET, NTE_BAD_PUBLIC_KEY, NTE_FAIL};

use crate::algorithm::{Algorithm, CURVES};
use crate::error::{Error, Result};
use crate::module::MODULE;
use crate::token::in_session;

type CoreResult<T> = hsm_pkcs11_core::Result<T>;

/// A key pair whose algorithm CNG supports.
pub(crate) struct KeyPair {
    pub(crate) private: CK_OBJECT_HANDLE,
    pub(crate) name: String,
    pub(crate) algorithm: Algorithm,
    pub(crate) signs: bool,
    pub(crate) decrypts: bool,
    /// SubjectPublicKeyInfo in DER.
    pub(crate) spki: Vec<u8>,
    id: Vec<u8>,
    /// Whether dropping this value deletes the key.
    is_ephemeral: bool,
}

impl KeyPair {
    /// Returns the keys with this name. The user's own keys come before shared ones, and current
    /// versions before retired ones.
    pub(crate) fn find_by_name(name: &str) -> Result<Vec<Self>> {
        let found = Self::matching(&class_template(CKO_PRIVATE_KEY).with(CKA_LABEL, name.into()))?;
        if found.is_empty() {
            // While no engine is reachable, the core searches its cache. A caller creates a new key
            // if it finds none, so confirm that an engine is reachable.
            in_session(|session| MODULE.random(session, 1))?;
        }
        Ok(found)
    }

    /// Returns one key per name: the one that `NCryptOpenKey` would open.
    pub(crate) fn all() -> Result<Vec<Self>> {
        let mut all = Self::matching(&class_template(CKO_PRIVATE_KEY))?;
        let mut names = BTreeSet::new();
        // PKCS#11 applications can set labels that are not valid CNG names.
        all.retain(|key| {
            !key.name.is_empty() && !key.name.contains('\0') && names.insert(key.name.clone())
        });
        Ok(all)
    }

    /// Generates a non-extractable signing key, which is ephemeral if it has no name. The engines
    /// decide whether to honor `decrypts`.
    pub(crate) fn generate(
        name: Option<&str>,
        algorithm: Algorithm,
        decrypts: bool,
    ) -> Result<Self> {
        let (kind, public) = match algorithm {
            Algorithm::Rsa { bits } => (
                CKM_RSA_PKCS_KEY_PAIR_GEN,
                Template::default().with_number(CKA_MODULUS_BITS, bits as CK_ULONG),
            ),
            Algorithm::Ecdsa(curve) => (
                CKM_EC_KEY_PAIR_GEN,
                Template::default()
                    .with(CKA_EC_PARAMS, element(OBJECT_IDENTIFIER, &[curve.identifier])),
            ),
        };
        let private = Template::default()
            .with_flag(CKA_TOKEN, name.is_some())
            .with(CKA_LABEL, name.unwrap_or_default().into())
            .with_flag(CKA_SIGN, true)
            .with_flag(CKA_DECRYPT, decrypts && kind == CKM_RSA_PKCS_KEY_PAIR_GEN);
        let mechanism = Mechanism { kind, parameter: Parameter::None };
        let generated = in_session(|session| {
            let (public, private) =
                MODULE.generate_key_pair(session, &mechanism, &public, &private)?;
            // An ephemeral public key would last as long as its session, which is never closed.
            if name.is_none() {
                MODULE.destroy_object(session, public)?;
            }
            Self::read(session, private)
        })?;
        let mut generated = generated.ok_or_else(|| Error::new(NTE_FAIL, "the new key is gone"))?;
        generated.is_ephemeral = name.is_none();
        Ok(generated)
    }

    /// Deletes the key and its certificates.
    pub(crate) fn delete(&self) -> Result<()> {
        in_session(|session| MODULE.destroy_object(session, self.private))?;
        let certificates = |session| {
            self.certificates(session)?
                .into_iter()
                .try_for_each(|certificate| MODULE.destroy_object(session, certificate))
        };
        // The caller must learn that the key is gone, so a failure here is only logged.
        if !self.is_ephemeral
            && let Err(error) = in_session(certificates)
        {
            error.log("deleting a key's certificate");
        }
        Ok(())
    }

    pub(crate) fn delete_if_exists(&self) -> Result<()> {
        self.delete()
            .or_else(|error| if error.status == NTE_BAD_KEYSET { Ok(()) } else { Err(error) })
    }

    /// Runs `step` with the public key as a temporary session object.
    pub(crate) fn with_public_key<T>(
        &self,
        step: impl Fn(CK_SESSION_HANDLE, CK_OBJECT_HANDLE) -> CoreResult<T>,
    ) -> Result<T> {
        let template = class_template(CKO_PUBLIC_KEY)
            .with(CKA_ID, self.id.clone())
            .with(CKA_PUBLIC_KEY_INFO, self.spki.clone());
        in_session(|session| with_object(session, &template, |public| step(session, public)))
    }

    /// Returns the key's newest stored certificate, in DER.
    pub(crate) fn certificate(&self) -> Result<Option<Vec<u8>>> {
        in_session(|session| {
            let Some(newest) = self.certificates(session)?.pop() else { return Ok(None) };
            values(session, newest, [CKA_VALUE]).map(|[der]| Some(der))
        })
    }

    /// Stores a certificate for the key. Keeps earlier ones, which other applications may use.
    pub(crate) fn store_certificate(&self, der: &[u8]) -> Result<()> {
        let template = class_template(CKO_CERTIFICATE)
            .with(CKA_ID, self.id.clone())
            .with(CKA_LABEL, self.name.as_str().into())
            .with(CKA_VALUE, der.to_vec());
        let [spki] = in_session(|session| {
            with_object(session, &template, |object| values(session, object, [CKA_PUBLIC_KEY_INFO]))
        })?;
        if spki != self.spki {
            let reason = format!("the certificate is not for the key {:?}", self.name);
            return Err(Error::new(NTE_BAD_PUBLIC_KEY, reason));
        }
        if self.certificate()?.as_deref() != Some(der) {
            let template = template.with_flag(CKA_TOKEN, true);
            in_session(|session| MODULE.create_object(session, &template))?;
        }
        Ok(())
    }

    /// Returns the key's certificates, oldest first.
    fn certificates(&self, session: CK_SESSION_HANDLE) -> CoreResult<Vec<CK_OBJECT_HANDLE>> {
        let template = class_template(CKO_CERTIFICATE)
            .with_flag(CKA_TOKEN, true)
            .with(CKA_ID, self.id.clone())
            .with(CKA_PUBLIC_KEY_INFO, self.spki.clone());
        find(session, &template)
    }

    fn matching(template: &Template) -> Result<Vec<Self>> {
        let template = template.clone().with_flag(CKA_TOKEN, true);
        in_session(|session| {
            let found = find(session, &template)?.into_iter();
            found.filter_map(|private| Self::read(session, private).transpose()).collect()
        })
    }

    /// Reads a key pair. Returns `None` if CNG lacks its algorithm, or another thread has deleted
    /// it.
    fn read(session: CK_SESSION_HANDLE, private: CK_OBJECT_HANDLE) -> CoreResult<Option<Self>> {
        let kinds = [
            CKA_LABEL,
            CKA_ID,
            CKA_PUBLIC_KEY_INFO,
            CKA_MODULUS,
            CKA_EC_PARAMS,
            CKA_SIGN,
            CKA_DECRYPT,
        ];
        let [label, id, spki, modulus, curve, signs, decrypts] =
            match values(session, private, kinds) {
                Err(fault) if fault.code == CKR_OBJECT_HANDLE_INVALID => return Ok(None),
                read => read?,
            };
        let algorithm = match modulus.first() {
            Some(first) => {
                Some(Algorithm::Rsa { bits: 8 * modulus.len() as u32 - first.leading_zeros() })
            }
            None => CURVES
                .iter()
                .find(|known| element(OBJECT_IDENTIFIER, &[known.identifier]) == curve)
                .map(Algorithm::Ecdsa),
        };
        Ok(algorithm.map(|algorithm| Self {
            private,
            name: String::from_utf8_lossy(&label).into_owned(),
            algorithm,
            signs: signs == [1],
            decrypts: decrypts == [1],
            spki,
            id,
            is_ephemeral: false,
        }))
    }
}

impl Drop for KeyPair {
    fn drop(&mut self) {
        // If no engine is reachable, the key is deleted when this process's session ends.
        if self.is_ephemeral
            && let Err(error) = self.delete_if_exists()
        {
            error.log("deleting an ephemeral key");
        }
    }
}

fn class_template(class: CK_OBJECT_CLASS) -> Template {
    Template::default().with_number(CKA_CLASS, class)
}

fn find(session: CK_SESSION_HANDLE, template: &Template) -> CoreResult<Vec<CK_OBJECT_HANDLE>> {
    MODULE.find_init(session, template)?;
    let found = MODULE.find(session, usize::MAX)?;
    MODULE.find_final(session).map(|()| found)
}

/// Reads attribute values. Missing attributes are returned as empty.
fn values<const COUNT: usize>(
    session: CK_SESSION_HANDLE,
    object: CK_OBJECT_HANDLE,
    kinds: [CK_ATTRIBUTE_TYPE; COUNT],
) -> CoreResult<[Vec<u8>; COUNT]> {
    let mut answers = MODULE.attributes(session, object, &kinds)?.into_iter();
    Ok(kinds.map(|_| match answers.next() {
        Some(AttributeAnswer::Value(value)) => value,
        _ => Vec::new(),
    }))
}

/// Runs `step` with a temporary session object.
fn with_object<T>(
    session: CK_SESSION_HANDLE,
    template: &Template,
    step: impl FnOnce(CK_OBJECT_HANDLE) -> CoreResult<T>,
) -> CoreResult<T> {
    let object = MODULE.create_object(session, template)?;
    let outcome = step(object);
    MODULE.destroy_object(session, object).and(outcome)
}
