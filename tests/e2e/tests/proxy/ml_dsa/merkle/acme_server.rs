//! An ACME server whose profile `mtc` issues Merkle Tree Certificates, which Pebble can't. It
//! validates no challenge. The first label of a name selects the step at which that profile fails.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, thread};

use data_encoding::BASE64URL_NOPAD;
use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair, SubjectPublicKeyInfo};
use rustls::pki_types::PrivateKeyDer;
use rustls::{ServerConfig, ServerConnection, StreamOwned};
use serde_json::{Value, json};
use x509_parser::prelude::{FromDer, X509CertificationRequest};

use super::issuer::{CA_ID, Format, MerkleIssuer, pem, properties, since_epoch, spki};

pub(super) struct AcmeServer {
    address: SocketAddr,
    pub(super) state: Arc<State>,
}

pub(super) struct State {
    base: String,
    lifetime: Duration,
    pub(super) merkle: MerkleIssuer,
    classical: Issuer<'static, KeyPair>,
    orders: Mutex<Vec<Order>>,
    /// The number of certificates after which new orders are refused.
    limit: AtomicUsize,
    /// Whether finalized orders remain `processing`.
    is_withholding: AtomicBool,
}

#[derive(Default)]
struct Order {
    names: Vec<String>,
    is_merkle: bool,
    is_challenged: bool,
    is_downloaded: bool,
    certificate: Option<Vec<u8>>,
}

struct Response {
    status: u16,
    location: String,
    body: String,
}

impl AcmeServer {
    /// Starts the server, and writes `acme-tls.pem` and `root.pem` to `directory`.
    pub(super) fn start(directory: &Path, format: Format, lifetime: Duration) -> Self {
        let own = rcgen::generate_simple_self_signed(["localhost".to_owned()]).unwrap();
        fs::write(directory.join("acme-tls.pem"), own.cert.pem()).unwrap();
        let key = PrivateKeyDer::try_from(own.signing_key.serialize_der()).unwrap();
        let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let tls =
            ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let tls = tls.unwrap().with_no_client_auth();
        let tls = Arc::new(tls.with_single_cert(vec![own.cert.der().clone()], key).unwrap());

        let mut parameters = CertificateParams::default();
        parameters.distinguished_name.push(rcgen::DnType::CommonName, "classical root");
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384).unwrap();
        let root = parameters.self_signed(&key).unwrap();
        fs::write(directory.join("root.pem"), root.pem()).unwrap();

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let state = Arc::new(State {
            base: format!("https://localhost:{}", address.port()),
            lifetime,
            merkle: MerkleIssuer::new(format),
            classical: Issuer::new(parameters, key),
            orders: Mutex::default(),
            limit: AtomicUsize::new(usize::MAX),
            is_withholding: AtomicBool::new(false),
        });
        let weak = Arc::downgrade(&state);
        thread::spawn(move || {
            for socket in listener.incoming().flatten() {
                let Some(state) = weak.upgrade() else { return };
                let connection = ServerConnection::new(Arc::clone(&tls)).unwrap();
                thread::spawn(move || state.serve(StreamOwned::new(connection, socket)));
            }
        });
        Self { address, state }
    }

    /// Returns the table `[acme]`, with both profiles.
    pub(super) fn settings(&self, directory: &Path) -> String {
        let directory = directory.display();
        format!(
            "[acme]\ndirectory = '{}/directory'\nterms-agreed = true\nretry = '1s'\n\
             ca = '{directory}/acme-tls.pem'\nstate-dir = '{directory}/acme'\n\
             dns-resolvers = ['{}']\npost-quantum-profile = 'mtc'\n",
            self.state.base, self.address
        )
    }

    pub(super) fn limit_certificates(&self, limit: usize) {
        self.state.limit.store(limit, Relaxed);
    }

    pub(super) fn withhold(&self, is_withholding: bool) {
        self.state.is_withholding.store(is_withholding, Relaxed);
    }

    /// Whether a certificate is issued, but not downloaded.
    pub(super) fn is_withholding_one(&self) -> bool {
        let orders = self.state.orders.lock().unwrap();
        orders.iter().any(|it| it.certificate.is_some() && !it.is_downloaded)
    }

    /// Returns the number of classical and of post-quantum orders for a name.
    pub(super) fn orders(&self, name: &str) -> [usize; 2] {
        let orders = self.state.orders.lock().unwrap();
        let own = || orders.iter().filter(|it| it.names.iter().any(|it| it == name));
        [false, true].map(|is_merkle| own().filter(|it| it.is_merkle == is_merkle).count())
    }
}

impl State {
    fn serve(&self, mut stream: StreamOwned<ServerConnection, TcpStream>) -> io::Result<()> {
        let mut reader = BufReader::new(&mut stream);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") && reader.read_line(&mut head)? > 0 {}
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: "));
        let mut body = vec![0; length.map_or(0, |length| length.parse().unwrap())];
        reader.read_exact(&mut body)?;
        let jws: Value = serde_json::from_slice(&body).unwrap_or_default();
        let payload = serde_json::from_slice(&decode(&jws["payload"])).unwrap_or_default();
        let path = head.split(' ').nth(1).unwrap_or_default();
        let wants_properties = head.contains("pem-certificate-chain-with-properties");
        let Response { status, location, body } = self.answer(path, &payload, wants_properties);
        let length = body.len();
        write!(
            stream,
            "HTTP/1.1 {status} \r\nreplay-nonce: bm9uY2U\r\nlocation: {location}\r\n\
             content-length: {length}\r\n\r\n{body}"
        )?;
        stream.flush()
    }

