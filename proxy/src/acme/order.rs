//! The order flow, from newOrder to the certificate (RFC 8555, section 7.4).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hsm_certs::{AlternativeName, RemoteKey, ServerNames, Subject, SubjectText};
use keycore_sync::Backoff;
use keycore_wire::{AcmePayload, KeyId, PublicKeyReply};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer};
use serde::Deserialize;
use tokio::time::{Instant, sleep, timeout};

use super::account::{Account, field, location};
use super::dns::{self, SequentialLock};
use super::error::{AcmeError, Problem};
use super::failed_names::FailedNames;
use super::https::{Reply, or_default};
use super::on_blocking_thread;
use crate::certs::chain::parse;
use crate::challenges::{Challenges, Published, ResponseGuard, certificate, is_token};
use crate::config::{AcmeSettings, AcmeUrl, ChallengeKind};
use crate::signing::{CertificateKeys, SignerAdapter};

/// The intervals for polling an order or authorization.
const POLL_BACKOFF: Backoff =
    Backoff::new(Duration::from_millis(500), Duration::from_secs(10)).with_jitter();

/// How long a published TLS-ALPN-01 response may take to reach the proxies on other machines.
const PROPAGATION_DELAY: Duration = Duration::from_millis(250);

/// How long one name's validation may take while other names depend on its result. Some CAs keep
/// trying an unreachable name for hours.
pub(super) const VALIDATION_TIMEOUT: Duration = Duration::from_secs(120);

/// Maximum number of other chains that are fetched for `preferred-chain`.
const MAX_ALTERNATES: usize = 5;

/// Runs orders for one set of names.
pub(super) struct OrderFlow<'a> {
    pub(super) account: &'a Account,
    pub(super) keys: &'a Arc<dyn CertificateKeys>,
    pub(super) challenges: &'a Arc<Challenges>,
    pub(super) settings: &'a AcmeSettings,
    pub(super) names: &'a ServerNames,
    pub(super) dns_lock: &'a SequentialLock<'a>,
}

#[derive(Debug, Deserialize)]
pub(super) struct Order {
    status: OrderStatus,
    /// An invalid order may lack the remaining fields.
    #[serde(default)]
    authorizations: serde_json::Value,
    #[serde(default, deserialize_with = "or_default")]
    finalize: Option<AcmeUrl>,
    #[serde(default, deserialize_with = "or_default")]
    certificate: Option<AcmeUrl>,
    error: Option<Problem>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum OrderStatus {
    Pending,
    Ready,
    Processing,
    Valid,
    #[serde(other)]
    Invalid,
}

#[derive(Debug, Deserialize)]
struct Authorization {
    identifier: Identifier,
    status: AuthorizationStatus,
    #[serde(default, deserialize_with = "or_default")]
    challenges: Vec<Challenge>,
    /// Whether it is for `*.` and the identifier.
    #[serde(default, deserialize_with = "or_default")]
    wildcard: bool,
}

#[derive(Debug, Deserialize)]
struct Identifier {
    #[serde(rename = "type")]
    kind: String,
    value: String,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum AuthorizationStatus {
    Pending,
    Valid,
    #[serde(other)]
    Invalid,
}

#[derive(Debug, Deserialize)]
struct Challenge {
    #[serde(rename = "type")]
    kind: String,
    /// Needed only for the challenge that is used. Challenges of unknown types may have no URL.
    #[serde(default, deserialize_with = "or_default")]
    url: Option<String>,
    #[serde(default, deserialize_with = "or_default")]
    token: Option<String>,
    error: Option<Problem>,
}

/// A challenge that has yet to be validated.
struct PendingChallenge<'a> {
    authorization: &'a AcmeUrl,
    challenge: AcmeUrl,
    kind: ChallengeKind,
    ordered: AlternativeName,
    /// The same name without `*.`.
    name: String,
    /// The SHA-256 of the key authorization.
    digest: [u8; 32],
}

impl OrderFlow<'_> {
    /// Creates an order for the names, and returns its URL. `replaces` identifies the certificate
    /// that it renews (RFC 9773, section 5).
    pub(super) async fn begin(&self, replaces: Option<&str>) -> Result<AcmeUrl, AcmeError> {
        let names = self.names.as_slice().iter();
        let names: Vec<_> = names.map(|name| field(&name.to_string())).collect::<Result<_, _>>()?;
        self.account.directory().check_profile(self.settings)?;
        let profile = self.settings.profile.as_deref().map(field).transpose()?;
        let payload = |replaces| AcmePayload::NewOrder {
            names: names.clone(),
            profile: profile.clone(),
            replaces,
        };
        let url = &self.account.directory().new_order;
        if let Some(replaces) = replaces.and_then(|id| id.parse().ok()) {
            match self.account.send(url, &payload(Some(replaces))).await {
                // The CA does not know that certificate, or it was already replaced. Retry without
                // `replaces`.
                Err(failure) if failure.is_refusal() => {
                    tracing::debug!(error = %failure, "retrying the order without `replaces`");
                }
                outcome => return location(&outcome?),
            }
        }
        location(&self.account.send(url, &payload(None)).await?)
    }

