//! The AWS KMS back end, against `hsm-kms` and against a scripted server.
//!
//! Every link here gets loopback addresses for KMS, STS and the instance metadata service.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::thread;

use hsm_e2e::KmsDevice;
use hsm_hosts::device::{DeviceLink, link_settings};
use hsm_hosts::{NEW_KEY, run, write_private};
use keycore_link::device::{Answer, Failure, KeyReference, Request};
use keycore_wire::KeyAlgorithm::{P256, P384, P521, Rsa2048};
use keycore_wire::{EcdsaEncoding, Hash, SignMechanism};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ServerConfig, ServerConnection, StreamOwned};

use crate::fixture::{Key, check, connect, reference, refusal};

mod credentials;
mod lifecycle;

const CREDENTIALS: &str =
    "[default]\naws_access_key_id = FILEKEY\naws_secret_access_key = secret\n";

#[test]
fn keys_are_generated_adopted_used_and_destroyed() {
    let mut device = KmsDevice::start();
    let directory = tempfile::tempdir().unwrap();
    let (link, mut engine) = connect(directory.path(), &device.settings());
    let keys = [(1, P256), (2, P384), (3, P521), (4, Rsa2048)];
    let keys = keys.map(|(number, algorithm)| engine.generate(number, algorithm));
    for key in &keys {
        engine.sign(key).unwrap();
    }
    engine.sign_with(&keys[0], SignMechanism::Ecdsa(Hash::Sha384, EcdsaEncoding::Der)).unwrap();
    engine.sign_with(&keys[1], SignMechanism::Ecdsa(Hash::Sha256, EcdsaEncoding::Der)).unwrap();
    engine.sign_with(&keys[3], SignMechanism::RsaPkcs1(Hash::Sha512)).unwrap();

    // The idle connections are closed now.
    device.start_gateway();
    engine.sign(&keys[0]).unwrap();
    assert!(!link.log().contains("restarting"));
    // A new child knows the keys only by their aliases.
    link.kill_child();
    engine.sign(&keys[1]).unwrap();
    assert_eq!(engine.generate(1, P256), keys[0]);

    let alias = format!("alias/hsm-{}", "01".repeat(16));
    let adopted = Key::new(engine.describe(&alias).unwrap(), P256);
    assert!(adopted.reference.id.starts_with(b"arn:aws:kms:"));
    assert_eq!((&adopted.spki, adopted.extractable), (&keys[0].spki, Some(false)));
    engine.sign(&adopted).unwrap();
    let listed = format!("pkcs11:id={}", "%04".repeat(16));
    let report = check(link.config(), &["--key", &alias, "--key", &listed]).success();
    assert_eq!(report.matches(" ms\n").count(), 7, "{report}");

    let by_arn = Request::Destroy { key: adopted.reference.clone() };
    assert!(refusal(engine.call(by_arn)).contains("only keys of its own"));
    // A key that is named as the engines name theirs keeps its reference when it is adopted.
    let own = KeyReference { label: format!("hsm-{}", "ab".repeat(16)), ..reference(0xab) };
    engine.call(Request::Generate { key: own.clone(), algorithm: P256 }).unwrap();
    let described = engine.describe(&format!("alias/{}", own.label)).unwrap();
    assert_eq!(Key::new(described, P256).reference, own);

    let foreign = KeyReference { label: "another description".into(), ..reference(1) };
    assert!(refusal(engine.call(Request::Destroy { key: foreign })).contains("is not deleted"));
    for _repeated in 0..2 {
        assert_eq!(engine.call(Request::Destroy { key: reference(1) }), Ok(Answer::Done));
    }
    assert!(matches!(engine.sign(&keys[0]), Err(Failure::NotFound(_))));
    assert!(matches!(engine.sign(&adopted), Err(Failure::Refused(_))));

    let credentials = std::fs::read_to_string(device.credentials_file()).unwrap();
    write_private(
        &device.credentials_file(),
        &credentials.replace("secret_access_key = ", "secret_access_key = x"),
    );
    let error = check(link.config(), &[]).stderr;
    assert!(error.contains("InvalidSignatureException"), "{error}");
}

