//! Each command that uses a key as a CA's guards it, or says that it can't.

use hsm_e2e::Installation;

use super::lists::{ISSUE, assert_refused, forget_ca, hsm, shell, with_root};

const WARNING: &str = "against rotation and deletion";

#[track_caller]
fn assert_guarded(cluster: &Installation, key: &str) {
    assert_refused(cluster, &format!("key rotate {key}"), "--abandon-certificates");
}

#[test]
fn a_new_ca_is_guarded_before_it_has_issued_anything() {
    let cluster = &with_root("");
    shell(
        cluster,
        "for key in local requested server; do
           hsm key generate-asymmetric-pair ed25519 --label $key
         done
         hsm cert trust-anchor --cn Anchor
         hsm cert ca-init --key local --cn Local $CA
         hsm cert csr --key requested --cn Requested --out requested.csr
         hsm cert ca-init --csr requested.csr --as-requested $CA
         hsm cert issue --key server --dns a.example $CA",
    );
    for key in ["ca", "trust-anchor", "local", "requested"] {
        assert_guarded(cluster, key);
    }
    hsm(cluster, "key rotate server");
}

#[test]
fn an_earlier_ca_is_guarded_from_its_next_use() {
    let cluster = &with_root("");
    for line in [
        "cert crl $CA --out ca.crl",
        "cert import-crl $CA --file ca.crl",
        "cert revoke $CA --serial 01 --unknown",
        "cert ca-init --key ca --renew ca.pem",
        ISSUE,
    ] {
        forget_ca(cluster);
        hsm(cluster, line);
        // The guard must not depend on the records of certificates.
        for object in hsm(cluster, "object list")["objects"].as_array().unwrap() {
            let delete = format!("object delete {} --yes", object["id"].as_str().unwrap());
            if object["given_label"].as_str().unwrap().contains(":state:") {
                assert_refused(cluster, &delete, "guards a CA's key");
            } else {
                hsm(cluster, &format!("{delete} --forget-revocations"));
            }
        }
        assert_guarded(cluster, "ca");
    }
}

#[test]
fn a_command_that_cannot_guard_the_key_says_so() {
    let cluster = &with_root("max-objects = 2\n");
    let key = hsm(cluster, "key share ca --with web");
    let shared = format!("--issuer ca.pem --issuer-key id:{}", key["id"].as_str().unwrap());
    let line = format!("cert ca-init --key id:{} --cn Shared", key["id"].as_str().unwrap());
    let created = cluster.as_user("web", &line);
    assert!(created.code == Some(0) && created.stderr.contains(WARNING), "{created:?}");
    // The owner has guarded this CA.
    let issued = cluster.as_user("web", &ISSUE.replace("$CA", &shared));
    assert!(issued.code == Some(0) && !issued.stderr.contains(WARNING), "{issued:?}");
    assert!(!shell(cluster, &format!("hsm {ISSUE} 2>&1")).contains(WARNING));

    shell(cluster, "for n in 1 2 3; do hsm object create --label crl:$n --file ca.pem; done");
    let output = shell(cluster, "hsm cert trust-anchor --cn Anchor 2>&1");
    assert!(output.contains(WARNING) && output.contains("BEGIN CERTIFICATE"), "{output}");
}
