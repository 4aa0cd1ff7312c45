//! Renewal information on another host than the directory, as at ZeroSSL and Sectigo.

use std::fs;
use std::time::{Duration, SystemTime};

use serde_json::json;

use super::fixture::{DAY, Fixture, TEST_TIMEOUT, on_path};
use super::mock_ca::{CaResponse, Content, GoodCa, MockCa};
use crate::acme::error::AcmeError;
use crate::acme::site::Schedule;
use crate::acme::warnings::config_warnings;
use crate::config::Config;

fn url(second: &MockCa) -> String {
    second.url.replace("localhost", "127.0.0.1") + "/renewalInfo"
}

/// Starts a CA whose directory has `url` for these `keys`.
async fn listing(keys: &'static [&str], url: String) -> Fixture {
    Fixture::new(on_path("/directory", move |_, request| {
        let mut directory = GoodCa::directory(&request.base);
        for key in keys {
            directory[key] = url.clone().into();
        }
        CaResponse::json(&directory)
    }))
    .await
}

fn trust(first: &MockCa, second: &MockCa) {
    fs::write(first.ca(), [first, second].map(|it| fs::read(it.ca()).unwrap()).concat()).unwrap();
}

/// Starts a server that reports every certificate as overdue.
async fn revoking() -> MockCa {
    MockCa::start(|request| {
        let window = json!({ "start": "2020-01-01T00:00:00Z", "end": "2020-01-02T00:00:00Z" });
        if request.path.starts_with("/renewalInfo/") {
            CaResponse::json(&json!({ "suggestedWindow": window, "explanationURL": {} }))
        } else {
            CaResponse::new(404, "")
        }
    })
    .await
}

async fn check(fixture: &Fixture) -> String {
    let settings = fixture.client.settings.clone();
    let config = Config::parse("[[site]]\nhost = 'a.example'\ncert = '/a.pem'\nto = 'respond:200'");
    let check = move || config_warnings(&config.unwrap(), &settings).0.concat();
    tokio::task::spawn_blocking(check).await.unwrap()
}

#[tokio::test]
async fn a_second_host_triggers_a_renewal_once_it_is_trusted() {
    let second = revoking().await;
    let mut fixture = listing(&["renewalInfo"], url(&second)).await;
    fixture.attempt().await;
    let due = fixture.client.until_due(&fixture.site, &mut fixture.schedule).await.unwrap();
    assert!(due > DAY * 50, "{due:?}");
    let warning = check(&fixture).await;
    assert!(warning.contains("information is unavailable: 127.0.0.1 can't be"), "{warning}");
    assert_eq!(second.requests(), 0);

    trust(&fixture.authority, &second);
    assert_eq!(check(&fixture).await, "");
    let mut fixture = fixture.restarted().await.with_request_timeout(TEST_TIMEOUT);
    let revoked = fixture.certificate();
    let lines = fixture.attempt().await;
    assert_ne!(fixture.certificate(), revoked, "{lines:#?}");
    assert_eq!(fixture.authority.request_count("POST /order"), 2);
}

#[tokio::test]
async fn a_second_host_that_keeps_failing_causes_a_finding() {
    for (status, is_failure) in [(302, true), (403, true), (503, true), (404, false), (200, false)]
    {
        let second = match status {
            200 => revoking().await,
            _ => MockCa::start(move |_| CaResponse::new(status, "")).await,
        };
        let mut fixture = listing(&["renewalInfo"], url(&second)).await;
        trust(&fixture.authority, &second);
        fixture.attempt().await;
        let client = &fixture.client;
        let poll = async || {
            client.until_due(&fixture.site, &mut Schedule::new()).await;
            client.metrics.findings(1)
        };
        assert!(poll().await.is_empty(), "a short outage is reported: {status}");

        let directory = client.settings.directory.to_string();
        for (days, failure) in [(3, None), (2, Some("down")), (1, Some("down"))] {
            let time = SystemTime::now() - DAY * days;
            client.metrics.record_ari(&directory, failure.map(str::to_owned), time);
        }
        let findings = poll().await;
        assert_eq!(findings.len(), usize::from(is_failure), "{status}");
        assert!(findings.iter().all(|it| it.cause.contains(&format!("status {status}"))));
    }
}

#[tokio::test]
async fn a_second_host_gets_no_signed_request() {
    for keys in [&["renewalInfo", "newAccount"], &["renewalInfo", "newOrder"]] {
        let second = revoking().await;
        let mut fixture = listing(keys, url(&second)).await;
        trust(&fixture.authority, &second);
        fixture.assert_fails("it is not at the host and port of acme.directory").await;
        assert_eq!((second.requests(), second.request_count("POST /renewalInfo")), (1, 0));
    }
}

#[tokio::test]
async fn a_second_host_without_tls_is_reported_and_blocks_no_order() {
    let second = revoking().await;
    let mut fixture = listing(&["renewalInfo"], url(&second).replace("https", "http")).await;
    assert!(check(&fixture).await.ends_with("renewalInfo is not an https:// URL"));
    fixture.attempt().await;
    assert_ne!(fixture.certificate(), fixture.before);
}

#[tokio::test]
async fn a_second_host_that_timed_out_is_not_awaited_for_each_site() {
    let first = revoking().await;
    let second = MockCa::start(|request| match &*request.path {
        "/renewalInfo/1" => CaResponse::content(Content::Never),
        _ => CaResponse::new(404, ""),
    })
    .await;
    trust(&first, &second);
    let mut https = first.https();
    for (site, limit) in [(1, Duration::from_millis(50)), (2, TEST_TIMEOUT)] {
        https.request_timeout = limit;
        let url = format!("{}/{site}", url(&second)).parse().unwrap();
        assert!(matches!(
            https.get_renewal_info(&url).await,
            Err(AcmeError::RequestTimeout { .. })
        ));
    }
    assert!(https.request(http::Method::GET, &first.directory(), None).await.is_ok());
}
