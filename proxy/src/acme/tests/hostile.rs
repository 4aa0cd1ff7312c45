//! Complete attempts against a hostile or broken CA. The attempt must fail, keep the last good
//! certificate, leak no keys, back off, and log exactly one error.

use std::io;
use std::net::TcpListener;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use rcgen::{KeyPair, SubjectPublicKeyInfo};
use serde_json::{Value, json};
use time::OffsetDateTime;
use time::macros::datetime;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::fixture::{DAY, Fixture, TEST_TIMEOUT, on_path, patched};
use super::mock_ca::{CaRequest, CaResponse, Content, GoodCa};

#[tokio::test]
async fn successful_order_installs_a_certificate_and_sets_a_cooldown() {
    // The CA gives another account URL each time.
    let mut fixture = Fixture::new(on_path("/account", |_, request| {
        let url = format!("{}/account/{}", request.base, request.count);
        CaResponse::new(200, "{}").with("location", url)
    }))
    .await;
    let lines = fixture.attempt().await;
    assert!(lines.len() == 1 && lines[0].contains("obtained a new certificate"), "{lines:#?}");
    assert_ne!(fixture.certificate(), fixture.before);
    let pause = fixture.progress.pause(SystemTime::now());
    assert!(
        pause > Duration::ZERO && pause <= Duration::from_secs(60),
        "the cooldown is short: {pause:?}"
    );
    assert_eq!((fixture.progress.failures, &fixture.progress.order), (0, &None));
    fixture.assert_no_leaks().await;
    // There is nothing to do now.
    let requests = fixture.authority.requests();
    assert!(fixture.attempt().await.is_empty());
    assert_eq!(fixture.authority.request_count("POST /order"), 1);
    assert!(fixture.authority.requests() <= requests + 1);
}

#[tokio::test]
async fn stalled_order_times_out_and_is_abandoned() {
    let short = Duration::from_millis(1500);
    for status in ["pending", "ready", "processing"] {
        let respond = on_path("/order/1", move |good_ca, request| match request.count {
            1 => CaResponse::new(500, ""),
            _ => CaResponse::json(&good_ca.order(request, status)),
        });
        // The order is created without the short timeout, which a busy machine would exceed.
        let mut fixture = Fixture::new(respond).await;
        fixture.assert_fails("status 500").await;
        let mut fixture = fixture.with_attempt_timeout(short);
        let mut attempts = 0;
        while fixture.progress.order.is_some() {
            attempts += 1;
            // The count restarts once, in whichever attempt reaches the finalization.
            assert!(attempts <= 5, "the order is abandoned");
            fixture.assert_fails("the order did not complete within 1.5s").await;
        }
        assert!(attempts >= 3);
        assert_eq!(fixture.authority.request_count("POST /order"), 1, "the order is resumed");
        assert!(
            fixture.authority.request_count("POST /order/1") <= 5 * attempts,
            "there are pauses between polls"
        );
        fixture.assert_no_leaks().await;
    }
    let respond = |good_ca: &GoodCa, request: &CaRequest| match &*request.path {
        "/order/1" => Some(CaResponse::json(&good_ca.order(request, "pending"))),
        "/authorization/0" => {
            Some(CaResponse::json(&GoodCa::authorization(request, GoodCa::NAMES[0], "pending")))
        }
        _ => None,
    };
    let mut fixture = Fixture::new(respond).await.with_attempt_timeout(short);
    fixture.assert_fails_twice("the order did not complete within").await;
}

