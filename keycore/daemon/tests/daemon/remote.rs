//! Clients on other machines: the real program with a network certificate of the cluster, a TCP
//! port and mutual TLS.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::time::Duration;

use keycore_client::blocking::Client;
use keycore_client::{Error, FailureKind, Identity, TlsFiles};
use keycore_wire::{
    ActivateCluster, AdmitClient, CertificateSha256, ClusterCsr, ClusterCsrFor, ClusterInfo,
    ClusterName, IdempotencyKey, InitializeCluster, KeyAlgorithm, Login, RemoveClient, Role,
    Secret, SetClusterCertificate, TRUST_ANCHOR_USER, UserCreate, UserList,
};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, ExtendedKeyUsagePurpose,
    IsCa, Issuer, KeyPair,
};

use crate::fixture::{Daemon, TIMEOUT, TestEnv};

const PASSWORD: &[u8] = b"a password of a test";

fn ca() -> (Issuer<'static, KeyPair>, rcgen::Certificate) {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = CertificateParams::new(Vec::new()).unwrap();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(rcgen::DnType::CommonName, "CA of a test");
    let certificate = params.self_signed(&key).unwrap();
    (Issuer::new(params, key), certificate)
}

#[test]
fn a_confined_engine_serves_other_machines_once_the_cluster_has_a_certificate() {
    // The configuration does not accept port 0, so pick a free port here.
    let port = hsm_hosts::address::free::<1>()[0].port();
    let daemon = Daemon::start(&format!(
        "replicas = 1\nsandbox = 'required'\nlisten-tcp = ['127.0.0.1:{port}']\n"
    ));
    let (issuer, anchor) = ca();
    let path = |name: &str| daemon.env().path(name);
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = CertificateParams::new(vec!["proxy-1".to_owned()]).unwrap();
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    fs::write(path("ca.pem"), anchor.pem()).unwrap();
    let certificate = params.signed_by(&key, &issuer).unwrap();
    fs::write(path("client.pem"), certificate.pem()).unwrap();
    fs::write(path("client-key.pem"), key.serialize_pem()).unwrap();
    fs::set_permissions(path("client-key.pem"), fs::Permissions::from_mode(0o600)).unwrap();
    let files = TlsFiles {
        ca: Some(path("ca.pem")),
        certificate: Some(path("client.pem")),
        key: Some(path("client-key.pem")),
    };
    let connect = |host: &str, timeout| {
        let address = format!("tcp://{host}:{port}").parse().unwrap();
        Client::connect(&files.endpoints(vec![address]).unwrap(), timeout)
    };

    let mut local = daemon.connect(0).greet();
    local.call(&InitializeCluster).unwrap();
    assert!(matches!(connect("127.0.0.1", Duration::from_secs(5)), Err(Error::NoEngine { .. })));
    daemon.await_log("the cluster has no certificate for TCP yet");

    // rcgen can't read a request for an ML-DSA key.
    let request = ClusterCsr { names: vec![ClusterName::Ip("127.0.0.1".parse().unwrap())] };
    let csr = local.call(&ClusterCsrFor { request, algorithm: KeyAlgorithm::P384 }).unwrap();
    let mut csr = CertificateSigningRequestParams::from_der(&csr.der.into()).unwrap();
    csr.params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    let chain = vec![csr.signed_by(&issuer).unwrap().der().to_vec()];
    local.call(&SetClusterCertificate { chain, trust_anchor: anchor.der().to_vec() }).unwrap();
    let admin = "admin".parse().unwrap();
    let password = Secret::new(PASSWORD.to_vec());
    local.call(&ActivateCluster { admin, password }).unwrap();

    let mut remote = connect("127.0.0.1", TIMEOUT).unwrap();
    assert_eq!(remote.call(&ClusterInfo).unwrap().users, 1);
    let by_uid = Identity::with_process_uid("admin".parse().unwrap());
    assert!(matches!(remote.login(&by_uid), Err(Error::Login(_))));
    let by_password =
        Identity::with_password("admin".parse().unwrap(), Secret::new(PASSWORD.to_vec()));
    remote.login(&by_password).unwrap();
    assert_eq!(remote.call(&UserList { after: None, limit: 10 }).unwrap().users.len(), 1);

    // The engine's certificate must contain the name to which the client connects.
    let Err(Error::NoEngine { engines }) = connect("localhost", Duration::from_secs(5)) else {
        panic!("a certificate for 127.0.0.1 was taken for localhost")
    };
    assert!(engines[0].reason.contains("certificate"), "{engines:?}");
    let address = format!("tcp://localhost:{port}").parse().unwrap();
    let name = "127.0.0.1".parse().unwrap();
    let named = files.endpoints_with_server_name(Some(&name), vec![address]).unwrap();
    Client::connect(&named, TIMEOUT).unwrap();

    // The store's records decide from now on. A removal closes an idle connection too.
    for user in [TRUST_ANCHOR_USER, "web"] {
        let create = UserCreate {
            idempotency_key: IdempotencyKey([user.as_bytes()[0]; 16]),
            name: user.parse().unwrap(),
            role: Role::CryptoUser,
            password: Some(Secret::new(PASSWORD.to_vec())),
            peer_uid: None,
        };
        remote.call(&create).unwrap();
    }
    let user = TRUST_ANCHOR_USER.parse().unwrap();
    local.call(&Login { user, password: Secret::new(PASSWORD.to_vec()) }).unwrap();
    let hash = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, certificate.der());
    let admit = AdmitClient {
        name: "web1".parse().unwrap(),
        certificate: CertificateSha256(hash.as_ref().try_into().unwrap()),
        trust_anchor: CertificateSha256([0; 32]),
        user: "web".parse().unwrap(),
    };
    local.call(&admit).unwrap();
    let mut web1 = connect("127.0.0.1", TIMEOUT).unwrap();
    web1.login(&Identity::with_process_uid(admit.user)).unwrap();
    local.call(&RemoveClient { name: admit.name }).unwrap();
    hsm_hosts::wait::eventually("only the local connection is open", || {
        local.call(&ClusterInfo).unwrap().connections == 1
    });
    let Err(Error::NoEngine { engines }) = connect("127.0.0.1", Duration::from_secs(5)) else {
        panic!("a removed client has connected")
    };
    assert_eq!(engines[0].kind, FailureKind::NotAdmitted, "{engines:?}");
}

#[test]
fn check_names_the_client_certificates_that_are_ignored() {
    let clients = tempfile::tempdir().unwrap();
    let env = TestEnv::new(&format!("allow-clients = {:?}", clients.path()));
    let (issuer, anchor) = ca();
    let client = || {
        let params = CertificateParams::new(vec!["proxy".to_owned()]).unwrap();
        params.signed_by(&KeyPair::generate().unwrap(), &issuer).unwrap().pem()
    };
    let admitted = client();
    let files = [
        ("chain.pem", admitted.clone() + &anchor.pem(), false),
        ("chain.pem.bak", admitted, false),
        ("ca.crt", anchor.pem(), false),
        ("old.removed", client(), false),
        ("notes.txt", "no certificate".to_owned(), false),
        ("web.crt", client(), true),
        ("two.pem", client() + &client(), true),
    ];
    for (name, content, _) in &files {
        fs::write(clients.path().join(name), content).unwrap();
    }
    let (status, output) = env.run(&["check"]);
    assert_eq!(status, Some(0), "{output}");
    for (name, _, is_named) in files {
        assert_eq!(output.contains(name), is_named, "{name}: {output}");
    }
}
