//! One order, from its beginning to the certificate (RFC 8555, section 7.4).

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;
use hsm_certs::{DnsName, RemoteKey, ServerNames, Subject, SubjectText};
use keycore_wire::{KeyId, PublicKeyReply};
use rustls::pki_types::CertificateSigningRequestDer;
use rustls::pki_types::pem::PemObject;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::account::{Account, located};
use super::dns;
use super::error::{Failure, Problem};
use super::https::Reply;
use super::{on_blocking_thread, random_fraction};
use crate::challenges::{Answer, Challenges, Published, certificate, is_token};
use crate::config::{AcmeSettings, AcmeUrl, ChallengeKind};
use crate::signing::{CertificateKeys, Signs};

/// The first pause between two requests for the state of an order that the authority still
/// processes. Each further pause is twice as long, up to [`LONGEST_LOOK`].
const FIRST_LOOK: Duration = Duration::from_millis(500);
const LONGEST_LOOK: Duration = Duration::from_secs(10);

/// How long the proxies of other machines may take to see an answer by TLS-ALPN-01.
const SPREADING: Duration = Duration::from_millis(250);

/// Makes orders for these names, with an account and what it needs to answer challenges.
pub(super) struct Orderer<'a> {
    pub(super) account: &'a Account,
    pub(super) keys: &'a Arc<dyn CertificateKeys>,
    pub(super) challenges: &'a Arc<Challenges>,
    pub(super) settings: &'a AcmeSettings,
    pub(super) names: &'a ServerNames,
}

#[derive(Debug, Deserialize)]
struct Order {
    status: OrderStatus,
    /// An order that has ended may lack the fields from here on.
    #[serde(default)]
    authorizations: Vec<AcmeUrl>,
    finalize: Option<AcmeUrl>,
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
    challenges: Vec<Challenge>,
    /// Whether it is for `*.` and the identifier.
    #[serde(default)]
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
    url: Option<String>,
    token: Option<String>,
    error: Option<Problem>,
}

/// A challenge that is to be answered.
struct Proof<'a> {
    authorization: &'a AcmeUrl,
    challenge: AcmeUrl,
    kind: ChallengeKind,
    /// Without `*.`.
    name: String,
    /// The SHA-256 of the key authorization.
    digest: [u8; 32],
}

