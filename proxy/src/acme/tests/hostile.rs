//! What a hostile or broken authority can do during a whole attempt. The attempt fails, the last
//! good certificate stays, keys don't pile up, the next attempt waits longer, and the log gets one
//! line about it.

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

use super::fixture::{BOUND, DAY, Stage, at, changed};
use super::mock_ca::{Answer, Asked, Content, Honest};
use crate::acme::site::ATTEMPT_TIMEOUT;

#[tokio::test]
async fn an_honest_authority_brings_a_certificate_and_a_pause() {
    // The authority gives another account URL each time.
    let mut stage = Stage::new(at("/account", |_, asked| {
        let url = format!("{}/account/{}", asked.base, asked.times);
        Answer::new(200, "{}").with("location", url)
    }))
    .await;
    let lines = stage.attempt().await;
    assert!(lines.len() == 1 && lines[0].contains("obtained a new certificate"), "{lines:#?}");
    assert_ne!(stage.certificate(), stage.before);
    let pause = stage.progress.pause(SystemTime::now());
    assert!(
        pause > Duration::ZERO && pause <= Duration::from_secs(60),
        "advice is heeded soon: {pause:?}"
    );
    assert_eq!((stage.progress.failures, &stage.progress.order), (0, &None));
    stage.nothing_piles_up().await;
    // There is nothing to do now.
    let requests = stage.authority.requests();
    assert!(stage.attempt().await.is_empty());
    assert_eq!(stage.authority.times("POST /order"), 1);
    assert!(stage.authority.requests() <= requests + 1);
}

#[tokio::test]
async fn states_without_end_end_and_the_order_is_given_up() {
    let short = Duration::from_millis(1500);
    for status in ["pending", "ready", "processing"] {
        let twist = at("/order/1", move |honest, asked| Answer::json(&honest.order(asked, status)));
        let mut stage = Stage::new(twist).await.patience(short);
        stage.in_vain("the order did not complete within 1.5s").await;
        assert_eq!(stage.authority.times("POST /order"), 1, "the same order is followed");
        assert!(stage.authority.times("POST /order/1") <= 8, "there are pauses between looks");
        stage.fails("the order did not complete within").await;
        assert_eq!(stage.progress.order, None, "there is an end of it");
    }
    let twist = |honest: &Honest, asked: &Asked| match &*asked.path {
        "/order/1" => Some(Answer::json(&honest.order(asked, "pending"))),
        "/authorization/0" => {
            Some(Answer::json(&Honest::authorization(asked, Honest::NAMES[0], "pending")))
        }
        _ => None,
    };
    let mut stage = Stage::new(twist).await.patience(short);
    stage.in_vain("the order did not complete within").await;
}

#[tokio::test]
async fn an_order_that_vanishes_is_followed_by_another() {
    let gone = Arc::new(AtomicBool::new(false));
    let is_gone = Arc::clone(&gone);
    let twist = move |honest: &Honest, asked: &Asked| match &*asked.path {
        "/order" => {
            // The second order is good.
            is_gone.store(false, Ordering::Relaxed);
            None
        }
        "/order/1" if is_gone.load(Ordering::Relaxed) => {
            Some(Answer::problem(404, "malformed", "no such order"))
        }
        "/order/1" if asked.times <= 4 => Some(Answer::json(&honest.order(asked, "processing"))),
        _ => None,
    };
    // The fifth request for the order's state comes after three seconds or more.
    let mut stage = Stage::new(twist).await.patience(Duration::from_millis(1500));
    stage.fails("the order did not complete within").await;
    assert!(stage.progress.order.is_some());
    gone.store(true, Ordering::Relaxed);
    stage.shared.patience = ATTEMPT_TIMEOUT;
    let lines = stage.attempt().await;
    assert!(
        lines.iter().any(|line| line.contains("abandoning the order for a new one")),
        "{lines:#?}"
    );
    assert_ne!(stage.certificate(), stage.before);
    assert_eq!(stage.authority.times("POST /order"), 2);
    // All orders vanish.
    let twist = at("/order/1", |_, _| Answer::problem(404, "malformed", "no such order"));
    let mut stage = Stage::new(twist).await;
    stage.in_vain("the CA responded: no such order (malformed)").await;
    assert_eq!(stage.authority.times("POST /order"), 2, "one for each attempt");
}