#[tokio::test]
async fn missing_order_is_replaced() {
    let gone = Arc::new(AtomicBool::new(false));
    let is_gone = Arc::clone(&gone);
    let respond = move |_: &GoodCa, request: &CaRequest| match &*request.path {
        "/order" => {
            // The second order is good.
            is_gone.store(false, Ordering::Relaxed);
            None
        }
        "/order/1" if is_gone.load(Ordering::Relaxed) => {
            Some(CaResponse::problem(404, "malformed", "no such order"))
        }
        "/order/1" if request.count == 1 => Some(CaResponse::new(500, "")),
        _ => None,
    };
    let mut fixture = Fixture::new(respond).await;
    fixture.assert_fails("status 500").await;
    assert!(fixture.progress.order.is_some());
    gone.store(true, Ordering::Relaxed);

    let lines = fixture.attempt().await;
    assert!(
        lines.iter().any(|line| line.contains("abandoning the order for a new one")),
        "{lines:#?}"
    );
    assert_ne!(fixture.certificate(), fixture.before);
    assert_eq!(fixture.authority.request_count("POST /order"), 2);
    // All orders vanish.
    let respond =
        on_path("/order/1", |_, _| CaResponse::problem(404, "malformed", "no such order"));
    let mut fixture = Fixture::new(respond).await;
    fixture.assert_fails_twice("the CA responded: no such order (malformed)").await;
    assert_eq!(fixture.authority.request_count("POST /order"), 2, "one for each attempt");
}

#[tokio::test]
async fn valid_order_without_a_certificate_is_an_error() {
    let respond = on_path("/order/1", |good_ca, request| {
        patched(good_ca.order(request, "valid"), "/certificate", Value::Null)
    });
    Fixture::new(respond)
        .await
        .assert_fails_twice("the order is valid but has no certificate")
        .await;
}

#[tokio::test]
async fn certificates_that_are_not_what_was_ordered_are_not_installed() {
    type Issue = fn(&GoodCa) -> Vec<u8>;
    let issue: [(Issue, &str); 9] = [
        (
            |good_ca| {
                let names = vec![rcgen::SanType::DnsName("victim.example".try_into().unwrap())];
                let key = good_ca.csr().public_key;
                good_ca.chain(&key, |certificate| certificate.subject_alt_names = names).into()
            },
            "the issued certificate is not for a.example",
        ),
        (
            |good_ca| {
                let key = good_ca.csr().public_key;
                good_ca.chain(&key, |certificate| drop(certificate.subject_alt_names.pop())).into()
            },
            "the issued certificate is not for b.example",
        ),
        (
            |good_ca| {
                good_ca
                    .chain(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(), |_| {})
                    .into()
            },
            "the CA issued a certificate for a different key",
        ),
        (
            |good_ca| good_ca.chain(&good_ca.csr().public_key, |_| {}).repeat(600).into(),
            "chain of certificates is longer than 64 KiB",
        ),
        (
            |good_ca| {
                let chain = good_ca.chain(&good_ca.csr().public_key, |_| {});
                // The roots all have the same name.
                let roots = (0..10).map(|_| GoodCa::new().root().to_owned());
                format!("{chain}{}", roots.collect::<String>()).into()
            },
            "its chain has more than ten certificates",
        ),
        (
            |good_ca| {
                let key = good_ca.csr().public_key;
                let expired = OffsetDateTime::now_utc() - time::Duration::minutes(1);
                good_ca.chain(&key, |certificate| certificate.not_after = expired).into()
            },
            "the issued certificate is not valid now",
        ),
        (
            |good_ca| {
                let key = good_ca.csr().public_key;
                good_ca
                    .chain(&key, |certificate| {
                        certificate.not_before += time::Duration::days(3650);
                        certificate.not_after += time::Duration::days(3650);
                    })
                    .into()
            },
            "the issued certificate is not valid now",
        ),
        (
            |_| {
                KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
                    .unwrap()
                    .serialize_pem()
                    .into()
            },
            "the issued certificate: ",
        ),
        (|_| vec![0xff; 1000], "the issued certificate: no valid PEM block"),
    ];
    for (issue, reason) in issue {
        let respond =
            on_path("/certificate", move |good_ca, _| CaResponse::new(200, issue(good_ca)));
        Fixture::new(respond).await.assert_fails_twice(reason).await;
    }
}

