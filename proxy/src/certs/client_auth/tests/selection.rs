//! Tests of which revocation lists apply to a client, and of the findings about them.

use std::fs;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, CertifiedIssuer,
    CrlDistributionPoint, CrlIssuingDistributionPoint, CrlScope, DnType, IsCa, Issuer, KeyIdMethod,
    KeyPair, KeyUsagePurpose, PKCS_ED25519, RevokedCertParams, SigningKey,
};
use rustls::RootCertStore;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use time::{Duration, OffsetDateTime};
use x509_parser::parse_x509_crl;

use super::{ClientAuth, ClientCertificates, FileLoader, pem};

type Ca = CertifiedIssuer<'static, KeyPair>;

fn params(name: &str, serial: u64) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(serial.into());
    params.use_authority_key_identifier_extension = true;
    if name != "client" {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }
    params
}

fn root() -> Ca {
    Ca::self_signed(
        params("root", 1),
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
    )
    .unwrap()
}

fn issue(params: CertificateParams, issuer: &Ca) -> Ca {
    Ca::signed_by(params, KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(), issuer)
        .unwrap()
}

fn client(serial: u64, ca: &Ca) -> [CertificateDer<'static>; 2] {
    [issue(params("client", serial), ca).der().clone(), ca.der().clone()]
}

/// Describes a list that is `age` days old, and lasts 30 days.
fn edition(age: i64, number: u64, serials: &[u64]) -> CertificateRevocationListParams {
    let this_update = OffsetDateTime::now_utc() - Duration::days(age);
    let entry = |&serial: &u64| RevokedCertParams {
        serial_number: serial.into(),
        revocation_time: this_update,
        reason_code: None,
        invalidity_date: None,
    };
    CertificateRevocationListParams {
        this_update,
        next_update: this_update + Duration::days(30),
        crl_number: number.into(),
        issuing_distribution_point: None,
        revoked_certs: serials.iter().map(entry).collect(),
        key_identifier_method: KeyIdMethod::Sha256,
    }
}

fn sign(ca: &Ca, list: &CertificateRevocationListParams) -> Vec<u8> {
    list.signed_by(ca).unwrap().der().to_vec()
}

/// Signs a list without an authority key identifier. The CA's key must be Ed25519.
fn sign_without_key_id(ca: &Ca, list: &CertificateRevocationListParams) -> Vec<u8> {
    let mut der = sign(ca, list);
    // rcgen always adds that extension, so it gets an unassigned OID.
    let oid = der.windows(5).position(|it| it == [6, 3, 0x55, 29, 35]).unwrap();
    der[oid + 4] = 127;
    let signature = ca.key().sign(parse_x509_crl(&der).unwrap().1.tbs_cert_list.as_ref()).unwrap();
    der.truncate(der.len() - signature.len());
    der.extend(signature);
    der
}

fn list(ca: &Ca, serials: &[u64]) -> Vec<u8> {
    sign(ca, &edition(1, 5, serials))
}

fn load(anchors: &[&Ca], lists: &[Vec<u8>]) -> ClientCertificates {
    let directory = tempfile::tempdir().unwrap();
    let [ca, crl] = ["ca.pem", "crl.pem"].map(|name| directory.path().join(name));
    fs::write(&ca, String::from_iter(anchors.iter().map(|it| it.pem()))).unwrap();
    fs::write(&crl, String::from_iter(lists.iter().map(|it| pem("X509 CRL", it)))).unwrap();
    let files = FileLoader::default();
    ClientCertificates::load(ClientAuth::Require, &ca, &[crl], &[], false, &files).unwrap()
}

/// Checks that each finding, as "SEVERITY: CAUSE", contains the corresponding text.
#[track_caller]
fn assert_findings(clients: &ClientCertificates, expected: &[&str]) {
    let found: Vec<_> = clients
        .problems(OffsetDateTime::now_utc())
        .map(|it| format!("{}: {it}", if it.is_error() { "critical" } else { "warning" }))
        .collect();
    assert_eq!(found.len(), expected.len(), "{found:?}");
    assert!(found.iter().zip(expected).all(|(it, text)| it.contains(text)), "{found:?}");
}