#[tokio::test]
async fn a_valid_order_without_a_certificate_is_none() {
    let twist = at("/order/1", |honest, asked| {
        changed(honest.order(asked, "valid"), "/certificate", Value::Null)
    });
    Stage::new(twist).await.in_vain("the order is valid, and has no certificate").await;
}

#[tokio::test]
async fn certificates_that_are_not_what_was_ordered_are_not_installed() {
    type Made = fn(&Honest) -> Vec<u8>;
    let made: [(Made, &str); 9] = [
        (
            |honest| {
                let names = vec![rcgen::SanType::DnsName("victim.example".try_into().unwrap())];
                let key = honest.request().public_key;
                honest.chain(&key, |certificate| certificate.subject_alt_names = names).into()
            },
            "the issued certificate is not for a.example",
        ),
        (
            |honest| {
                let key = honest.request().public_key;
                honest.chain(&key, |certificate| drop(certificate.subject_alt_names.pop())).into()
            },
            "the issued certificate is not for b.example",
        ),
        (
            |honest| honest.chain(&KeyPair::generate().unwrap(), |_| {}).into(),
            "the CA issued a certificate for a different key",
        ),
        (
            |honest| honest.chain(&honest.request().public_key, |_| {}).repeat(600).into(),
            "chain of certificates is longer than 64 KiB",
        ),
        (
            |honest| {
                let chain = honest.chain(&honest.request().public_key, |_| {});
                // The roots all have the same name.
                let roots = (0..10).map(|_| Honest::new().root().to_owned());
                format!("{chain}{}", roots.collect::<String>()).into()
            },
            "its chain has more than ten certificates",
        ),
        (
            |honest| {
                let key = honest.request().public_key;
                let expired = OffsetDateTime::now_utc() - time::Duration::minutes(1);
                honest.chain(&key, |certificate| certificate.not_after = expired).into()
            },
            "the issued certificate is not valid now",
        ),
        (
            |honest| {
                let key = honest.request().public_key;
                honest
                    .chain(&key, |certificate| {
                        certificate.not_before += time::Duration::days(3650);
                        certificate.not_after += time::Duration::days(3650);
                    })
                    .into()
            },
            "the issued certificate is not valid now",
        ),
        (|_| KeyPair::generate().unwrap().serialize_pem().into(), "the issued certificate: "),
        (|_| vec![0xff; 1000], "the issued certificate: no valid PEM block"),
    ];
    for (made, because) in made {
        let twist = at("/certificate", move |honest, _| Answer::new(200, made(honest)));
        Stage::new(twist).await.in_vain(because).await;
    }
}

#[tokio::test]
async fn a_certificate_to_the_end_of_the_calendar_is_renewed() {
    for since in [datetime!(1970-01-01 0:00 UTC), OffsetDateTime::now_utc()] {
        let mut stage = Stage::new(at("/certificate", move |honest, _| {
            let key = honest.request().public_key;
            let chain = honest.chain(&key, |certificate| {
                certificate.not_before = since;
                certificate.not_after = datetime!(9999-12-31 23:59:59 UTC);
            });
            Answer::new(200, chain)
        }))
        .await;
        assert!(stage.attempt().await[0].contains("obtained a new certificate"));
        let due = stage.shared.until_due(&stage.site, &mut stage.schedule).await.unwrap();
        assert!(due < DAY * 400, "{due:?}");
        // A certificate that is due when it is issued is not renewed at once.
        assert!(!due.is_zero() || stage.progress.pause(SystemTime::now()) >= DAY * 6);
    }
}

#[tokio::test]
async fn answers_that_do_not_end_or_begin_are_cut_off() {
    for path in ["/directory", "/order/1", "/certificate"] {
        let twist = at(path, |_, _| Answer::content(Content::Endless));
        Stage::new(twist).await.in_vain("length limit").await;
        for content in [Content::slow, || Content::Never] {
            let twist = at(path, move |_, _| Answer::content(content()));
            let mut stage = Stage::new(twist).await.request_patience(Duration::from_millis(700));
            stage.in_vain("localhost did not answer within 700ms").await;
        }
    }
}

#[tokio::test]
async fn redirections_are_not_followed() {
    let door = Door::new();
    for path in ["/directory", "/nonce", "/account", "/order/1", "/certificate"] {
        for to in [door.url("https", "/elsewhere"), "/elsewhere".to_owned()] {
            let twist = at(path, move |_, _| Answer::new(302, "").with("location", to.clone()));
            let mut stage = Stage::new(twist).await;
            stage.in_vain("the CA responded: status 302").await;
            assert_eq!(
                stage.authority.times("POST /elsewhere") + stage.authority.times("GET /elsewhere"),
                0
            );
        }
    }
    door.nobody_knocked();
}

