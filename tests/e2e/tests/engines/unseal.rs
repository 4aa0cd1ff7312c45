//! Unsealing by custodians, key rotation and changes of the unseal method, under signing load.

use std::fs;
use std::io::Write;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use hsm_e2e::{Installation, InstallationOptions, run, wait, write_private};
use keycore_client::Endpoint;
use keycore_client::blocking::Client;
use keycore_wire::{
    Attributes, ClusterInfo, GenerateKey, IdempotencyKey, KeyAlgorithm, KeyTemplate, Sign,
    SignatureScheme,
};
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(30);

/// The unseal secret of the tests without custodians.
const PASSPHRASE: &str = "correct horse battery staple\n";

fn start(unseal: Option<&str>) -> Installation {
    Installation::start(InstallationOptions { unseal, ..InstallationOptions::default() })
}

fn state(installation: &Installation, replica: u16) -> Option<String> {
    let output =
        run(&mut installation.hsm_at(&[replica], &["--output", "json", "cluster", "info"]));
    let output: Value = serde_json::from_str(&output.stdout).ok()?;
    output["data"]["engines"][0]["state"].as_str().map(str::to_owned)
}

fn await_state(installation: &Installation, replica: u16, expected: &str) {
    wait::until(&format!("replica {replica} is {expected}"), TIMEOUT, || {
        (state(installation, replica).as_deref() == Some(expected)).then_some(())
    });
}

/// Kills a replica and waits until its replacement is in the `expected` state.
fn kill(installation: &Installation, replica: u16, expected: &str) {
    installation.await_replacement(replica, installation.kill(replica));
    await_state(installation, replica, expected);
}

/// Returns each engine's unseal state.
fn unseal_states(installation: &Installation) -> Vec<Value> {
    let info = installation.hsm("--output json cluster info").json();
    let engines = info["data"]["engines"].as_array().unwrap();
    engines.iter().map(|engine| engine["unseal"].clone()).collect()
}

/// Stops the signing thread if the test fails.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

