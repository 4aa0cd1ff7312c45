//! Lists the keys, certificates and backup recipients of an installation, to find those that are
//! no longer recommended.

use std::sync::{Arc, OnceLock};

use data_encoding::BASE64;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::aws_lc_rs::sign::any_supported_type;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::{ClientConnection, DigitallySignedStruct, Error, SignatureScheme};
use serde_json::Value;
use x509_parser::prelude::{FromDer, SubjectPublicKeyInfo, X509Certificate};
use x509_parser::public_key::PublicKey;

use crate::{Machine, tls, wait};

/// The types that a new installation may have, besides symmetric keys. Any other is reported.
const RECOMMENDED: [&str; 6] =
    ["p384", "rsa-3072", "rsa-4096", "ml-dsa-65", "ml-dsa-87", "mlkem768x25519"];

/// The length of an X25519 recipient of age.
const X25519_RECIPIENT_LEN: usize = 62;

/// The port of the first engine.
const ENGINE_PORT: u16 = 2223;

/// The keys that have been found so far. Each `shell` runs a script, and returns its output.
#[derive(Debug, Default)]
pub struct KeyInventory {
    /// The place and the type of each key.
    entries: Vec<(String, String)>,
}

impl KeyInventory {
    /// Adds the files that `hsm setup` and the services have written on a machine.
    pub fn add_machine(&mut self, machine: &Machine) {
        let paths = "/etc/hsm* /var/lib/hsm* /root *.join";
        self.add_files(|script| machine.run(script).success(), paths);
    }

    /// Adds the engines of a machine that `hsm setup` has set up, with its documented files.
    pub fn add_engines_of(&mut self, machine: &Machine, admin_password_file: &str) {
        self.add_engines(
            |script| machine.run(script).success(),
            |user| match user {
                "admin" => format!("hsm --user admin --password-file {admin_password_file}"),
                "ca" => "hsm --user ca --password-file /root/hsm-ca.password".to_owned(),
                "web" if machine.read("/etc/hsm-engine/proxy.password".as_ref()).is_some() => {
                    "hsm --user web --password-file /etc/hsm-engine/proxy.password".to_owned()
                }
                "web" => "hsm --user web --peer".to_owned(),
                _ => format!("runuser -u hsm-engine -- hsm --user {user} --peer"),
            },
        );
    }

    /// Adds the files below the shell patterns `paths`.
    ///
    /// # Panics
    ///
    /// If they contain no key.
    pub fn add_files(&mut self, shell: impl Fn(&str) -> String, paths: &str) {
        let before = self.entries.len();
        let listing = shell(&format!(
            "for file in $(grep -rlsE 'BEGIN |age1|AGE-SECRET|age-encryption' {paths}); do
                 echo $file $(base64 -w0 <$file)
             done"
        ));
        for (path, content) in listing.lines().filter_map(|line| line.split_once(' ')) {
            self.add_file(path, &decode(content));
        }
        assert!(self.entries.len() > before, "no keys in {paths}");
    }

    /// Adds the PEM blocks, and age's recipients, identities and stanzas.
    pub fn add_file(&mut self, path: &str, content: &[u8]) {
        let text = String::from_utf8_lossy(content).replace("\\n", "\n");
        for block in text.split("-----BEGIN ").skip(1) {
            let mut parts = block.split("-----");
            let (Some(label), Some(body)) = (parts.next(), parts.next()) else { continue };
            match label {
                "CERTIFICATE" => self.add_certificate(path, &decode(body)),
                "PUBLIC KEY" => self.add(path, key_type(&decode(body))),
                _ if label.ends_with("PRIVATE KEY") => {
                    self.add(path, private_key_type(decode(body)));
                }
                "X509 CRL" => {}
                unknown => self.add(path, unknown),
            }
        }
        let words = text.split(|it: char| !it.is_ascii_alphanumeric() && it != '-');
        for word in words.filter(|word| word.len() >= X25519_RECIPIENT_LEN) {
            if word.starts_with("age1pq1") || word.starts_with("AGE-SECRET-KEY-PQ-1") {
                self.add(path, "mlkem768x25519");
            } else if word.starts_with("AGE-SECRET-KEY-1")
                || word.starts_with("age1") && word.len() == X25519_RECIPIENT_LEN
            {
                self.add(path, "x25519");
            }
        }
        if text.starts_with("age-encryption.org/") {
            let header = text.lines().take_while(|line| !line.starts_with("---"));
            let stanzas = header.filter_map(|line| line.strip_prefix("-> ")?.split_once(' '));
            // This stanza describes the backup, and wraps no key.
            for (kind, _) in stanzas.filter(|(kind, _)| *kind != "keycore-backup") {
                self.add(path, kind);
            }
        }
    }