/// A port on this machine to which an authority must not make the proxy connect.
struct Door(TcpListener);

impl Door {
    fn new() -> Self {
        let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
        listener.set_nonblocking(true).unwrap();
        Self(listener)
    }

    fn url(&self, scheme: &str, path: &str) -> String {
        format!("{scheme}://localhost:{}{path}", self.0.local_addr().unwrap().port())
    }

    fn nobody_knocked(&self) {
        assert_eq!(self.0.accept().unwrap_err().kind(), io::ErrorKind::WouldBlock);
    }
}

#[tokio::test]
async fn addresses_that_point_elsewhere_are_not_asked() {
    let door = Door::new();
    let port = door.0.local_addr().unwrap().port();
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
    for (url, because) in &urls {
        let to = url.clone();
        let mut stage = Stage::new(at("/order/1", move |honest, asked| {
            changed(honest.order(asked, "valid"), "/certificate", to.clone())
        }))
        .await;
        stage.in_vain(because).await;
    }
    // Every place in the responses that has a URL.
    type Place = fn(&Honest, &Asked, &str) -> Option<Answer>;
    let places: [Place; 8] = [
        |_, asked, to| {
            (asked.path == "/directory")
                .then(|| changed(Honest::directory(&asked.base), "/newNonce", to))
        },
        |_, asked, to| {
            (asked.path == "/directory")
                .then(|| changed(Honest::directory(&asked.base), "/newAccount", to))
        },
        |_, asked, to| {
            (asked.path == "/directory")
                .then(|| changed(Honest::directory(&asked.base), "/newOrder", to))
        },
        |honest, asked, to| {
            (asked.path == "/order").then(|| honest.answer(asked).with("location", to))
        },
        |honest, asked, to| {
            (asked.path == "/order/1")
                .then(|| changed(honest.order(asked, "pending"), "/authorizations/1", to))
        },
        |honest, asked, to| {
            (asked.path == "/order/1")
                .then(|| changed(honest.order(asked, "ready"), "/finalize", to))
        },
        |_, asked, to| {
            let answer = || Honest::authorization(asked, Honest::NAMES[0], "pending");
            (asked.path == "/authorization/0").then(|| changed(answer(), "/challenges/2/url", to))
        },
        |honest, asked, to| {
            (asked.path == "/order/1")
                .then(|| changed(honest.order(asked, "valid"), "/certificate", to))
        },
    ];
    for place in places {
        for (to, because) in [&urls[0], &urls[4]] {
            let to = to.clone();
            Stage::new(move |honest, asked| place(honest, asked, &to)).await.in_vain(because).await;
        }
    }
    door.nobody_knocked();
}

#[tokio::test]
async fn nonces_that_are_never_good_end() {
    let twist = at("/account", |_, _| Answer::problem(400, "badNonce", "again"));
    let mut stage = Stage::new(twist).await;
    stage.in_vain("the CA responded: again (badNonce)").await;
    assert_eq!(stage.authority.times("POST /account"), 20, "ten for each attempt");
}

#[tokio::test]
async fn nonces_that_are_junk_are_not_signed() {
    for junk in ["", "a b", "a=", "\"", "../..", "é", &"x".repeat(10_000)] {
        let nonce = junk.to_owned();
        let twist = move |honest: &Honest, asked: &Asked| match &*asked.path {
            "/nonce" => None,
            _ => Some(honest.answer(asked).with("replay-nonce", nonce.clone())),
        };
        // The proxy can get a good nonce at `/nonce`.
        let mut stage = Stage::new(twist).await;
        assert!(stage.attempt().await[0].contains("obtained a new certificate"), "{junk}");
        let nonce = junk.to_owned();
        let twist =
            at("/nonce", move |_, _| Answer::new(200, "").with("replay-nonce", nonce.clone()));
        let mut stage = Stage::new(twist).await;
        stage.in_vain("newNonce has no nonce").await;
        assert_eq!(stage.keys.signatures(), 0);
    }
}