/// Signs with a new key until it is stopped.
fn sign_until(client: &mut Client, stop: &AtomicBool, signature_count: &AtomicU64) {
    let template = KeyTemplate::new("key".parse().unwrap(), Attributes::SIGN);
    let idempotency_key = IdempotencyKey([7; 16]);
    let key =
        client.call(&GenerateKey { idempotency_key, algorithm: KeyAlgorithm::Ed25519, template });
    let key = key.unwrap().id;
    while !stop.load(Ordering::SeqCst) {
        client.call(&Sign { key, scheme: SignatureScheme::Ed25519, message: b"message" }).unwrap();
        signature_count.fetch_add(1, Ordering::SeqCst);
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn custodians_unseal_each_replica_while_signing_continues() {
    let installation = start(None);
    let init = ["cluster", "init", "--custodians", "2/3", "--share-out", "share"];
    let stdout = run(&mut installation.hsm_at(&[0], &init)).success();
    assert!(
        stdout.contains("share-3.share") && !stdout.contains("hsm-unseal-share-1-"),
        "{stdout}"
    );
    installation.activate();
    await_state(&installation, 1, "sealed");

    // A typo or a wrong file is detected before the share is sent to an engine.
    let mut text = fs::read_to_string(installation.path("share-1.share")).unwrap();
    let last = text.trim_end().len() - 1;
    let other = if text.as_bytes()[last] == b'a' { "b" } else { "a" };
    text.replace_range(last..=last, other);
    write_private(&installation.path("typo"), &text);
    let refused =
        run(&mut installation.hsm_at(&[1], &["cluster", "unseal", "--share-file", "typo"]));
    assert_eq!(refused.code, Some(65), "{}", refused.stderr);
    assert!(refused.stderr.contains("typing error"), "{}", refused.stderr);

    // Submit one share from a file to both replicas, one of which is already unsealed, and then a
    // second share from standard input.
    let stdout = installation.hsm("cluster unseal --share-file share-1.share").success();
    assert!(
        stdout.contains("1 of 2 shares are in") && stdout.contains("was not sealed"),
        "{stdout}"
    );
    let info = installation.hsm("cluster info").success();
    assert!(info.contains("sealed") && info.contains("1 of 2 shares are in"), "{info}");
    let mut child = installation.hsm_at(&[1], &["cluster", "unseal", "--share-file", "-"]);
    let mut child = child.stdin(Stdio::piped()).stdout(Stdio::null()).spawn().unwrap();
    let share = fs::read(installation.path("share-3.share")).unwrap();
    child.stdin.take().unwrap().write_all(&share).unwrap();
    assert!(child.wait().unwrap().success());
    assert_eq!(state(&installation, 1).as_deref(), Some("active"));

    // Each replica in turn is killed, starts sealed, and is unsealed. No signature fails.
    let stop = AtomicBool::new(false);
    let signature_count = AtomicU64::new(0);
    let mut client = installation.client(&installation.endpoints());
    std::thread::scope(|scope| {
        let signing = scope.spawn(|| sign_until(&mut client, &stop, &signature_count));
        let _guard = StopOnDrop(&stop);
        for replica in [0, 1, 0] {
            let await_signatures = |what: &str| {
                let before = signature_count.load(Ordering::SeqCst);
                wait::until(what, TIMEOUT, || {
                    assert!(!signing.is_finished(), "a signature failed");
                    (signature_count.load(Ordering::SeqCst) > before + 100).then_some(())
                });
            };
            await_signatures("signatures before the kill");
            kill(&installation, replica, "sealed");
            await_signatures("signatures while a replica is sealed");
            for share in ["share-2.share", "share-3.share"] {
                let submit_share = ["cluster", "unseal", "--share-file", share];
                run(&mut installation.hsm_at(&[replica], &submit_share)).success();
            }
            await_state(&installation, replica, "active");
        }
        stop.store(true, Ordering::SeqCst);
        signing.join().unwrap();
    });
}

/// Two replicas sign while the cluster key is rotated. The one that reseals the records is killed
/// meanwhile.
#[test]
#[ignore = "slow"]
fn a_cluster_key_rotation_under_load_survives_kills() {
    const KEYS: u32 = 1500;
    let installation = start(Some(PASSPHRASE));
    installation.initialize();
    installation.generate_keys(KEYS);
    let stop = AtomicBool::new(false);
    let signature_count = AtomicU64::new(0);
    let mut client = installation.client(&installation.endpoints());
    std::thread::scope(|scope| {
        let signing = scope.spawn(|| sign_until(&mut client, &stop, &signature_count));
        let _guard = StopOnDrop(&stop);
        let assert_signing = || assert!(!signing.is_finished(), "a signature failed");
        wait::until("signatures", TIMEOUT, || {
            (signature_count.load(Ordering::SeqCst) > 100).then_some(())
        });
        installation.as_user("alice", "cluster rotate-key").success();
        // Poll over a connection, because the rotation is too short to observe with `hsm`.
        let mut observer =
            Client::connect(&[Endpoint::Unix(installation.socket(0))], TIMEOUT).unwrap();
        let progress = wait::until("the first records are resealed", TIMEOUT, || {
            let resealing = observer.call(&ClusterInfo).unwrap().unseal.unwrap().resealing;
            resealing.filter(|resealing| resealing.done > 0)
        });
        assert!(progress.done < progress.total, "{progress:?}");
        // Either replica may be resealing, so kill both in turn.
        for replica in [0, 1] {
            kill(&installation, replica, "active");
            assert_signing();
        }
        wait::until("the rotation is complete", 2 * TIMEOUT, || {
            assert_signing();
            let engines = unseal_states(&installation);
            let is_complete =
                |engine: &Value| engine["generation"] == 2 && engine["resealing"].is_null();
            (engines.len() == 2 && engines.iter().all(is_complete)).then_some(())
        });
        let after = signature_count.load(Ordering::SeqCst);
        wait::until("signatures after the rotation", TIMEOUT, || {
            (signature_count.load(Ordering::SeqCst) > after).then_some(())
        });
        stop.store(true, Ordering::SeqCst);
        signing.join().unwrap();
    });
    let logged = installation.hsm("audit tail --dir state/audit --count 100000").stdout;
    assert!(
        logged.contains("RotateClusterKey") && logged.contains("ClusterKeyRotated"),
        "the rotation is missing from the audit log"
    );

    // Change the unseal secret too. A restarted replica must accept the new one.
    write_private(&installation.path("new"), "another passphrase of some length\n");
    let change = ["cluster", "change-unseal", "--unseal", "passphrase", "--new-secret-file", "new"];
    // The change is refused for some seconds after a rotation.
    wait::until("the unseal method is changed", TIMEOUT, || {
        let changed = installation.as_user("alice", &change);
        assert!(
            changed.code == Some(0) || changed.stderr.contains("try again in half a minute"),
            "{}",
            changed.stderr
        );
        (changed.code == Some(0)).then_some(())
    });
    fs::remove_file(installation.path("unseal")).unwrap();
    fs::rename(installation.path("new"), installation.path("unseal")).unwrap();
    kill(&installation, 0, "active");
    assert_eq!(state(&installation, 1).as_deref(), Some("active"));
}

/// Shares can't be written to a pipe without a reader or to an existing file. If they were not
/// delivered, nothing is changed.
#[test]
#[ignore = "slow"]
fn the_old_unseal_method_stays_until_the_new_shares_are_saved() {
    let installation = start(Some(PASSPHRASE));
    installation.initialize();
    let alice = ["--user", "alice", "--password-file", "alice"];
    let change = [&alice[..], &["cluster", "change-unseal", "--custodians", "2/3"]].concat();
    let change_with_files = [&change[..], &["--share-out", "share"]].concat();

    // If a file can't be created, no request is sent to the engine, and files that were created are
    // removed.
    write_private(&installation.path("share-2.share"), "another's");
    let refused = installation.hsm(&change_with_files);
    assert_eq!(refused.code, Some(73), "{}", refused.stderr);
    assert!(!installation.path("share-1.share").exists());
    for share in [1, 3] {
        write_private(&installation.path(&format!("share-{share}.share")), "\n\n");
    }
    let refused = installation.hsm(&change_with_files);
    assert_eq!(refused.code, Some(65), "{}", refused.stderr);
    let method = || unseal_states(&installation)[0]["method"].clone();

    let mut hsm = installation.hsm_at(&[0], &change);
    let (reader, writer) = std::io::pipe().unwrap();
    drop(reader);
    let output = hsm.stdin(Stdio::null()).stdout(writer).stderr(Stdio::piped()).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(73), "{stderr}");
    assert!(stderr.contains("nothing was changed"), "{stderr}");
    assert_eq!(method(), "passphrase");

    // Simulate a crash of hsm between the two steps, followed by a crash of all engines.
    let printed = installation.hsm(&[&["--output", "json"], &change[..]].concat()).json();
    assert_eq!(printed["data"]["confirmed"], false);
    let shares = printed["data"]["shares"].as_array().unwrap();
    for (index, share) in shares.iter().enumerate() {
        let path = installation.path(&format!("share-{}.share", index + 1));
        let _ = fs::remove_file(&path);
        write_private(&path, &format!("{}\n", share.as_str().unwrap()));
    }
    for replica in [0, 1] {
        kill(&installation, replica, "active");
    }
    assert_eq!(method(), "passphrase");
    // The same command resumes the change, and is idempotent.
    for _ in 0..2 {
        installation.hsm(&change_with_files).success();
        assert_eq!(method(), "custodians");
    }
    let confirm =
        ["cluster", "change-unseal", "--confirm", "--share-file", "share-3.share", "--share-file"];
    installation.hsm(&[&alice[..], &confirm, &["share-1.share"]].concat()).success();
    let too_few = installation.hsm(&[&alice[..], &confirm, &["share-3.share"]].concat());
    assert_eq!(too_few.code, Some(1), "one share is too few: {}", too_few.stderr);

    // A restarted replica is sealed, and the new shares unseal it.
    kill(&installation, 1, "sealed");
    for share in [1, 2] {
        let file = format!("share-{share}.share");
        run(&mut installation.hsm_at(&[1], &["cluster", "unseal", "--share-file", &file]))
            .success();
    }
    await_state(&installation, 1, "active");

    // Change to other custodians, this time in one step.
    wait::until("the replicas have seen the previous change", TIMEOUT, || {
        let changed = installation.hsm(&[&change[..], &["--share-out", "others"]].concat());
        assert!(
            changed.code == Some(0) || changed.stderr.contains("try again in half a minute"),
            "{}",
            changed.stderr
        );
        (changed.code == Some(0)).then_some(())
    });
    for share in 1..=3 {
        let text = fs::read_to_string(installation.path(&format!("others-{share}.share"))).unwrap();
        assert!(text.starts_with("hsm-unseal-share-1-") && text.ends_with('\n'), "{text}");
    }
}

#[test]
fn a_passphrase_is_stretched_and_a_wrong_one_is_rejected() {
    let installation = start(Some(PASSPHRASE));
    let refused = installation.hsm("cluster init --unseal secret");
    assert_eq!(refused.code, Some(1), "{}", refused.stderr);
    installation.hsm("cluster init").success();
    assert_eq!(unseal_states(&installation)[0]["method"], "passphrase");
    installation.activate();
    kill(&installation, 0, "active");
}