#[test]
fn crls_of_namesakes_revoke_only_their_own_clients() {
    let root = root();
    // With the root's name, one path has two keys under one name.
    for name in ["issuing", "root"] {
        let [old, new] = [2, 3].map(|serial| issue(params(name, serial), &root));
        for anchors in [&[&root][..], &[&old, &new], &[&root, &old, &new]] {
            let lists = [list(&old, &[7]), sign(&new, &edition(0, 9, &[8])), list(&root, &[])];
            let clients = load(anchors, &lists);
            let chains = [client(7, &old), client(8, &old), client(7, &new), client(8, &new)];
            assert_eq!(chains.map(|it| clients.accepts(&it)), [false, true, true, false]);
            assert_findings(&clients, &[]);
            // A retired CA needs no list.
            let clients = load(anchors, &[list(&new, &[]), list(&root, &[2])]);
            assert_eq!([&old, &new].map(|ca| clients.accepts(&client(8, ca))), [false, true]);
            assert_findings(&clients, &[]);
        }
    }
}

#[test]
fn crls_of_a_namesake_do_not_revoke_an_anchor() {
    let [old, new] = [root(), root()];
    let [revoked, valid] = [&old, &new].map(|root| issue(params("issuing", 2), root));
    let lists = [list(&old, &[2]), list(&revoked, &[]), list(&valid, &[])];
    let clients = load(&[&old, &revoked, &valid], &lists);
    assert_eq!([&revoked, &valid].map(|ca| clients.accepts(&client(7, ca))), [false, true]);
}

#[test]
fn crls_that_are_missing_are_reported() {
    let [root, namesake] = [root(), root()];
    let [one, other] = ["one", "other"].map(|name| issue(params(name, 2), &root));
    let only_one = [list(&one, &[])];
    assert_findings(
        &load(&[&one, &other], &only_one),
        &["warning: client-crl has no list from \"CN=other\""],
    );
    assert_findings(&load(&[&root, &one], &only_one), &[]);
    assert_findings(&load(&[&root], &[list(&namesake, &[])]), &["only one with the same name"]);

    let clients = load(&[&root], &[list(&root, &[])]);
    assert!(!clients.accepts(&client(7, &issue(params("one", 2), &namesake))));
    let chain = client(7, &one);
    let verified = clients.verifier().verify_client_cert(&chain[0], &chain[1..], UnixTime::now());
    assert!(verified.is_err());
    assert_findings(&clients, &[]);
    // Only the chain that the handshake has verified is not verified again.
    assert!(clients.admit_chain(&chain, &chain).is_ok());
    for verified in [&[], &chain[..1], &client(8, &one)] {
        assert!(clients.admit_chain(&chain, verified).is_err());
        assert_findings(&clients, &["critical: a client was refused"]);
    }

    let pinned = Ca::self_signed(
        params("client", 7),
        KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
    )
    .unwrap();
    let clients = load(&[&root, &pinned], &[list(&root, &[])]);
    assert!(clients.accepts(&[pinned.der().clone()]));
    assert!(!clients.accepts(&client(8, &pinned)));
}

#[test]
fn crls_expire_only_without_a_successor() {
    let root = root();
    let [old, new] = [2, 3].map(|serial| issue(params("issuing", serial), &root));
    for anchors in [&[&root][..], &[&old, &new]] {
        let mut lists = vec![list(&root, &[]), sign(&old, &edition(40, 1, &[8])), list(&new, &[])];
        let clients = load(anchors, &lists);
        assert_findings(&clients, &["critical: the revocation list"]);
        assert_eq!([&old, &new].map(|ca| clients.accepts(&client(7, ca))), [false, true]);
        lists.push(list(&old, &[]));
        let clients = load(anchors, &lists);
        assert!(clients.accepts(&client(8, &old)));
        assert_findings(&clients, &[]);
    }
}

