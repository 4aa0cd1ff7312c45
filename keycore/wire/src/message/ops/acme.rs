//! The `SignAcme` operation, and the templates of the ACME requests (RFC 8555) that it signs.
//!
//! An engine can't know what a URL means, so **each request must be harmless at every URL**. No
//! payload has `status`, `contact` never comes with `kid`, and the only payload that is itself a
//! JWS names another restricted key.

mod jwk;

use core::fmt;
use core::net::IpAddr;

use data_encoding::BASE64URL_NOPAD;
use serde::{Deserialize, Serialize};

use crate::KeyInfo;
use crate::algorithm::KeyAlgorithm;
use crate::attribute::{Attribute, Attributes};
use crate::ids::{IdempotencyKey, KeyId};
use crate::list::at_most;
use crate::message::description::{Approved, AuditDescription, Described, TextBuilder};
use crate::message::ops::generate_key::{GenerateKey, KeyTemplate};
use crate::message::ops::key_details::{CreateKey, KeyOptions, KeySource};
use crate::message::ops::sign::Signature;
use crate::names::{AcmeName, AcmeText, KeyLabel};

pub use jwk::{AcmeJwk, EcPoint};

/// The only mechanism of a restricted account key. It allows [`SignAcme`], and nothing else.
pub const ACME_MECHANISM: &str = "acme";

/// Maximum number of names in an order, and of contacts of an account.
const MAX_ENTRIES: usize = 100;

/// Signs an ACME request with a [restricted account key](CreateKey::acme_account). The engine
/// writes the [message](Self::signing_input) itself, and returns its ECDSA signature in DER.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SignAcme {
    /// The account key.
    pub key: KeyId,
    /// The URL to which the request is sent.
    pub url: AcmeText,
    /// The CA's nonce. Only the inner JWS of a key rollover has none.
    pub nonce: Option<AcmeText>,
    /// The account's URL. Only requests that find or create the account have none.
    pub account: Option<AcmeText>,
    /// The content.
    pub payload: AcmePayload,
}

impl SignAcme {
    /// Creates a request from its fields.
    pub fn new(
        key: KeyId,
        url: AcmeText,
        nonce: Option<AcmeText>,
        account: Option<AcmeText>,
        payload: AcmePayload,
    ) -> Self {
        Self { key, url, nonce, account, payload }
    }

