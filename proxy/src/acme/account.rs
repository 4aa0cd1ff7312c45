//! An ACME account, and the requests signed with its key.

use std::path::Path;
use std::sync::Arc;

use http::Method;
use http::header::{HeaderName, LOCATION};
use keycore_wire::{
    Attribute, Attributes, KeyAlgorithm, KeyId, KeyLabel, KeyTemplate, PublicKeyReply,
    SignatureScheme,
};
use serde_json::{Value, json};
use tokio::sync::Mutex;
use zeroize::Zeroizing;

use super::directory::Directory;
use super::error::AcmeError;
use super::https::{HttpsClient, Reply};
use super::jws::{Jwk, KeyRef, UnsignedRequest};
use super::{on_blocking_thread, with_file};
use crate::config::{AcmeSettings, AcmeUrl};
use crate::signing::CertificateKeys;

/// Maximum number of attempts for a request that fails with `badNonce`. CAs may forget nonces (RFC
/// 8555, section 6.5).
const MAX_NONCE_ATTEMPTS: usize = 10;

/// Maximum length of a nonce that the proxy signs. Real nonces have about 50 characters.
const MAX_NONCE_LEN: usize = 512;

const REPLAY_NONCE: HeaderName = HeaderName::from_static("replay-nonce");

/// The key of an account, in the engines. All proxies of the same crypto user share the key, and so
/// the account.
#[derive(Clone)]
pub(super) struct AccountKey {
    id: KeyId,
    jwk: Jwk,
    /// The thumbprint that key authorizations contain.
    pub(super) thumbprint: Arc<str>,
    /// Whether no copy of the key can exist outside the engines.
    pub(super) is_confined: bool,
}

impl AccountKey {
    /// Finds the key, or generates it.
    pub(super) async fn open(
        settings: &AcmeSettings,
        keys: &Arc<dyn CertificateKeys>,
    ) -> Result<Self, AcmeError> {
        let keys = Arc::clone(keys);
        let label = settings.account_key.clone();
        on_blocking_thread(move || {
            let key = match keys.find(&label)? {
                Some(key) => key,
                None => {
                    let usage = Attributes::of(&[Attribute::Sign]);
                    keys.make(KeyAlgorithm::P256, KeyTemplate::new(label.clone(), usage))?
                }
            };
            Self::from_public_key(&key).ok_or_else(|| AcmeError::WrongKey(label.to_string()))
        })
        .await
    }

    /// Returns the warning about an account key that may exist outside the engines.
    pub(super) fn imported_or_extractable_warning(label: &KeyLabel) -> String {
        format!(
            "acme.account-key: the key {label} was imported or is extractable. Anyone with a copy \
             can use the account and pass http-01 challenges without an audit record. If you did \
             not create it, run hsm user recover and set another account-key"
        )
    }

    fn from_public_key(key: &PublicKeyReply) -> Option<Self> {
        let jwk = Jwk::from_spki(&key.spki)?;
        let can_sign = key.info.attributes.has(Attribute::Sign);
        let thumbprint = jwk.thumbprint().into();
        can_sign.then_some(Self {
            id: key.info.id,
            jwk,
            thumbprint,
            is_confined: key.info.is_confined(),
        })
    }
}

/// A registered account.
pub(super) struct Account {
    https: Arc<HttpsClient>,
    pub(super) directory: Arc<Directory>,
    keys: Arc<dyn CertificateKeys>,
    pub(super) key: AccountKey,
    /// The account URL, which is the `kid` of its requests.
    url: String,
    /// A nonce from the last response, for the next request.
    nonce: Mutex<Option<String>>,
}

impl Account {
    /// Finds the key's account at the CA, or registers one (RFC 8555, section 7.3). Must be called
    /// only if the operator has agreed to the terms of service.
    pub(super) async fn open(
        settings: &AcmeSettings,
        https: &Arc<HttpsClient>,
        directory: Arc<Directory>,
        keys: &Arc<dyn CertificateKeys>,
        key: AccountKey,
    ) -> Result<Self, AcmeError> {
        let mut account = Self {
            https: Arc::clone(https),
            directory,
            keys: Arc::clone(keys),
            key,
            url: String::new(),
            nonce: Mutex::new(None),
        };
        let reply = account.register(settings).await?;
        account.url = location(&reply)?.to_string();
        Ok(account)
    }

    /// Sends the newAccount request. The response's `Location` header is the account URL.
    async fn register(&self, settings: &AcmeSettings) -> Result<Reply, AcmeError> {
        let url = &self.directory.new_account;
        let mut payload = json!({ "termsOfServiceAgreed": settings.terms_agreed });
        if !settings.contact.is_empty() {
            payload["contact"] = json!(settings.contact);
        }
        let (Some(kid), Some(path)) = (&settings.eab_kid, &settings.eab_key_file) else {
            return self.post(url, Some(&payload)).await;
        };
        // Looks for an existing account first, which needs no external binding (RFC 8555, section
        // 7.3.1). The binding's MAC key may be valid for only one account, or may have expired or
        // been deleted.
        match self.post(url, Some(&json!({ "onlyReturnExisting": true }))).await {
            Err(failure)
                if failure.is("accountDoesNotExist") || failure.is("externalAccountRequired") => {}
            outcome => return outcome,
        }
        let file = path.clone();
        let mac_key = with_file(path, move || read_mac_key(&file)).await?;
        payload["externalAccountBinding"] =
            self.key.jwk.external_binding(kid, &mac_key, &url.to_string());
        self.post(url, Some(&payload)).await
    }