#[tokio::test]
async fn certificate_valid_until_9999_is_renewed() {
    for since in [datetime!(1970-01-01 0:00 UTC), OffsetDateTime::now_utc()] {
        let mut fixture = Fixture::new(on_path("/certificate", move |good_ca, _| {
            let key = good_ca.csr().public_key;
            let chain = good_ca.chain(&key, |certificate| {
                certificate.not_before = since;
                certificate.not_after = datetime!(9999-12-31 23:59:59 UTC);
            });
            CaResponse::new(200, chain)
        }))
        .await;
        assert!(fixture.attempt().await[0].contains("obtained a new certificate"));
        let due = fixture.client.until_due(&fixture.site, &mut fixture.schedule).await.unwrap();
        assert!(due < DAY * 400, "{due:?}");
        // A certificate that is due when it is issued is not renewed at once.
        assert!(!due.is_zero() || fixture.progress.pause(SystemTime::now()) >= DAY * 6);
    }
}

#[tokio::test]
async fn endless_and_stalled_responses_are_aborted() {
    for path in ["/directory", "/order/1", "/certificate"] {
        let respond = on_path(path, |_, _| CaResponse::content(Content::Endless));
        Fixture::new(respond).await.assert_fails_twice("length limit").await;
        for content in [Content::slow, || Content::Never] {
            let respond = on_path(path, move |_, _| CaResponse::content(content()));
            let mut fixture =
                Fixture::new(respond).await.with_request_timeout(Duration::from_millis(700));
            fixture.assert_fails_twice("localhost did not answer within 700ms").await;
        }
    }
}

#[tokio::test]
async fn redirections_are_not_followed() {
    let canary = Canary::new();
    for path in ["/directory", "/nonce", "/account", "/order/1", "/certificate"] {
        for to in [canary.url("https", "/elsewhere"), "/elsewhere".to_owned()] {
            let respond =
                on_path(path, move |_, _| CaResponse::new(302, "").with("location", to.clone()));
            let mut fixture = Fixture::new(respond).await;
            fixture.assert_fails_twice("the CA responded: status 302").await;
            assert_eq!(
                fixture.authority.request_count("POST /elsewhere")
                    + fixture.authority.request_count("GET /elsewhere"),
                0
            );
        }
    }
    canary.assert_no_connection();
}

/// A local listener to which the CA must not be able to make the proxy connect.
struct Canary(TcpListener);

impl Canary {
    fn new() -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        listener.set_nonblocking(true).unwrap();
        Self(listener)
    }

    fn url(&self, scheme: &str, path: &str) -> String {
        format!("{scheme}://localhost:{}{path}", self.0.local_addr().unwrap().port())
    }

    fn assert_no_connection(&self) {
        assert_eq!(self.0.accept().unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }
}

#[tokio::test]
async fn urls_of_other_origins_are_not_requested() {
    let canary = Canary::new();
    let port = canary.0.local_addr().unwrap().port();
    let elsewhere = ": it is not at the host and port of acme.directory";
    let malformed = "invalid response from the CA";
    let urls = [
        (format!("https://localhost:{port}/x"), elsewhere),
        (format!("https://127.0.0.1:{port}/x"), elsewhere),
        (format!("https://[::1]:{port}/x"), elsewhere),
        (format!("https://localhost.:{port}/x"), elsewhere),
        (format!("http://localhost:{port}/x"), malformed),
        ("file:///etc/passwd".to_owned(), malformed),
        (format!("https://user@localhost:{port}/x"), malformed),
        (format!("https://localhost:{port}/x\nERROR forged"), malformed),
        (format!("https://localhost:{port}/{}", "x".repeat(5000)), malformed),
        (String::new(), malformed),
    ];
    for (url, reason) in &urls {
        let to = url.clone();
        let mut fixture = Fixture::new(on_path("/order/1", move |good_ca, request| {
            patched(good_ca.order(request, "valid"), "/certificate", to.clone())
        }))
        .await;
        fixture.assert_fails_twice(reason).await;
    }
    // Every place in the responses that has a URL.
    type Inject = fn(&GoodCa, &CaRequest, &str) -> Option<CaResponse>;
    let injections: [Inject; 8] = [
        |_, request, to| {
            (request.path == "/directory")
                .then(|| patched(GoodCa::directory(&request.base), "/newNonce", to))
        },
        |_, request, to| {
            (request.path == "/directory")
                .then(|| patched(GoodCa::directory(&request.base), "/newAccount", to))
        },
        |_, request, to| {
            (request.path == "/directory")
                .then(|| patched(GoodCa::directory(&request.base), "/newOrder", to))
        },
        |good_ca, request, to| {
            (request.path == "/order").then(|| good_ca.answer(request).with("location", to))
        },
        |good_ca, request, to| {
            (request.path == "/order/1")
                .then(|| patched(good_ca.order(request, "pending"), "/authorizations/1", to))
        },
        |good_ca, request, to| {
            (request.path == "/order/1")
                .then(|| patched(good_ca.order(request, "ready"), "/finalize", to))
        },
        |_, request, to| {
            let answer = || GoodCa::authorization(request, GoodCa::NAMES[0], "pending");
            (request.path == "/authorization/0").then(|| patched(answer(), "/challenges/2/url", to))
        },
        |good_ca, request, to| {
            (request.path == "/order/1")
                .then(|| patched(good_ca.order(request, "valid"), "/certificate", to))
        },
    ];
    for inject in injections {
        for (to, reason) in [&urls[0], &urls[4]] {
            let to = to.clone();
            Fixture::new(move |good_ca, request| inject(good_ca, request, &to))
                .await
                .assert_fails_twice(reason)
                .await;
        }
    }
    canary.assert_no_connection();
}

