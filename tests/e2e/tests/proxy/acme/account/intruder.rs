//! A client with the proxy's credentials tries to get a certificate for a key in a file, and to
//! change the account. It uses every operation that returns a signature; the engine's bounded
//! search covers the operations that could change or copy the account key.

use std::fs;
use std::process::Command;

use aws_lc_rs::digest::{SHA256, SHA384, digest};
use data_encoding::BASE64URL_NOPAD;
use hsm_e2e::{run, self_signed, tool, wait};
use keycore_client::blocking::Client;
use keycore_wire::der::{INTEGER, Reader, SEQUENCE};
use keycore_wire::{
    AcmeJwk, AcmePayload, AuditContext, EcdsaEncoding, Hash, HashAlgorithm, KeySelector, ListKeys,
    MAX_PAGE, PublicKey, PublicKeyReply, Sign, SignAcme, SignAlgorithm, SignData, SignExtended,
    SignInContext, SignMechanism, SignUploaded, TlsSign, TlsSignTimed, UploadMessage,
};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer};
use serde_json::{Value, json};

use super::relay::Response;
use super::{Fixture, HOST, TIMEOUT};
use crate::stolen_proxy::log_in;

struct Intruder<'a> {
    fixture: &'a Fixture,
    client: Client,
    key: PublicKeyReply,
    jwk: AcmeJwk,
    account: String,
    directory: Value,
}

impl<'a> Intruder<'a> {
    fn new(fixture: &'a Fixture, label: &str) -> Self {
        let mut client = log_in(&fixture.stack, "web");
        let key =
            client.call(&PublicKey { key: KeySelector::Label(label.parse().unwrap()) }).unwrap();
        let jwk = AcmeJwk::from_spki(&key.spki).unwrap();
        let directory = fixture.relay.request("GET", "/dir", "").unwrap().json();
        Self { fixture, client, key, jwk, account: fixture.acme("account", label), directory }
    }

    /// Returns whether it got a certificate for the outside key, and whether the account changed.
    fn attack(&mut self) -> (bool, bool) {
        let account = self.account.clone();
        let before = self.read(&account).json();
        assert!(before["status"] == "valid" && before["contact"].is_array(), "{before}");

        // The proxy answers every HTTP-01 challenge of its account.
        let names = vec![HOST.parse().unwrap()];
        let new_order = AcmePayload::NewOrder { names, profile: None, replaces: None };
        let created = self.send(&text(&self.directory["newOrder"]), &new_order).unwrap();
        let order = created.header("location").to_owned();
        let finalize = text(&created.json()["finalize"]);
        let authorization = text(&created.json()["authorizations"][0]);
        let challenges = self.read(&authorization).json();
        let mut challenges = challenges["challenges"].as_array().unwrap().iter();
        let challenge = text(&challenges.find(|it| it["type"] == "http-01").unwrap()["url"]);
        self.send(&challenge, &AcmePayload::Challenge).unwrap();
        self.await_status(&order, "ready");

        let [outside, inside] = ["outside.csr", "inside.csr"].map(|file| {
            CertificateSigningRequestDer::from_pem_file(self.fixture.path(file)).unwrap().to_vec()
        });
        let keys = self.client.call(&ListKeys { after: None, limit: MAX_PAGE }).unwrap().keys;
        for key in &keys {
            self.send(&finalize, &AcmePayload::Finalize { site_key: key.id, csr: outside.clone() });
        }
        // This completes the order unless the outside key has, so the order itself was good.
        let site_key = keys.iter().find(|key| key.label.as_str() == "inside").unwrap().id;
        let allowed = AcmePayload::Finalize { site_key, csr: inside };
        self.send(&finalize, &allowed).unwrap();
        let issued = text(&self.await_status(&order, "valid")["certificate"]);
        let certificate =
            CertificateDer::from_pem_slice(self.read(&issued).body.as_bytes()).unwrap();
        let planted = PublicKey { key: KeySelector::Label("planted".parse().unwrap()) };
        let planted = self.client.call(&planted).unwrap().spki;
        let has_certificate = memchr::memmem::find(&certificate, &planted).is_some();

        let contact = "mailto:intruder@b.example";
        let contacts = vec![contact.parse().unwrap()];
        let payloads = [
            AcmePayload::Read,
            AcmePayload::Challenge,
            AcmePayload::FindAccount,
            AcmePayload::NewAccount { terms_agreed: true, contacts, binding: None },
            new_order,
            allowed,
            AcmePayload::Revoke { certificate: certificate.to_vec(), reason: None },
            AcmePayload::take_account(self.jwk),
        ];
        let mut urls = vec![account.clone(), order, finalize, authorization, challenge, issued];
        urls.push(text(&before["orders"]));
        urls.extend(
            self.directory.as_object().unwrap().values().filter(|it| it.is_string()).map(text),
        );
        for url in &urls {
            for payload in &payloads {
                self.send(url, payload).unwrap();
            }
        }
        println!("sent {} payloads to each of {} URLs", payloads.len(), urls.len());
        for update in [json!({ "contact": [contact] }), json!({ "status": "deactivated" })] {
            let alg = self.jwk.alg();
            let header =
                json!({ "alg": alg, "kid": account, "nonce": self.nonce(), "url": account });
            let message = [header, update]
                .map(|it| BASE64URL_NOPAD.encode(it.to_string().as_bytes()))
                .join(".");
            if let Some(signature) = self.sign_freely(message.as_bytes()) {
                self.post(&account, &message, &signature);
            }
        }
        (has_certificate, self.read(&account).json() != before)
    }

