//! Authorities as they really behave: each follows RFC 8555 in its own way, or nearly.

use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use rcgen::{DnType, KeyPair};
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::task::JoinSet;

use super::fixture::{Stage, at, changed};
use super::mock_ca::{Answer, Asked, Honest};
use crate::acme::directory::Directory;
use crate::acme::error::Failure;
use crate::acme::site::Shared;
use crate::certs::chain::{Chain, parse};

fn brought_a_certificate(lines: &[String]) -> bool {
    lines.iter().any(|line| line.contains("obtained a new certificate"))
}

#[tokio::test]
async fn an_order_that_died_is_begun_anew_whatever_it_died_of() {
    for error in ["serverInternal", "rateLimited"] {
        // The first order fails when its certificate is to be issued.
        let died = move |honest: &Honest, asked: &Asked| {
            let first = asked.path == "/order/1" && honest.orders() == 1 && honest.is_finalized();
            first.then(|| {
                // An order that has failed may have no other fields.
                let kind = format!("urn:ietf:params:acme:error:{error}");
                let error = json!({ "type": kind, "detail": "oh" });
                Answer::json(&json!({ "status": "invalid", "error": error }))
            })
        };
        let mut stage = Stage::new(died).await;
        stage.fails("the CA ended the order: oh").await;
        assert_eq!(stage.progress.order, None, "a final state is final");
        assert!(brought_a_certificate(&stage.attempt().await));
        assert_eq!(stage.authority.times("POST /order"), 2);
    }
}

/// Responds to one request for `path` with a status and nothing else, each time that `armed` is
/// set.
fn busy(
    path: &'static str,
    armed: &Arc<AtomicBool>,
) -> impl Fn(&Honest, &Asked) -> Option<Answer> + use<> {
    let armed = Arc::clone(armed);
    move |honest, asked| match &*asked.path {
        path_asked if path_asked == path && armed.swap(false, Ordering::Relaxed) => {
            Some(Answer::new(503, "<html>busy</html>").with("retry-after", "7200"))
        }
        // The order is done at the third request.
        "/order/1" if asked.times < 3 => Some(Answer::json(&honest.order(asked, "processing"))),
        _ => None,
    }
}

#[tokio::test]
async fn a_busy_authority_keeps_its_order_and_is_left_alone_for_as_long_as_it_asks() {
    for path in ["/directory", "/nonce", "/account", "/order/1"] {
        let armed = Arc::new(AtomicBool::new(false));
        let mut stage = Stage::new(busy(path, &armed)).await.patience(Duration::from_millis(300));
        stage.fails("the order did not complete within").await;
        let order = stage.progress.order.clone();
        assert!(order.is_some());
        // After a restart, the proxy knows only what is in the state directory.
        let mut stage = stage.restarted().await;
        armed.store(true, Ordering::Relaxed);
        stage.fails("status 503 Service Unavailable").await;
        assert_eq!(stage.progress.order, order, "{path}");
        let pause = stage.progress.pause(SystemTime::now());
        assert!((7190..=7200).contains(&pause.as_secs()), "{path}: {pause:?}");
        assert_eq!(stage.authority.times("POST /order"), 1, "{path}");
    }
}