    /// Completes an order's authorizations. Returns the order, which may be finalized already.
    pub(super) async fn authorize(
        &self,
        url: &AcmeUrl,
        failed: &mut FailedNames,
    ) -> Result<Order, AcmeError> {
        let (mut order, _) = self.fetch_order(url).await?;
        if order.status == OrderStatus::Pending {
            let malformed = |_| AcmeError::Malformed("an authorization has no https:// URL");
            let urls = Option::<Vec<AcmeUrl>>::deserialize(&order.authorizations);
            let urls = urls.map_err(malformed)?.unwrap_or_default();
            if urls.len() > self.names.as_slice().len() {
                return Err(AcmeError::NotOrdered(format!("{} authorizations", urls.len())));
            }
            let mut records = Vec::new();
            let authorized = self.authorize_all(&urls, &mut records, failed).await;
            for record in records {
                record.remove().await;
            }
            // A later error may only mean that the CA has given up the order.
            if let Some(first) = failed.take_error() {
                return Err(first);
            }
            authorized?;
            order = self.poll_until(url, |status| status != OrderStatus::Pending).await?;
        }
        Ok(order)
    }

    /// Waits for the certificate of a finalized order. Returns its chain as the CA sent it.
    pub(super) async fn download(
        &self,
        url: &AcmeUrl,
        mut order: Order,
    ) -> Result<Bytes, AcmeError> {
        let done = |status| matches!(status, OrderStatus::Valid | OrderStatus::Invalid);
        if !done(order.status) {
            order = self.poll_until(url, done).await?;
        }
        match (order.status, &order.certificate) {
            (OrderStatus::Valid, Some(certificate)) => {
                Ok(self.choose_chain(self.account.read(certificate).await?).await)
            }
            (OrderStatus::Valid, None) => {
                Err(AcmeError::Malformed("the order is valid but has no certificate"))
            }
            _ => Err(AcmeError::OrderInvalid(order.error.unwrap_or_default())),
        }
    }

    /// Returns the chain that `preferred-chain` names, or else the `default` one.
    async fn choose_chain(&self, default: Reply) -> Bytes {
        let wanted = self.settings.preferred_chain.as_deref();
        let Some(root) = wanted.filter(|root| !leads_to(&default.body, root)) else {
            return default.body;
        };
        for url in default.alternates().into_iter().take(MAX_ALTERNATES) {
            match self.account.read(&url).await {
                Ok(other) if leads_to(&other.body, root) => return other.body,
                Ok(_) => {}
                Err(error) => tracing::warn!(%error, "can't fetch an alternate chain"),
            }
        }
        tracing::warn!(root, "using the CA's default chain: none matches acme.preferred-chain");
        default.body
    }

    /// Finalizes an order whose authorizations are valid, unless that was done before.
    ///
    /// RFC 8555, section 7.4, lets the client choose whether to repeat a name as the common name.
    /// Some CAs reject a CSR without one, and others may reject a CSR that has one.
    pub(super) async fn finalize(
        &self,
        url: &AcmeUrl,
        order: &Order,
        key: &PublicKeyReply,
    ) -> Result<(), AcmeError> {
        if order.status != OrderStatus::Ready {
            return Ok(());
        }
        let common_name = self.names.common_name();
        let has_common_name = common_name.is_some();
        let mut outcome = self.submit_csr(order, key, common_name).await;
        if has_common_name && outcome.as_ref().is_err_and(|failure| failure.is("badCSR")) {
            outcome = self.submit_csr(order, key, None).await;
        }
        match outcome {
            // An earlier attempt may have sent this request already, without receiving the
            // response.
            Err(failure) if failure.is("orderNotReady") => {
                let (order, _) = self.fetch_order(url).await?;
                let is_unfinalized =
                    matches!(order.status, OrderStatus::Pending | OrderStatus::Ready);
                if is_unfinalized { Err(failure) } else { Ok(()) }
            }
            outcome => outcome,
        }
    }

