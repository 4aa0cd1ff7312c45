//! An ACME account, and the requests signed with its key.

use std::collections::BTreeSet;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use http::header::{HeaderName, LOCATION};
use http::{Method, StatusCode};
use keycore_wire::{AcmeJwk, AcmePayload, AcmeText, InvalidName, SignAcme};
use tokio::sync::Mutex;
use tokio::time::sleep;
use zeroize::Zeroizing;

use super::account_key::{AccountKey, KeyKind};
use super::directory::Directory;
use super::error::AcmeError;
use super::https::{HttpsClient, Reply};
use super::jws::Jws;
use super::{jws, on_blocking_thread, with_file};
use crate::config::{AcmeSettings, AcmeUrl};
use crate::signing::CertificateKeys;

/// Maximum number of attempts for a request that fails with `badNonce`. CAs may forget nonces (RFC
/// 8555, section 6.5).
const MAX_NONCE_ATTEMPTS: usize = 10;

/// Maximum length of a nonce that the proxy signs. Real nonces have about 50 characters.
const MAX_NONCE_LEN: usize = 512;

/// The pauses before a request for an object that the CA does not know is repeated.
const LAG_PAUSES: [Duration; 3] =
    [Duration::from_millis(250), Duration::from_secs(1), Duration::from_secs(3)];

const REPLAY_NONCE: HeaderName = HeaderName::from_static("replay-nonce");

/// A registered account.
pub(super) struct Account {
    signer: RequestSigner,
    /// The account URL, which is the `kid` of its requests.
    pub(super) url: AcmeText,
    /// The contacts, if the CA has listed any or the account is new. Let's Encrypt lists none.
    pub(super) contacts: Option<BTreeSet<String>>,
    /// Whether the CA has just created it.
    pub(super) is_new: bool,
    /// The warning about a second account at this CA, which another of the keys has.
    pub(super) rival_warning: Option<String>,
}

impl Account {
    pub(super) fn key(&self) -> &AccountKey {
        &self.signer.key
    }

    pub(super) fn directory(&self) -> &Directory {
        &self.signer.directory
    }

    /// Fetches a resource with POST-as-GET.
    pub(super) async fn read(&self, url: &AcmeUrl) -> Result<Reply, AcmeError> {
        self.send_to_object(url, &AcmePayload::Read).await
    }

    /// Like [`Self::send`], for an object that the CA may have created only a moment ago.
    pub(super) async fn send_to_object(
        &self,
        url: &AcmeUrl,
        payload: &AcmePayload,
    ) -> Result<Reply, AcmeError> {
        for pause in LAG_PAUSES {
            match self.send(url, payload).await {
                Err(failure) if failure.may_be_lag() => sleep(pause).await,
                outcome => return outcome,
            }
        }
        self.send(url, payload).await
    }

    /// Sends a payload to a URL.
    pub(super) async fn send(
        &self,
        url: &AcmeUrl,
        payload: &AcmePayload,
    ) -> Result<Reply, AcmeError> {
        self.signer.send(url, Some(&self.url), payload).await
    }

    /// Revokes a certificate, which is given in DER (RFC 8555, section 7.6).
    pub(super) async fn revoke(
        &self,
        certificate: Vec<u8>,
        reason: Option<u8>,
    ) -> Result<(), AcmeError> {
        let url = self.directory().revoke_cert()?;
        self.send(&url, &AcmePayload::Revoke { certificate, reason }).await.map(drop)
    }
}

/// The URLs of the account that was used last, and of the one that the operator has accepted.
#[derive(Clone, Copy)]
pub(super) struct KnownUrls<'a> {
    pub(super) last: &'a AcmeText,
    pub(super) accepted: &'a AcmeText,
}

/// Finds and registers the account at a CA, and changes its key (RFC 8555, section 7.3).
pub(super) struct Registrar<'a> {
    pub(super) settings: &'a AcmeSettings,
    pub(super) https: &'a Arc<HttpsClient>,
    pub(super) directory: Arc<Directory>,
    pub(super) keys: &'a Arc<dyn CertificateKeys>,
}