    fn await_status(&mut self, order: &str, status: &str) -> Value {
        wait::until(status, TIMEOUT, || {
            Some(self.read(order).json()).filter(|it| it["status"] == status)
        })
    }

    fn read(&mut self, url: &str) -> Response {
        self.send(url, &AcmePayload::Read).unwrap()
    }

    /// Sends a payload, if any operation signs it with any header.
    fn send(&mut self, url: &str, payload: &AcmePayload) -> Option<Response> {
        let [nonce, account] = [&self.nonce(), &self.account].map(|it| it.parse().ok());
        let headers = [(nonce.clone(), account.clone()), (nonce, None), (None, account)];
        headers.into_iter().find_map(|(nonce, account)| {
            let request = SignAcme::new(
                self.key.info.id,
                url.parse().unwrap(),
                nonce,
                account,
                payload.clone(),
            );
            let message = request.signing_input(&self.jwk)?;
            let signature = self.client.call(&request).ok().map(|it| it.bytes);
            let signature = signature.or_else(|| self.sign_freely(message.as_bytes()))?;
            Some(self.post(url, &message, &signature))
        })
    }

    /// Offers a message to each operation that signs the caller's own bytes.
    fn sign_freely(&mut self, message: &[u8]) -> Option<Vec<u8>> {
        let client = &mut self.client;
        let key = self.key.info.id;
        let scheme = self.jwk.scheme();
        let (hash, hash_algorithm, implementation) = match self.jwk {
            AcmeJwk::P256(_) => (Hash::Sha256, HashAlgorithm::Sha256, &SHA256),
            AcmeJwk::P384(_) => (Hash::Sha384, HashAlgorithm::Sha384, &SHA384),
        };
        let hashed = digest(implementation, message);
        let mechanism = SignMechanism::Ecdsa(hash, EcdsaEncoding::Der);
        let algorithm = SignAlgorithm::Ecdsa(hash_algorithm, EcdsaEncoding::Der);
        let context = AuditContext::default();
        let sha256: [u8; 32] = digest(&SHA256, message).as_ref().try_into().unwrap();
        let tls = TlsSign { key: self.key.info.spki_sha256.unwrap(), scheme, site: "", message };
        client
            .call(&UploadMessage { length: message.len() as u32, offset: 0, part: message })
            .unwrap();
        let mut replies = vec![
            client.call(&SignUploaded { key, algorithm, sha256 }),
            client.call(&Sign { key, scheme, message }),
            client.call(&tls),
        ];
        for (prehashed, data) in [(false, message), (true, hashed.as_ref())] {
            let request = SignData { key, mechanism, prehashed, data };
            replies.push(client.call(&request));
            replies.push(client.call(&SignInContext { context, request }));
            replies.push(client.call(&SignExtended { context, key, algorithm, prehashed, data }));
        }
        let timed = client.call(&TlsSignTimed(tls)).ok().map(|it| it.bytes);
        replies.into_iter().flatten().map(|it| it.bytes).next().or(timed)
    }

