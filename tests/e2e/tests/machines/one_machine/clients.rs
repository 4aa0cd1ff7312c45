//! Programs that sign continuously: through a proxy, the KMS gateway, the PKCS#11 library and
//! `hsm`. Each logs a line for every success, and exits at its first failure.

use std::fmt;
use std::path::Path;
use std::time::{Duration, Instant};

use cryptoki::mechanism::Mechanism;
use cryptoki::object::{Attribute, ObjectClass};
use cryptoki::session::UserType;
use cryptoki::types::AuthPin;
use hsm_e2e::{Library, binary, wait};
use hsm_hosts::{Cluster, Machine, PASSWORD, SITE, TLS_NAME};

const SIGNED: &str = "signed";
const KMS: &str = "127.0.0.1:4599";

/// The running clients, each with its host and its name.
pub(super) struct Clients<'a>(Vec<(&'a Machine, &'static str)>);

impl<'a> Clients<'a> {
    /// Starts clients on `victim`, on a host that prefers its engines, and on another machine.
    pub(super) fn start(cluster: &'a Cluster, victim: &'a Machine) -> Self {
        let first = cluster.machine(1);
        for key in ["ec --curve p256 --label ec", "rsa --modulus-size-bits 2048 --label rsa"] {
            first.hsm_as("web", &format!("key generate-asymmetric-pair {key}")).success();
        }
        let access = "--name orders --actions * --keys * --out ../kms.env";
        first.hsm_as("web", &format!("kms access-key create {access}")).success();

        let local = |machine: &Machine| machine.sockets().map(|path| path.display().to_string());
        let elsewhere = cluster.machine(2);
        let mut clients = Self(Vec::new());
        for (host, engines) in [
            (victim, local(victim)),
            (cluster.client_host(), victim.addresses()),
            (elsewhere, local(elsewhere)),
        ] {
            let zone = if host.number() == elsewhere.number() { elsewhere } else { victim };
            let zone = format!("zone = \"zone-{}\"\n", zone.number());
            host.configure_proxy(&engines, &zone);
            host.start_proxy();
            let [ca, certificate, key] =
                ["ca.crt", "client.crt", "client.key"].map(|name| cluster.path(name));
            let settings = format!(
                "engines = {engines:?}\ntls-ca = {ca:?}\ntls-certificate = {certificate:?}\n\
                 tls-key = {key:?}\ntls-name = {TLS_NAME:?}\n"
            );
            let password = cluster.path("password");
            let login = format!("user = \"web\"\npassword-file = {password:?}\n");
            host.write("kms.toml", &format!("listen = [{KMS:?}]\n[hsm]\n{settings}{zone}{login}"));
            let slot = "[[slot]]\nlabel = \"web\"\nuser = \"web\"\n";
            host.write("pkcs11.toml", &format!("{settings}{slot}"));
            clients.start_handshakes(host);
            clients.start_kms(host);
            clients.start_pkcs11(host);
        }
        clients.start_hsm(victim, first);
        clients
    }

    fn start_handshakes(&mut self, host: &'a Machine) {
        let options = format!(
            "--http1.1 --no-sessionid -H 'Connection: close' --cacert ../ca.crt \
             --resolve {SITE}:443:{}",
            host.address()
        );
        self.repeat(host, "handshakes", &curl(&options, &format!("https://{SITE}/healthz")));
    }