    /// Returns the JWS signing input (RFC 7515, section 5.1) for the account key `jwk`, or `None`
    /// if `nonce` and `account` don't suit the payload.
    ///
    /// Clients send these bytes with the engine's signature, so they must never change.
    pub fn signing_input(&self, jwk: &AcmeJwk) -> Option<String> {
        use AcmePayload::{FindAccount, NewAccount, TakeAccount, TakeP384Account};
        let signer = match (&self.payload, &self.nonce, &self.account) {
            (FindAccount | NewAccount { .. }, Some(nonce), None) => {
                format!(r#""jwk":{jwk},"nonce":"{nonce}""#)
            }
            (TakeAccount { .. } | TakeP384Account { .. }, None, Some(_)) => {
                format!(r#""jwk":{jwk}"#)
            }
            (FindAccount | NewAccount { .. } | TakeAccount { .. } | TakeP384Account { .. }, ..) => {
                return None;
            }
            (_, Some(nonce), Some(account)) => format!(r#""kid":"{account}","nonce":"{nonce}""#),
            _ => return None,
        };
        let header = format!(r#"{{"alg":"{}",{signer},"url":"{}"}}"#, jwk.alg(), self.url);
        Some(format!("{}.{}", base64(header.as_bytes()), base64(self.payload_json()?.as_bytes())))
    }

    fn payload_json(&self) -> Option<String> {
        let mut members = Vec::new();
        match &self.payload {
            AcmePayload::Read => return Some(String::new()),
            AcmePayload::Challenge => {}
            AcmePayload::FindAccount => members.push(r#""onlyReturnExisting":true"#.to_owned()),
            AcmePayload::NewAccount { terms_agreed, contacts, binding } => {
                members.push(format!(r#""termsOfServiceAgreed":{terms_agreed}"#));
                if !contacts.is_empty() {
                    let contacts: Vec<_> = contacts.iter().map(|it| format!(r#""{it}""#)).collect();
                    members.push(format!(r#""contact":[{}]"#, contacts.join(",")));
                }
                if let Some([header, payload, mac]) = binding {
                    let signed = format!(r#""protected":"{header}","payload":"{payload}""#);
                    let jws = format!(r#"{{{signed},"signature":"{mac}"}}"#);
                    members.push(format!(r#""externalAccountBinding":{jws}"#));
                }
            }
            AcmePayload::NewOrder { names, profile, replaces } => {
                let identifier = |name: &AcmeName| {
                    let kind = if name.as_str().parse::<IpAddr>().is_ok() { "ip" } else { "dns" };
                    format!(r#"{{"type":"{kind}","value":"{name}"}}"#)
                };
                let identifiers: Vec<_> = names.iter().map(identifier).collect();
                members.push(format!(r#""identifiers":[{}]"#, identifiers.join(",")));
                members.extend(profile.iter().map(|it| format!(r#""profile":"{it}""#)));
                members.extend(replaces.iter().map(|it| format!(r#""replaces":"{it}""#)));
            }
            AcmePayload::Finalize { csr, .. } => {
                members.push(format!(r#""csr":"{}""#, base64(csr)));
            }
            AcmePayload::Revoke { certificate, reason } => {
                members.push(format!(r#""certificate":"{}""#, base64(certificate)));
                members.extend(reason.iter().map(|it| format!(r#""reason":{it}"#)));
            }
            AcmePayload::TakeAccount { old_key } => {
                members.push(self.rollover_members(&AcmeJwk::P256(*old_key))?);
            }
            AcmePayload::TakeP384Account { old_key } => {
                members.push(self.rollover_members(&AcmeJwk::P384(*old_key))?);
            }
            AcmePayload::GiveAccount { old_key, successor, new_key, signature } => {
                let take = AcmePayload::TakeAccount { old_key: *old_key };
                let inner =
                    Self::new(*successor, self.url.clone(), None, self.account.clone(), take);
                let input = inner.signing_input(&AcmeJwk::P384(*new_key))?;
                let (header, payload) = input.split_once('.')?;
                members.push(format!(r#""protected":"{header}","payload":"{payload}""#));
                members.push(format!(r#""signature":"{}""#, base64(signature)));
            }
        }
        Some(format!("{{{}}}", members.join(",")))
    }

    fn rollover_members(&self, old_key: &AcmeJwk) -> Option<String> {
        Some(format!(r#""account":"{}","oldKey":{old_key}"#, self.account.as_ref()?))
    }
}

impl Described for SignAcme {
    type Reply = Signature;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        let mut about = AuditDescription::key(self.key).with_details(&self.payload);
        if let AcmePayload::Revoke { certificate, .. } = &self.payload {
            about.details = about.details.text(" with SHA-256 ").sha256(certificate);
        }
        about.with_details(format_args!("; {}", self.url))
    }
}

impl Approved for SignAcme {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        let payload = self.payload_json().filter(|json| !json.is_empty());
        let optional = [
            ("account", self.account.clone().map(String::from)),
            ("nonce", self.nonce.clone().map(String::from)),
            ("payload-base64url", payload.map(|json| base64(json.as_bytes()))),
        ];
        let builder = builder.line("key", self.key).bounded_line("request", &self.payload);
        let lines = optional.into_iter().filter_map(|(name, value)| Some((name, value?)));
        lines.fold(builder.bounded_line("url", &self.url), |builder, (name, value)| {
            builder.bounded_line(name, value)
        })
    }
}

/// The content of an ACME request.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum AcmePayload {
    /// Fetches a resource (POST-as-GET).
    Read,
    /// Asks the CA to validate a challenge.
    Challenge,
    /// Asks for the URL of the key's account.
    FindAccount,
    /// Registers an account.
    NewAccount {
        /// Whether the operator agrees to the terms of service.
        terms_agreed: bool,
        /// At most 100 contact URIs.
        #[serde(deserialize_with = "at_most::<MAX_ENTRIES, _, _>")]
        contacts: Vec<AcmeText>,
        /// The header, payload and MAC of an external account binding, in base64url.
        binding: Option<[AcmeText; 3]>,
    },
    /// Places an order.
    NewOrder {
        /// At most 100 DNS names and IP addresses.
        #[serde(deserialize_with = "at_most::<MAX_ENTRIES, _, _>")]
        names: Vec<AcmeName>,
        /// The CA's certificate profile.
        profile: Option<AcmeText>,
        /// The certificate that it renews (RFC 9773, section 5).
        replaces: Option<AcmeText>,
    },
    /// Requests the certificate of an order.
    Finalize {
        /// A [confined](crate::KeyInfo::is_confined) `tls-server` key that the caller owns.
        site_key: KeyId,
        /// The certification request for that key, in DER.
        #[serde(with = "serde_bytes")]
        csr: Vec<u8>,
    },
    /// Revokes a certificate.
    Revoke {
        /// The certificate, in DER.
        #[serde(with = "serde_bytes")]
        certificate: Vec<u8>,
        /// A reason code of RFC 5280, section 5.3.1.
        reason: Option<u8>,
    },
    /// The inner JWS of a key rollover (RFC 8555, section 7.3.5), with which this key accepts an
    /// account.
    TakeAccount {
        /// The account's current key.
        old_key: EcPoint<32>,
    },
    /// Like [`Self::TakeAccount`], from a P-384 key.
    TakeP384Account {
        /// The account's current key.
        old_key: EcPoint<48>,
    },
    /// The outer JWS of a key rollover, with which a P-256 key gives its account to its successor.
    /// No template gives an account to any other key.
    GiveAccount {
        /// The public key of the key that signs.
        old_key: EcPoint<32>,
        /// A restricted P-384 key with the [successor's label](KeyInfo::acme_successor_label).
        successor: KeyId,
        /// The successor's public key.
        new_key: EcPoint<48>,
        /// The successor's signature of [`Self::TakeAccount`], as in a JWS.
        #[serde(with = "serde_bytes")]
        signature: [u8; 96],
    },
}

impl AcmePayload {
    /// Returns the payload with which a key accepts the account of `old_key`.
    pub fn take_account(old_key: AcmeJwk) -> Self {
        match old_key {
            AcmeJwk::P256(old_key) => Self::TakeAccount { old_key },
            AcmeJwk::P384(old_key) => Self::TakeP384Account { old_key },
        }
    }

    /// Whether the request is audited as a management operation, so that signatures can't push its
    /// record out of the log.
    pub fn is_management(&self) -> bool {
        !matches!(self, Self::Read | Self::Challenge | Self::FindAccount)
    }
}

impl fmt::Display for AcmePayload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Read => f.write_str("read"),
            Self::Challenge => f.write_str("answer a challenge"),
            Self::FindAccount => f.write_str("find the account"),
            Self::NewAccount { .. } => f.write_str("new account"),
            Self::NewOrder { names, .. } => {
                f.write_str("new order for")?;
                names.iter().try_for_each(|name| write!(f, " {name}"))
            }
            Self::Finalize { site_key, .. } => write!(f, "finalize for key {site_key}"),
            Self::Revoke { .. } => f.write_str("revoke the certificate"),
            Self::TakeAccount { .. } | Self::TakeP384Account { .. } => f.write_str("key rollover"),
            Self::GiveAccount { successor, .. } => write!(f, "key rollover to key {successor}"),
        }
    }
}

impl KeyInfo {
    /// Returns the label of the only key to which this restricted key may give its accounts. The
    /// proxies look there, so an intruder can't hide an account from them.
    pub fn acme_successor_label(&self) -> KeyLabel {
        let short = |_| format!("acme-{}-p384", self.id).parse().expect("an id fits in a label");
        format!("{}-p384", self.label).parse().unwrap_or_else(short)
    }
}

impl CreateKey<'_> {
    /// Returns the request that generates a restricted ACME account key. The key is neither
    /// modifiable nor destroyable, so that an intruder can't rotate, rename or delete it.
    pub fn acme_account(
        idempotency_key: IdempotencyKey,
        label: KeyLabel,
        algorithm: KeyAlgorithm,
    ) -> Self {
        let attributes = Attributes::of(&[Attribute::Sign, Attribute::Sensitive, Attribute::Token]);
        let template = KeyTemplate { attributes, ..KeyTemplate::new(label, Attributes::NONE) };
        let generate = GenerateKey { idempotency_key, algorithm, template };
        let mut options = KeyOptions::default();
        options.restrictions.mechanisms.push(ACME_MECHANISM.to_owned());
        Self { source: KeySource::Generate(generate), options }
    }
}

fn base64(bytes: &[u8]) -> String {
    BASE64URL_NOPAD.encode(bytes)
}
