//! The shapes of real CAs' documents, with our own names and texts, and odd optional fields.

use http::{HeaderMap, StatusCode};
use serde_json::{Value, json};

use super::fixture::{Fixture, on_path};
use super::mock_ca::{CaResponse, GoodCa};
use crate::acme::directory::Directory;
use crate::acme::error::AcmeError;
use crate::acme::https::Reply;
use crate::config::AcmeSettings;

const KIND: &str = "urn:ietf:params:acme:error:malformed";

fn odd_values() -> [Value; 6] {
    [Value::Null, json!(""), json!(7), json!([]), json!([null, 7]), json!({})]
}

fn merged(mut json: Value, more: &Value) -> Value {
    json.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
    json
}

fn directory(more: &Value) -> Directory {
    let url = "https://ca.example/a";
    let common = json!({
        "newNonce": url, "newAccount": url, "newOrder": url, "revokeCert": url, "keyChange": url,
    });
    serde_json::from_value(merged(common, more)).unwrap()
}

fn error(body: &Value) -> AcmeError {
    let body = body.to_string().into();
    Reply { status: StatusCode::BAD_REQUEST, headers: HeaderMap::new(), body }
        .success()
        .err()
        .unwrap()
}

#[test]
fn the_directory_shapes_of_real_cas_are_read() {
    let url = "https://ca.example/b";
    let lets_encrypt = json!({
        "x7-Qa_random": url,
        "renewalInfo": url,
        "meta": {
            "caaIdentities": ["ca.example"], "termsOfService": url, "website": url,
            "profiles": { "classic": url, "shortlived": format!("{url} (a remark)") },
        },
    });
    let settings = AcmeSettings { profile: Some("shortlived".to_owned()), ..Default::default() };
    directory(&lets_encrypt).check_profile(&settings).unwrap();
    let zerossl = json!({
        "renewalInfo": "https://ari.example/renewalInfo",
        "meta": {
            "caaIdentities": ["ca.example", "former-name.example"], "termsOfService": url,
            "website": url, "externalAccountRequired": true,
        },
    });
    let google = json!({
        "newAuthz": url,
        "renewalInfo": url,
        "meta": {
            "caaIdentities": ["ca.example"], "termsOfService": url, "website": url,
            "externalAccountRequired": true,
        },
    });
    let vault = json!({ "meta": { "externalAccountRequired": false } });
    let pebble = json!({
        "meta": { "externalAccountRequired": false, "termsOfService": "data:text/plain,terms" },
    });
    let step_ca = json!({});
    for (shape, renewal_host, identities, needs_binding) in [
        (lets_encrypt, Some("ca.example"), 1, false),
        (zerossl, Some("ari.example"), 2, true),
        (google, Some("ca.example"), 1, true),
        (vault, None, 0, false),
        (pebble, None, 0, false),
        (step_ca, None, 0, false),
    ] {
        let read = directory(&shape);
        let host = read.renewal_info().unwrap().map(|it| it.host().to_owned());
        assert_eq!(host.as_deref(), renewal_host, "{shape}");
        assert_eq!(read.caa_identities().len(), identities, "{shape}");
        assert_eq!(read.meta.external_account_required, needs_binding, "{shape}");
    }
    for odd in odd_values() {
        let read = directory(&json!({ "meta": odd, "renewalInfo": odd }));
        assert_eq!(read.renewal_info().is_ok(), odd.is_null());
        let meta = json!({ "externalAccountRequired": odd, "caaIdentities": ["ca.example"] });
        assert_eq!(directory(&json!({ "meta": meta })).caa_identities().len(), 1);
    }
}

#[test]
fn the_problem_shapes_of_real_cas_keep_their_reasons() {
    let identifier = json!({ "type": "dns", "value": "a.example" });
    let part = json!({ "type": KIND, "detail": "barred", "status": 400, "identifier": identifier });
    let bare = json!({ "type": "other", "detail": "", "subproblems": null });
    let mut shapes = vec![
        ("Let's Encrypt", json!({ "status": 400, "subproblems": [part] }), "no; a.example: barred"),
        ("ZeroSSL, Pebble", json!({ "status": 400 }), "no"),
        ("Google", json!({ "requestID": "a_b" }), "no"),
        ("step-ca", json!({ "identifier": identifier }), "no"),
        ("Vault", json!({ "subproblems": null }), "no"),
        ("Vault", json!({ "subproblems": [bare] }), "no; other"),
    ];
    for odd in odd_values() {
        shapes.push(("odd", json!({ "subproblems": odd, "instance": odd, "title": odd }), "no"));
        shapes.push(("odd", json!({ "subproblems": [odd, part] }), "no; a.example: barred"));
        shapes.push(("odd", json!({ "detail": odd, "title": "title" }), "title"));
        let untyped = error(&json!({ "type": odd, "detail": "no" }));
        assert_eq!(untyped.to_string(), "the CA responded: no");
    }
    for (ca, shape, reason) in shapes {
        let error = error(&merged(json!({ "type": KIND, "detail": "no" }), &shape));
        assert!(error.is("malformed"), "{ca}: {shape}");
        assert_eq!(error.to_string(), format!("the CA responded: {reason} (malformed)"), "{ca}");
    }
    // These say nothing about an order. The first is Vault's.
    for shape in [json!({ "errors": ["a\nb"] }), json!({ "title": "a b" }), json!("a b")] {
        let error = error(&shape);
        assert_eq!(error.to_string(), "the CA responded: status 400 Bad Request: a b");
        assert!(!error.is_fatal_for_order());
    }
}

#[tokio::test]
async fn odd_fields_hide_no_reason_of_an_order_or_a_challenge() {
    for odd in odd_values() {
        let problem = json!({ "type": KIND, "detail": "why", "subproblems": odd });
        let order = json!({
            "status": "invalid", "error": problem,
            "authorizations": odd, "finalize": odd, "certificate": odd,
        });
        let respond = on_path("/order/1", move |_, _| CaResponse::json(&order));
        Fixture::new(respond).await.assert_fails("as invalid: why (malformed)").await;
        let fields = json!({
            "wildcard": odd,
            "challenges": [
                { "type": "other-01", "url": odd, "token": odd, "error": odd },
                { "type": "tls-alpn-01", "error": problem },
            ],
        });
        let respond = on_path("/authorization/0", move |_, request| {
            let authorization = GoodCa::authorization(request, GoodCa::NAMES[0], "invalid");
            CaResponse::json(&merged(authorization, &fields))
        });
        Fixture::new(respond).await.assert_fails("validate a.example: why (malformed)").await;
    }
}
