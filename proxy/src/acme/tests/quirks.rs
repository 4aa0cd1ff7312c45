//! Quirks of real CAs, which differ in how they interpret RFC 8555.

use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use rcgen::{DnType, KeyPair};
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::task::JoinSet;

use super::fixture::{Fixture, on_path, patched};
use super::mock_ca::{CaRequest, CaResponse, GoodCa};
use crate::acme::directory::Directory;
use crate::acme::error::AcmeError;
use crate::acme::site::AcmeClient;
use crate::certs::chain::{Chain, parse};

fn obtained_certificate(lines: &[String]) -> bool {
    lines.iter().any(|line| line.contains("obtained a new certificate"))
}

#[tokio::test]
async fn invalid_order_is_replaced_whatever_its_error() {
    for error in ["serverInternal", "rateLimited"] {
        // The first order fails when its certificate is to be issued.
        let fail_order = move |good_ca: &GoodCa, request: &CaRequest| {
            let first =
                request.path == "/order/1" && good_ca.orders() == 1 && good_ca.is_finalized();
            first.then(|| {
                // An order that has failed may have no other fields.
                let kind = format!("urn:ietf:params:acme:error:{error}");
                let error = json!({ "type": kind, "detail": "oh" });
                CaResponse::json(&json!({ "status": "invalid", "error": error }))
            })
        };
        let mut fixture = Fixture::new(fail_order).await;
        fixture.assert_fails("the CA marked the order as invalid: oh").await;
        assert_eq!(fixture.progress.order, None, "an invalid order is not resumed");
        assert!(obtained_certificate(&fixture.attempt().await));
        assert_eq!(fixture.authority.request_count("POST /order"), 2);
    }
}

/// Responds to the next request for `path` with a bare 503 each time `armed` is set.
fn busy(
    path: &'static str,
    armed: &Arc<AtomicBool>,
) -> impl Fn(&GoodCa, &CaRequest) -> Option<CaResponse> + use<> {
    let armed = Arc::clone(armed);
    move |_, request| match &*request.path {
        requested if requested == path && armed.swap(false, Ordering::Relaxed) => {
            Some(CaResponse::new(503, "<html>busy</html>").with("retry-after", "7200"))
        }
        // This ends the first attempt with a pending order.
        "/order/1" if request.count == 1 => Some(CaResponse::new(500, "")),
        _ => None,
    }
}

#[tokio::test]
async fn busy_ca_keeps_the_order_and_retry_after_is_respected() {
    for path in ["/directory", "/nonce", "/account", "/order/1"] {
        let armed = Arc::new(AtomicBool::new(false));
        let mut fixture = Fixture::new(busy(path, &armed)).await;
        fixture.assert_fails("status 500").await;
        let order = fixture.progress.order.clone();
        assert!(order.is_some());
        // After a restart, the proxy knows only what is in the state directory.
        let mut fixture = fixture.restarted().await;
        armed.store(true, Ordering::Relaxed);
        let before = SystemTime::now();
        fixture.assert_fails("status 503 Service Unavailable").await;
        assert_eq!(fixture.progress.order, order, "{path}");
        let [most, least] =
            [before, SystemTime::now()].map(|it| fixture.progress.pause(it).as_secs());
        assert!(most >= 7199 && least <= 7200, "{path}: {least} to {most}");
        assert_eq!(fixture.authority.request_count("POST /order"), 1, "{path}");
    }
}