    fn answer(&self, path: &str, payload: &Value, wants_properties: bool) -> Response {
        let base = &self.base;
        let mut orders = self.orders.lock().unwrap();
        let mut parts = path.split('/').skip(1);
        let step = parts.next().unwrap_or_default();
        match step {
            "directory" => {
                return Response::json(&json!({
                    "newNonce": format!("{base}/nonce"),
                    "newAccount": format!("{base}/account"),
                    "newOrder": format!("{base}/new-order"),
                    "revokeCert": format!("{base}/revoke"),
                    "meta": { "profiles": { "classic": "", "mtc": "" } },
                }));
            }
            "" | "nonce" | "revoke" => return Response::text(String::new()),
            "account" => {
                let location = format!("{base}/account");
                return Response { location, ..Response::json(&json!({ "status": "valid" })) };
            }
            "new-order" => {
                let names = payload["identifiers"].as_array().unwrap().iter();
                let names = names.map(|it| it["value"].as_str().unwrap().to_owned()).collect();
                let is_merkle = payload["profile"] == "mtc";
                orders.push(Order { names, is_merkle, ..Order::default() });
                let issued = orders.iter().filter(|it| it.certificate.is_some()).count();
                if issued >= self.limit.load(Relaxed) {
                    return Response::problem(429, "rateLimited");
                }
            }
            _ => {}
        }
        let index = parts.next().map_or(orders.len() - 1, |index| index.parse().unwrap());
        let order = &mut orders[index];
        let name = order.names[0].clone();
        let fault = if order.is_merkle { name.split('.').next().unwrap() } else { "" };
        match (step, fault) {
            _ if step == fault => return Response::problem(403, "unauthorized"),
            ("new-order", "limited") => return Response::problem(429, "rateLimited"),
            ("challenge", _) => order.is_challenged = true,
            ("finalize", _) => order.certificate = Some(self.issue(order, payload, fault)),
            ("certificate", "garbage") => return Response::text("<html>".to_owned()),
            ("certificate", _) => {
                order.is_downloaded = true;
                let has_properties = order.is_merkle && wants_properties;
                let first = if has_properties { properties(CA_ID) } else { String::new() };
                let leaf = pem("CERTIFICATE", order.certificate.as_ref().unwrap());
                return Response::text(first + &leaf);
            }
            _ => {}
        }
        let is_authorized = order.is_challenged || name.starts_with('*');
        if step == "authorization" {
            let status = match is_authorized {
                true if fault == "invalid" => "invalid",
                true => "valid",
                false => "pending",
            };
            let url = format!("{base}/challenge/{index}");
            return Response::json(&json!({
                "identifier": { "type": "dns", "value": name },
                "status": status,
                "challenges": [{ "type": "tls-alpn-01", "url": url, "token": "t".repeat(22) }],
            }));
        }
        let status = match order.certificate {
            Some(_) if fault == "processing" || self.is_withholding.load(Relaxed) => "processing",
            Some(_) => "valid",
            None if is_authorized => "ready",
            None => "pending",
        };
        let body = json!({
            "status": status,
            "authorizations": [format!("{base}/authorization/{index}")],
            "finalize": format!("{base}/finalize/{index}"),
            "certificate": format!("{base}/certificate/{index}"),
        });
        Response { location: format!("{base}/order/{index}"), ..Response::json(&body) }
    }

    fn issue(&self, order: &Order, payload: &Value, fault: &str) -> Vec<u8> {
        let request = decode(&payload["csr"]);
        let (_, request) = X509CertificationRequest::from_der(&request).unwrap();
        let key = request.certification_request_info.subject_pki.raw;
        if fault == "other-key" {
            return self.merkle.issue(&spki(&self.merkle.ca), &order.names, self.lifetime);
        }
        if order.is_merkle {
            return self.merkle.issue(key, &order.names, self.lifetime);
        }
        let mut parameters = CertificateParams::new(order.names.clone()).unwrap();
        parameters.not_before = rcgen::date_time_ymd(1970, 1, 1) + since_epoch();
        parameters.not_after = parameters.not_before + self.lifetime;
        parameters.serial_number =
            Some(since_epoch().as_nanos().to_be_bytes()[8..].to_vec().into());
        let key = SubjectPublicKeyInfo::from_der(key).unwrap();
        parameters.signed_by(&key, &self.classical).unwrap().der().to_vec()
    }
}

impl Response {
    fn text(body: String) -> Self {
        Self { status: 200, location: String::new(), body }
    }

    fn json(body: &Value) -> Self {
        Self::text(body.to_string())
    }

    fn problem(status: u16, kind: &str) -> Self {
        let kind = format!("urn:ietf:params:acme:error:{kind}");
        Self { status, ..Self::json(&json!({ "type": kind, "detail": "as the test asks" })) }
    }
}

fn decode(text: &Value) -> Vec<u8> {
    BASE64URL_NOPAD.decode(text.as_str().unwrap_or_default().as_bytes()).unwrap()
}