#[tokio::test]
async fn bad_nonce_retries_are_limited() {
    let respond = on_path("/account", |_, _| CaResponse::problem(400, "badNonce", "again"));
    let mut fixture = Fixture::new(respond).await;
    fixture.assert_fails_twice("the CA responded: again (badNonce)").await;
    assert_eq!(fixture.authority.request_count("POST /account"), 20, "ten for each attempt");
}

#[tokio::test]
async fn invalid_nonces_are_not_signed() {
    for junk in ["", "a b", "a=", "\"", "../..", "é", &"x".repeat(10_000)] {
        let nonce = junk.to_owned();
        let respond = move |good_ca: &GoodCa, request: &CaRequest| match &*request.path {
            "/nonce" => None,
            _ => Some(good_ca.answer(request).with("replay-nonce", nonce.clone())),
        };
        // The proxy can get a good nonce at `/nonce`.
        let mut fixture = Fixture::new(respond).await;
        assert!(fixture.attempt().await[0].contains("obtained a new certificate"), "{junk}");
        let nonce = junk.to_owned();
        let respond = on_path("/nonce", move |_, _| {
            CaResponse::new(200, "").with("replay-nonce", nonce.clone())
        });
        let mut fixture = Fixture::new(respond).await;
        fixture.assert_fails_twice("newNonce has no nonce").await;
        assert_eq!(fixture.keys.signatures(), 0);
    }
}

#[tokio::test]
async fn retry_after_is_capped() {
    for (text, max_secs) in [
        ("-1", 75),
        ("NaN", 75),
        ("1e9", 75),
        ("", 75),
        ("99999999999999999999999", 75),
        ("9999999999", 7 * 24 * 3600),
        ("Fri, 31 Dec 9999 23:59:59 GMT", 7 * 24 * 3600),
        ("Fri, 31 Dec 9999 23:59:59 -2359", 7 * 24 * 3600),
    ] {
        let mut fixture = Fixture::new(on_path("/order", move |_, _| {
            CaResponse::problem(429, "rateLimited", "too many").with("retry-after", text)
        }))
        .await;
        fixture.assert_fails("the CA responded: too many (rateLimited)").await;
        assert!(
            fixture.progress.pause(SystemTime::now()) <= Duration::from_secs(max_secs),
            "{text}"
        );
        fixture.assert_fails("rateLimited").await;
        fixture.assert_no_leaks().await;
    }
}

