//! Tests of certificate health checks.

use time::{Duration, OffsetDateTime};

use super::{KeyState, Problem, Validity, uncovered_hosts, uncovered_site_hosts};
use crate::config::Config;

const NOW: OffsetDateTime = OffsetDateTime::UNIX_EPOCH;

fn valid(from: i64, until: i64) -> Validity {
    Validity { not_before: NOW + Duration::days(from), not_after: NOW + Duration::days(until) }
}

fn kinds(validity: Validity, key: &KeyState) -> Vec<&'static str> {
    validity.problems(key, NOW).map(|problem| problem.kind().label()).collect()
}

#[test]
fn problems_and_expiry_depend_on_dates_and_key() {
    let signs =
        |days: Option<i64>| KeyState::Signs { until: days.map(|days| NOW + Duration::days(days)) };
    for (validity, key, expected) in [
        (valid(-1, 89), signs(None), &[][..]),
        (valid(-1, 89), KeyState::Unknown, &[]),
        (valid(-1, 89), signs(Some(90)), &[]),
        (valid(-1, 89), signs(Some(30)), &["key-ends"]),
        (valid(-80, 10), signs(None), &["expires-soon"]),
        (valid(-1, 5), signs(None), &[]),
        (valid(-5, 1), signs(None), &["expires-soon"]),
        (valid(-90, -1), signs(None), &["expired"]),
        (valid(1, 90), signs(None), &["not-yet-valid"]),
        (valid(-90, -1), KeyState::Unusable("gone".into()), &["no-key", "expired"]),
    ] {
        assert_eq!(kinds(validity, &key), expected, "{validity:?} {key:?}");
    }
    assert_eq!(valid(-1, 89).usable_until(&signs(Some(30))), NOW + Duration::days(30));
    assert_eq!(valid(-1, 89).usable_until(&signs(Some(90))), NOW + Duration::days(89));
}

#[test]
fn uncovered_hosts_are_reported() {
    let names = ["www.example.org".into(), "*.example.net".into()];
    let hosts =
        ["www.example.org", "a.example.net", "b.example", "*"].map(|host| host.parse().unwrap());
    let problems = uncovered_hosts(&names, &hosts);
    assert_eq!(
        problems.iter().map(ToString::to_string).collect::<Vec<_>>(),
        ["the certificate is not for b.example; its names: www.example.org, *.example.net"]
    );
    assert!(problems.iter().all(Problem::is_error));
}

#[test]
fn default_site_may_have_an_ip_only_certificate() {
    let site = "[[site]]\nhost = \"by-address\"\ncert = \"/c\"\nto = \"http://b\"\n";
    for (tls, name, missing) in [
        ("[tls]\ndefault-site = \"by-address\"\n", "127.0.0.1", 0),
        ("[tls]\ndefault-site = \"by-address\"\n", "other.example", 1),
        ("", "127.0.0.1", 1),
    ] {
        let config = Config::parse(&format!("{tls}{site}")).unwrap();
        assert_eq!(
            uncovered_site_hosts(&[name.into()], &config.sites[0]).len(),
            missing,
            "{tls}{name}"
        );
    }
    let text = format!("[tls]\ndefault-site = \"by-address\"\n{site}");
    let config = Config::parse(&text.replace("by-address", "192.0.2.1")).unwrap();
    for (name, missing) in [("192.0.2.1", 0), ("192.0.2.2", 1)] {
        assert_eq!(uncovered_site_hosts(&[name.into()], &config.sites[0]).len(), missing, "{name}");
    }
}

#[test]
fn a_site_needs_one_key_that_browsers_support() {
    use keycore_wire::KeyAlgorithm::{Ed25519, MlDsa65, P256, P521, Rsa2048};

    for (keys, unsupported) in [
        (&[Ed25519][..], Some(Ed25519)),
        (&[P521, MlDsa65], Some(P521)),
        (&[Ed25519, P256], None),
        (&[Rsa2048, P521], None),
        (&[MlDsa65], None),
    ] {
        assert_eq!(
            super::key_type_problem(keys.iter().copied()),
            unsupported.map(Problem::KeyType)
        );
    }
}