#[test]
fn crls_that_may_be_the_newest_are_never_ignored() {
    let root = root();
    let clients = load(&[&root], &[list(&root, &[7]), sign(&root, &edition(2, 6, &[8]))]);
    assert_eq!([7, 8, 9].map(|it| clients.accepts(&client(it, &root))), [false, false, true]);

    let mut damaged = sign(&root, &edition(0, 6, &[7]));
    *damaged.last_mut().unwrap() ^= 1;
    let clients = load(&[&root], &[list(&root, &[]), damaged]);
    assert_findings(&clients, &["invalid or unsupported signature"]);
    assert!(!clients.accepts(&client(7, &root)));
}

#[test]
fn crls_without_a_key_identifier_do_not_fall_back_after_damage() {
    let root = root();
    let [ca, namesake] = [2, 3].map(|serial| {
        let key = KeyPair::generate_for(&PKCS_ED25519).unwrap();
        Ca::signed_by(params("issuing", serial), key, &root).unwrap()
    });
    let accepted =
        |clients: &ClientCertificates| [7, 8].map(|it| clients.accepts(&client(it, &ca)));
    let signers = [sign, sign_without_key_id];
    for (older, newer) in [(0, 1), (1, 0), (1, 1)] {
        let older = signers[older](&ca, &edition(2, 4, &[]));
        let [mut damaged, other] =
            [&ca, &namesake].map(|it| signers[newer](it, &edition(1, 5, &[7])));
        *damaged.last_mut().unwrap() ^= 1;
        let mut lists = vec![list(&root, &[]), older.clone(), damaged];
        assert_findings(&load(&[&ca], &lists), &["invalid or unsupported signature"]);
        for anchor in [&root, &ca] {
            assert_eq!(accepted(&load(&[anchor], &lists)), [false, true]);
        }
        // A list is harmless once it has a successor, or if another CA has signed it.
        lists.push(sign(&ca, &edition(0, 6, &[])));
        for clients in [load(&[&ca], &lists), load(&[&ca, &namesake], &[older, other])] {
            assert_eq!(accepted(&clients), [true, true]);
            assert_findings(&clients, &[]);
        }
    }
}

#[test]
fn crls_apply_as_in_webpki_if_names_are_unique() {
    let point = |name: &str| CrlDistributionPoint { uris: vec![format!("http://{name}.example")] };
    let root = root();
    let mut roots = RootCertStore::empty();
    roots.add(root.der().clone()).unwrap();
    let mut accepted = 0;
    for mut case in 0..3 * 2 * 2 * 4 * 2 * 3 {
        let mut choose = |count: usize| {
            let choice = case % count;
            case /= count;
            choice
        };
        let mut certificates = [params("issuing", 0x82), params("client", 0x87)];
        let points = [vec![], vec![point("b")], vec![point("b"), point("a")]][choose(3)].clone();
        let level = choose(2);
        certificates[level].crl_distribution_points = points;
        certificates[0].key_usages =
            [KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign][..=choose(2)].to_vec();
        let [ca, leaf] = certificates;
        let ca = issue(ca, &root);
        let chain = [issue(leaf, &ca).der().clone(), ca.der().clone()];

        let mut lists = [edition(1, 1, &[]), edition(1, 1, &[])];
        lists[level] = edition([1, 40][choose(2)], 1, &[[0x82, 0x87, 9][choose(3)]]);
        let scopes = [None, Some(CrlScope::CaCertsOnly), Some(CrlScope::UserCertsOnly)];
        lists[level].issuing_distribution_point = scopes
            .get(choose(4))
            .map(|&scope| CrlIssuingDistributionPoint { distribution_point: point("a"), scope });
        // rcgen would refuse to sign without the key usage.
        let signer = Issuer::new(params("issuing", 2), ca.key());
        let lists = [sign(&root, &lists[0]), lists[1].signed_by(&signer).unwrap().der().to_vec()];

        let webpki = WebPkiClientVerifier::builder_with_provider(
            roots.clone().into(),
            default_provider().into(),
        );
        let webpki =
            webpki.with_crls(lists.clone().map(Into::into)).enforce_revocation_expiration();
        let expected =
            webpki.build().unwrap().verify_client_cert(&chain[0], &chain[1..], UnixTime::now());
        assert_eq!(load(&[&root], &lists).accepts(&chain), expected.is_ok(), "{expected:?}");
        accepted += usize::from(expected.is_ok());
    }
    assert_eq!(accepted, 28);
}
