//! Profiles, and the effect of changed settings on a failing order.

use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use serde_json::{Value, json};

use super::fixture::{Fixture, on_path, patched};
use super::mock_ca::{CaResponse, GoodCa};
use crate::acme::AcmePlan;
use crate::acme::site::AcmeClient;
use crate::acme::warnings::config_warnings;
use crate::config::Config;

/// Returns a fixture whose CA has two profiles, and the payload of its last order.
async fn ca_with_profiles() -> (Fixture, Arc<Mutex<Value>>) {
    let last_order = Arc::new(Mutex::new(Value::Null));
    let ordered = Arc::clone(&last_order);
    let fixture = Fixture::new(move |_, request| {
        if request.path == "/order" {
            *ordered.lock().unwrap() = request.payload.clone();
        }
        let meta = json!({ "profiles": { "classic": "90 days", "shortlived": "6 days" } });
        (request.path == "/directory")
            .then(|| patched(GoodCa::directory(&request.base), "/meta", meta))
    });
    (fixture.await, last_order)
}

fn config(fixture: &Fixture, site_keys: &str) -> Config {
    let text = format!(
        "[acme]\ndirectory = '{}'\nca = {:?}\nstate-dir = {:?}\nterms-agreed = true\n[[site]]\n\
         host = {:?}\ncert = 'acme'\nto = 'http://127.0.0.1:1'\n{site_keys}",
        fixture.authority.directory(),
        fixture.authority.ca(),
        fixture.files.path(),
        GoodCa::NAMES,
    );
    Config::parse(&text).unwrap()
}

#[tokio::test]
async fn a_site_orders_with_its_profile() {
    for (keys, expected) in [("", None), ("acme.profile = 'shortlived'", Some("shortlived"))] {
        let (mut fixture, last_order) = ca_with_profiles().await;
        fixture.site =
            AcmePlan::from_config(&config(&fixture, keys)).unwrap().authorities[0].sites.remove(0);
        fixture.attempt().await;
        assert_ne!(fixture.certificate(), fixture.before);
        assert_eq!(last_order.lock().unwrap().get("profile"), expected.map(Value::from).as_ref());
    }
}

#[tokio::test]
async fn an_unknown_profile_is_reported_by_check_and_not_ordered() {
    let (mut fixture, _) = ca_with_profiles().await;
    let expected = "the CA has no profile \"short\"; it offers classic, shortlived";
    let config = config(&fixture, "acme.profile = 'short'");
    let warnings = tokio::task::spawn_blocking(move || config_warnings(&config, &config.acme).0)
        .await
        .unwrap();
    assert_eq!(warnings, [format!("acme.profile: {expected}")]);
    fixture.client.settings.profile = Some("short".to_owned());
    fixture.progress = fixture.client.progress(&fixture.site).await;
    fixture.assert_fails(expected).await;
    assert_eq!(fixture.authority.request_count("POST /order"), 0);
}

#[tokio::test]
async fn changed_settings_reset_the_retry_delay_but_keep_the_order() {
    let changes: [fn(&mut AcmeClient); 4] = [
        |client| client.settings.ca = Some("/other.pem".into()),
        |client| client.ca_digest = Some("other content".to_owned()),
        |client| client.settings.eab_kid = Some("other".to_owned()),
        |client| client.settings.dns_tsig_name = Some("other".to_owned()),
    ];
    for change in changes {
        let respond = on_path("/order/1", |_, _| CaResponse::problem(500, "serverInternal", "no"));
        let mut fixture = Fixture::new(respond).await;
        // This includes that the delay is stored.
        fixture.assert_fails("serverInternal").await;
        change(&mut fixture.client);
        let progress = fixture.restarted().await.progress;
        assert_eq!((progress.failures, progress.pause(SystemTime::now())), (0, Duration::ZERO));
        assert!(progress.order.is_some());
    }
}

#[tokio::test]
async fn changed_settings_keep_the_cooldown_after_a_success() {
    let mut fixture = Fixture::new(|_, _| None).await;
    fixture.attempt().await;
    let before = fixture.progress.clone();
    fixture.client.settings.ca = None;
    assert_eq!(fixture.restarted().await.progress, before);
}

#[tokio::test]
async fn new_trust_anchors_in_the_same_file_change_the_plan() {
    let fixture = Fixture::new(|_, _| None).await;
    let config = config(&fixture, "");
    let before = AcmePlan::from_config(&config);
    assert_eq!(AcmePlan::from_config(&config), before);
    std::fs::write(fixture.authority.ca(), GoodCa::new().root()).unwrap();
    assert_ne!(AcmePlan::from_config(&config), before);
}
