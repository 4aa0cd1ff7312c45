//! The cluster's identity on the network. An engine makes the key, a CA outside certifies it, and
//! every replica follows changes.

use std::sync::atomic::Ordering;

use aws_lc_rs::signature::{self, UnparsedPublicKey, VerificationAlgorithm};
use keycore_engine::{ClusterIdentity, LoopLoad};
use keycore_wire::{
    ActivateCluster, AddClusterCertificate, ClusterCsr, ClusterCsrFor, ClusterInfo, ClusterName,
    ClusterState, ClusterStatus, InitializeBy, InitializeCluster, KeyAlgorithm, NewUnseal, Refusal,
    RefusalCode, SetClusterCertificate, UnsealCluster, UnsealMethod,
};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PublicKeyData, date_time_ymd,
};
use x509_parser::prelude::{FromDer, X509CertificationRequest};

use crate::harness::{Client, PASSWORD, PEER, Replica, World, name, secret};

/// A CA of the operator.
pub(crate) struct Ca {
    der: Vec<u8>,
    issuer: Issuer<'static, KeyPair>,
}

impl Ca {
    pub(crate) fn new() -> Self {
        Self::with(|_| {}, &rcgen::PKCS_ECDSA_P256_SHA256)
    }

    fn with(
        change: impl FnOnce(&mut CertificateParams),
        algorithm: &'static rcgen::SignatureAlgorithm,
    ) -> Self {
        let key = KeyPair::generate_for(algorithm).unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        params.distinguished_name.push(DnType::CommonName, "the operator's CA");
        change(&mut params);
        let der = params.self_signed(&key).unwrap().der().to_vec();
        Self { der, issuer: Issuer::new(params, key) }
    }

    /// Returns an intermediate CA signed by this one.
    fn intermediate(&self) -> Self {
        let key = KeyPair::generate_for(&rcgen::PKCS_ML_DSA_87).unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, "an intermediate CA");
        let der = params.signed_by(&key, &self.issuer).unwrap().der().to_vec();
        Self { der, issuer: Issuer::new(params, key) }
    }

    fn sign(&self, csr: &[u8], change: impl FnOnce(&mut CertificateParams)) -> Vec<u8> {
        let request = Request::parse(csr);
        let mut params = CertificateParams::new(vec!["hsm.example".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, &request.subject);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        change(&mut params);
        params.signed_by(&request, &self.issuer).unwrap().der().to_vec()
    }

    pub(crate) fn set(&self, client: &mut Client, csr: &[u8]) -> Result<ClusterStatus, Refusal> {
        client.call(&self.certificate(csr))
    }

    fn certificate(&self, csr: &[u8]) -> SetClusterCertificate {
        SetClusterCertificate {
            chain: vec![self.sign(csr, |_| {})],
            trust_anchor: self.der.clone(),
        }
    }
}

/// A verified certification request. rcgen can't read one for an ML-DSA key.
struct Request {
    subject: String,
    key: Vec<u8>,
    signing: &'static rcgen::SignatureAlgorithm,
    verification: &'static dyn VerificationAlgorithm,
}

impl Request {
    fn parse(der: &[u8]) -> Self {
        let (_, csr) = X509CertificationRequest::from_der(der).unwrap();
        let info = &csr.certification_request_info;
        let (signing, verification): (_, &dyn VerificationAlgorithm) =
            match csr.signature_algorithm.algorithm.to_id_string().as_str() {
                "1.2.840.10045.4.3.2" => {
                    (&rcgen::PKCS_ECDSA_P256_SHA256, &signature::ECDSA_P256_SHA256_ASN1)
                }
                "1.2.840.10045.4.3.3" => {
                    (&rcgen::PKCS_ECDSA_P384_SHA384, &signature::ECDSA_P384_SHA384_ASN1)
                }
                "2.16.840.1.101.3.4.3.19" => (&rcgen::PKCS_ML_DSA_87, &signature::ML_DSA_87),
                other => panic!("signed with {other}"),
            };
        let key = info.subject_pki.subject_public_key.data.to_vec();
        let request = Self { subject: info.subject.to_string(), key, signing, verification };
        assert!(request.verifies(info.raw, &csr.signature_value.data));
        request
    }