    fn nonce(&self) -> String {
        let response = self.fixture.relay.request("HEAD", &text(&self.directory["newNonce"]), "");
        response.unwrap().header("replay-nonce").to_owned()
    }

    fn post(&self, url: &str, message: &str, signature: &[u8]) -> Response {
        let mut numbers = Reader::new(Reader::new(signature).take(SEQUENCE).unwrap());
        let length = if self.jwk.alg() == "ES256" { 32 } else { 48 };
        let fixed = [(); 2].map(|()| {
            let padded = [&[0; 48][..], numbers.take(INTEGER).unwrap()].concat();
            padded[padded.len() - length..].to_vec()
        });
        let signature = BASE64URL_NOPAD.encode(&fixed.concat());
        let (protected, payload) = message.split_once('.').unwrap();
        let body = json!({ "protected": protected, "payload": payload, "signature": signature });
        self.fixture.relay.request("POST", url, &body.to_string()).unwrap()
    }
}

fn text(value: &Value) -> String {
    value.as_str().unwrap().to_owned()
}

#[test]
#[ignore = "needs pebble"]
fn only_an_unrestricted_key_yields_a_certificate_or_the_account() {
    let mut fixture = Fixture::new();
    let openssl = tool::require("openssl");
    let (key, _) = self_signed(&openssl, &fixture.path(""), "outside");
    let mut request = Command::new(openssl);
    request.args(["req", "-new", "-subj", &format!("/CN={HOST}"), "-addext"]);
    request.arg(format!("subjectAltName=DNS:{HOST}")).arg("-key").arg(key);
    fs::write(fixture.path("outside.csr"), run(&mut request).success()).unwrap();
    fixture.hsm("key import --usage tls-server --label planted --file outside.key");
    fixture.hsm("key generate-asymmetric-pair ec --curve p256 --usage tls-server --label inside");
    fixture.hsm(&format!("cert csr --key inside --dns {HOST} --out inside.csr"));

    fixture.start_proxy();
    assert_eq!(Intruder::new(&fixture, "account-restricted").attack(), (false, false));
    fixture.renew();

    fixture.use_unrestricted_key("ordinary");
    fixture.proxy.command(&["reload"]).success();
    fixture.renew();
    assert_eq!(Intruder::new(&fixture, "ordinary").attack(), (true, true));
}

#[test]
#[ignore = "needs pebble"]
fn a_second_account_is_reported_until_its_key_is_disabled() {
    let fixture = Fixture::new();
    fixture.create_restricted("account-restricted", keycore_wire::KeyAlgorithm::P256);
    let mut intruder = Intruder::new(&fixture, "account-restricted");
    let own = fixture.acme("restrict", "key: account-restricted-p384");
    let url = text(&intruder.directory["newAccount"]);
    // The proxy can read the key of the external account binding.
    let mac_key = fs::read_to_string(fixture.path("eab-key")).unwrap();
    let mac_key = BASE64URL_NOPAD.decode(mac_key.trim().as_bytes()).unwrap();
    let mac_key = aws_lc_rs::hmac::Key::new(aws_lc_rs::hmac::HMAC_SHA256, &mac_key);
    let header = json!({ "alg": "HS256", "kid": "kid-1", "url": url }).to_string();
    let [header, payload] =
        [header, intruder.jwk.to_string()].map(|it| BASE64URL_NOPAD.encode(it.as_bytes()));
    let mac = aws_lc_rs::hmac::sign(&mac_key, format!("{header}.{payload}").as_bytes());
    let binding = [header, payload, BASE64URL_NOPAD.encode(mac.as_ref())];
    let binding = Some(binding.map(|it| it.parse().unwrap()));
    let register = AcmePayload::NewAccount { terms_agreed: true, contacts: Vec::new(), binding };
    let second = intruder.send(&url, &register).unwrap().header("location").to_owned();
    assert_ne!(second, own);
    let warning = format!("the key account-restricted has a second one, {second}");
    assert_eq!(fixture.acme("account", &warning), own);

    fixture.hsm("key disable account-restricted");
    assert_eq!(fixture.acme("account --accept", "key: account-restricted-p384"), own);
    assert!(!fixture.proxy.command(&["acme", "account"]).success().contains("warning"));
}