impl Registrar<'_> {
    /// Returns the account of the best key that has one.
    ///
    /// An intruder can create a successor, or register a key that has given its account away. So
    /// between these two keys, the accepted account wins. The intruder can change that record too,
    /// so the operator is warned of both.
    pub(super) async fn find(
        &self,
        known: Option<KnownUrls<'_>>,
    ) -> Result<Option<Account>, AcmeError> {
        let last = known.map(|urls| urls.last);
        let is_accepted = |account: &Account| known.is_none_or(|it| *it.accepted == account.url);
        let successor = self.find_among(&[KeyKind::Successor], last).await;
        let earlier = self.find_among(&[KeyKind::Restricted, KeyKind::Unrestricted], last).await;
        match (successor, earlier) {
            (Ok(Some(new)), Ok(Some(old))) if new.url != old.url => {
                let (mut used, other) =
                    if is_accepted(&old) && !is_accepted(&new) { (old, new) } else { (new, old) };
                used.rival_warning = Some(format!(
                    "acme: the account {} is used, but the key {} has a second one, {}. An \
                     intruder or a proxy of 0.7.0 has registered one of them. Run hsm key disable \
                     for the key of the one that is not yours, as your CAA records show, and then \
                     hsm-proxy acme account --accept. If another CA needs that key, set an unused \
                     account-key instead, and update the CAA records",
                    used.url,
                    other.key().label,
                    other.url
                ));
                Ok(Some(used))
            }
            (Ok(Some(account)), _) => Ok(Some(account)),
            (Err(_), Ok(Some(account))) if is_accepted(&account) => Ok(Some(account)),
            (Ok(None), earlier) => earlier,
            (Err(error), _) => Err(error),
        }
    }

    /// Returns the account of the first of these keys that has one.
    ///
    /// This needs no external binding, whose MAC key may be valid for only one account, or may have
    /// expired or been deleted. If the CA answers no lookup without one, this tries the
    /// `known` URL.
    async fn find_among(
        &self,
        kinds: &[KeyKind],
        known: Option<&AcmeText>,
    ) -> Result<Option<Account>, AcmeError> {
        let mut refusal = None;
        for &kind in kinds {
            let keys = Arc::clone(self.keys);
            let label = self.settings.account_key.clone();
            let key = on_blocking_thread(move || AccountKey::find(&*keys, &label, kind));
            let Some(key) = key.await? else { continue };
            match self.new_account(key.clone(), &AcmePayload::FindAccount).await {
                Err(it) if it.is("accountDoesNotExist") => continue,
                Err(it) if it.is("externalAccountRequired") => {}
                outcome => return outcome.map(Some),
            }
            // Without a URL, the caller registers, for which the CA returns an existing account.
            let Some(url) = known.cloned() else { continue };
            let Ok(target) = url.as_str().parse() else { continue };
            let account = Account {
                signer: self.signer(key),
                url,
                contacts: None,
                is_new: false,
                rival_warning: None,
            };
            match account.send(&target, &AcmePayload::Read).await {
                Err(it) if it.is("accountDoesNotExist") => {}
                // The other key may have the account.
                Err(it) if it.is_refusal() => refusal = Some(it),
                outcome => return outcome.map(|_| Some(account)),
            }
        }
        refusal.map_or(Ok(None), Err)
    }

    /// Registers an account. The operator must have agreed to the terms of service.
    pub(super) async fn register(&self) -> Result<Account, AcmeError> {
        let settings = self.settings;
        let keys = Arc::clone(self.keys);
        let label = settings.account_key.clone();
        let key = on_blocking_thread(move || {
            AccountKey::find_or_generate(&*keys, &label, KeyKind::Successor)
        })
        .await?;
        let mut binding = None;
        if let (Some(kid), Some(path)) = (&settings.eab_kid, &settings.eab_key_file) {
            let file = path.clone();
            let mac_key = with_file(path, move || read_mac_key(&file)).await?;
            let url = self.directory.new_account.to_string();
            let [header, payload, mac] = jws::external_binding(&key.jwk, kid, &mac_key, &url);
            binding = Some([field(&header)?, field(&payload)?, field(&mac)?]);
        }
        let contacts =
            settings.contact.iter().map(|it| field(it.as_str())).collect::<Result<_, _>>()?;
        let terms_agreed = settings.terms_agreed;
        let payload = AcmePayload::NewAccount { terms_agreed, contacts, binding };
        let mut account = self.new_account(key, &payload).await?;
        account.contacts.get_or_insert_with(|| configured_contacts(settings));
        Ok(account)
    }

    /// Asks the CA at `url` to move an account to the key `new`.
    pub(super) async fn roll_over(
        &self,
        url: &AcmeUrl,
        account: &Account,
        new: AccountKey,
    ) -> Result<(), AcmeError> {
        let old = account.key();
        let payload = AcmePayload::take_account(old.jwk);
        let new = self.signer(new);
        let inner = new.sign(url, None, Some(&account.url), &payload).await?;
        let outcome = if old.is_restricted() {
            let (AcmeJwk::P256(old_key), AcmeJwk::P384(new_key), Ok(signature)) =
                (old.jwk, new.key.jwk, inner.signature.try_into())
            else {
                return Err(AcmeError::WrongKey(new.key.label.into()));
            };
            let successor = new.key.id;
            account
                .send(url, &AcmePayload::GiveAccount { old_key, successor, new_key, signature })
                .await
        } else {
            let sign = |nonce| {
                let message =
                    jws::key_change(&old.jwk, &account.url, &nonce, &url.to_string(), &inner);
                account.signer.sign_message(message, None)
            };
            account.signer.post(url, sign).await
        };
        match outcome {
            // step-ca lists the URL without implementing it.
            Err(it) if it.status() == Some(StatusCode::NOT_IMPLEMENTED) => {
                Err(AcmeError::NoKeyChange)
            }
            outcome => outcome.map(drop),
        }
    }

    /// Sends a newAccount request. The response's `Location` header is the account URL.
    async fn new_account(
        &self,
        key: AccountKey,
        payload: &AcmePayload,
    ) -> Result<Account, AcmeError> {
        let signer = self.signer(key);
        let reply = signer.send(&self.directory.new_account, None, payload).await?;
        let body: serde_json::Value = reply.json().unwrap_or_default();
        let listed = body["contact"].as_array().filter(|it| !it.is_empty());
        let contacts =
            listed.map(|it| it.iter().filter_map(|it| Some(it.as_str()?.to_lowercase())).collect());
        Ok(Account {
            signer,
            url: field(&location(&reply)?.to_string())?,
            contacts,
            is_new: reply.status == StatusCode::CREATED,
            rival_warning: None,
        })
    }

    fn signer(&self, key: AccountKey) -> RequestSigner {
        RequestSigner {
            https: Arc::clone(self.https),
            directory: Arc::clone(&self.directory),
            keys: Arc::clone(self.keys),
            key,
            nonce: Mutex::new(None),
        }
    }
}