    fn verifies(&self, message: &[u8], signature: &[u8]) -> bool {
        UnparsedPublicKey::new(self.verification, &self.key).verify(message, signature).is_ok()
    }
}

impl PublicKeyData for Request {
    fn der_bytes(&self) -> &[u8] {
        &self.key
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        self.signing
    }
}

fn csr_request() -> ClusterCsr {
    ClusterCsr {
        names: vec![ClusterName::Dns("hsm.example".into()), ClusterName::Ip([192, 0, 2, 7].into())],
    }
}

pub(crate) fn csr(client: &mut Client) -> Vec<u8> {
    client.call(&csr_request()).unwrap().der
}

fn identity(replica: &Replica) -> Option<std::sync::Arc<ClusterIdentity>> {
    replica.engine.cluster_identity()
}

fn signs_with_key_of(replica: &Replica, csr: &[u8]) -> bool {
    has_key_of(&identity(replica).unwrap(), csr)
}

fn has_key_of(identity: &ClusterIdentity, csr: &[u8]) -> bool {
    Request::parse(csr).verifies(b"a handshake", &identity.sign(b"a handshake").unwrap())
}

pub(crate) fn csr_for(client: &mut Client, algorithm: KeyAlgorithm) -> Vec<u8> {
    client.call(&ClusterCsrFor { request: csr_request(), algorithm }).unwrap().der
}

fn named_ca(name: &str) -> Ca {
    let rename = |it: &mut CertificateParams| it.distinguished_name.push(DnType::CommonName, name);
    Ca::with(rename, &rcgen::PKCS_ML_DSA_87)
}

#[test]
fn only_a_p256_key_is_replaced_and_only_by_its_certificate() {
    let (_world, replica) = World::active();
    let mut root = replica.client_of("root");
    let ca = Ca::new();
    let old = csr_for(&mut root, KeyAlgorithm::P256);
    ca.set(&mut root, &old).unwrap();
    let new = csr(&mut root);
    assert!(signs_with_key_of(&replica, &csr_for(&mut root, KeyAlgorithm::P256)));
    assert!(signs_with_key_of(&replica, &old));
    ca.set(&mut root, &new).unwrap();
    assert_eq!(identity(&replica).unwrap().scheme(), keycore_wire::SignatureScheme::MlDsa87);
    assert!(signs_with_key_of(&replica, &csr(&mut root)));
    assert_eq!(root.refused(&ca.certificate(&old)), RefusalCode::CertificateOfAnotherKey);

    let chosen = csr_for(&mut root, KeyAlgorithm::P384);
    ca.set(&mut root, &chosen).unwrap();
    assert!(signs_with_key_of(&replica, &chosen) && signs_with_key_of(&replica, &csr(&mut root)));
    let rsa = ClusterCsrFor { request: csr_request(), algorithm: KeyAlgorithm::Rsa4096 };
    assert_eq!(root.refused(&rsa), RefusalCode::Malformed);
}

#[test]
fn a_previous_identity_stays_until_a_certificate_is_set_without_it() {
    let (world, first) = World::active();
    let second = world.replica(1);
    let mut root = first.client_of("root");
    let old_ca = Ca::new();
    let [new_ca, third_ca] = ["new", "third"].map(named_ca);
    let old = csr_for(&mut root, KeyAlgorithm::P256);
    old_ca.set(&mut root, &old).unwrap();
    let new = csr(&mut root);
    let add = |ca: &Ca| AddClusterCertificate(ca.certificate(&new));
    let assert_identities = |current: &Ca, previous: Option<(&Ca, &[u8])>| {
        second.follow();
        for replica in [&first, &second, &world.replica(2)] {
            let known = identity(replica).unwrap();
            assert!(known.trust_anchor() == current.der && has_key_of(&known, &new));
            assert_eq!(known.previous().is_some(), previous.is_some());
            if let Some((known, (ca, csr))) = known.previous().zip(previous) {
                assert!(known.trust_anchor() == ca.der && has_key_of(known, csr));
                assert!(known.previous().is_none());
            }
        }
    };
    assert_eq!(root.refused(&add(&Ca::new())), RefusalCode::InvalidCertificate, "the same name");
    // The repetition is a renewal.
    for _ in 0..2 {
        root.call(&add(&new_ca)).unwrap();
        assert_identities(&new_ca, Some((&old_ca, &old)));
    }
    for ca in [&old_ca, &third_ca] {
        assert_eq!(root.refused(&add(ca)), RefusalCode::InvalidCertificate);
    }
    new_ca.set(&mut root, &new).unwrap();
    assert_identities(&new_ca, None);

    // Both identities can share a key, and a replacement can be abandoned.
    for last in [&new_ca, &third_ca] {
        root.call(&add(&third_ca)).unwrap();
        assert_identities(&third_ca, Some((&new_ca, &new)));
        last.set(&mut root, &new).unwrap();
        assert_identities(last, None);
    }
}