    async fn submit_csr(
        &self,
        order: &Order,
        key: &PublicKeyReply,
        common_name: Option<SubjectText>,
    ) -> Result<(), AcmeError> {
        let missing = AcmeError::Malformed("the order has no finalize URL");
        let url = order.finalize.as_ref().ok_or(missing)?;
        let csr = self.csr(key, common_name).await?;
        let request = AcmePayload::Finalize { site_key: key.info.id, csr };
        self.account.send_to_object(url, &request).await.map(drop)
    }

    async fn fetch_order(&self, url: &AcmeUrl) -> Result<(Order, Reply), AcmeError> {
        let reply = self.account.read(url).await?;
        Ok((reply.json()?, reply))
    }

    async fn poll_until(
        &self,
        url: &AcmeUrl,
        done: impl Fn(OrderStatus) -> bool,
    ) -> Result<Order, AcmeError> {
        let mut backoff = POLL_BACKOFF;
        loop {
            let (order, reply) = self.fetch_order(url).await?;
            if done(order.status) {
                return Ok(order);
            }
            back_off(&mut backoff, &reply).await;
        }
    }

    /// Completes all authorizations. Unless `dns-sequential` is set, all DNS records are created
    /// first, so that they propagate concurrently.
    async fn authorize_all(
        &self,
        authorizations: &[AcmeUrl],
        records: &mut Vec<dns::Published>,
        failed: &mut FailedNames,
    ) -> Result<(), AcmeError> {
        let mut dns_challenges = Vec::new();
        for url in authorizations {
            let authorization: Authorization = self.account.read(url).await?.json()?;
            let ordered = self.ordered_name(&authorization)?;
            // A CA may invalidate an order's other authorizations when one has failed.
            if authorization.status == AuthorizationStatus::Invalid && !failed.is_empty() {
                continue;
            }
            let pending = match self.pending_challenge(url, authorization, &ordered) {
                Ok(Some(pending)) => pending,
                Ok(None) => continue,
                Err(error) => {
                    failed.add(&ordered, error)?;
                    continue;
                }
            };
            let name = &pending.name;
            let digest = pending.digest;
            match pending.kind {
                ChallengeKind::Http01 => self.validate(&pending, failed).await?,
                ChallengeKind::TlsAlpn01 => {
                    let answer = self.respond_tls_alpn_01(name, digest).await?;
                    if answer.published.is_some() {
                        sleep(PROPAGATION_DELAY).await;
                    }
                    self.validate(&pending, failed).await?;
                }
                ChallengeKind::Dns01 => {
                    let guard = self.dns_lock.guard().await;
                    match dns::Published::add(self.settings, self.keys, name, digest, guard).await {
                        Ok(record) => records.push(record),
                        Err(error) => {
                            failed.add(&ordered, error)?;
                            continue;
                        }
                    }
                    dns_challenges.push(pending);
                    if self.settings.dns_sequential {
                        let challenges = std::mem::take(&mut dns_challenges);
                        self.validate_records(&challenges, records, failed).await?;
                    }
                }
            }
        }
        if dns_challenges.is_empty() {
            Ok(())
        } else {
            self.validate_records(&dns_challenges, records, failed).await
        }
    }