#[tokio::test]
async fn pauses_that_an_authority_asks_for_have_an_end() {
    for (text, longest) in [
        ("-1", 75),
        ("NaN", 75),
        ("1e9", 75),
        ("", 75),
        ("99999999999999999999999", 75),
        ("9999999999", 7 * 24 * 3600),
        ("Fri, 31 Dec 9999 23:59:59 GMT", 7 * 24 * 3600),
        ("Fri, 31 Dec 9999 23:59:59 -2359", 7 * 24 * 3600),
    ] {
        let mut stage = Stage::new(at("/order", move |_, _| {
            Answer::problem(429, "rateLimited", "too many").with("retry-after", text)
        }))
        .await;
        stage.fails("the CA responded: too many (rateLimited)").await;
        assert!(stage.progress.pause(SystemTime::now()) <= Duration::from_secs(longest), "{text}");
        stage.fails("rateLimited").await;
        stage.nothing_piles_up().await;
    }
}

#[tokio::test]
async fn problems_forge_no_lines_and_flood_no_log() {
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
        let mut stage = Stage::new(at(path, move |_, _| Answer::new(400, body.clone()))).await;
        stage.in_vain("the CA responded: it began well").await;
    }
    let twist = at("/authorization/0", move |_, asked| {
        let status = if asked.times % 2 == 1 { "pending" } else { "invalid" };
        let mut authorization = Honest::authorization(asked, Honest::NAMES[0], status);
        authorization["challenges"][2]["error"] = problem.clone();
        Answer::json(&authorization)
    });
    Stage::new(twist).await.in_vain("the CA could not validate a.example: it began well").await;
    let twist = at("/authorization/0", move |_, asked| {
        Answer::json(&Honest::authorization(asked, &long, "pending"))
    });
    Stage::new(twist).await.in_vain("an identifier that was not ordered: dns it began well").await;
}

#[tokio::test]
async fn only_what_was_ordered_is_proven() {
    let authorization = |change: fn(&mut Value)| {
        at("/authorization/0", move |_, asked| {
            let mut authorization = Honest::authorization(asked, Honest::NAMES[0], "pending");
            change(&mut authorization);
            Answer::json(&authorization)
        })
    };
    type Change = fn(&mut Value);
    let changes: [(Change, &str); 10] = [
        (
            |it| it["identifier"]["value"] = "victim.example".into(),
            "not ordered: dns victim.example",
        ),
        (|it| it["identifier"]["value"] = "*.a.example".into(), "not ordered: dns *.a.example"),
        (|it| it["wildcard"] = true.into(), "not ordered: dns *.a.example"),
        (|it| it["identifier"]["type"] = "ip".into(), "not ordered: ip a.example"),
        (
            |it| it["challenges"] = json!([{ "type": "x-01" }, {"type": ""}]),
            "no tls-alpn-01 challenge for a.example",
        ),
        (|it| it["challenges"] = json!([]), "no tls-alpn-01 challenge for a.example"),
        (
            |it| it["challenges"][2]["token"] = "../../../../etc/passwd".into(),
            "a challenge's token",
        ),
        (|it| it["challenges"][2]["token"] = "x".repeat(900_000).into(), "a challenge's token"),
        (|it| it["challenges"][2]["token"] = "short".into(), "a challenge's token"),
        (|it| it["challenges"][2]["token"] = Value::Null, "a challenge's token"),
    ];
    for (change, because) in changes {
        let mut stage = Stage::new(authorization(change)).await;
        stage.in_vain(because).await;
        assert_eq!(stage.authority.times("POST /challenge"), 0);
        assert_eq!(stage.keys.made(), 3, "no key was made for it");
    }
    let twist = at("/order/1", |honest, asked| {
        let one = format!("{}/authorization/0", asked.base);
        changed(honest.order(asked, "pending"), "/authorizations", vec![one; 5000])
    });
    let mut stage = Stage::new(twist).await;
    stage.in_vain("not ordered: 5000 authorizations").await;
    assert_eq!(stage.authority.times("POST /authorization/0"), 0);
}

#[tokio::test]
async fn challenges_of_types_that_nobody_knows_are_passed_over() {
    let twist = |honest: &Honest, asked: &Asked| {
        let answer = honest.answer(asked);
        let (true, Content::Whole(body)) =
            (asked.path.starts_with("/authorization/"), &answer.content)
        else {
            return Some(answer);
        };
        let mut authorization: Value = serde_json::from_slice(body).unwrap();
        authorization["challenges"][0] =
            json!({ "type": "new-99", "token": "../..", "url": "new:1", "x": [1] });
        authorization["challenges"][1] = json!({ "type": "newer-99" });
        Some(Answer::json(&authorization))
    };
    let mut stage = Stage::new(twist).await;
    let lines = stage.attempt().await;
    assert!(lines[0].contains("obtained a new certificate"), "{lines:#?}");
}

