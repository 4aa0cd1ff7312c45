//! Commands on objects that share a label, and the audit records of objects.

use aws_lc_rs::digest::{SHA256, digest};
use hsm_e2e::{Installation, InstallationOptions, self_signed, tool};
use rustix::process::Signal;
use serde_json::json;

const LABEL: &str = "site:localhost";

/// A cluster whose user web has the site localhost. The file `object` holds the site's object.
fn cluster() -> Installation {
    let cluster = Installation::start(InstallationOptions::default());
    cluster.initialize();
    self_signed(&tool::require("openssl"), &cluster.path(""), "a");
    cluster.json("web", "key import --usage tls-server --label a --file a.key");
    cluster.json("web", "site add --cert a.pem");
    cluster.json("web", &format!("object show {LABEL} --out object"));
    cluster
}

#[test]
fn site_commands_apply_to_all_objects_with_the_label_or_refuse() {
    let cluster = cluster();
    let create = |file: &str| {
        cluster.json("web", &format!("object create --class data --label {LABEL} --file {file}"));
    };
    let count = || {
        let listed = cluster.json("web", "object list");
        let objects = listed["objects"].as_array().unwrap();
        objects.iter().filter(|object| object["given_label"] == LABEL).count()
    };
    let refused = |line: &str, reason: &str| {
        let output = cluster.as_user("web", line);
        assert!(
            output.code == Some(1) && output.stderr.contains(reason),
            "{line}: {}",
            output.stderr
        );
    };
    // A copy of the site, and an object that is not a valid site.
    let duplicate = || ["object", "a.pem"].into_iter().for_each(create);

    duplicate();
    refused("site show localhost", "several objects");
    refused("site renew localhost", "several objects");
    refused("site add --cert a.pem", "exists");
    assert_eq!(cluster.json("web", "site list")["duplicates"], json!(["localhost"]));
    cluster.json("web", "site add --cert a.pem --replace");
    assert_eq!(count(), 1);
    cluster.json("web", "site show localhost");

    duplicate();
    assert_eq!(
        cluster.as_user("web", "site remove localhost --yes").success(),
        "removed localhost\n"
    );
    assert_eq!(count(), 0);

    create("a.pem");
    refused("site add --cert a.pem", "exists");
    assert_eq!(count(), 1);
}

#[test]
fn audit_records_have_the_label_and_the_hash_of_an_object() {
    let mut cluster = cluster();
    cluster.json("web", "site add --cert a.pem --replace");
    cluster.json("web", "site remove localhost --yes");
    cluster.stop_engines(Signal::TERM);

    let hash = digest(&SHA256, &std::fs::read(cluster.path("object")).unwrap());
    let hash = hash.as_ref().iter().map(|byte| format!("{byte:02x}")).collect::<Vec<_>>().concat();
    for operation in ["CreateObject", "ReplaceObject", "DeleteObject"] {
        let export =
            format!("audit export --dir state/audit --format jsonl --operation {operation}");
        let records = cluster.hsm(&export).success();
        let is_complete = |record: &str| {
            record.contains(r#""outcome":"done""#)
                && record.contains(LABEL)
                && record.contains(&hash)
        };
        assert!(records.lines().any(is_complete), "{operation}: {records}");
    }
}