    /// Adds the key pairs of every user, and the engines' TLS certificates if they have any. `hsm`
    /// returns the command that logs in as a user.
    ///
    /// # Panics
    ///
    /// If a user can't log in, or nobody has a key pair.
    pub fn add_engines(&mut self, shell: impl Fn(&str) -> String, hsm: impl Fn(&str) -> String) {
        let data = |user: &str, command: &str| {
            let output = shell(&format!("{} --output json {command}", hsm(user)));
            serde_json::from_str::<Value>(&output).expect("JSON")["data"].take()
        };
        let before = self.entries.len();
        let users = data("admin", "user list");
        for user in items(&users["users"]).filter(|user| user["role"] != "admin") {
            let name = text(&user["name"]);
            let keys = data(name, "key list");
            for key in items(&keys["keys"]).filter(|key| key["class"] != "secret-key") {
                let place = format!("key {} of {name}", text(&key["label"]));
                self.add(&place, text(&key["algorithm"]));
            }
        }
        assert!(self.entries.len() > before, "no user has a key pair: {users}");
        if data("admin", "cluster info").to_string().contains("trust_anchor_sha256") {
            let chain = wait::until("an engine answers", wait::DEFAULT_TIMEOUT, || chain(&shell));
            for certificate in chain {
                self.add_certificate("the engines' certificate", &certificate);
            }
        }
    }

    /// Prints the list. Each exception has a part of a key's place, and the reason.
    ///
    /// # Panics
    ///
    /// If another key is not recommended, or if an exception is not needed.
    #[track_caller]
    pub fn assert_recommended(&self, exceptions: &[(&str, &str)]) {
        let mut old = Vec::new();
        for (place, kind) in &self.entries {
            println!("{kind:15} {place}");
            if !RECOMMENDED.contains(&kind.as_str()) {
                old.push(format!("{place}: {kind}"));
            }
        }
        for (place, reason) in exceptions {
            let count = old.extract_if(.., |entry| entry.contains(place)).count();
            assert!(count > 0, "{place} needs no exception");
            println!("exception for {place}: {reason}");
        }
        assert!(old.is_empty(), "no longer recommended: {old:#?}");
    }

    fn add_certificate(&mut self, place: &str, der: &[u8]) {
        let (_, certificate) = X509Certificate::from_der(der).expect("a certificate");
        let place = format!("{place} ({})", certificate.subject());
        self.add(&place, key_type(certificate.public_key().raw));
    }

    fn add(&mut self, place: &str, kind: impl Into<String>) {
        self.entries.push((place.to_owned(), kind.into()));
    }
}

/// Records a server's certificates, and ends the handshake.
#[derive(Debug, Default)]
struct ChainRecorder(OnceLock<Vec<Vec<u8>>>);

impl ServerCertVerifier for ChainRecorder {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.0.get_or_init(|| {
            [leaf].into_iter().chain(intermediates).map(|it| it.to_vec()).collect()
        });
        Err(Error::HandshakeNotComplete)
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::HandshakeNotComplete)
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::HandshakeNotComplete)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        let mut schemes = tls::provider().signature_verification_algorithms.supported_schemes();
        if !schemes.contains(&SignatureScheme::ML_DSA_87) {
            schemes.push(SignatureScheme::ML_DSA_87);
        }
        schemes
    }
}

/// Returns the certificates with which the local engine answers a ClientHello. The shell carries
/// the bytes, because the engine is in another network namespace, and its OpenSSL may lack ML-KEM.
fn chain(shell: impl Fn(&str) -> String) -> Option<Vec<Vec<u8>>> {
    let recorder = Arc::new(ChainRecorder::default());
    let config = tls::client()
        .dangerous()
        .with_custom_certificate_verifier(Arc::<ChainRecorder>::clone(&recorder));
    let name = "hsm.internal".try_into().expect("a valid name");
    let mut client =
        ClientConnection::new(Arc::new(config.with_no_client_auth()), name).expect("a client");
    let mut hello = Vec::new();
    client.write_tls(&mut hello).expect("a vector");
    let send = format!("echo {} | base64 -d", BASE64.encode(&hello));
    let reply = decode(&shell(&format!(
        "if command -v bash >/dev/null; then
             bash -c 'exec 3<>/dev/tcp/127.0.0.1/{ENGINE_PORT}; {send} >&3; timeout 2 cat <&3'
         else
             ({send}; sleep 2) | busybox nc 127.0.0.1 {ENGINE_PORT}
         fi | base64"
    )));
    let mut unread = &reply[..];
    while client.read_tls(&mut unread).ok()? > 0 && client.process_new_packets().is_ok() {}
    recorder.0.get().cloned()
}

fn private_key_type(der: Vec<u8>) -> String {
    let key = PrivateKeyDer::try_from(der).ok().and_then(|key| any_supported_type(&key).ok());
    let spki = key.as_ref().and_then(|key| key.public_key());
    spki.map_or_else(|| "unknown".to_owned(), |spki| key_type(&spki))
}

/// Returns the name that `hsm` uses, or else the object identifier.
fn key_type(spki: &[u8]) -> String {
    let (_, key) = SubjectPublicKeyInfo::from_der(spki).expect("a public key");
    if let Ok(PublicKey::RSA(rsa)) = key.parsed() {
        return format!("rsa-{}", rsa.key_size());
    }
    let curve = key.algorithm.parameters.as_ref().and_then(|it| it.as_oid().ok());
    let oid = curve.as_ref().unwrap_or(&key.algorithm.algorithm).to_id_string();
    match oid.as_str() {
        "1.2.840.10045.3.1.7" => "p256",
        "1.3.132.0.34" => "p384",
        "2.16.840.1.101.3.4.3.18" => "ml-dsa-65",
        "2.16.840.1.101.3.4.3.19" => "ml-dsa-87",
        other => other,
    }
    .to_owned()
}

fn decode(base64: &str) -> Vec<u8> {
    BASE64.decode(base64.split_whitespace().collect::<String>().as_bytes()).expect("Base64")
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().expect("an array").iter()
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a string")
}
