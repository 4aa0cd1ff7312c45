//! Compares the decisions about generated replacements with `openssl verify`.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use hsm_hosts::tool;
use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints, SignatureAlgorithm,
};
use time::{Duration, OffsetDateTime};

use crate::certs::chain::Chain;
use crate::certs::files::LoadedCertificate;
use crate::certs::health::{KeyState, KnownKeys};
use crate::certs::history::{History, prune, revocation_marker};
use crate::certs::replacement::{Decision, Judge};
use crate::certs::served::Candidate;
use crate::config::Config;
use crate::finding::Kind;
use crate::signing::Side;
use Edit::{
    BadSignature, ClientsOnly, CriticalExtension, Excluded, ExcludedMail, ExcludedSubject, Expired,
    ExpiredTwin, Future, Mail, Missing, NoCertSign, NotCa, PathLength, Permitted, Plain, Rekeyed,
    ServersOnly,
};

/// A change to an intermediate certificate.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Edit {
    Plain,
    Missing,
    Expired,
    ExpiredTwin,
    Future,
    Rekeyed,
    NotCa,
    NoCertSign,
    ClientsOnly,
    CriticalExtension,
    BadSignature,
    PathLength(u8),
    Permitted(&'static str),
    Excluded(&'static str),
    /// Permits a domain for DNS names, and one for email addresses.
    Mail(&'static str, &'static str),
    ExcludedMail(&'static str),
    ExcludedSubject,
    ServersOnly,
}

const EDITS: &[Edit] = &[
    Missing,
    Expired,
    ExpiredTwin,
    Future,
    Rekeyed,
    NotCa,
    NoCertSign,
    ClientsOnly,
    CriticalExtension,
    BadSignature,
    PathLength(0),
    PathLength(1),
    Permitted("a.test"),
    Permitted("b.test"),
    Excluded("a.test"),
    Excluded("b.test"),
    Mail("a.test", "a.test"),
    Mail("a.test", "ops@a.test"),
    Mail("a.test", ".a.test"),
    Mail("b.test", "a.test"),
    ExcludedMail("a.test"),
    ExcludedMail("b.test"),
    ExcludedSubject,
    ServersOnly,
];

struct Ca {
    params: CertificateParams,
    key: KeyPair,
}

impl Ca {
    fn new(name: &str, algorithm: &'static SignatureAlgorithm) -> Self {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.use_authority_key_identifier_extension = true;
        Self { params, key: KeyPair::generate_for(algorithm).unwrap() }
    }

    fn root(&self) -> String {
        self.params.self_signed(&self.key).unwrap().pem()
    }

    fn sign(&self, params: &CertificateParams, key: &KeyPair) -> rcgen::Certificate {
        params.signed_by(key, &Issuer::from_params(&self.params, &self.key)).unwrap()
    }

    fn leaf(&self, days: i64) -> String {
        self.leaf_for("www.a.test", days)
    }

    fn leaf_for(&self, name: &str, days: i64) -> String {
        let mut params = CertificateParams::new([name.to_owned()]).unwrap();
        params.subject_alt_names.push(rcgen::SanType::Rfc822Name("ops@a.test".try_into().unwrap()));
        params.use_authority_key_identifier_extension = true;
        params.not_after = OffsetDateTime::now_utc() + Duration::days(days);
        self.sign(&params, &KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap()).pem()
    }

    fn certify(&self, ca: &Self, edit: Edit) -> String {
        let mut params = ca.params.clone();
        let names = |name: &str| vec![GeneralSubtree::DnsName(name.to_owned())];
        let constraints = |permitted_subtrees, excluded_subtrees| {
            Some(NameConstraints { permitted_subtrees, excluded_subtrees })
        };
        match edit {
            Plain => {}
            Missing => return String::new(),
            ExpiredTwin => return self.certify(ca, Expired) + &self.certify(ca, Plain),
            Rekeyed => {
                return self
                    .sign(&params, &KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
                    .pem();
            }
            BadSignature => {
                let mut der = self.sign(&params, &ca.key).der().to_vec();
                *der.last_mut().unwrap() ^= 0x80;
                return hsm_certs::to_pem("CERTIFICATE", &der);
            }
            Expired => params.not_after = OffsetDateTime::now_utc() - Duration::DAY,
            Future => params.not_before = OffsetDateTime::now_utc() + Duration::DAY,
            NotCa => params.is_ca = IsCa::ExplicitNoCa,
            NoCertSign => params.key_usages = vec![KeyUsagePurpose::DigitalSignature],
            ClientsOnly => params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth],
            CriticalExtension => {
                params.custom_extensions =
                    vec![CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0])];
                params.custom_extensions[0].set_criticality(true);
            }
            ServersOnly => params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth],
            Mail(name, address) => {
                let mut permitted = names(name);
                permitted.push(GeneralSubtree::Rfc822Name(address.to_owned()));
                params.name_constraints = constraints(permitted, Vec::new());
            }
            ExcludedMail(address) => {
                let excluded = vec![GeneralSubtree::Rfc822Name(address.to_owned())];
                params.name_constraints = constraints(Vec::new(), excluded);
            }
            ExcludedSubject => {
                let mut subject = rcgen::DistinguishedName::new();
                subject.push(DnType::OrganizationName, "other");
                let excluded = vec![GeneralSubtree::DirectoryName(subject)];
                params.name_constraints = constraints(Vec::new(), excluded);
            }
            PathLength(max) => params.is_ca = IsCa::Ca(BasicConstraints::Constrained(max)),
            Permitted(name) => params.name_constraints = constraints(names(name), Vec::new()),
            Excluded(name) => params.name_constraints = constraints(Vec::new(), names(name)),
        }
        self.sign(&params, &ca.key).pem()
    }
}

