//! The sources of credentials. One loopback server plays KMS, STS and the metadata services.

use std::fs;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};

use hsm_hosts::device::{DeviceLink, link_settings};
use hsm_hosts::wait::{self, DEFAULT_TIMEOUT};
use hsm_hosts::{binary, run};

use super::{Server, check_with};
use crate::fixture::connect;

const ROLE: &str = "arn:aws:iam::111122223333:role/link";

macro_rules! sts_response {
    ($action:literal, $key:literal, $year:literal) => {
        concat!(
            concat!("<", $action, "Response><", $action, "Result><Credentials>"),
            concat!("<AccessKeyId>", $key, "</AccessKeyId><SecretAccessKey>s</SecretAccessKey>"),
            concat!("<SessionToken>t</SessionToken><Expiration>", $year, "-01-01T00:00:00Z"),
            concat!("</Expiration></Credentials></", $action, "Result></", $action, "Response>"),
        )
    };
}

#[test]
fn a_web_identity_is_refreshed_and_never_replaced_by_the_role_of_the_instance() {
    let directory = tempfile::tempdir().unwrap();
    let exchanges = AtomicUsize::new(0);
    let server = Server::start(None, move |request| {
        if request.contains("TrentService") {
            (200, "{}")
        } else if !request.contains("WebIdentityToken=good") {
            (403, "<ErrorResponse><Error><Code>AccessDenied</Code></Error></ErrorResponse>")
        } else if exchanges.fetch_add(1, Ordering::Relaxed) == 0 {
            (200, sts_response!("AssumeRoleWithWebIdentity", "EXPIRING", "2001"))
        } else {
            (200, sts_response!("AssumeRoleWithWebIdentity", "RENEWED", "2999"))
        }
    });
    let token = directory.path().join("token");
    let settings = server.settings(&[
        ("AWS_WEB_IDENTITY_TOKEN_FILE", token.to_str().unwrap()),
        ("AWS_ROLE_ARN", ROLE),
    ]);
    fs::write(&token, "bad").unwrap();
    let error = check_with(directory.path(), &settings).stderr;
    assert!(error.contains("AWS_ROLE_ARN") && error.contains("AccessDenied"), "{error}");
    assert!(server.requests.try_iter().all(|request| request.contains("WebIdentityToken=bad")));

    fs::write(&token, "good").unwrap();
    let (link, _engine) =
        connect(directory.path(), &format!("probe-interval = '100ms'\n{settings}"));
    for key in ["Credential=EXPIRING/", "Credential=RENEWED/"] {
        let is_used = || server.requests.try_iter().find(|request| request.contains(key));
        wait::until(key, DEFAULT_TIMEOUT, is_used);
    }
    assert!(!link.log().contains("restarting"));
}

#[test]
fn a_profile_assumes_its_role() {
    let directory = tempfile::tempdir().unwrap();
    let server = Server::start(None, |request| {
        if request.contains("Action=AssumeRole&") && request.contains("Credential=FILEKEY/") {
            (200, sts_response!("AssumeRole", "ROLEKEY", "2999"))
        } else {
            (200, "{}")
        }
    });
    let config = directory.path().join("config");
    fs::write(&config, format!("[profile link]\nrole_arn = {ROLE}\nsource_profile = default\n"))
        .unwrap();
    let env = [("AWS_CONFIG_FILE", config.to_str().unwrap()), ("AWS_PROFILE", "link")];
    check_with(directory.path(), &server.settings_with_file(directory.path(), &env)).success();
    let request = server.requests.try_iter().last().unwrap();
    assert!(request.contains("Credential=ROLEKEY/"), "{request}");
}

#[test]
fn the_role_of_the_container_provides_credentials() {
    let directory = tempfile::tempdir().unwrap();
    let server = Server::start(None, |request| {
        if request.starts_with("GET /task ") && request.contains("authorization: pod\r\n") {
            let credentials = r#"{"AccessKeyId":"TASKKEY","SecretAccessKey":"s","Token":"t",
                                  "Expiration":"2999-01-01T00:00:00Z"}"#;
            return (200, credentials);
        }
        (200, "{}")
    });
    let env = [("AWS_ENDPOINT_URL", &*server.url), ("AWS_EC2_METADATA_DISABLED", "true")];
    let env = env.map(|(name, value)| (name.to_owned(), value.to_owned()));
    let settings = link_settings("aws-kms:eu-west-1", "", &env);
    let config = DeviceLink::configure(directory.path(), "main", directory.path(), &settings);
    let mut check = DeviceLink::command("check", &config);
    check.env_clear().env("AWS_CONTAINER_CREDENTIALS_FULL_URI", format!("{}/task", server.url));
    run(check.env("AWS_CONTAINER_AUTHORIZATION_TOKEN", "pod")).success();
    let request = server.requests.try_iter().last().unwrap();
    assert!(request.contains("Credential=TASKKEY/"), "{request}");
}

/// The link runs in a network namespace without interfaces, and reports where it would connect.
#[test]
#[ignore = "needs user-namespaces"]
fn fips_selects_the_endpoints_of_kms_and_sts() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("credentials");
    hsm_hosts::write_private(&file, super::CREDENTIALS);
    let file = file.to_str().unwrap();
    for (env, host) in [
        (&[("AWS_SHARED_CREDENTIALS_FILE", file)][..], "kms-fips.us-east-1.amazonaws.com"),
        (
            &[("AWS_WEB_IDENTITY_TOKEN_FILE", file), ("AWS_ROLE_ARN", ROLE)],
            "sts-fips.us-east-1.amazonaws.com",
        ),
    ] {
        let fips = [("AWS_USE_FIPS_ENDPOINT", "true"), ("AWS_EC2_METADATA_DISABLED", "true")];
        let env = env.iter().copied().chain(fips);
        let env: Vec<_> = env.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
        let settings = link_settings("aws-kms:us-east-1", "", &env);
        let config = DeviceLink::configure(directory.path(), "main", directory.path(), &settings);
        let mut check = Command::new("unshare");
        check.args(["--map-root-user", "--net"]).arg(binary("hsm-device-link"));
        let error = run(check.args(["check", "--config"]).arg(config)).stderr;
        assert!(error.contains(&format!("can't reach {host}")), "{error}");
    }
}