    /// Waits for the records to propagate, has their challenges validated, and removes them. There
    /// is one record for each challenge.
    async fn validate_records(
        &self,
        challenges: &[PendingChallenge<'_>],
        records: &mut Vec<dns::Published>,
        failed: &mut FailedNames,
    ) -> Result<(), AcmeError> {
        sleep(self.settings.dns_delay).await;
        let deadline = Instant::now() + self.settings.dns_timeout;
        let mut ready = Vec::new();
        for (pending, record) in challenges.iter().zip(&*records) {
            if self.settings.dns_check
                && let Err(error) = record.wait_for_propagation(deadline).await
            {
                failed.add(&pending.ordered, error)?;
            } else {
                ready.push(pending);
            }
        }
        for pending in ready {
            self.validate(pending, failed).await?;
        }
        for record in std::mem::take(records) {
            record.remove().await;
        }
        Ok(())
    }

    /// Returns the name of an authorization, which must be one of the order's.
    fn ordered_name(&self, authorization: &Authorization) -> Result<AlternativeName, AcmeError> {
        let Identifier { kind, value } = &authorization.identifier;
        let full_name = if authorization.wildcard { format!("*.{value}") } else { value.clone() };
        match full_name.parse() {
            Ok(name) if kind == identifier_type(&name) && self.names.as_slice().contains(&name) => {
                Ok(name)
            }
            _ => Err(AcmeError::NotOrdered(format!("{kind} {full_name}"))),
        }
    }

    /// Selects the challenge of an authorization; `None` if it is already valid.
    fn pending_challenge<'a>(
        &self,
        url: &'a AcmeUrl,
        authorization: Authorization,
        ordered: &AlternativeName,
    ) -> Result<Option<PendingChallenge<'a>>, AcmeError> {
        let name = authorization.identifier.value;
        let full_name = ordered.to_string();
        match authorization.status {
            AuthorizationStatus::Valid => return Ok(None),
            AuthorizationStatus::Invalid => {
                return Err(validation_error(full_name, authorization.challenges));
            }
            AuthorizationStatus::Pending => {}
        }
        let kind = if full_name.starts_with('*') {
            ChallengeKind::Dns01
        } else {
            self.settings.challenge()
        };
        let offered = |kind: ChallengeKind| {
            authorization.challenges.iter().find(|challenge| challenge.kind == kind.name())
        };
        let Some(challenge) = offered(kind) else {
            let mut others = [ChallengeKind::TlsAlpn01, ChallengeKind::Http01].into_iter();
            let other = others.find(|other| offered(*other).is_some()).map(ChallengeKind::name);
            return Err(AcmeError::NoSuchChallenge { name, kind: kind.name(), other });
        };
        let challenge_url = challenge.url.as_ref().and_then(|url| url.parse::<AcmeUrl>().ok());
        let challenge_url =
            challenge_url.ok_or(AcmeError::Malformed("a challenge has no https:// URL"))?;
        let token = challenge.token.as_ref().filter(|token| is_token(token));
        let token = token.ok_or(AcmeError::Malformed(
            "a challenge's token is not 22 to 128 base64url characters",
        ))?;
        let key_authorization = format!("{token}.{}", self.account.key().thumbprint);
        let hash =
            aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, key_authorization.as_bytes());
        let mut digest = [0; 32];
        digest.copy_from_slice(hash.as_ref());
        Ok(Some(PendingChallenge {
            authorization: url,
            challenge: challenge_url,
            kind,
            ordered: ordered.clone(),
            name: full_name.trim_start_matches("*.").to_ascii_lowercase(),
            digest,
        }))
    }

    /// Has a challenge validated. Succeeds also if `failed` has collected its failure.
    async fn validate(
        &self,
        pending: &PendingChallenge<'_>,
        failed: &mut FailedNames,
    ) -> Result<(), AcmeError> {
        let validation = self.await_validation(pending);
        // Classical orders may be waiting for this record's lock.
        let blocks_classical = matches!(self.dns_lock, SequentialLock::PerRecord { .. })
            && pending.kind == ChallengeKind::Dns01;
        if !failed.is_collecting() && !blocks_classical {
            return validation.await;
        }
        let name = &pending.ordered;
        let after = VALIDATION_TIMEOUT;
        match timeout(after, validation).await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => failed.add(name, error),
            Err(_) => failed.add(name, AcmeError::ValidationTimeout { name: name.clone(), after }),
        }
    }

    /// Notifies the CA that the challenge response is ready, and waits for the result.
    async fn await_validation(&self, pending: &PendingChallenge<'_>) -> Result<(), AcmeError> {
        self.account.send_to_object(&pending.challenge, &AcmePayload::Challenge).await?;
        let mut backoff = POLL_BACKOFF;
        loop {
            let reply = self.account.read(pending.authorization).await?;
            let authorization: Authorization = reply.json()?;
            // A CA that may validate again leaves the authorization pending (RFC 8555, 8.2).
            let has_failed = authorization.challenges.iter().any(|it| {
                it.kind == pending.kind.name() && it.error.as_ref().is_some_and(|it| !it.is_empty())
            });
            match authorization.status {
                AuthorizationStatus::Valid => return Ok(()),
                AuthorizationStatus::Pending if !has_failed => back_off(&mut backoff, &reply).await,
                AuthorizationStatus::Pending | AuthorizationStatus::Invalid => {
                    let prefix = if authorization.wildcard { "*." } else { "" };
                    let name = format!("{prefix}{}", pending.name);
                    return Err(validation_error(name, authorization.challenges));
                }
            }
        }
    }

    /// Sets up the response to a TLS-ALPN-01 challenge. Its key is in the engines, and is deleted
    /// when the result is dropped, or at the latest when the session ends.
    async fn respond_tls_alpn_01(
        &self,
        name: &str,
        digest: [u8; 32],
    ) -> Result<ChallengeAnswer, AcmeError> {
        let name: AlternativeName = name.parse().map_err(hsm_certs::Error::from)?;
        let keys = Arc::clone(self.keys);
        let challenges = Arc::clone(self.challenges);
        on_blocking_thread(move || {
            let key = match certificate::generate_key(&*keys).ok_or(AcmeError::Interrupted)? {
                Err(error) if super::error::is_read_only(&error) => {
                    return Err(AcmeError::NoChallengeKey(error));
                }
                key => key?,
            };
            let key_guard = KeyGuard { keys: Arc::clone(&keys), key: key.info.id };
            let certified = certificate::issue(&*keys, &key, &name, digest)?;
            let name = name.to_string();
            let answer = challenges.register(&name, certified).map_err(|error| {
                AcmeError::Trust(crate::outgoing::trust::TrustError::Tls(error))
            })?;
            let published = challenges.publish(&name, digest);
            Ok(ChallengeAnswer { _answer: answer, published, _key: key_guard })
        })
        .await
    }

    /// Returns the CSR for the names, in DER, signed by an engine.
    async fn csr(
        &self,
        key: &PublicKeyReply,
        common_name: Option<SubjectText>,
    ) -> Result<Vec<u8>, AcmeError> {
        let keys = Arc::clone(self.keys);
        let key = key.clone();
        let names = self.names.clone();
        on_blocking_thread(move || {
            let signer = SignerAdapter(&*keys);
            let subject = Subject { common_name, organization: None };
            let pem = hsm_certs::request(&RemoteKey::new(key, &signer)?, &subject, &names)?;
            let der = CertificateSigningRequestDer::from_pem_slice(pem.as_bytes());
            der.map(|der| der.to_vec())
                .map_err(|_| AcmeError::Malformed("the certification request"))
        })
        .await
    }
}