#[tokio::test]
async fn a_closed_account_is_an_error_with_a_pause() {
    for path in ["/account", "/order", "/order/1", "/finalize"] {
        let twist =
            at(path, |_, _| Answer::problem(403, "unauthorized", "the account is deactivated"));
        let mut stage = Stage::new(twist).await;
        stage.in_vain("the CA responded: the account is deactivated (unauthorized)").await;
    }
}

#[tokio::test]
async fn absurd_advice_neither_hurries_nor_holds_up_a_renewal() {
    for (start, end) in [
        ("0000-01-01T00:00:00Z", "0000-01-02T00:00:00Z"),
        ("9998-01-01T00:00:00Z", "9999-12-31T23:59:59Z"),
        ("9999-12-31T23:59:58-23:59", "9999-12-31T23:59:59-23:59"),
        ("2026-01-02T00:00:00Z", "2026-01-01T00:00:00Z"),
        ("soon", "\n"),
    ] {
        let twist = move |_: &Honest, asked: &Asked| match &*asked.path {
            "/directory" => {
                let mut directory = Honest::directory(&asked.base);
                directory["renewalInfo"] = format!("{}/renewal", asked.base).into();
                Some(Answer::json(&directory))
            }
            path if path.starts_with("/renewal/") => Some(
                Answer::json(&json!({
                    "suggestedWindow": { "start": start, "end": end },
                    "explanationURL": "javascript:alert(1)\r\n\u{2028}",
                }))
                .with("retry-after", "-1"),
            ),
            _ => None,
        };
        // The certificate is over nine tenths of its life, so it is renewed whatever is advised.
        let mut stage = Stage::new(twist).await;
        let key = stage
            .shared
            .keys
            .find(&stage.site.key_label(&stage.shared.settings).unwrap())
            .unwrap()
            .unwrap();
        let old = Honest::new().chain(
            &SubjectPublicKeyInfo::from_der(&key.spki).unwrap(),
            |certificate| {
                certificate.not_before -= time::Duration::days(88);
                certificate.not_after -= time::Duration::days(88);
            },
        );
        std::fs::write(stage.files.path().join("a.example.pem"), &old).unwrap();
        let lines = stage.attempt().await;
        // The log says once that the advice makes no sense.
        assert!(lines.len() <= 2 && !lines[0].contains("javascript"), "{start}: {lines:#?}");
        assert!(
            lines.last().unwrap().contains("obtained a new certificate"),
            "{start}: {lines:#?}"
        );
        let due = stage.shared.until_due(&stage.site, &mut stage.schedule).await.unwrap();
        assert!(due <= DAY * 81, "{due:?}");
        // If the authority always advises to renew at once, a few orders follow one another, and
        // then there is a pause.
        let mut orders = 1;
        while due.is_zero() && stage.progress.pause(SystemTime::now()) < DAY {
            stage.attempt().await;
            orders += 1;
            assert!(orders <= 4, "{start}");
        }
        assert!(!due.is_zero() || stage.progress.pause(SystemTime::now()) > DAY * 4, "{start}");
    }
}

#[tokio::test]
async fn attempts_become_rarer() {
    let (orders, mut ordered) = mpsc::unbounded_channel();
    let twist = at("/order", move |_, _| {
        orders.send(tokio::time::Instant::now()).unwrap();
        Answer::problem(500, "serverInternal", "again")
    });
    let Stage { mut shared, site, keys, files: _files, authority: _authority, .. } =
        Stage::new(twist).await;
    shared.settings.retry = Duration::from_secs(2);
    let task = tokio::spawn(Arc::new(shared).follow(site));
    let mut next = async || timeout(BOUND, ordered.recv()).await.unwrap().unwrap();
    let (first, second, third) = (next().await, next().await, next().await);
    task.abort();
    // 1.5 seconds, less the part of a second that the file doesn't keep; then twice that.
    assert!(second - first >= Duration::from_millis(500), "{:?}", second - first);
    assert!(third - second >= Duration::from_millis(2000), "{:?}", third - second);
    assert_eq!(keys.labels().len(), 3);
}
