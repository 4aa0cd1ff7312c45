//! The life of keys in a device: adoption, rotation, ACME, deletion, pruning and backups.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use hsm_e2e::{Authority, AuthorityOptions, AuthorityTools, address, binary, run, wait};
use hsm_hosts::device::TestDevice;

use crate::cluster::{DEVICE_SITE, DeviceCluster};

/// Returns the number of private keys in the token, according to `pkcs11-tool`.
pub(crate) fn private_keys(device: &TestDevice) -> usize {
    let listing = device.tool(&["--list-objects", "--type", "privkey"]).success();
    listing.matches("Private Key Object").count()
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn an_adopted_key_is_served_rotated_and_never_pruned() {
    let device = TestDevice::softhsm();
    let generate = ["--keypairgen", "--key-type", "rsa:2048", "--usage-sign", "--id", "01"];
    device.tool(&[&generate[..], &["--label", DEVICE_SITE]].concat()).success();
    let mut cluster = DeviceCluster::start(&device.settings(), "");
    let adopt = format!("device adopt main pkcs11:object={DEVICE_SITE} --owner web --usage");
    let adopted = cluster.engines.json("alice", &*format!("{adopt} tls-server"));
    cluster.certify(DEVICE_SITE);
    cluster.start_proxy(&cluster.proxy.site(DEVICE_SITE));
    cluster.connect(DEVICE_SITE).unwrap();
    let engines = &cluster.engines;
    let info = engines.json("web", &*format!("key info {DEVICE_SITE}"));
    assert_eq!((&info["origin"], &info["device"]["object_id"]), (&"device".into(), &"01".into()));

    let successor = engines.json("web", &*format!("key rotate {DEVICE_SITE}"));
    assert_eq!(successor["origin"], "device");
    cluster.connect(DEVICE_SITE).expect("the old key serves the old certificate");
    for key in [&adopted, &successor] {
        let id = key["id"].as_str().unwrap();
        let deleted = engines.as_user("web", &*format!("key delete id:{id} --yes --wait"));
        assert!(deleted.stderr.contains("Deleting destroys nothing in a device"), "{deleted:?}");
    }
    cluster.connect(DEVICE_SITE).unwrap_err();
    assert_eq!(private_keys(&device), 2);
    let again = engines.as_user("alice", &*format!("{adopt} sign"));
    assert!(again.stderr.contains("its usage is fixed"), "{again:?}");

    assert_eq!(engines.json("alice", "device prune main --yes")["destroyed"], 1);
    assert_eq!(private_keys(&device), 1);
    engines.as_user("alice", &*format!("{adopt} tls-server")).success();
    cluster.connect(DEVICE_SITE).unwrap();
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn a_key_without_a_public_object_is_adopted_only_with_its_own_certificate() {
    let device = TestDevice::softhsm();
    for line in [
        "ecparam -name prime256v1 -genkey -noout -out key.pem",
        "req -x509 -key key.pem -subj /CN=test -out old.pem",
    ] {
        run(Command::new("openssl").args(line.split(' ')).current_dir(device.path(""))).success();
    }
    let key = device.path("key.pem").display().to_string();
    let import = ["--write-object", &key, "--type", "privkey", "--usage-sign", "--id", "01"];
    device.tool(&[&import[..], &["--label", DEVICE_SITE]].concat()).success();
    let mut cluster = DeviceCluster::start(&device.settings(), "");
    let adopt = |options: &str| {
        let line = "device adopt main pkcs11:id=%01 --owner web --usage tls-server --label";
        cluster.engines.as_user("alice", &*format!("{line} {DEVICE_SITE}{options}"))
    };
    let without = adopt("");
    assert!(without.code != Some(0) && without.stderr.contains("certificate"), "{without:?}");
    let foreign = adopt(" --cert root.pem");
    assert!(foreign.code != Some(0) && cluster.device_keys().is_empty(), "{foreign:?}");

    adopt(&format!(" --cert {}", device.path("old.pem").display())).success();
    cluster.certify(DEVICE_SITE);
    cluster.start_proxy(&cluster.proxy.site(DEVICE_SITE));
    cluster.connect(DEVICE_SITE).unwrap();
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn after_unbinding_only_successors_are_generated_in_the_device() {
    let device = TestDevice::softhsm();
    let cluster = DeviceCluster::serving(&device, "");
    cluster.engines.as_user("alice", "device unbind --owner web").success();
    assert_eq!(cluster.engines.json("alice", "device list")["bindings"], serde_json::json!([]));
    cluster.add_site("new.example");
    assert_eq!(private_keys(&device), 1);
    cluster.connect(DEVICE_SITE).unwrap();

    let successor = cluster.engines.json("web", &*format!("key rotate {DEVICE_SITE}"));
    assert_eq!((&successor["origin"], private_keys(&device)), (&"device".into(), 2));
}

/// Returns a `[backup]` table, the file of its identity, and its directory.
fn backup_settings(safe: &Path) -> (String, PathBuf, PathBuf) {
    let [identity, backups] = ["identity", "backups"].map(|name| safe.join(name));
    let keygen = ["--output", "json", "backup", "keygen", "--out"];
    let keygen = run(Command::new(binary("hsm")).args(keygen).arg(&identity)).json();
    let recipient = &keygen["data"]["recipient"];
    let table =
        format!("[backup]\ndirectory = {backups:?}\nrecipients = [{recipient}]\nevery = 'never'");
    (table, identity, backups)
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn a_restored_copy_prunes_only_its_own_keys_unless_told_otherwise() {
    let device = TestDevice::softhsm();
    let safe = tempfile::tempdir().unwrap();
    let (table, identity, backups) = backup_settings(safe.path());
    let copy_of = |cluster: &DeviceCluster| {
        let created = cluster.engines.json("alice", "backup create");
        let file = backups.join(created["name"].as_str().unwrap());
        let mut copy = DeviceCluster::empty(&table);
        let line = format!("backup restore {} --identity {}", file.display(), identity.display());
        copy.engines.hsm(&*line).success();
        copy.start_link(&device.settings());
        copy
    };
    let generate = |cluster: &DeviceCluster, label: &str| {
        let line = "key generate-asymmetric-pair ec --curve p256 --usage tls-server --label";
        cluster.engines.json("web", &*format!("{line} {label}"));
    };
    let zeroize_and_prune = |cluster: &DeviceCluster, flag: &str| {
        cluster.engines.json("alice", "key zeroize --owner web --yes");
        let line = format!("--output json device prune main --yes{flag}");
        let output = cluster.engines.as_user("alice", &*line);
        let has_note = output.stderr.contains("--inherited");
        (output.json()["data"]["destroyed"].as_u64().unwrap(), has_note)
    };
    let original = DeviceCluster::start(&device.settings(), &table);
    original.bind();
    generate(&original, "shared");
    let copy = copy_of(&original);
    generate(&copy, "own");

    let second_copy = copy_of(&copy);
    assert_eq!(zeroize_and_prune(&second_copy, ""), (0, true));
    assert_eq!(zeroize_and_prune(&copy, ""), (1, true));
    let listed = original.engines.json("alice", "device list --check");
    assert_eq!((&listed["keys"][0]["state"], private_keys(&device)), (&"verified".into(), 1));
    assert_eq!(zeroize_and_prune(&copy, " --inherited"), (1, false));
    assert_eq!(private_keys(&device), 0);

    generate(&copy, "later");
    zeroize_and_prune(&original, " --forget-missing");
    assert_eq!(private_keys(&device), 1, "the original does not know the copy's key");
}

#[test]
#[ignore = "needs softhsm, opensc"]
fn a_backup_says_that_it_lacks_the_keys_and_a_restored_cluster_finds_them() {
    let device = TestDevice::softhsm();
    let safe = tempfile::tempdir().unwrap();
    let (table, identity, backups) = backup_settings(safe.path());
    let original = DeviceCluster::start(&device.settings(), &table);
    assert!(original.engines.json("alice", "backup create")["refers_to_devices"].is_null());
    original.bind();
    original.add_site(DEVICE_SITE);
    let created = original.engines.as_user("alice", "--output json backup create");
    assert!(created.stderr.contains("does NOT contain them"), "{created:?}");
    let created = created.json();
    assert_eq!(created["data"]["refers_to_devices"], true);
    let file = backups.join(created["data"]["name"].as_str().unwrap());

    let mut restored = DeviceCluster::empty("");
    for name in ["root.pem".to_owned(), format!("{DEVICE_SITE}.pem")] {
        fs::copy(original.engines.path(&name), restored.engines.path(&name)).unwrap();
    }
    drop(original);
    for command in ["verify", "restore"] {
        let line = format!("backup {command} {} --identity {}", file.display(), identity.display());
        let output = restored.engines.hsm(&*line);
        assert!(output.stderr.contains("does NOT contain them"), "{output:?}");
        output.success();
    }
    let without_device = restored.engines.as_user("alice", "device list --check");
    assert_eq!(without_device.code, Some(1), "{without_device:?}");

    restored.start_link(&device.settings());
    let listed = restored.engines.json("alice", "device list --check");
    assert_eq!(listed["keys"][0]["state"], "verified");
    assert_eq!(listed["bindings"][0]["user"], "web");
    restored.start_proxy(&restored.proxy.site(DEVICE_SITE));
    restored.connect(DEVICE_SITE).unwrap();

    let id = listed["keys"][0]["object_id"].as_str().unwrap();
    device.tool(&["--delete-object", "--type", "privkey", "--id", id]).success();
    restored.start_link(&device.settings());
    let lost = restored.engines.as_user("alice", "device list --check");
    assert!(lost.code == Some(1) && lost.stdout.contains("failed"), "{lost:?}");
}

const TIMEOUT: Duration = Duration::from_secs(120);

fn start_authority(cluster: &DeviceCluster) -> Authority {
    let [unused] = address::free();
    let options = AuthorityOptions {
        http_port: unused.port(),
        tls_port: cluster.proxy.tls.port(),
        lifetime: 60,
        bad_nonces: 0,
        max_validation_delay: 0,
    };
    let mut authority =
        Authority::prepare(AuthorityTools::find(), &cluster.engines.path(""), options);
    authority.start();
    authority
}

/// Returns the proxy's tables for [`DEVICE_SITE`], with further `lines` of `[acme]`.
fn acme_site(authority: &Authority, lines: &str) -> String {
    let site = format!("[[site]]\nhost = '{DEVICE_SITE}'\ncert = 'acme'\nto = 'respond:200'");
    format!("{}{lines}\n{site}", authority.settings())
}

#[test]
#[ignore = "needs softhsm, pebble"]
fn acme_issues_and_renews_certificates_with_keys_in_the_device() {
    let device = TestDevice::test_token();
    let mut cluster = DeviceCluster::start(&device.settings(), "");
    cluster.bind();
    let authority = start_authority(&cluster);
    cluster.start_proxy(&acme_site(&authority, ""));
    let root = authority.root();
    let is_served = || cluster.proxy.connect(DEVICE_SITE, &root).ok().map(drop);
    wait::until("the site is served", TIMEOUT, is_served);

    let path = cluster.engines.path(&format!("acme/{DEVICE_SITE}.pem"));
    let first = fs::read(&path).unwrap();
    wait::until("the certificate is renewed", TIMEOUT, || {
        fs::read(&path).ok().filter(|it| *it != first)
    });
    wait::until("the site is still served", TIMEOUT, is_served);
    let keys = cluster.engines.json("web", "key list");
    let origins = |usage: &str| -> Vec<_> {
        let keys = keys["keys"].as_array().unwrap().iter();
        let keys = keys.filter(|key| key["attributes"].as_array().unwrap().contains(&usage.into()));
        keys.map(|key| key["origin"].as_str().unwrap()).collect()
    };
    let site_keys = origins("tls-server");
    assert!(site_keys.len() >= 2 && site_keys.iter().all(|it| *it == "device"), "{keys}");
    assert!(origins("sign").iter().all(|it| *it == "engine"), "account and ticket keys: {keys}");
    assert!(keys.to_string().contains("hsm-proxy-acme-account-restricted"), "{keys}");
    assert!(cluster.device_keys().len() >= 2);

    // CKR_FUNCTION_FAILED
    device.faults("C_GenerateKeyPair fail 6");
    let log = cluster.engines.path("proxy.log");
    let before = wait::until("the rotation fails", TIMEOUT, || {
        let certificate = fs::read(&path).unwrap();
        let has_failed = fs::read_to_string(&log).unwrap().contains("renewing with the old key");
        has_failed.then_some(certificate)
    });
    wait::until("the old key gets a certificate", TIMEOUT, || {
        fs::read(&path).ok().filter(|it| *it != before)
    });
    wait::until("the site is still served", TIMEOUT, is_served);
}

#[test]
#[ignore = "variant of acme_issues_and_renews_certificates_with_keys; \
            needs softhsm, opensc, pebble"]
fn acme_moves_an_adopted_key_to_p384_only_within_the_device() {
    let device = TestDevice::softhsm();
    device.tool(&["--keypairgen", "--key-type", "EC:prime256v1", "--id", "01"]).success();
    let mut cluster = DeviceCluster::start(&device.settings(), "");
    let label = |curve| format!("hsm-proxy-acme-{DEVICE_SITE}-{curve}");
    let adopt = "device adopt main pkcs11:id=%01 --owner web --usage tls-server --label";
    cluster.engines.json("alice", &*format!("{adopt} {}", label("p256")));
    let authority = start_authority(&cluster);
    let root = authority.root();
    cluster.start_proxy(&acme_site(&authority, ""));
    wait::until("the site is served", TIMEOUT, || {
        cluster.proxy.connect(DEVICE_SITE, &root).ok().map(drop)
    });
    let origin = |curve| {
        let keys = cluster.engines.json("web", "key list");
        let key = keys["keys"].as_array().unwrap().iter().find(|it| it["label"] == label(curve));
        key.map(|key| key["origin"].as_str().unwrap().to_owned())
    };
    assert_eq!(origin("p384"), None);
    let log = fs::read_to_string(cluster.engines.path("proxy.log")).unwrap();
    assert!(log.contains("the user is not bound to it"), "{log}");

    cluster.bind();
    wait::until("a renewal generates a P-384 key in the device", TIMEOUT, || {
        origin("p384").filter(|origin| origin == "device")
    });
}

#[test]
#[ignore = "needs softhsm, opensc, pebble"]
fn acme_uses_an_adopted_key_with_its_label_and_recovers_from_its_loss() {
    let device = TestDevice::softhsm();
    device.tool(&["--keypairgen", "--key-type", "EC:prime256v1", "--id", "01"]).success();
    let mut cluster = DeviceCluster::start(&device.settings(), "");
    let label = format!("hsm-proxy-acme-{DEVICE_SITE}-p256");
    let adopt = "device adopt main pkcs11:id=%01 --owner web --usage tls-server --label";
    cluster.engines.json("alice", &*format!("{adopt} {label}"));
    let authority = start_authority(&cluster);
    let root = authority.root();
    let serve = |cluster: &mut DeviceCluster| {
        cluster.start_proxy(&acme_site(&authority, "renew-key = false"));
        let is_served = || cluster.proxy.connect(DEVICE_SITE, &root).ok().map(drop);
        wait::until("the site is served", TIMEOUT, is_served);
    };
    serve(&mut cluster);

    device.tool(&["--delete-object", "--type", "privkey", "--id", "01"]).success();
    cluster.start_link(&device.settings());
    cluster.proxy.connect(DEVICE_SITE, &root).map(drop).expect_err("the site has another key");
    wait::eventually("the error names the remedy", || {
        let lost = cluster.engines.as_user("alice", "device list --check");
        lost.stderr.contains("\"Lost keys\" in docs/devices.md")
    });
    cluster.bind();
    cluster.engines.json("web", &*format!("key delete {label} --yes --wait"));
    serve(&mut cluster);
    assert_ne!(private_keys(&device), 0);
}

#[test]
#[ignore = "needs softhsm, opensc, pebble"]
fn an_acme_account_key_never_leaves_its_device() {
    let device = TestDevice::softhsm();
    device.tool(&["--keypairgen", "--key-type", "EC:prime256v1", "--id", "01"]).success();
    let mut cluster = DeviceCluster::start(&device.settings(), "");
    let adopt = "device adopt main pkcs11:id=%01 --owner web --usage sign --label account";
    cluster.engines.json("alice", adopt);
    let authority = start_authority(&cluster);
    cluster.start_proxy(&acme_site(&authority, "account-key = 'account'"));
    let restrict = || {
        let config = cluster.engines.path("proxy.toml");
        run(Command::new(binary("hsm-proxy")).args(["acme", "restrict", "--config"]).arg(config))
    };
    let refused = restrict();
    assert!(refused.stderr.contains("its replacement would not be"), "{refused:?}");
    assert!(!cluster.engines.json("web", "key list").to_string().contains("account-restricted"));

    cluster.engines.json("alice", "device bind main --owner web --usage sign");
    restrict().success();
    let key = cluster.engines.json("web", "key info account-restricted");
    assert!(key["origin"] == "device" && key.to_string().contains("p384"), "{key}");
}
