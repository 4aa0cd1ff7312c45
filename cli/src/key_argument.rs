//! Parses keys and signature schemes on the command line.

use core::str::FromStr;

use keycore_wire::{KeyId, KeyLabel, KeySelector, SignatureScheme};

/// A key on the command line: by its label, its id, or the hash of its public key.
///
/// 32 hexadecimal digits are an id and 64 a hash, as `hsm key list` shows them, or a label if no
/// key has that id or hash. The prefixes `label:`, `id:` and `spki:` make it unambiguous. Text
/// after `id:` that can't be an id is part of a label.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeyArgument {
    pub(crate) selector: KeySelector,
    /// The label to try if `selector` finds no key.
    pub(crate) fallback: Option<KeyLabel>,
}

impl From<KeyId> for KeyArgument {
    fn from(id: KeyId) -> Self {
        Self { selector: KeySelector::Id(id), fallback: None }
    }
}

impl FromStr for KeyArgument {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let label =
            |text: &str| text.parse().map(KeySelector::Label).map_err(|error| format!("{error}"));
        let id = |text: &str| text.parse().map(KeySelector::Id).map_err(|error| format!("{error}"));
        let spki = |text: &str| {
            text.parse().map(KeySelector::SpkiSha256).map_err(|error| format!("{error}"))
        };
        let is_number = |text: &str| text.bytes().all(|byte| byte.is_ascii_hexdigit());
        let selector = match text.split_once(':') {
            Some(("label", text)) => label(text),
            Some(("id", number)) if is_number(number) => id(number),
            Some(("spki", number)) if is_number(number) => spki(number),
            _ => id(text).or_else(|_| spki(text)).or_else(|_| label(text)),
        }?;
        let is_ambiguous = is_number(text) && !matches!(selector, KeySelector::Label(_));
        Ok(Self { selector, fallback: text.parse().ok().filter(|_| is_ambiguous) })
    }
}

impl KeyArgument {
    /// Returns an unambiguous argument for the key with this label.
    pub(crate) fn for_label(wanted: &KeyLabel) -> String {
        match wanted.as_str().parse() {
            Ok(Self { selector: KeySelector::Label(label), .. })
                if label == *wanted && !label.as_str().starts_with('-') =>
            {
                wanted.to_string()
            }
            _ => format!("label:{wanted}"),
        }
    }
}

/// A signature scheme by its name in TLS (RFC 8446, section 4.2.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SchemeArgument(pub(crate) SignatureScheme);

impl SchemeArgument {
    pub(crate) fn name(self) -> &'static str {
        match self.0 {
            SignatureScheme::RsaPkcs1Sha256 => "rsa_pkcs1_sha256",
            SignatureScheme::RsaPkcs1Sha384 => "rsa_pkcs1_sha384",
            SignatureScheme::RsaPkcs1Sha512 => "rsa_pkcs1_sha512",
            SignatureScheme::EcdsaP256Sha256 => "ecdsa_secp256r1_sha256",
            SignatureScheme::EcdsaP384Sha384 => "ecdsa_secp384r1_sha384",
            SignatureScheme::EcdsaP521Sha512 => "ecdsa_secp521r1_sha512",
            SignatureScheme::RsaPssSha256 => "rsa_pss_rsae_sha256",
            SignatureScheme::RsaPssSha384 => "rsa_pss_rsae_sha384",
            SignatureScheme::RsaPssSha512 => "rsa_pss_rsae_sha512",
            SignatureScheme::Ed25519 => "ed25519",
            SignatureScheme::MlDsa44 => "mldsa44",
            SignatureScheme::MlDsa65 => "mldsa65",
            SignatureScheme::MlDsa87 => "mldsa87",
            SignatureScheme::EcdsaSecp256k1Sha256 => "ecdsa_secp256k1_sha256",
        }
    }
}

impl FromStr for SchemeArgument {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let all = SignatureScheme::ALL.map(Self);
        all.into_iter().find(|scheme| scheme.name() == text).ok_or_else(|| {
            format!("no such signature scheme; one of {}", all.map(Self::name).join(", "))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_distinguished_from_labels() {
        let id = "00112233445566778899aabbccddeeff";
        let parse = |text: &str| text.parse::<KeyArgument>().map(|key| key.selector);
        assert_eq!(parse(id), Ok(KeySelector::Id(id.parse().unwrap())));
        assert_eq!(parse(&format!("id:{id}")), parse(id));
        assert_eq!(parse(&format!("label:{id}")), Ok(KeySelector::Label(id.parse().unwrap())));
        assert!(matches!(parse(&"ab".repeat(32)), Ok(KeySelector::SpkiSha256(_))));
        assert_eq!(parse("tls:www"), Ok(KeySelector::Label("tls:www".parse().unwrap())));
        assert_eq!(parse("id:web"), Ok(KeySelector::Label("id:web".parse().unwrap())));
        for bad in ["", "id:", "id:0011", "spki:00", "two words"] {
            assert!(parse(bad).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn every_label_has_an_unambiguous_argument() {
        let id = "00112233445566778899aabbccddeeff";
        for (label, name) in [
            ("www", "www".to_owned()),
            ("id:web", "id:web".to_owned()),
            (id, format!("label:{id}")),
            ("--yes", "label:--yes".to_owned()),
            ("id:00", "label:id:00".to_owned()),
            ("label:www", "label:label:www".to_owned()),
        ] {
            let label: KeyLabel = label.parse().unwrap();
            assert_eq!(KeyArgument::for_label(&label), name);
            assert_eq!(name.parse::<KeyArgument>().unwrap().selector, KeySelector::Label(label));
        }
    }

    #[test]
    fn scheme_names_round_trip() {
        for scheme in SignatureScheme::ALL.map(SchemeArgument) {
            assert_eq!(scheme.name().parse(), Ok(scheme));
        }
        assert!("rsa_pkcs1_sha1".parse::<SchemeArgument>().is_err());
    }
}