    /// Fetches a resource with POST-as-GET.
    pub(super) async fn read(&self, url: &AcmeUrl) -> Result<Reply, AcmeError> {
        self.post(url, None).await
    }

    /// Sends a payload to a URL.
    pub(super) async fn send(&self, url: &AcmeUrl, payload: &Value) -> Result<Reply, AcmeError> {
        self.post(url, Some(payload)).await
    }

    async fn post(&self, url: &AcmeUrl, payload: Option<&Value>) -> Result<Reply, AcmeError> {
        let mut last = None;
        for _ in 0..MAX_NONCE_ATTEMPTS {
            let nonce = self.nonce().await?;
            let key_ref = match &self.url[..] {
                "" => KeyRef::Key(&self.key.jwk),
                url => KeyRef::Account(url),
            };
            let unsigned = UnsignedRequest::new(key_ref, &nonce, &url.to_string(), payload);
            let body = self.sign(unsigned).await?;
            let reply = self.https.request(Method::POST, url, Some(body)).await?;
            *self.nonce.lock().await = nonce_of(&reply);
            match reply.success() {
                Err(failure) if failure.is("badNonce") => last = Some(failure),
                outcome => return outcome,
            }
        }
        Err(last.unwrap_or(AcmeError::Malformed("every nonce was rejected")))
    }

    async fn nonce(&self) -> Result<String, AcmeError> {
        if let Some(nonce) = self.nonce.lock().await.take() {
            return Ok(nonce);
        }
        let reply =
            self.https.request(Method::HEAD, &self.directory.new_nonce, None).await?.success()?;
        nonce_of(&reply).ok_or(AcmeError::Malformed("newNonce has no nonce"))
    }

    async fn sign(&self, unsigned: UnsignedRequest) -> Result<Vec<u8>, AcmeError> {
        let keys = Arc::clone(&self.keys);
        let key = self.key.id;
        on_blocking_thread(move || {
            let scheme = SignatureScheme::EcdsaP256Sha256;
            let signature = keys.sign(key, scheme, unsigned.message().as_bytes())?;
            unsigned
                .with_signature(&signature)
                .ok_or_else(|| AcmeError::WrongKey("by acme.account-key".to_owned()))
        })
        .await
    }
}

/// Reads the MAC key of an external account binding. It is in base64url; some CAs add
/// padding, or use the alphabet of plain Base64.
fn read_mac_key(path: &Path) -> Result<Zeroizing<Vec<u8>>, AcmeError> {
    let file = keycore_client::read_password_file(path)
        .map_err(|error| AcmeError::MacKey(error.to_string()))?;
    let mut text = keycore_files::line(file.expose());
    for byte in text.iter_mut() {
        *byte = match *byte {
            b'+' => b'-',
            b'/' => b'_',
            other => other,
        };
    }
    let digits = text.iter().rposition(|byte| *byte != b'=').map_or(0, |last| last + 1);
    let key = data_encoding::BASE64URL_NOPAD.decode(&text[..digits]).map(Zeroizing::new);
    key.ok().filter(|key| !key.is_empty()).ok_or_else(|| {
        AcmeError::MacKey(format!(
            "{} does not contain a base64url key: it must contain only the key, as provided by \
             the CA",
            path.display()
        ))
    })
}

/// Returns the nonce of a response. Ignores a nonce that is not base64url (RFC 8555, section
/// 6.5.1), or that is too long: the next request would sign it.
fn nonce_of(reply: &Reply) -> Option<String> {
    let is_base64url = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    let nonce = reply.header(&REPLAY_NONCE)?;
    let is_valid = (1..=MAX_NONCE_LEN).contains(&nonce.len()) && nonce.bytes().all(is_base64url);
    is_valid.then(|| nonce.to_owned())
}

/// Returns the URL in the `Location` header.
pub(super) fn location(reply: &Reply) -> Result<AcmeUrl, AcmeError> {
    let url = reply.header(&LOCATION).and_then(|url| url.parse().ok());
    url.ok_or(AcmeError::Malformed("a required Location header is missing"))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn mac_key_is_read_in_any_base64_variant_and_text_encoding() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        let read = |content: &[u8]| {
            std::fs::write(&path, content).unwrap();
            std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).unwrap();
            read_mac_key(&path)
        };
        // 64 bytes: two characters of padding.
        let key: Vec<u8> = (192..=255).collect();
        let padded = data_encoding::BASE64URL.encode(&key);
        assert!(padded.ends_with("=="));
        for content in [
            padded.clone().into_bytes(),
            data_encoding::BASE64URL_NOPAD.encode(&key).into_bytes(),
            data_encoding::BASE64.encode(&key).into_bytes(),
            format!("\u{feff}{padded}\r\n").into_bytes(),
            format!("\u{feff}{padded}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect(),
        ] {
            assert_eq!(*read(&content).unwrap(), key);
        }
        for bad in ["==", "not a key", "{\"kid\": 1}"] {
            let error = read(bad.as_bytes()).unwrap_err().to_string();
            assert!(error.contains("does not contain a base64url key"), "{error}");
        }
    }
}