/// Signs and sends the requests of one key.
struct RequestSigner {
    https: Arc<HttpsClient>,
    directory: Arc<Directory>,
    keys: Arc<dyn CertificateKeys>,
    key: AccountKey,
    /// A nonce from the last response, for the next request.
    nonce: Mutex<Option<AcmeText>>,
}

impl RequestSigner {
    async fn send(
        &self,
        url: &AcmeUrl,
        account: Option<&AcmeText>,
        payload: &AcmePayload,
    ) -> Result<Reply, AcmeError> {
        self.post(url, |nonce| self.sign(url, Some(nonce), account, payload)).await
    }

    /// Posts the body that `sign` returns for a nonce.
    async fn post<F: Future<Output = Result<Jws, AcmeError>>>(
        &self,
        url: &AcmeUrl,
        sign: impl Fn(AcmeText) -> F,
    ) -> Result<Reply, AcmeError> {
        let mut last = None;
        for _ in 0..MAX_NONCE_ATTEMPTS {
            let body = sign(self.nonce().await?).await?.serialize();
            let reply = self.https.request(Method::POST, url, Some(body)).await?;
            *self.nonce.lock().await = nonce_of(&reply);
            match reply.success() {
                Err(failure) if failure.is("badNonce") => last = Some(failure),
                outcome => return outcome,
            }
        }
        Err(last.unwrap_or(AcmeError::Malformed("every nonce was rejected")))
    }