fn parse(pem: &str, home: &Path) -> Chain {
    Chain::from_pem(pem.as_bytes(), &home.join("site.pem")).unwrap()
}

/// The use of a certificate.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Role {
    Site,
    Upstream,
}

/// Returns why the proxy refuses `new`, this long from now. Otherwise returns whether it warns.
fn decide(new: &str, old: &str, home: &Path, later: Duration, role: Role) -> Result<bool, String> {
    let config = Config::parse("[[site]]\nhost = 'www.a.test'\ncert = '/c'\nto = 'respond:200'");
    let config = config.unwrap();
    let site = config.sites.first().filter(|_| role == Role::Site);
    let load = |pem| Arc::new(LoadedCertificate::without_key(&parse(pem, home)));
    let [mut new, old] = [new, old].map(|pem| Candidate::new(&load(pem), site));
    let now = OffsetDateTime::now_utc() + later;
    let keys = &KnownKeys::default();
    let file = home.join("site.pem");
    let judge = Judge { history: &History::open(home), keys, file: Some(&file), now };
    let prove = |it: &LoadedCertificate| {
        keys.set(it.key, KeyState::Signs { until: None });
        Ok(())
    };
    match judge.decide(&mut new, &old, prove) {
        Decision::Replace => {
            Ok(new.problems(keys, now).any(|it| it.kind() == Kind::NoIntermediates))
        }
        Decision::AwaitKey(reason) | Decision::Keep { reason, .. } => Err(reason),
    }
}

fn objection(new: &str, old: &str, home: &Path, later: Duration) -> Option<String> {
    decide(new, old, home, later, Role::Site).err()
}

/// Where the proxy can find the clients' root.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Root {
    Nowhere,
    InOldChain,
    BesideFile,
}