    fn start_kms(&mut self, host: &'a Machine) {
        host.start("kms", &binary("hsm-kms"), &["run", "--config", "kms.toml"].map(String::from));
        let options = |operation: &str, body: &str| {
            format!(
                "--aws-sigv4 aws:amz:us-east-1:kms -u $AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY \
                 -H 'Content-Type: application/x-amz-json-1.1' \
                 -H 'X-Amz-Target: TrentService.{operation}' -d '{body}'"
            )
        };
        let create = options("CreateKey", r#"{"KeySpec":"RSA_2048","KeyUsage":"SIGN_VERIFY"}"#);
        let retry = "--retry 30 --retry-delay 1 --retry-all-errors";
        let created = host.run(&format!(". ../kms.env; curl -sf {retry} {create} http://{KMS}/"));
        let created: serde_json::Value = serde_json::from_str(&created).unwrap();
        let request = serde_json::json!({
            "KeyId": created["KeyMetadata"]["KeyId"],
            "Message": "bWVzc2FnZQ==",
            "SigningAlgorithm": "RSASSA_PSS_SHA_256",
        });
        let sign = curl(&options("Sign", &request.to_string()), &format!("http://{KMS}/"));
        self.repeat(host, "kms-client", &format!(". ../kms.env; {sign}"));
    }

    fn start_pkcs11(&mut self, host: &'a Machine) {
        let test = "one_machine::clients::pkcs11_program";
        let arguments = ["--exact", test, "--ignored", "--nocapture"].map(String::from);
        host.start("pkcs11", &std::env::current_exe().unwrap(), &arguments);
        self.0.push((host, "pkcs11"));
    }

    /// Each command logs in with the password. It discovers no engines, so it is given both.
    fn start_hsm(&mut self, host: &'a Machine, other: &Machine) {
        let command = format!(
            "{} --engine run --engine {} --tls-name {TLS_NAME} --tls-ca ../ca.crt \
             --tls-certificate ../client.crt --tls-key ../client.key \
             --user web --password-file ../password \
             crypto sign --key ec --data-file ../ca.crt --out signature --force \
             && echo {SIGNED} && sleep 2",
            binary("hsm").display(),
            other.addresses()[0],
        );
        self.repeat(host, "hsm", &command);
    }

    fn repeat(&mut self, host: &'a Machine, name: &'static str, command: &str) {
        let script = format!("while {command}; do :; done");
        host.start(name, Path::new("sh"), &["-c".to_owned(), script]);
        self.0.push((host, name));
    }

    #[track_caller]
    pub(super) fn assert_none_failed(&self) {
        for (host, name) in &self.0 {
            if !host.is_running(name) {
                let log = host.log(name).replace(&format!("{SIGNED}\n"), "");
                panic!("{name} failed on host {}:\n{log}\n{}", host.number(), host.log("kms"));
            }
        }
    }

    /// Waits for `time`, and then until each client has completed the call that it was making.
    #[track_caller]
    pub(super) fn keep_running(&self, time: Duration) {
        let until = Instant::now() + time;
        wait::eventually("the time passes", || {
            self.assert_none_failed();
            Instant::now() >= until
        });
        let before: Vec<_> = self.counts().collect();
        wait::eventually("all clients sign", || {
            self.assert_none_failed();
            self.counts().zip(&before).all(|(count, before)| count > *before)
        });
    }

    fn counts(&self) -> impl Iterator<Item = usize> {
        self.0.iter().map(|(host, name)| host.log(name).lines().filter(|it| *it == SIGNED).count())
    }
}

impl fmt::Display for Clients<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("signatures, without a failure:")?;
        for ((host, name), count) in self.0.iter().zip(self.counts()) {
            write!(f, " {name}@{} {count}", host.number())?;
        }
        Ok(())
    }
}

/// Returns a command that makes ten requests in two seconds, and stops at the first that fails.
fn curl(options: &str, url: &str) -> String {
    format!(
        "curl -sS --fail --fail-early --max-time 30 --rate 5/s -w '%{{stderr}}{SIGNED}\\n' \
         {options} {} >/dev/null",
        [url; 10].join(" ")
    )
}

/// Signs with an EC key on the engine's event loop, and with an RSA key on its workers.
#[test]
#[ignore = "helper"]
fn pkcs11_program() {
    let library = Library::open(&std::path::absolute("pkcs11.toml").unwrap());
    let session = library.open_rw_session(library.slot()).unwrap();
    session.login(UserType::User, Some(&AuthPin::new(PASSWORD.into()))).unwrap();
    let keys = [("ec", Mechanism::Ecdsa), ("rsa", Mechanism::Sha256RsaPkcs)].map(|(label, how)| {
        let template = [Attribute::Class(ObjectClass::PRIVATE_KEY), Attribute::Label(label.into())];
        (session.find_objects(&template).unwrap()[0], how)
    });
    for (key, mechanism) in keys.iter().cycle() {
        session.sign(mechanism, *key, &[7; 32]).unwrap();
        println!("{SIGNED}");
        std::thread::sleep(Duration::from_millis(200));
    }
}