#[tokio::test]
async fn problem_documents_cannot_forge_or_flood_log_lines() {
    let forged = "\r\n2026-01-01T00:00:00Z ERROR hsm_proxy: forged\u{2028}\u{202e}\u{1b}[31m\0";
    let long = format!("it began well{}", forged.repeat(4000));
    let problem = json!({
        "type": long,
        "detail": long,
        "subproblems": vec![json!({ "detail": forged }); 1000],
    });
    let body = problem.to_string();
    for path in ["/directory", "/account", "/order", "/finalize", "/certificate"] {
        let body = body.clone();
        let mut fixture =
            Fixture::new(on_path(path, move |_, _| CaResponse::new(400, body.clone()))).await;
        fixture.assert_fails_twice("the CA responded: it began well").await;
    }
    let respond = on_path("/authorization/0", move |_, request| {
        let status = if request.count % 2 == 1 { "pending" } else { "invalid" };
        let mut authorization = GoodCa::authorization(request, GoodCa::NAMES[0], status);
        authorization["challenges"][2]["error"] = problem.clone();
        CaResponse::json(&authorization)
    });
    Fixture::new(respond)
        .await
        .assert_fails_twice("the CA could not validate a.example: it began well")
        .await;
    let respond = on_path("/authorization/0", move |_, request| {
        CaResponse::json(&GoodCa::authorization(request, &long, "pending"))
    });
    Fixture::new(respond)
        .await
        .assert_fails_twice("an identifier that was not ordered: dns it began well")
        .await;
}

#[tokio::test]
async fn only_ordered_identifiers_are_validated() {
    let authorization = |change: fn(&mut Value)| {
        on_path("/authorization/0", move |_, request| {
            let mut authorization = GoodCa::authorization(request, GoodCa::NAMES[0], "pending");
            change(&mut authorization);
            CaResponse::json(&authorization)
        })
    };
    type Change = fn(&mut Value);
    let changes: [(Change, &str); 10] = [
        (
            |json| json["identifier"]["value"] = "victim.example".into(),
            "not ordered: dns victim.example",
        ),
        (|json| json["identifier"]["value"] = "*.a.example".into(), "not ordered: dns *.a.example"),
        (|json| json["wildcard"] = true.into(), "not ordered: dns *.a.example"),
        (|json| json["identifier"]["type"] = "ip".into(), "not ordered: ip a.example"),
        (
            |json| json["challenges"] = json!([{ "type": "x-01" }, {"type": ""}]),
            "no tls-alpn-01 challenge for a.example",
        ),
        (|json| json["challenges"] = json!([]), "no tls-alpn-01 challenge for a.example"),
        (
            |json| json["challenges"][2]["token"] = "../../../../etc/passwd".into(),
            "a challenge's token",
        ),
        (|json| json["challenges"][2]["token"] = "x".repeat(900_000).into(), "a challenge's token"),
        (|json| json["challenges"][2]["token"] = "short".into(), "a challenge's token"),
        (|json| json["challenges"][2]["token"] = Value::Null, "a challenge's token"),
    ];
    for (change, reason) in changes {
        let mut fixture = Fixture::new(authorization(change)).await;
        fixture.assert_fails_twice(reason).await;
        assert_eq!(fixture.authority.request_count("POST /challenge"), 0);
        assert_eq!(fixture.keys.generated(), 3, "no challenge key was generated");
    }
    let respond = on_path("/order/1", |good_ca, request| {
        let one = format!("{}/authorization/0", request.base);
        patched(good_ca.order(request, "pending"), "/authorizations", vec![one; 5000])
    });
    let mut fixture = Fixture::new(respond).await;
    fixture.assert_fails_twice("not ordered: 5000 authorizations").await;
    assert_eq!(fixture.authority.request_count("POST /authorization/0"), 0);
}

#[tokio::test]
async fn unknown_challenge_types_are_ignored() {
    let respond = |good_ca: &GoodCa, request: &CaRequest| {
        let answer = good_ca.answer(request);
        let (true, Content::Whole(body)) =
            (request.path.starts_with("/authorization/"), &answer.content)
        else {
            return Some(answer);
        };
        let mut authorization: Value = serde_json::from_slice(body).unwrap();
        authorization["challenges"][0] =
            json!({ "type": "new-99", "token": "../..", "url": "new:1", "x": [1] });
        authorization["challenges"][1] = json!({ "type": "newer-99" });
        Some(CaResponse::json(&authorization))
    };
    let mut fixture = Fixture::new(respond).await;
    let lines = fixture.attempt().await;
    assert!(lines[0].contains("obtained a new certificate"), "{lines:#?}");
}

