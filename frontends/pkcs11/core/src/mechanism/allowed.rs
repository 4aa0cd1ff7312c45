//! `CKA_ALLOWED_MECHANISMS`: which mechanisms a list allows, here and in the engines.

use std::collections::BTreeSet;

use cryptoki_sys::{
    CK_MECHANISM_TYPE, CKM_ECDSA, CKM_RSA_PKCS, CKM_RSA_PKCS_PSS, CKR_MECHANISM_INVALID,
};
use keycore_wire::{
    AES_KW_PKCS5, Attributes, CipherMechanism, DeriveMechanism, KeyAlgorithm, ML_KEM_MECHANISM,
    SignAlgorithm, WrapMechanism,
};

use super::table::{self, Capability, Input, Wrapping};
use crate::fault::{Fault, Result};

/// The value of `CKA_ALLOWED_MECHANISMS`. An empty list allows all mechanisms.
pub(crate) struct AllowedMechanisms(Vec<CK_MECHANISM_TYPE>);

impl AllowedMechanisms {
    pub(crate) fn from_bytes(value: &[u8]) -> Self {
        Self(value.as_chunks().0.iter().copied().map(CK_MECHANISM_TYPE::from_ne_bytes).collect())
    }

    pub(crate) fn contains(&self, kind: CK_MECHANISM_TYPE) -> bool {
        self.0.contains(&kind)
    }

    /// Refuses a mechanism that is not listed. A mechanism that signs digests also allows those
    /// that hash first, because the caller could create the same signatures with it.
    pub(crate) fn check(&self, kind: CK_MECHANISM_TYPE) -> Result<()> {
        let signs_digests = match table::capabilities(kind)? {
            [Capability::Sign(SignAlgorithm::RsaPkcs1(_), _)] => CKM_RSA_PKCS,
            [Capability::Sign(SignAlgorithm::RsaPss { .. }, _)] => CKM_RSA_PKCS_PSS,
            [Capability::Sign(SignAlgorithm::Ecdsa(..), _)] => CKM_ECDSA,
            _ => kind,
        };
        if self.0.is_empty() || self.contains(kind) || self.contains(signs_digests) {
            return Ok(());
        }
        let reason = format!("{} is not in the key's CKA_ALLOWED_MECHANISMS", table::name(kind));
        Err(Fault::new(CKR_MECHANISM_INVALID, reason))
    }

    /// Returns the usages for which keys of this algorithm have an allowed mechanism.
    pub(crate) fn usages(&self, key: KeyAlgorithm) -> Attributes {
        if self.0.is_empty() {
            return Attributes::USAGES;
        }
        let usages = self.capabilities(key).map(|capability| match capability {
            Capability::Sign(..) => Attributes::SIGN,
            Capability::Encrypt(_) | Capability::Encapsulate => Attributes::ENCRYPT,
            Capability::Wrap(Wrapping::Basic(_) | Wrapping::AesPadded) => Attributes::WRAP,
            Capability::Derive(_) => Attributes::DERIVE,
            _ => Attributes::NONE,
        });
        usages.fold(Attributes::NONE, Attributes::with)
    }

    /// Returns the engine's mechanisms that the listed ones are built from.
    pub(crate) fn engine_names(&self, key: KeyAlgorithm) -> Vec<String> {
        let names: BTreeSet<_> = self.capabilities(key).flat_map(engine_names).collect();
        names.into_iter().collect()
    }

    fn capabilities(&self, key: KeyAlgorithm) -> impl Iterator<Item = Capability> {
        let usable = self.0.iter().filter(move |kind| table::supports_key(**kind, key));
        usable.flat_map(|kind| table::capabilities(*kind).unwrap_or_default()).copied()
    }
}

/// Returns the names without the parts that a parameter supplies.
fn engine_names(capability: Capability) -> Vec<String> {
    let name = match capability {
        Capability::Sign(_, Input::DigestInfo) | Capability::Wrap(Wrapping::RsaPkcs1) => {
            "rsa-pkcs1".into()
        }
        Capability::Sign(SignAlgorithm::Ecdsa(..), Input::Digest) => "ecdsa".into(),
        Capability::Sign(mu @ SignAlgorithm::MlDsaMu, _) => mu.to_string(),
        Capability::Sign(_, Input::Digest) => "rsa-pss".into(),
        Capability::Sign(SignAlgorithm::RsaPss { hash, .. }, _) => format!("rsa-pss-{hash}"),
        Capability::Sign(algorithm, _) => algorithm.to_string(),
        Capability::Encrypt(gcm @ CipherMechanism::AesGcm { .. }) => {
            return vec![gcm.to_string(), CipherMechanism::AesCtr.to_string()];
        }
        Capability::Encrypt(CipherMechanism::AesCbcPad) => CipherMechanism::AesCbc.to_string(),
        Capability::Encrypt(CipherMechanism::RsaOaep { .. })
        | Capability::Wrap(Wrapping::Basic(WrapMechanism::RsaOaep(_))) => "rsa-oaep".into(),
        Capability::Encrypt(mechanism) => mechanism.to_string(),
        Capability::Wrap(Wrapping::Basic(WrapMechanism::RsaAes(_))) => "rsa-aes".into(),
        Capability::Wrap(Wrapping::Basic(mechanism)) => mechanism.to_string(),
        Capability::Wrap(Wrapping::AesPadded) => AES_KW_PKCS5.into(),
        Capability::Derive(DeriveMechanism::Ecdh { .. } | DeriveMechanism::EcdhX963 { .. }) => {
            "ecdh".into()
        }
        Capability::Derive(DeriveMechanism::Hkdf { .. }) => "hkdf".into(),
        Capability::Derive(DeriveMechanism::CounterKdf { .. }) => "sp800-108".into(),
        Capability::Encapsulate => ML_KEM_MECHANISM.into(),
        Capability::Digest(_) | Capability::GenerateKey | Capability::GenerateKeyPair => {
            return Vec::new();
        }
    };
    vec![name]
}

#[cfg(test)]
mod tests {
    use cryptoki_sys::{CKM_AES_CBC_PAD, CKM_AES_CTR, CKM_AES_GCM};

    use super::*;

    /// These are the exceptions in docs/keys.md, "Restrictions".
    #[test]
    fn engines_also_allow_the_modes_that_the_library_builds_on() {
        let only = |kind| AllowedMechanisms(vec![kind]);
        assert_eq!(only(CKM_AES_GCM).engine_names(KeyAlgorithm::Aes256), ["aes-ctr", "aes-gcm"]);
        assert_eq!(only(CKM_AES_CBC_PAD).engine_names(KeyAlgorithm::Aes256), ["aes-cbc"]);
        assert!(only(CKM_AES_GCM).check(CKM_AES_CTR).is_err());
    }
}