/// Whether the issuer of a chain's last certificate has this common name.
fn leads_to(chain: &[u8], root: &str) -> bool {
    let Some(Ok(last)) = CertificateDer::pem_slice_iter(chain).last() else { return false };
    parse(&last).is_ok_and(|it| it.issuer().iter_common_name().any(|it| it.as_str() == Ok(root)))
}

/// Returns the type of a name's identifier (RFC 8555, section 9.7.7; RFC 8738, section 3).
fn identifier_type(name: &AlternativeName) -> &'static str {
    match name {
        AlternativeName::Dns(_) => "dns",
        AlternativeName::Ip(_) => "ip",
    }
}

fn validation_error(name: String, challenges: Vec<Challenge>) -> AcmeError {
    let mut errors = challenges.into_iter().filter_map(|challenge| challenge.error);
    AcmeError::ValidationFailed {
        name,
        problem: errors.find(|it| !it.is_empty()).unwrap_or_default(),
    }
}

/// Keeps a TLS-ALPN-01 response active. The field order matters: the response must be dropped
/// before its key.
struct ChallengeAnswer {
    _answer: ResponseGuard,
    published: Option<Published>,
    _key: KeyGuard,
}

/// Deletes a session key when dropped.
struct KeyGuard {
    keys: Arc<dyn CertificateKeys>,
    key: KeyId,
}

impl Drop for KeyGuard {
    fn drop(&mut self) {
        let keys = Arc::clone(&self.keys);
        let key = self.key;
        let delete = move || {
            if let Err(error) = keys.delete(key) {
                // The key is deleted with its session anyway.
                tracing::debug!(%error, "can't delete a challenge key");
            }
        };
        match tokio::runtime::Handle::try_current() {
            Ok(runtime) => drop(runtime.spawn_blocking(delete)),
            Err(_) => delete(),
        }
    }
}

/// Waits for the next delay, or longer if the CA asks for it.
async fn back_off(backoff: &mut Backoff, reply: &Reply) {
    let retry_after = reply.retry_after().unwrap_or_default().min(Duration::from_secs(60));
    sleep(retry_after.max(backoff.next_delay())).await;
}