#[test]
fn throttling_is_reported_as_overload_and_restarts_nothing() {
    let directory = tempfile::tempdir().unwrap();
    let attempts = AtomicUsize::new(0);
    let server = Server::start(None, move |head| {
        if head.contains("TrentService.Sign") && attempts.fetch_add(1, Ordering::Relaxed) < 3 {
            return (400, r#"{"__type":"com.amazonaws.kms#ThrottlingException","message":"slow"}"#);
        }
        (200, r#"{"Signature":"AQI="}"#)
    });
    let (link, mut engine) =
        connect(directory.path(), &server.settings_with_file(directory.path(), &[]));
    let key = Key::new(Answer::Key { key: reference(1), spki: None, extractable: None }, P256);
    for _ in 0..3 {
        let throttled = Failure::Busy("KMS answers Sign with ThrottlingException: slow".into());
        assert_eq!(engine.call(key.request("a")), Err(throttled));
    }
    assert_eq!(engine.call(key.request("a")), Ok(Answer::Signature(vec![1, 2])));
    assert!(!link.log().contains("restarting"));
}

#[test]
fn signatures_continue_while_other_calls_are_throttled() {
    let directory = tempfile::tempdir().unwrap();
    let server = Server::start(None, |head| match head.contains("TrentService.Sign") {
        true => (200, r#"{"Signature":"AQI="}"#),
        false if head.contains("TrentService.GenerateRandom") => (200, "{}"),
        false => (400, r#"{"__type":"ThrottlingException"}"#),
    });
    let (link, mut engine) =
        connect(directory.path(), &server.settings_with_file(directory.path(), &[]));
    let key = Key::new(Answer::Key { key: reference(1), spki: None, extractable: None }, P256);
    let generation = engine.submit(Request::Generate { key: reference(2), algorithm: P256 });
    let ids: Vec<_> = (0..12).map(|it| engine.submit(key.request(&it.to_string()))).collect();
    for id in ids {
        engine.answer(id).unwrap();
    }
    assert!(matches!(engine.answer(generation), Err(Failure::Busy(_))));
    assert!(!link.log().contains("restarting"));
}

#[test]
fn a_role_that_may_not_sign_is_reported() {
    let directory = tempfile::tempdir().unwrap();
    let server = Server::start(None, |head| match head.contains("TrentService.Sign") {
        true => (400, r#"{"__type":"AccessDeniedException"}"#),
        false => (200, "{}"),
    });
    let (_link, mut engine) =
        connect(directory.path(), &server.settings_with_file(directory.path(), &[]));
    let key = Key::new(Answer::Key { key: reference(1), spki: None, extractable: None }, P256);
    for _ in 0..3 {
        refusal(engine.call(key.request("a")));
    }
    let status = engine.await_status(|status| status.signing_problem.is_some());
    assert!(status.signing_problem.unwrap().contains("AccessDeniedException"));
}

#[test]
fn the_last_good_credentials_outlast_a_damaged_file() {
    let directory = tempfile::tempdir().unwrap();
    let server = Server::start(None, |_| (200, r#"{"Signature":"AQI="}"#));
    let (link, mut engine) =
        connect(directory.path(), &server.settings_with_file(directory.path(), &[]));
    let key = Key::new(Answer::Key { key: reference(1), spki: None, extractable: None }, P256);
    engine.await_ready();
    let renewed = CREDENTIALS.replace("FILEKEY", "NEWKEY");
    for (content, used) in [("garbage", "FILEKEY"), (&*renewed, "NEWKEY")] {
        write_private(&directory.path().join("credentials"), content);
        engine.await_status(|status| status.warnings.is_empty() == (content == renewed));
        link.kill_child();
        engine.call(key.request(used)).unwrap();
        let request = server.requests.try_iter().last().unwrap();
        assert!(request.contains(&format!("Credential={used}/")), "{request}");
    }
}

#[test]
fn the_role_of_the_instance_provides_credentials() {
    let directory = tempfile::tempdir().unwrap();
    let server = Server::start(None, |head| {
        let has_token = head.contains("x-aws-ec2-metadata-token: session\r\n");
        match head.split(" HTTP/").next().unwrap() {
            "PUT /latest/api/token" if head.contains("token-ttl-seconds: ") => (200, "session"),
            "GET /latest/meta-data/iam/security-credentials/" if has_token => (200, "web"),
            "GET /latest/meta-data/iam/security-credentials/web" if has_token => (
                200,
                r#"{"Code":"Success","AccessKeyId":"ROLEKEY","SecretAccessKey":"s","Token":"t",
                    "Expiration":"2999-01-01T00:00:00Z"}"#,
            ),
            "POST /" => (400, r#"{"__type":"AccessDeniedException"}"#),
            _ => (401, ""),
        }
    });
    let check = |env: &[(&str, &str)]| check_with(directory.path(), &server.settings(env));
    assert!(check(&[("AWS_EC2_METADATA_DISABLED", "true")]).stderr.contains("no AWS credentials"));
    assert!(server.requests.try_recv().is_err());

    assert!(check(&[]).success().contains("the device is reachable"));
    let request = server.requests.try_iter().last().unwrap();
    for expected in [
        "Credential=ROLEKEY/",
        "/eu-west-1/kms/aws4_request",
        "SignedHeaders=content-type;host;x-amz-date;x-amz-security-token;x-amz-target,",
        "x-amz-security-token: t\r\n",
    ] {
        assert!(request.contains(expected), "{request}");
    }
}

#[test]
fn an_https_endpoint_is_verified_directly_and_through_a_proxy() {
    let directory = tempfile::tempdir().unwrap();
    let directory = directory.path();
    for name in ["server", "other"] {
        let request = format!(
            "req -x509 -subj /CN={name} -keyout {name}.key -out {name}.crt \
             -addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
        );
        let mut openssl = Command::new("openssl");
        run(openssl.args(request.split(' ')).args(NEW_KEY).current_dir(directory)).success();
    }
    let certificate = CertificateDer::from_pem_file(directory.join("server.crt")).unwrap();
    let key = PrivateKeyDer::from_pem_file(directory.join("server.key")).unwrap();
    let tls =
        ServerConfig::builder_with_provider(rustls::crypto::aws_lc_rs::default_provider().into())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(vec![certificate], key);
    let server = Server::start(Some(Arc::new(tls.unwrap())), |_| (200, "{}"));
    let check = |ca: &str, env: &[(&str, &str)]| {
        let ca = directory.join(ca);
        let env = [env, &[("AWS_CA_BUNDLE", ca.to_str().unwrap())]].concat();
        check_with(directory, &server.settings_with_file(directory, &env))
    };
    let target = server.url.replace("https://", "");
    let (proxy, tunnels) = start_proxy(target.clone());
    let with_password = format!("http://user:password@{proxy}");
    let through_proxy = ("HTTPS_PROXY", &*with_password);
    for (env, tunnel_count) in
        [(&[][..], 0), (&[through_proxy], 1), (&[through_proxy, ("no_proxy", "127.0.0.0/8")], 0)]
    {
        let error = check("other.crt", env).stderr;
        assert!(error.contains("invalid peer certificate"), "{error}");
        assert!(server.requests.try_recv().is_err());
        check("server.crt", env).success();
        assert!(server.requests.try_iter().last().unwrap().contains("Credential=FILEKEY/"));
        assert_eq!(tunnels.try_iter().count().min(1), tunnel_count);
    }
    let error = check("server.crt", &[("HTTPS_PROXY", &*proxy)]).stderr;
    assert!(error.contains("through HTTPS_PROXY: the proxy answers 407"), "{error}");
    let refused = check("server.crt", &[("ALL_PROXY", &*proxy)]);
    assert!(refused.code == Some(64) && refused.stderr.contains("ALL_PROXY"), "{refused:?}");
}

/// Starts a proxy that needs a password, and connects only to `target`. Returns its address, and a
/// message for each tunnel.
fn start_proxy(target: String) -> (String, mpsc::Receiver<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let (sender, tunnels) = mpsc::channel();
    let serve_one = move |mut client: TcpStream| {
        let lines = BufReader::new(&client).lines().map_while(Result::ok);
        let head: Vec<_> = lines.take_while(|line| !line.is_empty()).collect();
        let has = |expected: &str| head.iter().any(|line| line == expected);
        if !has(&format!("CONNECT {target} HTTP/1.1"))
            || !has("proxy-authorization: Basic dXNlcjpwYXNzd29yZA==")
        {
            return client.write_all(b"HTTP/1.1 407 \r\n\r\n").ok();
        }
        sender.send(()).ok()?;
        let server = TcpStream::connect(&target).ok()?;
        client.write_all(b"HTTP/1.1 200 \r\n\r\n").ok()?;
        let upstream = (client.try_clone().ok()?, server.try_clone().ok()?);
        for (mut from, mut to) in [upstream, (server, client)] {
            thread::spawn(move || {
                let _ = std::io::copy(&mut from, &mut to);
                to.shutdown(Shutdown::Write)
            });
        }
        Some(())
    };
    thread::spawn(move || listener.incoming().flatten().map(serve_one).count());
    (address, tunnels)
}

fn check_with(directory: &Path, settings: &str) -> hsm_hosts::CommandOutput {
    check(&DeviceLink::configure(directory, "main", directory, settings), &[])
}

/// An HTTP server on loopback that closes each connection after one response.
struct Server {
    url: String,
    /// The requests, with their bodies.
    requests: mpsc::Receiver<String>,
}

impl Server {
    fn start(
        tls: Option<Arc<ServerConfig>>,
        respond: impl Fn(&str) -> (u16, &'static str) + Send + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let scheme = if tls.is_some() { "https" } else { "http" };
        let url = format!("{scheme}://{}", listener.local_addr().unwrap());
        let (sender, requests) = mpsc::channel();
        let respond = move |head: String| {
            let response = respond(&head);
            let _ = sender.send(head);
            response
        };
        let serve_one = move |stream: TcpStream| match &tls {
            Some(tls) => serve(
                StreamOwned::new(ServerConnection::new(Arc::clone(tls)).ok()?, stream),
                &respond,
            ),
            None => serve(stream, &respond),
        };
        thread::spawn(move || listener.incoming().flatten().map(serve_one).count());
        Self { url, requests }
    }

    fn settings(&self, env: &[(&str, &str)]) -> String {
        let addresses =
            ["AWS_ENDPOINT_URL_KMS", "AWS_ENDPOINT_URL_STS", "AWS_EC2_METADATA_SERVICE_ENDPOINT"];
        let env = addresses.map(|name| (name, &*self.url)).into_iter().chain(env.iter().copied());
        let env: Vec<_> = env.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        link_settings("aws-kms:eu-west-1", "", &env)
    }

    fn settings_with_file(&self, directory: &Path, env: &[(&str, &str)]) -> String {
        let file = directory.join("credentials");
        write_private(&file, CREDENTIALS);
        self.settings(&[env, &[("AWS_SHARED_CREDENTIALS_FILE", file.to_str().unwrap())]].concat())
    }
}

fn serve(stream: impl Read + Write, respond: impl Fn(String) -> (u16, &'static str)) -> Option<()> {
    let mut stream = BufReader::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        stream.read_line(&mut head).ok().filter(|&length| length > 0)?;
    }
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let mut body = vec![0; length.unwrap_or(0)];
    stream.read_exact(&mut body).ok()?;
    let (status, body) = respond(head + &*String::from_utf8_lossy(&body));
    let length = body.len();
    // The second header belongs to a token of the metadata service.
    let response = format!(
        "HTTP/1.1 {status} \r\nconnection: close\r\nx-aws-ec2-metadata-token-ttl-seconds: 21600\r\n\
         content-length: {length}\r\n\r\n{body}"
    );
    stream.get_mut().write_all(response.as_bytes()).ok()
}