fn compare_with_openssl(openssl: &Path, algorithm: &'static SignatureAlgorithm, cases: usize) {
    let cas = ["root", "first", "second", "third"].map(|name| Ca::new(name, algorithm));
    let [older, sibling] = ["older", "sibling"].map(|name| Ca::new(name, algorithm));
    let root = &cas[0];
    let successors = ["first 2", "second 2", "third"].map(|name| Ca::new(name, algorithm));
    let unknown = ["upper", "middle", "lower"].map(|name| Ca::new(name, algorithm));
    let hierarchies = [&cas[1..], &successors, &unknown];
    let cross_signs = [Missing, Expired, Plain].map(|edit| older.certify(root, edit));
    let extras = [
        &cross_signs[1..],
        &[
            root.root(),
            older.root(),
            root.certify(&sibling, Plain),
            older.certify(&sibling, Expired),
        ],
    ]
    .concat();
    let strategy = (
        prop::collection::vec(
            prop_oneof![5 => Just(Plain), 1 => Just(Missing), 4 => select(EDITS)],
            0..=3,
        ),
        prop::collection::vec(0..extras.len(), 0..=2),
        select(vec![Root::Nowhere, Root::InOldChain, Root::BesideFile]),
        0..cross_signs.len(),
        0..6_usize,
        0..hierarchies.len(),
        prop_oneof![
            5 => Just((Role::Site, false)),
            1 => Just((Role::Site, true)),
            2 => Just((Role::Upstream, false)),
        ],
    );
    let mut runner = TestRunner::deterministic();
    let mut counts = [0, 0];
    for _ in 0..cases {
        let case = strategy.new_tree(&mut runner).unwrap().current();
        let (edits, appended, place, cross_sign, rotation, hierarchy, (role, is_renamed)) =
            case.clone();
        // Without the root, its signature can't be verified, and its valid cross-signature looks
        // like a required intermediate.
        if place == Root::Nowhere && (edits.first() == Some(&BadSignature) || cross_sign == 2) {
            continue;
        }
        let directory = tempfile::tempdir().unwrap();
        let home = directory.path();
        let mut old = cas[3].leaf_for(if is_renamed { "old.a.test" } else { "www.a.test" }, 30);
        old.extend(cas.windows(2).rev().map(|pair| pair[0].certify(&pair[1], Plain)));
        old += &cross_signs[cross_sign];
        match place {
            Root::Nowhere => {}
            Root::InOldChain => old += &root.root(),
            Root::BesideFile => fs::write(home.join("ca.pem"), root.root()).unwrap(),
        }
        let cas: Vec<_> = [root].into_iter().chain(hierarchies[hierarchy]).collect();
        let issuers =
            cas.windows(2).zip(&edits).map(|(pair, edit)| pair[0].certify(pair[1], *edit));
        let mut others: Vec<_> =
            issuers.rev().chain(appended.iter().map(|it| extras[*it].clone())).collect();
        let rotation = rotation.min(others.len());
        others.rotate_left(rotation);
        let new = cas[edits.len()].leaf(90) + &others.concat();
        let decision = decide(&new, &old, home, Duration::ZERO, role);
        let refusal = decision.as_ref().err();
        let verify = |chain: &str, root: &Ca| {
            fs::write(home.join("root.crt"), root.root()).unwrap();
            fs::write(home.join("new.crt"), chain).unwrap();
            let purpose = match role {
                Role::Site => "sslserver -verify_hostname www.a.test",
                Role::Upstream => "sslclient",
            };
            let arguments =
                format!("verify -purpose {purpose} -trusted root.crt -untrusted new.crt new.crt");
            Command::new(openssl).args(arguments.split(' ')).current_dir(home).output().unwrap()
        };
        if is_renamed {
            assert!(
                !verify(&old, root).status.success() && refusal.is_none(),
                "{case:?}: {refusal:?}"
            );
            continue;
        }
        // An absent issuer that the previous chain does not have may be another root. The chain
        // must then be valid up to it, apart from the signature that needs its key.
        let is_new_ca = |index: &usize| hierarchy == 2 || (hierarchy == 1 && *index < 2);
        let absent = edits.iter().rposition(|it| matches!(it, Missing | Rekeyed));
        let absent = absent.filter(|index| is_new_ca(index) && refusal.is_none());
        assert!(absent.is_none() || decision == Ok(true), "{case:?}: no finding");
        if absent.is_some_and(|index| edits.get(index + 1) == Some(&BadSignature)) {
            continue;
        }
        let oracle = verify(&new, absent.map_or(root, |index| cas[index + 1]));
        assert_eq!(refusal.is_none(), oracle.status.success(), "{case:?}: {refusal:?}, {oracle:?}");
        counts[usize::from(refusal.is_some())] += 1;
    }
    assert!(counts.iter().all(|count| *count > cases / 5), "accepted and refused: {counts:?}");
}