#[test]
fn the_csr_has_the_cluster_id_and_the_requested_names() {
    let (_world, replica) = World::active();
    let mut root = replica.client_of("root");
    let der = csr_for(&mut root, KeyAlgorithm::P384);
    let read = CertificateSigningRequestParams::from_der(&(&*der).into()).unwrap();
    let cluster = root.call(&ClusterInfo).unwrap().cluster.unwrap().to_string();
    let common_name = read.params.distinguished_name.get(&DnType::CommonName).unwrap();
    assert_eq!(*common_name, rcgen::DnValue::Utf8String(cluster));
    assert_eq!(read.params.extended_key_usages, [ExtendedKeyUsagePurpose::ServerAuth]);
    let names: Vec<_> =
        read.params.subject_alt_names.iter().map(|name| format!("{name:?}")).collect();
    assert_eq!(names, [r#"DnsName(Ia5String("hsm.example"))"#, "IpAddress(192.0.2.7)"]);
    // A second request has the same key, with a new signature.
    let again = csr(&mut root);
    let again = CertificateSigningRequestParams::from_der(&(&*again).into()).unwrap();
    assert_eq!(
        read.public_key.subject_public_key_info(),
        again.public_key.subject_public_key_info()
    );
}

#[test]
fn a_certificate_is_set_and_renewed_and_followed_by_every_replica() {
    let (world, first) = World::active();
    let second = world.replica(1);
    let ca = Ca::new();
    let other_ca = Ca::with(|_| {}, &rcgen::PKCS_ECDSA_P384_SHA384);
    let mut root = first.client_of("root");
    let csr = csr(&mut root);
    assert!(identity(&first).is_none());
    let status = ca.set(&mut root, &csr).unwrap();
    let reported = status.certificate.unwrap();
    assert!(
        reported.subject.contains(&status.cluster.unwrap().to_string()),
        "{}",
        reported.subject
    );

    assert!(second.follow());
    for replica in [&first, &second] {
        let known = identity(replica).unwrap();
        assert_eq!(known.trust_anchor(), ca.der);
        assert_eq!(known.status(), &*reported);
        assert!(signs_with_key_of(replica, &csr));
    }
    let before = identity(&second).unwrap().revision();
    other_ca.set(&mut root, &csr).unwrap();
    assert!(second.follow());
    let renewed = identity(&second).unwrap();
    assert!(renewed.revision() > before);
    assert_eq!(renewed.trust_anchor(), other_ca.der);
    // A replica that starts now knows it, too.
    assert!(signs_with_key_of(&world.replica(2), &csr));
    let details = first
        .audit
        .map(&first.engine, |entry| (entry.operation.to_owned(), entry.detail.to_owned()));
    assert!(details.iter().any(|(operation, detail)| operation == "SetClusterCertificate"
        && detail.starts_with("certificate sha256 ")));
}

#[test]
fn an_intermediate_ca_must_be_in_the_chain() {
    let (_world, replica) = World::active();
    let mut root = replica.client_of("root");
    let csr = csr(&mut root);
    let ca = named_ca("the largest certificates");
    let intermediate = ca.intermediate();
    let certificate = intermediate.sign(&csr, |_| {});
    let mut set = SetClusterCertificate { chain: vec![certificate], trust_anchor: ca.der.clone() };
    assert_eq!(root.refused(&set), RefusalCode::UntrustedCertificate);
    set.chain.push(intermediate.der.clone());
    root.call(&set).unwrap();
    assert_eq!(identity(&replica).unwrap().certificate_chain(), set.chain);
}

#[test]
fn every_supported_trust_anchor_algorithm_is_accepted() {
    let (_world, replica) = World::active();
    let mut root = replica.client_of("root");
    let csr = csr(&mut root);
    for algorithm in [
        &rcgen::PKCS_ECDSA_P256_SHA256,
        &rcgen::PKCS_ECDSA_P384_SHA384,
        &rcgen::PKCS_RSA_SHA256,
        &rcgen::PKCS_ML_DSA_44,
        &rcgen::PKCS_ML_DSA_65,
        &rcgen::PKCS_ML_DSA_87,
    ] {
        Ca::with(|_| {}, algorithm).set(&mut root, &csr).unwrap();
    }
    let set = Ca::with(|_| {}, &rcgen::PKCS_ED25519).certificate(&csr);
    assert_eq!(root.refused(&set), RefusalCode::InvalidCertificate);
}

#[test]
fn invalid_certificates_are_refused_and_change_nothing() {
    use RefusalCode::{
        CertificateOfAnotherKey, InvalidCertificate, Malformed, UntrustedCertificate,
    };
    let (_world, replica) = World::active();
    let mut root = replica.client_of("root");
    let csr = csr(&mut root);
    let ca = Ca::new();
    ca.set(&mut root, &csr).unwrap();
    let good = identity(&replica).unwrap().revision();
    let leaf = |change: fn(&mut CertificateParams)| SetClusterCertificate {
        chain: vec![ca.sign(&csr, change)],
        trust_anchor: ca.der.clone(),
    };
    let with_trust_anchor = |change: fn(&mut CertificateParams)| {
        Ca::with(change, &rcgen::PKCS_ECDSA_P256_SHA256).certificate(&csr)
    };
    let (_another, other_cluster) = World::active();
    let foreign_csr = self::csr(&mut other_cluster.client_of("root"));
    let mut forged = ca.certificate(&csr);
    *forged.chain[0].last_mut().unwrap() ^= 1;
    let mut forged_anchor = ca.certificate(&csr);
    *forged_anchor.trust_anchor.last_mut().unwrap() ^= 1;
    let cases = [
        ("of another key", ca.certificate(&foreign_csr), CertificateOfAnotherKey),
        (
            "of another CA",
            SetClusterCertificate { trust_anchor: Ca::new().der, ..ca.certificate(&csr) },
            UntrustedCertificate,
        ),
        ("forged", forged, UntrustedCertificate),
        ("forged anchor", forged_anchor, InvalidCertificate),
        (
            "expired",
            leaf(|params| params.not_after = date_time_ymd(2020, 1, 1)),
            InvalidCertificate,
        ),
        ("early", leaf(|params| params.not_before = date_time_ymd(2099, 1, 1)), InvalidCertificate),
        ("no name", leaf(|params| params.subject_alt_names.clear()), InvalidCertificate),
        ("any usage", leaf(|params| params.extended_key_usages.clear()), InvalidCertificate),
        (
            "for clients",
            leaf(|params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth]),
            InvalidCertificate,
        ),
        (
            "expired anchor",
            with_trust_anchor(|params| params.not_after = date_time_ymd(2020, 1, 1)),
            InvalidCertificate,
        ),
        (
            "no CA",
            with_trust_anchor(|params| params.is_ca = IsCa::ExplicitNoCa),
            InvalidCertificate,
        ),
        (
            "no signer",
            with_trust_anchor(|params| params.key_usages = vec![KeyUsagePurpose::DigitalSignature]),
            InvalidCertificate,
        ),
        (
            "no root",
            SetClusterCertificate { trust_anchor: ca.intermediate().der, ..ca.certificate(&csr) },
            InvalidCertificate,
        ),
        (
            "no DER",
            SetClusterCertificate { trust_anchor: b"-----BEGIN".to_vec(), ..ca.certificate(&csr) },
            InvalidCertificate,
        ),
        ("nothing", SetClusterCertificate { chain: Vec::new(), ..ca.certificate(&csr) }, Malformed),
        (
            "too long",
            SetClusterCertificate { chain: vec![vec![0; 40_000]], ..ca.certificate(&csr) },
            Malformed,
        ),
    ];
    for (case, set, code) in cases {
        let refusal = root.call(&set).expect_err(case);
        assert_eq!(refusal.code, code, "{case}: {refusal}");
        println!("{case}: {refusal}");
    }
    assert_eq!(identity(&replica).unwrap().revision(), good);
}

#[test]
fn the_pre_officer_sets_the_certificate_before_activation() {
    let world = World::new();
    let replica = world.replica(0);
    let mut officer = replica.client();
    assert_eq!(officer.refused(&csr_request()), RefusalCode::WrongClusterState);
    officer.call(&InitializeCluster).unwrap();
    let csr = csr_for(&mut officer, KeyAlgorithm::P384);
    let ca = Ca::new();
    // This request is longer than others that a client without a login may queue.
    let intermediate = ca.intermediate().intermediate();
    let mut set = ca.certificate(&csr);
    set.chain.extend([intermediate.der.clone(), intermediate.der]);
    officer.call(&set).unwrap();
    officer.call(&ActivateCluster { admin: name("root"), password: secret(PASSWORD) }).unwrap();
    assert!(signs_with_key_of(&replica, &csr));

    assert_eq!(officer.refused(&csr_request()), RefusalCode::NotLoggedIn);
    let small = ca.certificate(&csr);
    assert_eq!(officer.refused(&small), RefusalCode::NotLoggedIn);
    ca.set(&mut replica.client_of("root"), &csr).unwrap();
}

#[test]
fn cluster_information_counts_connections_and_logins() {
    let (_world, replica) = World::active();
    let mut watcher = replica.client();
    let before = watcher.call(&ClusterInfo).unwrap();
    let first = replica.client_of("root");
    let second = replica.client_of("web");
    let during = watcher.call(&ClusterInfo).unwrap();
    assert_eq!(
        (during.connections, during.sessions),
        (before.connections + 2, before.sessions + 2)
    );
    let now = replica.now();
    replica.engine.disconnect(first.connection, now);
    let mut second = second;
    second.call(&keycore_wire::Logout).unwrap();
    let after = watcher.call(&ClusterInfo).unwrap();
    assert_eq!((after.connections, after.sessions), (before.connections + 1, before.sessions));
}

/// The last step of unsealing may fail. The engine must not present the cluster's certificate
/// before that step succeeds.
#[test]
fn an_engine_that_stays_sealed_shows_no_certificate() {
    let world = World::new();
    let sealed = world.unsealed_by(0, None).unwrap();
    for _ in 0..40 {
        let _recorded = sealed.engine.begin(
            &mut sealed.engine.connect(PEER),
            sealed.now(),
            b"no hello",
            LoopLoad::Busy,
        );
        world.advance(core::time::Duration::from_secs(2));
    }
    let creator = world.unsealed_by(0, None).unwrap();
    let method = UnsealMethod::Custodians { needed: 2, of: 2 };
    let NewUnseal { shares, .. } = creator.client().call(&InitializeBy { method }).unwrap();
    let ca = Ca::new();
    let mut client = creator.client();
    let csr = csr(&mut client);
    ca.set(&mut client, &csr).unwrap();
    creator.engine.checkpoint_audit(creator.now()).unwrap();

    sealed.follow();
    let mut custodian = sealed.client();
    sealed.audit.unreadable.store(true, Ordering::SeqCst);
    custodian.call(&UnsealCluster { part: shares[0].duplicate() }).unwrap();
    custodian.call(&UnsealCluster { part: shares[1].duplicate() }).unwrap_err();
    assert_eq!(sealed.engine.cluster_state(), ClusterState::Sealed);
    assert!(identity(&sealed).is_none());
    sealed.audit.unreadable.store(false, Ordering::SeqCst);
    custodian.call(&UnsealCluster { part: shares[1].duplicate() }).unwrap();
    assert!(signs_with_key_of(&sealed, &csr));
}