#[tokio::test]
async fn external_binding_is_needed_only_for_registration() {
    let registrations = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&registrations);
    // Google's CA behaves like this: a binding is valid for one account, and an account needs a
    // contact.
    let respond = on_path("/account", move |_, request| {
        let account_response =
            || CaResponse::new(200, "{}").with("location", format!("{}/account/1", request.base));
        let is_bound = counter.load(Ordering::Relaxed) > 0;
        match &request.payload {
            payload if payload["onlyReturnExisting"] == true && is_bound => account_response(),
            payload if payload["onlyReturnExisting"] == true => CaResponse::problem(
                400,
                "accountDoesNotExist",
                "no account exists with the provided key",
            ),
            payload if payload["externalAccountBinding"]["payload"].is_null() => {
                CaResponse::problem(400, "externalAccountRequired", "no binding")
            }
            payload if payload["contact"][0] != "mailto:ops@a.example" => {
                CaResponse::problem(400, "malformed", "Accounts must have at least one contact.")
            }
            _ if counter.fetch_add(1, Ordering::Relaxed) == 0 => account_response(),
            _ => CaResponse::problem(
                403,
                "unauthorized",
                "Unknown external account binding (EAB) key.",
            ),
        }
    });
    let mut fixture = Fixture::new(respond).await;
    let file = fixture.files.path().join("eab-key");
    std::fs::write(&file, "c2VjcmV0LXNlY3JldA==\r\n").unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    let settings = &mut fixture.client.settings;
    settings.eab_kid = Some("kid".to_owned());
    settings.eab_key_file = Some(file.clone());
    settings.contact = serde_json::from_str(r#"["mailto:ops@a.example"]"#).unwrap();
    assert!(obtained_certificate(&fixture.attempt().await));
    std::fs::remove_file(file).unwrap();
    fixture.make_due();
    assert!(obtained_certificate(&fixture.attempt().await));
    assert_eq!(registrations.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn slow_clock_does_not_cause_a_second_order() {
    let clock_ok = Arc::new(AtomicBool::new(false));
    let is_clock_ok = Arc::clone(&clock_ok);
    let mut fixture = Fixture::new(on_path("/certificate", move |good_ca, _| {
        let key = good_ca.csr().public_key;
        let chain = good_ca.chain(&key, |certificate| {
            if !is_clock_ok.load(Ordering::Relaxed) {
                certificate.not_before += time::Duration::days(2);
            }
        });
        CaResponse::new(200, chain)
    }))
    .await;
    fixture.assert_fails_twice("is not valid now").await;
    clock_ok.store(true, Ordering::Relaxed);
    assert!(obtained_certificate(&fixture.attempt().await));
    assert_eq!(fixture.authority.request_count("POST /order"), 1);
}

/// Suggests immediate renewal for each of the first `orders` certificates.
fn urges_renewal(orders: usize) -> impl Fn(&GoodCa, &CaRequest) -> Option<CaResponse> {
    move |good_ca, request| match &*request.path {
        "/directory" => {
            let mut directory = GoodCa::directory(&request.base);
            directory["renewalInfo"] = format!("{}/renewal", request.base).into();
            Some(CaResponse::json(&directory))
        }
        path if path.starts_with("/renewal/") => {
            let days = if good_ca.orders() <= orders { -2 } else { 60 };
            let timestamp = |days| {
                (OffsetDateTime::now_utc() + time::Duration::days(days)).format(&Rfc3339).unwrap()
            };
            Some(CaResponse::json(&json!({
                "suggestedWindow": { "start": timestamp(days), "end": timestamp(days + 1) },
                "explanationURL": "https://ca.example/incident",
            })))
        }
        _ => None,
    }
}

#[tokio::test]
async fn certificate_revoked_right_after_issuance_is_renewed_immediately() {
    let mut fixture = Fixture::new(urges_renewal(1)).await;
    let lines = fixture.attempt().await;
    assert!(obtained_certificate(&lines));
    let explained =
        |lines: &[String]| lines.iter().any(|line| line.contains("https://ca.example/incident"));
    assert!(explained(&lines), "{lines:#?}");
    assert!(fixture.progress.pause(SystemTime::now()) <= Duration::from_secs(60));
    let due = fixture.client.until_due(&fixture.site, &mut fixture.schedule).await.unwrap();
    assert_eq!(due, Duration::ZERO);
    let lines = fixture.attempt().await;
    assert!(
        obtained_certificate(&lines) && !explained(&lines),
        "the URL is logged once: {lines:#?}"
    );
    let due = fixture.client.until_due(&fixture.site, &mut fixture.schedule).await.unwrap();
    assert!(due > Duration::from_secs(59 * 24 * 3600), "{due:?}");
}

#[tokio::test]
async fn chains_are_sorted() {
    type Layout = fn(&str, &str, &str) -> String;
    let orders: [Layout; 5] = [
        |site, intermediate, root| format!("{site}{root}{intermediate}"),
        |site, intermediate, root| format!("{root}{intermediate}{site}"),
        |site, intermediate, root| format!("{site}{site}{intermediate}{root}{intermediate}"),
        |site, intermediate, root| {
            format!("\u{feff}{site}{intermediate}{root}").replace('\n', "\r\n")
        },
        // One certificate in the file belongs to another CA.
        |site, intermediate, root| {
            format!(
                "{site}{}{intermediate}{root}",
                GoodCa::new()
                    .chain(
                        &KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
                        |params| {
                            params.distinguished_name.push(DnType::CommonName, "else");
                        }
                    )
                    .split_inclusive("-----END CERTIFICATE-----\n")
                    .next()
                    .unwrap()
            )
        },
    ];
    for layout in orders {
        let mut fixture = Fixture::new(on_path("/certificate", move |good_ca, _| {
            let [site, intermediate, root] = good_ca.long_chain(&good_ca.csr().public_key);
            CaResponse::new(200, layout(&site, &intermediate, &root))
        }))
        .await;
        let lines = fixture.attempt().await;
        assert!(obtained_certificate(&lines), "{lines:#?}");
        let chain = Chain::load(&fixture.files.path().join("a.example.pem")).unwrap();
        let parsed: Vec<_> = chain.certificates().iter().map(|der| parse(der).unwrap()).collect();
        assert_eq!(parsed.len(), 3);
        assert!(parsed.windows(2).all(|two| two[0].issuer().as_raw() == two[1].subject().as_raw()));
    }
}

#[tokio::test]
async fn first_host_is_the_common_name_unless_the_ca_rejects_it() {
    let common_name = |good_ca: &GoodCa| {
        let name = good_ca.csr().params.distinguished_name;
        name.get(&DnType::CommonName).map(|name| format!("{name:?}"))
    };
    for refuses in [false, true] {
        let seen = Arc::new(std::sync::Mutex::new(Vec::new()));
        let log = Arc::clone(&seen);
        let mut fixture = Fixture::new(on_path("/finalize", move |good_ca, request| {
            let answer = good_ca.answer(request);
            let name = common_name(good_ca);
            log.lock().unwrap().push(name.is_some());
            if refuses && name.is_some() {
                good_ca.forget_csr();
                return CaResponse::problem(400, "badCSR", "no common name, please");
            }
            assert!(name.is_none_or(|name| name.contains("a.example")));
            answer
        }))
        .await;
        assert!(obtained_certificate(&fixture.attempt().await));
        assert_eq!(*seen.lock().unwrap(), if refuses { vec![true, false] } else { vec![true] });
        assert_eq!(fixture.authority.request_count("POST /order"), 1);
    }
}

#[tokio::test]
async fn repeated_finalize_request_is_not_an_error() {
    // The response to the first request was lost.
    let respond = on_path("/finalize", |good_ca, request| {
        drop(good_ca.answer(request));
        CaResponse::problem(403, "orderNotReady", "the order is processing")
    });
    let mut fixture = Fixture::new(respond).await;
    assert!(obtained_certificate(&fixture.attempt().await));
}

#[tokio::test]
async fn error_suggests_an_offered_challenge_type() {
    let respond = on_path("/authorization/0", |_, request| {
        let authorization = GoodCa::authorization(request, GoodCa::NAMES[0], "pending");
        let two: Vec<Value> = authorization["challenges"].as_array().unwrap()[..2].to_vec();
        patched(authorization, "/challenges", two)
    });
    let reason = "no tls-alpn-01 challenge for a.example; it offers http-01: \
                  set acme.challenge = \"http-01\"";
    Fixture::new(respond).await.assert_fails_twice(reason).await;
}

/// Fetches the directory for twenty sites concurrently.
async fn directories(client: &Arc<AcmeClient>) -> Vec<Result<Arc<Directory>, AcmeError>> {
    let mut sites = JoinSet::new();
    for _ in 0..20 {
        let client = Arc::clone(client);
        sites.spawn(async move {
            client.directory.get(&client.https, &client.settings.directory).await
        });
    }
    sites.join_all().await
}

#[tokio::test]
async fn sites_share_one_directory_fetch_even_if_it_fails() {
    let Fixture { client, authority, .. } = Fixture::new(|_: &GoodCa, _: &CaRequest| None).await;
    assert!(directories(&Arc::new(client)).await.iter().all(Result::is_ok));
    assert_eq!(authority.request_count("GET /directory"), 1);

    for (retry_after, is_refetched) in [("3600", false), ("0", true)] {
        let respond = on_path("/directory", move |_, _| {
            CaResponse::new(503, "").with("retry-after", retry_after)
        });
        let Fixture { client, authority, .. } = Fixture::new(respond).await;
        let client = Arc::new(client);
        let failed = |one: &Result<_, AcmeError>| {
            one.as_ref().is_err_and(|failure| {
                let pause = failure.retry_after().unwrap().as_secs();
                pause <= 3600 && (is_refetched || pause > 3500)
            })
        };
        assert!(directories(&client).await.iter().all(failed));
        assert_eq!(authority.request_count("GET /directory"), 1);
        assert!(directories(&client).await.iter().all(failed));
        assert_eq!(authority.request_count("GET /directory"), 1 + usize::from(is_refetched));
    }
}

#[tokio::test]
async fn a_withheld_certificate_is_fetched_after_a_restart_but_not_awaited_permanently() {
    for (refusals, orders) in [(5, 1), (6, 2)] {
        let mut fixture = Fixture::new(move |_: &GoodCa, request: &CaRequest| {
            (request.path == "/certificate" && request.count <= refusals)
                .then(|| CaResponse::problem(403, "unauthorized", "not yours"))
        })
        .await;
        for _ in 0..refusals {
            fixture.assert_fails("not yours").await;
            fixture = fixture.restarted().await;
        }
        assert!(obtained_certificate(&fixture.attempt().await));
        assert_eq!(fixture.authority.request_count("POST /order"), orders);
    }
}

#[tokio::test]
async fn neither_a_refused_replaces_nor_a_lagging_replica_fails_an_attempt() {
    let ari = urges_renewal(0);
    let mut fixture =
        Fixture::new(move |good_ca: &GoodCa, request: &CaRequest| match &*request.path {
            "/order" if request.payload["replaces"].is_string() => {
                Some(CaResponse::problem(409, "conflict", "replaced"))
            }
            "/order/1" | "/certificate" if request.count == 1 => {
                Some(CaResponse::problem(404, "malformed", "not found"))
            }
            _ => ari(good_ca, request),
        })
        .await;
    assert!(obtained_certificate(&fixture.attempt().await));
    assert_eq!(fixture.authority.request_count("POST /order"), 2);
}

#[tokio::test]
async fn the_preferred_chain_is_chosen_if_it_is_offered() {
    for (root, length) in [("between", 1), ("unknown", 3)] {
        let mut fixture = Fixture::new(|good_ca: &GoodCa, request: &CaRequest| {
            let chain = || good_ca.long_chain(&good_ca.csr().public_key);
            let link =
                format!("<{0}/directory>;rel=index, <{0}/short>;rel=alternate", request.base);
            match &*request.path {
                "/certificate" => Some(CaResponse::new(200, chain().concat()).with("link", link)),
                "/short" => Some(CaResponse::new(200, chain()[0].clone())),
                _ => None,
            }
        })
        .await;
        fixture.client.settings.preferred_chain = Some(root.to_owned());
        assert!(obtained_certificate(&fixture.attempt().await));
        assert_eq!(fixture.certificate().matches("BEGIN").count(), length);
    }
}