#[test]
#[ignore = "needs openssl"]
fn replacements_are_judged_like_openssl_verify() {
    compare_with_openssl(&tool::require("openssl"), &rcgen::PKCS_ECDSA_P256_SHA256, 600);
}

#[test]
#[ignore = "needs openssl-4"]
fn replacements_with_ml_dsa_are_judged_like_openssl_verify() {
    compare_with_openssl(
        &tool::from_environment("openssl-4", "openssl"),
        &rcgen::PKCS_ML_DSA_44,
        200,
    );
}

fn authorities() -> [Ca; 4] {
    ["root", "issuer", "new root", "new issuer"]
        .map(|it| Ca::new(it, &rcgen::PKCS_ECDSA_P256_SHA256))
}

#[test]
fn replacements_from_another_private_ca_need_only_a_valid_chain() {
    let home = tempfile::tempdir().unwrap();
    let [root, issuer, new_root, new_issuer] = authorities();
    let old = issuer.leaf(30) + &root.certify(&issuer, Plain) + &root.root();
    let below = |edit| new_issuer.leaf(90) + &new_root.certify(&new_issuer, edit);
    for appended in [String::new(), root.root(), new_root.root()] {
        let judge = |new: String| objection(&(new + &appended), &old, home.path(), Duration::ZERO);
        assert_eq!(judge(new_root.leaf(90)), None);
        assert_eq!(judge(below(Plain)), None);
        assert!(judge(below(Excluded("a.test"))).unwrap().contains("name constraints"));
    }
    let decide = |new: &str| decide(new, &old, home.path(), Duration::ZERO, Role::Site);
    assert_eq!(decide(&new_issuer.leaf(90)), Ok(true), "its issuer may be a root");
    assert!(decide(&issuer.leaf(90)).is_err(), "its issuer is an intermediate");
    assert_eq!(decide(&below(Plain)), Ok(true));
    fs::write(home.path().join("ca.pem"), new_root.root()).unwrap();
    assert_eq!(decide(&below(Plain)), Ok(false));
    // These need no predecessor to be noticed.
    for edit in [Excluded("a.test"), ClientsOnly, NotCa, NoCertSign] {
        let defects = parse(&below(edit), home.path()).defects;
        assert!(defects.problem(Side::Server, OffsetDateTime::now_utc()).unwrap().is_error());
    }
}

#[test]
fn replacements_are_not_held_back_by_an_expiring_or_revoked_predecessor() {
    let directory = tempfile::tempdir().unwrap();
    let home = directory.path();
    let [root, issuer, ..] = authorities();
    let old = issuer.leaf(30) + &root.certify(&issuer, Plain);
    let new = issuer.leaf(90);
    assert!(objection(&new, &old, home, Duration::days(29)).is_some());
    assert_eq!(objection(&new, &old, home, Duration::days(30) - Duration::minutes(30)), None);
    fs::write(home.join(revocation_marker(parse(&old, home).leaf())), "").unwrap();
    assert_eq!(objection(&new, &old, home, Duration::ZERO), None);
}

#[test]
fn pruning_keeps_valid_chains_and_recent_changes() {
    let home = tempfile::tempdir().unwrap();
    let [root, ..] = authorities();
    let files =
        ["a.crt", "b.crt", "c.refused", "d.accepted", "other"].map(|it| home.path().join(it));
    for (file, days) in files.iter().zip([90, 10, 90, 90, 10]) {
        fs::write(file, root.leaf(days)).unwrap();
    }
    for (days, expected) in [(1, [true; 5]), (31, [true, false, false, false, true])] {
        prune(home.path(), (OffsetDateTime::now_utc() + Duration::days(days)).into());
        assert_eq!(files.each_ref().map(|it| it.exists()), expected);
    }
}