    async fn nonce(&self) -> Result<AcmeText, AcmeError> {
        if let Some(nonce) = self.nonce.lock().await.take() {
            return Ok(nonce);
        }
        let reply =
            self.https.request(Method::HEAD, &self.directory.new_nonce, None).await?.success()?;
        nonce_of(&reply).ok_or(AcmeError::Malformed("newNonce has no nonce"))
    }

    async fn sign(
        &self,
        url: &AcmeUrl,
        nonce: Option<AcmeText>,
        account: Option<&AcmeText>,
        payload: &AcmePayload,
    ) -> Result<Jws, AcmeError> {
        let url = field(&url.to_string())?;
        let request = SignAcme::new(self.key.id, url, nonce, account.cloned(), payload.clone());
        let message = request.signing_input(&self.key.jwk).expect("the header suits the payload");
        self.sign_message(message, self.key.is_restricted().then_some(request)).await
    }

    /// Returns the JWS of `message`. For a restricted key, the engine writes it from `fields`.
    async fn sign_message(
        &self,
        message: String,
        fields: Option<SignAcme>,
    ) -> Result<Jws, AcmeError> {
        let keys = Arc::clone(&self.keys);
        let AccountKey { id, label, jwk, .. } = self.key.clone();
        on_blocking_thread(move || {
            let signature = match fields {
                Some(fields) => keys.sign_acme(&fields)?,
                None => keys.sign(id, jwk.scheme(), message.as_bytes())?,
            };
            Jws::new(&jwk, &message, &signature).ok_or_else(|| AcmeError::WrongKey(label.into()))
        })
        .await
    }
}

/// Returns `acme.contact` in the form of [`Account::contacts`]. CAs may change the case and order.
pub(super) fn configured_contacts(settings: &AcmeSettings) -> BTreeSet<String> {
    settings.contact.iter().map(|it| it.as_str().to_lowercase()).collect()
}

/// Converts a string for use in a request.
pub(super) fn field<T: FromStr<Err = InvalidName>>(text: &str) -> Result<T, AcmeError> {
    text.parse().map_err(|rule| AcmeError::Unsendable { text: text.to_owned(), rule })
}

/// Checks that an `eab-key-file` can be used.
pub(crate) fn check_mac_key(path: &Path) -> std::io::Result<()> {
    read_mac_key(path).map(drop).map_err(|error| std::io::Error::other(error.to_string()))
}

/// Reads the MAC key of an external account binding. It is in base64url; some CAs add
/// padding, or use the alphabet of plain Base64.
fn read_mac_key(path: &Path) -> Result<Zeroizing<Vec<u8>>, AcmeError> {
    let file = keycore_client::read_password_file(path)
        .map_err(|error| AcmeError::MacKey(error.to_string()))?;
    let mut text = keycore_files::line(file.expose())
        .map_err(|error| AcmeError::MacKey(format!("{}: {error}", path.display())))?;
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
fn nonce_of(reply: &Reply) -> Option<AcmeText> {
    let is_base64url = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    let nonce = reply.header(&REPLAY_NONCE)?;
    let is_valid = (1..=MAX_NONCE_LEN).contains(&nonce.len()) && nonce.bytes().all(is_base64url);
    nonce.parse().ok().filter(|_| is_valid)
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