impl Orderer<'_> {
    /// Begins an order for the names, and returns its URL. `replaces` names the certificate that
    /// the new one follows (RFC 9773, section 5).
    pub(super) async fn begin(&self, replaces: Option<&str>) -> Result<AcmeUrl, Failure> {
        let names = self.names.as_slice().iter();
        let identifiers: Vec<Value> =
            names.map(|name| json!({ "type": "dns", "value": name.to_string() })).collect();
        let mut wanted = json!({ "identifiers": identifiers });
        let url = &self.account.directory.new_order;
        if let Some(replaces) = replaces {
            wanted["replaces"] = replaces.into();
            match self.account.send(url, &wanted).await {
                // The authority does not know that certificate, or it was replaced already. Then
                // the order is made without naming it.
                Err(failure)
                    if ["alreadyReplaced", "malformed", "unauthorized"]
                        .iter()
                        .any(|kind| failure.is(kind)) =>
                {
                    tracing::debug!(error = %failure, "an order that replaces another");
                    wanted.as_object_mut().and_then(|wanted| wanted.remove("replaces"));
                }
                outcome => return located(&outcome?),
            }
        }
        located(&self.account.send(url, &wanted).await?)
    }

    /// Follows an order to its end. Returns the certificate chain for this key, as the authority
    /// sent it.
    pub(super) async fn fulfil(
        &self,
        url: &AcmeUrl,
        key: &PublicKeyReply,
    ) -> Result<Bytes, Failure> {
        let (mut order, _) = self.look_at(url).await?;
        if order.authorizations.len() > self.names.as_slice().len() {
            return Err(Failure::NotOrdered(format!(
                "{} authorizations",
                order.authorizations.len()
            )));
        }
        if order.status == OrderStatus::Pending {
            let mut records = Vec::new();
            let proven = self.prove_all(&order.authorizations, &mut records).await;
            for record in records {
                record.remove().await;
            }
            proven?;
            order = self.until(url, |status| status != OrderStatus::Pending).await?;
        }
        if order.status == OrderStatus::Ready {
            self.finalize(url, &order, key).await?;
            let done = |status| matches!(status, OrderStatus::Valid | OrderStatus::Invalid);
            order = self.until(url, done).await?;
        } else if order.status == OrderStatus::Processing {
            order = self.until(url, |status| status != OrderStatus::Processing).await?;
        }
        match (order.status, &order.certificate) {
            (OrderStatus::Valid, Some(certificate)) => {
                Ok(self.account.read(certificate).await?.body)
            }
            (OrderStatus::Valid, None) => {
                Err(Failure::Malformed("the order is valid, and has no certificate"))
            }
            _ => Err(Failure::Ended(order.error.unwrap_or_default())),
        }
    }

    /// Asks for the certificate of an order whose names are proven.
    ///
    /// RFC 8555, section 7.4, leaves it to the client whether a name is the common name as well.
    /// Some authorities refuse a request without one, others may refuse one that has it.
    async fn finalize(
        &self,
        url: &AcmeUrl,
        order: &Order,
        key: &PublicKeyReply,
    ) -> Result<(), Failure> {
        let common_name = self.names.common_name();
        let can_do_without = common_name.is_some();
        let mut outcome = self.request(order, key, common_name).await;
        if can_do_without && outcome.as_ref().is_err_and(|failure| failure.is("badCSR")) {
            outcome = self.request(order, key, None).await;
        }
        match outcome {
            // An earlier attempt may have sent this request already, without receiving the
            // response.
            Err(failure) if failure.is("orderNotReady") => {
                let (order, _) = self.look_at(url).await?;
                let waits = matches!(order.status, OrderStatus::Pending | OrderStatus::Ready);
                if waits { Err(failure) } else { Ok(()) }
            }
            outcome => outcome,
        }
    }

    async fn request(
        &self,
        order: &Order,
        key: &PublicKeyReply,
        common_name: Option<SubjectText>,
    ) -> Result<(), Failure> {
        let missing = Failure::Malformed("the order has no finalize URL");
        let url = order.finalize.as_ref().ok_or(missing)?;
        let request = self.request_of(key, common_name).await?;
        let request = json!({ "csr": BASE64URL_NOPAD.encode(&request) });
        self.account.send(url, &request).await.map(drop)
    }

    async fn look_at(&self, url: &AcmeUrl) -> Result<(Order, Reply), Failure> {
        let reply = self.account.read(url).await?;
        Ok((reply.json()?, reply))
    }

    async fn until(
        &self,
        url: &AcmeUrl,
        done: impl Fn(OrderStatus) -> bool,
    ) -> Result<Order, Failure> {
        let mut pause = FIRST_LOOK;
        loop {
            let (order, reply) = self.look_at(url).await?;
            if done(order.status) {
                return Ok(order);
            }
            wait(&mut pause, &reply).await;
        }
    }

    /// Proves that the names belong to this proxy. Records in the DNS are all made first, so that
    /// they spread side by side.
    async fn prove_all(
        &self,
        authorizations: &[AcmeUrl],
        records: &mut Vec<dns::Published>,
    ) -> Result<(), Failure> {
        let mut by_dns = Vec::new();
        for url in authorizations {
            let Some(proof) = self.proof_for(url).await? else { continue };
            let (name, digest) = (&proof.name, proof.digest);
            match proof.kind {
                ChallengeKind::Http01 => self.validate(&proof).await?,
                ChallengeKind::TlsAlpn01 => {
                    let answer = self.answer_over_tls(name, digest).await?;
                    if answer.published.is_some() {
                        sleep(SPREADING).await;
                    }
                    self.validate(&proof).await?;
                }
                ChallengeKind::Dns01 => {
                    records
                        .push(dns::Published::add(self.settings, self.keys, name, digest).await?);
                    by_dns.push(proof);
                }
            }
        }
        let deadline = Instant::now() + self.settings.dns_timeout;
        for record in &*records {
            record.everywhere(deadline).await?;
        }
        for proof in &by_dns {
            self.validate(proof).await?;
        }
        Ok(())
    }

    /// Reads what the authority wants to see of one name; `None` if that is proven already.
    async fn proof_for<'a>(&self, url: &'a AcmeUrl) -> Result<Option<Proof<'a>>, Failure> {
        let authorization: Authorization = self.account.read(url).await?.json()?;
        let Identifier { kind, value: name } = authorization.identifier;
        let whole = if authorization.wildcard { format!("*.{name}") } else { name.clone() };
        let is_ordered =
            self.names.as_slice().iter().any(|of| of.to_string().eq_ignore_ascii_case(&whole));
        if kind != "dns" || !is_ordered {
            return Err(Failure::NotOrdered(format!("{kind} {whole}")));
        }
        match authorization.status {
            AuthorizationStatus::Valid => return Ok(None),
            AuthorizationStatus::Invalid => return Err(not_proven(name, authorization.challenges)),
            AuthorizationStatus::Pending => {}
        }
        let kind =
            if whole.starts_with('*') { ChallengeKind::Dns01 } else { self.settings.challenge };
        let offered = |kind: ChallengeKind| {
            authorization.challenges.iter().find(|challenge| challenge.kind == kind.name())
        };
        let Some(challenge) = offered(kind) else {
            let mut others = [ChallengeKind::TlsAlpn01, ChallengeKind::Http01].into_iter();
            let other = others.find(|other| offered(*other).is_some()).map(ChallengeKind::name);
            return Err(Failure::NoSuchChallenge { name, kind: kind.name(), other });
        };
        let address = challenge.url.as_ref().and_then(|url| url.parse::<AcmeUrl>().ok());
        let address = address.ok_or(Failure::Malformed("a challenge has no https:// address"))?;
        let token = challenge.token.as_ref().filter(|token| is_token(token));
        let token =
            token.ok_or(Failure::Malformed("a challenge's token is not 22 to 128 of base64url"))?;
        let key_authorization = format!("{token}.{}", self.account.key.thumbprint);
        let hash =
            aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, key_authorization.as_bytes());
        let mut digest = [0; 32];
        digest.copy_from_slice(hash.as_ref());
        Ok(Some(Proof {
            authorization: url,
            challenge: address,
            kind,
            name: whole.trim_start_matches("*.").to_ascii_lowercase(),
            digest,
        }))
    }

    /// Tells the authority that the answer is in place, and waits for its verdict.
    async fn validate(&self, proof: &Proof<'_>) -> Result<(), Failure> {
        self.account.send(&proof.challenge, &json!({})).await?;
        let mut pause = FIRST_LOOK;
        loop {
            let reply = self.account.read(proof.authorization).await?;
            let authorization: Authorization = reply.json()?;
            match authorization.status {
                AuthorizationStatus::Valid => return Ok(()),
                AuthorizationStatus::Invalid => {
                    return Err(not_proven(proof.name.clone(), authorization.challenges));
                }
                AuthorizationStatus::Pending => wait(&mut pause, &reply).await,
            }
        }
    }

    /// Lets workers answer a challenge by TLS-ALPN-01. The key for it is in the engines and is
    /// deleted with this order, or at the latest with the session.
    async fn answer_over_tls(
        &self,
        name: &str,
        digest: [u8; 32],
    ) -> Result<ChallengeAnswer, Failure> {
        let name: DnsName = name.parse().map_err(hsm_certs::Error::from)?;
        let (keys, challenges) = (Arc::clone(self.keys), Arc::clone(self.challenges));
        on_blocking_thread(move || {
            let key = certificate::make_key(&*keys).ok_or(Failure::Interrupted)??;
            let ends = KeyEnds { keys: Arc::clone(&keys), key: key.info.id };
            let certified = certificate::make(&*keys, &key, &name, digest)?;
            let answer = challenges
                .answer(name.as_str(), certified)
                .map_err(|error| Failure::Trust(crate::outgoing::trust::TrustError::Tls(error)))?;
            let published = challenges.publish(name.as_str(), digest);
            Ok(ChallengeAnswer { _answer: answer, published, _key: ends })
        })
        .await
    }

    /// Returns the certification request for the names, in DER, signed by an engine.
    async fn request_of(
        &self,
        key: &PublicKeyReply,
        common_name: Option<SubjectText>,
    ) -> Result<Vec<u8>, Failure> {
        let (keys, key, names) = (Arc::clone(self.keys), key.clone(), self.names.clone());
        on_blocking_thread(move || {
            let signs = Signs(&*keys);
            let subject = Subject { common_name, organization: None };
            let pem = hsm_certs::request(&RemoteKey::new(key, &signs)?, &subject, &names)?;
            let der = CertificateSigningRequestDer::from_pem_slice(pem.as_bytes());
            der.map(|der| der.to_vec()).map_err(|_| Failure::Malformed("the certification request"))
        })
        .await
    }
}

fn not_proven(name: String, challenges: Vec<Challenge>) -> Failure {
    let mut errors = challenges.into_iter().filter_map(|challenge| challenge.error);
    Failure::NotProven { name, problem: errors.next().unwrap_or_default() }
}

/// The answer to a challenge. The fields are dropped in this order: first the answer, then its key.
struct ChallengeAnswer {
    _answer: Answer,
    published: Option<Published>,
    _key: KeyEnds,
}

/// Deletes a session's key when dropped.
struct KeyEnds {
    keys: Arc<dyn CertificateKeys>,
    key: KeyId,
}

impl Drop for KeyEnds {
    fn drop(&mut self) {
        let (keys, key) = (Arc::clone(&self.keys), self.key);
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

/// Waits for `pause`, or longer if the authority asks for it. Then doubles `pause` for the next
/// time.
async fn wait(pause: &mut Duration, reply: &Reply) {
    let asked = reply.retry_after().unwrap_or_default().min(Duration::from_secs(60));
    sleep(asked.max(pause.mul_f64(0.75 + random_fraction() / 2.0))).await;
    *pause = (*pause * 2).min(LONGEST_LOOK);
}