#[tokio::test]
async fn a_binding_is_sent_once_and_its_file_is_not_needed_any_more() {
    let bound = Arc::new(AtomicUsize::new(0));
    let counts = Arc::clone(&bound);
    // Google's authority behaves like this: a binding is good for one account, and an account needs
    // a contact.
    let twist = at("/account", move |_, asked| {
        let found = || Answer::new(200, "{}").with("location", format!("{}/account/1", asked.base));
        let is_bound = counts.load(Ordering::Relaxed) > 0;
        match &asked.payload {
            payload if payload["onlyReturnExisting"] == true && is_bound => found(),
            payload if payload["onlyReturnExisting"] == true => Answer::problem(
                400,
                "accountDoesNotExist",
                "no account exists with the provided key",
            ),
            payload if payload["externalAccountBinding"]["payload"].is_null() => {
                Answer::problem(400, "externalAccountRequired", "no binding")
            }
            payload if payload["contact"][0] != "mailto:ops@a.example" => {
                Answer::problem(400, "malformed", "Accounts must have at least one contact.")
            }
            _ if counts.fetch_add(1, Ordering::Relaxed) == 0 => found(),
            _ => {
                Answer::problem(403, "unauthorized", "Unknown external account binding (EAB) key.")
            }
        }
    });
    let mut stage = Stage::new(twist).await;
    let file = stage.files.path().join("eab-key");
    std::fs::write(&file, "c2VjcmV0LXNlY3JldA==\r\n").unwrap();
    std::fs::set_permissions(&file, std::fs::Permissions::from_mode(0o600)).unwrap();
    let settings = &mut stage.shared.settings;
    settings.eab_kid = Some("kid".to_owned());
    settings.eab_key_file = Some(file.clone());
    settings.contact = serde_json::from_str(r#"["mailto:ops@a.example"]"#).unwrap();
    assert!(brought_a_certificate(&stage.attempt().await));
    std::fs::remove_file(file).unwrap();
    stage.renew();
    assert!(brought_a_certificate(&stage.attempt().await));
    assert_eq!(bound.load(Ordering::Relaxed), 1);
}

#[tokio::test]
async fn a_clock_that_is_late_orders_one_certificate() {
    let right = Arc::new(AtomicBool::new(false));
    let is_right = Arc::clone(&right);
    let mut stage = Stage::new(at("/certificate", move |honest, _| {
        let key = honest.request().public_key;
        let chain = honest.chain(&key, |certificate| {
            if !is_right.load(Ordering::Relaxed) {
                certificate.not_before += time::Duration::days(2);
            }
        });
        Answer::new(200, chain)
    }))
    .await;
    stage.in_vain("is not valid now").await;
    right.store(true, Ordering::Relaxed);
    assert!(brought_a_certificate(&stage.attempt().await));
    assert_eq!(stage.authority.times("POST /order"), 1);
}

/// Advises to renew each of the first `orders` certificates at once.
fn revokes(orders: usize) -> impl Fn(&Honest, &Asked) -> Option<Answer> {
    move |honest, asked| match &*asked.path {
        "/directory" => {
            let mut directory = Honest::directory(&asked.base);
            directory["renewalInfo"] = format!("{}/renewal", asked.base).into();
            Some(Answer::json(&directory))
        }
        path if path.starts_with("/renewal/") => {
            let days = if honest.orders() <= orders { -2 } else { 60 };
            let at = |days| {
                (OffsetDateTime::now_utc() + time::Duration::days(days)).format(&Rfc3339).unwrap()
            };
            Some(Answer::json(&json!({
                "suggestedWindow": { "start": at(days), "end": at(days + 1) },
                "explanationURL": "https://ca.example/incident",
            })))
        }
        _ => None,
    }
}

#[tokio::test]
async fn a_certificate_that_is_revoked_after_its_birth_is_renewed_at_once() {
    let mut stage = Stage::new(revokes(1)).await;
    let lines = stage.attempt().await;
    assert!(brought_a_certificate(&lines));
    let explained =
        |lines: &[String]| lines.iter().any(|line| line.contains("https://ca.example/incident"));
    assert!(explained(&lines), "{lines:#?}");
    assert!(stage.progress.pause(SystemTime::now()) <= Duration::from_secs(60));
    let due = stage.shared.until_due(&stage.site, &mut stage.schedule).await.unwrap();
    assert_eq!(due, Duration::ZERO);
    let lines = stage.attempt().await;
    assert!(
        brought_a_certificate(&lines) && !explained(&lines),
        "a page is shown once: {lines:#?}"
    );
    let due = stage.shared.until_due(&stage.site, &mut stage.schedule).await.unwrap();
    assert!(due > Duration::from_secs(59 * 24 * 3600), "{due:?}");
}

#[tokio::test]
async fn chains_are_sorted() {
    type Written = fn(&str, &str, &str) -> String;
    let orders: [Written; 5] = [
        |site, between, root| format!("{site}{root}{between}"),
        |site, between, root| format!("{root}{between}{site}"),
        |site, between, root| format!("{site}{site}{between}{root}{between}"),
        |site, between, root| format!("\u{feff}{site}{between}{root}").replace('\n', "\r\n"),
        // One certificate in the file belongs to another authority.
        |site, between, root| {
            format!(
                "{site}{}{between}{root}",
                Honest::new()
                    .chain(&KeyPair::generate().unwrap(), |it| {
                        it.distinguished_name.push(DnType::CommonName, "else");
                    })
                    .split_inclusive("-----END CERTIFICATE-----\n")
                    .next()
                    .unwrap()
            )
        },
    ];
    for written in orders {
        let mut stage = Stage::new(at("/certificate", move |honest, _| {
            let [site, between, root] = honest.long_chain(&honest.request().public_key);
            Answer::new(200, written(&site, &between, &root))
        }))
        .await;
        let lines = stage.attempt().await;
        assert!(brought_a_certificate(&lines), "{lines:#?}");
        let chain = Chain::load(&stage.files.path().join("a.example.pem")).unwrap();
        let parsed: Vec<_> = chain.certificates().iter().map(|der| parse(der).unwrap()).collect();
        assert_eq!(parsed.len(), 3);
        assert!(parsed.windows(2).all(|two| two[0].issuer().as_raw() == two[1].subject().as_raw()));
    }
}

#[tokio::test]
async fn the_first_host_is_the_common_name_unless_the_authority_wants_none() {
    let common_name = |honest: &Honest| {
        let name = honest.request().params.distinguished_name;
        name.get(&DnType::CommonName).map(|name| format!("{name:?}"))
    };
    for refuses in [false, true] {
        let seen = Arc::new(std::sync::Mutex::new(Vec::new()));
        let log = Arc::clone(&seen);
        let mut stage = Stage::new(at("/finalize", move |honest, asked| {
            let answer = honest.answer(asked);
            let name = common_name(honest);
            log.lock().unwrap().push(name.is_some());
            if refuses && name.is_some() {
                honest.forget_request();
                return Answer::problem(400, "badCSR", "no common name, please");
            }
            assert!(name.is_none_or(|name| name.contains("a.example")));
            answer
        }))
        .await;
        assert!(brought_a_certificate(&stage.attempt().await));
        assert_eq!(*seen.lock().unwrap(), if refuses { vec![true, false] } else { vec![true] });
        assert_eq!(stage.authority.times("POST /order"), 1);
    }
}

#[tokio::test]
async fn a_request_that_was_sent_already_is_no_failure() {
    // The response to the first request was lost.
    let twist = at("/finalize", |honest, asked| {
        drop(honest.answer(asked));
        Answer::problem(403, "orderNotReady", "the order is processing")
    });
    let mut stage = Stage::new(twist).await;
    assert!(brought_a_certificate(&stage.attempt().await));
}

#[tokio::test]
async fn another_challenge_that_would_do_is_named() {
    let twist = at("/authorization/0", |_, asked| {
        let authorization = Honest::authorization(asked, Honest::NAMES[0], "pending");
        let two: Vec<Value> = authorization["challenges"].as_array().unwrap()[..2].to_vec();
        changed(authorization, "/challenges", two)
    });
    let because =
        r#"no tls-alpn-01 challenge for a.example, but http-01: set acme.challenge = "http-01""#;
    Stage::new(twist).await.in_vain(because).await;
}

/// Returns what twenty sites get that ask for the directory at the same time.
async fn directories(shared: &Arc<Shared>) -> Vec<Result<Arc<Directory>, Failure>> {
    let mut sites = JoinSet::new();
    for _ in 0..20 {
        let shared = Arc::clone(shared);
        sites.spawn(async move {
            shared.directory.get(&shared.https, &shared.settings.directory).await
        });
    }
    sites.join_all().await
}

#[tokio::test]
async fn sites_share_one_directory_also_if_it_fails() {
    let Stage { shared, authority, .. } = Stage::new(|_: &Honest, _: &Asked| None).await;
    assert!(directories(&Arc::new(shared)).await.iter().all(Result::is_ok));
    assert_eq!(authority.times("GET /directory"), 1);

    for (retry_after, asked_again) in [("3600", false), ("0", true)] {
        let twist =
            at("/directory", move |_, _| Answer::new(503, "").with("retry-after", retry_after));
        let Stage { shared, authority, .. } = Stage::new(twist).await;
        let shared = Arc::new(shared);
        let failed = |one: &Result<_, Failure>| {
            one.as_ref().is_err_and(|failure| {
                let pause = failure.retry_after().unwrap().as_secs();
                pause <= 3600 && (asked_again || pause > 3500)
            })
        };
        assert!(directories(&shared).await.iter().all(failed));
        assert_eq!(authority.times("GET /directory"), 1);
        assert!(directories(&shared).await.iter().all(failed));
        assert_eq!(authority.times("GET /directory"), 1 + usize::from(asked_again));
    }
}