#[tokio::test]
async fn deactivated_account_fails_with_backoff() {
    for path in ["/account", "/order", "/order/1", "/finalize"] {
        let respond = on_path(path, |_, _| {
            CaResponse::problem(403, "unauthorized", "the account is deactivated")
        });
        let mut fixture = Fixture::new(respond).await;
        fixture
            .assert_fails_twice("the CA responded: the account is deactivated (unauthorized)")
            .await;
    }
}

#[tokio::test]
async fn absurd_renewal_windows_neither_rush_nor_block_renewal() {
    for (start, end) in [
        ("0000-01-01T00:00:00Z", "0000-01-02T00:00:00Z"),
        ("9998-01-01T00:00:00Z", "9999-12-31T23:59:59Z"),
        ("9999-12-31T23:59:58-23:59", "9999-12-31T23:59:59-23:59"),
        ("2026-01-02T00:00:00Z", "2026-01-01T00:00:00Z"),
        ("soon", "\n"),
    ] {
        let respond = move |_: &GoodCa, request: &CaRequest| match &*request.path {
            "/directory" => {
                let mut directory = GoodCa::directory(&request.base);
                directory["renewalInfo"] = format!("{}/renewal", request.base).into();
                Some(CaResponse::json(&directory))
            }
            path if path.starts_with("/renewal/") => Some(
                CaResponse::json(&json!({
                    "suggestedWindow": { "start": start, "end": end },
                    "explanationURL": "javascript:alert(1)\r\n\u{2028}",
                }))
                .with("retry-after", "-1"),
            ),
            _ => None,
        };
        // The certificate is past nine tenths of its lifetime, so it is renewed regardless of the
        // window.
        let mut fixture = Fixture::new(respond).await;
        let key = fixture
            .client
            .keys
            .find(&fixture.site.key_label(&fixture.client.settings).unwrap())
            .unwrap()
            .unwrap();
        let old = GoodCa::new().chain(
            &SubjectPublicKeyInfo::from_der(&key.spki).unwrap(),
            |certificate| {
                certificate.not_before -= time::Duration::days(88);
                certificate.not_after -= time::Duration::days(88);
            },
        );
        std::fs::write(fixture.files.path().join("a.example.pem"), &old).unwrap();
        let lines = fixture.attempt().await;
        // An invalid window is logged only once.
        assert!(lines.len() <= 2 && !lines[0].contains("javascript"), "{start}: {lines:#?}");
        assert!(
            lines.last().unwrap().contains("obtained a new certificate"),
            "{start}: {lines:#?}"
        );
        let due = fixture.client.until_due(&fixture.site, &mut fixture.schedule).await.unwrap();
        assert!(due <= DAY * 81, "{due:?}");
        // If the CA always advises to renew at once, a few orders follow one another, and
        // then there is a pause.
        let mut orders = 1;
        while due.is_zero() && fixture.progress.pause(SystemTime::now()) < DAY {
            fixture.attempt().await;
            orders += 1;
            assert!(orders <= 4, "{start}");
        }
        assert!(!due.is_zero() || fixture.progress.pause(SystemTime::now()) > DAY * 4, "{start}");
    }
}

#[tokio::test]
async fn failed_attempts_back_off() {
    let (orders, mut ordered) = mpsc::unbounded_channel();
    let respond = on_path("/order", move |_, _| {
        orders.send(tokio::time::Instant::now()).unwrap();
        CaResponse::problem(500, "serverInternal", "again")
    });
    let Fixture { mut client, site, keys, files: _files, authority: _authority, .. } =
        Fixture::new(respond).await;
    client.settings.retry = Duration::from_secs(2);
    let task = tokio::spawn(Arc::new(client).renew_loop(site));
    let mut next = async || timeout(TEST_TIMEOUT, ordered.recv()).await.unwrap().unwrap();
    let first = next().await;
    let second = next().await;
    let third = next().await;
    task.abort();
    // The backoff is at least 1.5 s, then 3 s. Storing it in whole seconds loses up to 1 s.
    assert!(second - first >= Duration::from_millis(500), "{:?}", second - first);
    assert!(third - second >= Duration::from_millis(2000), "{:?}", third - second);
    assert_eq!(keys.labels().len(), 3);
}
