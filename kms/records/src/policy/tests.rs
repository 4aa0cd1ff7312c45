use serde_json::json;

use super::*;

const APP: &str = "arn:aws:iam::000000000000:user/app";

/// A statement that allows all to all, but for the changes.
fn statement(changes: &Value) -> Value {
    let mut statement =
        json!({ "Effect": "Allow", "Principal": "*", "Action": "kms:*", "Resource": "*" });
    let elements = statement.as_object_mut().unwrap();
    elements.extend(changes.as_object().unwrap().clone());
    elements.retain(|_, value| !value.is_null());
    statement
}

fn parse(changes: &[Value]) -> Result<Policy, MalformedPolicy> {
    json!({ "Statement": changes.iter().map(statement).collect::<Vec<_>>() }).to_string().parse()
}

fn decrypt_by_app(policy: &Policy, context: &[(&str, &str)]) -> Verdict {
    policy.decide(&Question {
        account: &Account::default(),
        principal: &"app".parse().unwrap(),
        action: Action::Decrypt,
        key: "arn:aws:kms:us-east-1:000000000000:key/1",
        context: &context.iter().copied().collect(),
    })
}

#[test]
fn a_statement_applies_by_principal_action_and_resource() {
    for (changes, verdict) in [
        (json!({ "Principal": { "AWS": APP } }), Verdict::Allowed),
        (json!({ "Principal": { "AWS": format!("{APP}2") } }), Verdict::NotAllowed),
        (json!({ "Principal": { "AWS": "000000000000" } }), Verdict::LeftToPrincipal),
        (json!({ "Principal": { "AWS": "000000000001" } }), Verdict::NotAllowed),
        (json!({ "Principal": { "Service": "logs.amazonaws.com" } }), Verdict::NotAllowed),
        (json!({ "Principal": { "AWS": "000000000000" }, "Effect": "Deny" }), Verdict::Denied),
        (json!({ "Action": ["kms:CreateGrant", "KMS:de*"] }), Verdict::Allowed),
        (json!({ "Action": "kms:Encrypt" }), Verdict::NotAllowed),
        (json!({ "Action": null, "NotAction": "kms:Encrypt" }), Verdict::Allowed),
        (json!({ "Action": null, "NotAction": "kms:Decrypt" }), Verdict::NotAllowed),
        (json!({ "Resource": "arn:aws:kms:*:key/2" }), Verdict::NotAllowed),
    ] {
        let policy = parse(core::slice::from_ref(&changes)).unwrap();
        assert_eq!(decrypt_by_app(&policy, &[]), verdict, "{changes}");
    }
    let both = parse(&[json!({ "Effect": "Deny" }), json!({})]).unwrap();
    assert_eq!(decrypt_by_app(&both, &[]), Verdict::Denied);
    let default = Policy::default_text(&Account::default()).parse().unwrap();
    assert_eq!(decrypt_by_app(&default, &[]), Verdict::LeftToPrincipal);
}

#[test]
fn conditions_hold_as_in_iam() {
    let contexts: [&[_]; 3] = [&[], &[("team", "red")], &[("Team", "blue"), ("x", "y")]];
    let (team, keys) = ("kms:EncryptionContext:team", "kms:EncryptionContextKeys");
    for (operator, key, value, expected) in [
        ("StringEquals", team, "red", [false, true, false]),
        ("StringEquals", team, "RED", [false, false, false]),
        ("StringEqualsIgnoreCase", team, "RED", [false, true, false]),
        ("StringEqualsIfExists", team, "red", [true, true, false]),
        ("StringNotEquals", team, "red", [true, false, true]),
        ("StringLike", team, "b*", [false, false, true]),
        ("Null", team, "true", [true, false, false]),
        ("Null", keys, "false", [false, true, true]),
        ("ForAllValues:StringEquals", keys, "team", [true, true, false]),
        ("ForAnyValue:StringEquals", keys, "x", [false, false, true]),
        ("ForAnyValue:StringNotEquals", keys, "team", [false, false, true]),
        ("ArnEquals", "aws:PrincipalArn", APP, [true; 3]),
        ("StringLike", "kms:ViaService", "*", [false; 3]),
    ] {
        let policy = parse(&[json!({ "Condition": { operator: { key: value } } })]).unwrap();
        let holds = contexts.map(|context| decrypt_by_app(&policy, context) == Verdict::Allowed);
        assert_eq!(holds, expected, "{operator} {key} {value}");
    }
}

#[test]
fn what_would_not_be_enforced_is_refused_by_name() {
    for (changes, named) in [
        (json!({ "NotPrincipal": "*" }), "NotPrincipal"),
        (json!({ "Principal": { "AWS": "arn:aws:iam::000000000000:role/r" } }), "role/r"),
        (json!({ "Action": "kms:Decrpyt" }), "did you mean kms:Decrypt?"),
        (json!({ "Action": "s3:GetObject" }), "s3:GetObject"),
        (json!({ "Resource": null }), "Resource is missing"),
        (json!({ "Resource": "alias/a" }), "alias/a"),
        (json!({ "Condition": { "StringEquals": { "aws:SourceIp": "::1" } } }), "aws:SourceIp"),
        (json!({ "Condition": { "DateLessThan": { "aws:username": "a" } } }), "DateLessThan"),
        (json!({ "Condition": { "StringLike": { "aws:username": "${x}" } } }), "variables"),
    ] {
        let error = parse(&[json!({}), changes]).unwrap_err().to_string();
        assert!(error.starts_with("statement 2: ") && error.contains(named), "{error}");
    }
    let twice = r#"{"Statement": [{"Condition": {"Null": {}, "Null": {}}}]}"#.parse::<Policy>();
    assert!(twice.unwrap_err().to_string().contains("\"Null\" is there twice"));
}
