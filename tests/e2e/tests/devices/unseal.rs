//! The link unseals engines. Unsealing after `hsm setup` is tested with the deployments.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use data_encoding::HEXLOWER;
use hsm_e2e::needle::encodings;
use hsm_e2e::{Installation, InstallationOptions, KmsMock, files, run, tool, wait, write_private};
use hsm_hosts::device::{DeviceLink, PIN, TOKEN, TestDevice, link_settings};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::secrets::in_memory;

const SECRET: &str = "5f0c1e7a9b3d48c2a6e4f8091b7d3c5e2a4f6b8d0c1e3a5f7b9d2c4e6a8f0b1d";

/// Starts engines with the device `main` and an unseal secret, but no cluster.
fn engines() -> Installation {
    let configuration = "[[device]]\nname = 'main'\n";
    Installation::start(InstallationOptions {
        unseal: Some(SECRET),
        configuration,
        ..Default::default()
    })
}

/// Stops the engines, and removes their secret.
fn stop_and_remove_secret(engines: &mut Installation) {
    engines.stop_engines(Signal::TERM);
    fs::remove_file(engines.path("unseal")).unwrap();
    let text = fs::read_to_string(engines.path("engine.toml")).unwrap();
    let lines = text.lines().filter(|line| !line.starts_with("unseal-file"));
    let text = format!("unseal = 'device'\n{}\n", lines.collect::<Vec<_>>().join("\n"));
    fs::write(engines.path("engine.toml"), text).unwrap();
}

/// Starts sealed engines with an active cluster, and a link. Also returns the cluster's id.
fn sealed_cluster(settings: &str) -> (DeviceLink, Installation, String) {
    let mut engines = engines();
    engines.initialize();
    let info = engines.hsm("--output json cluster info").json();
    stop_and_remove_secret(&mut engines);
    engines.start_engines();
    let link = DeviceLink::start(&engines.path(""), "main", &engines.path("run"), settings);
    (link, engines, info["data"]["cluster"].as_str().unwrap().to_owned())
}

/// Wraps a secret or lines of shares and installs the file, or returns the error message.
fn wrap(link: &DeviceLink, cluster: &str, secret: &str, options: &[&str]) -> Result<(), String> {
    let mut command = DeviceLink::command("wrap-unseal", link.config());
    command.args(["--cluster", cluster]).args(options);
    let pipes = command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = pipes.spawn().unwrap();
    let lines: Vec<_> = secret.lines().map(|part| HEXLOWER.encode(part.as_bytes())).collect();
    writeln!(child.stdin.take().unwrap(), "{}", lines.join("\n")).unwrap();
    let output = child.wait_with_output().unwrap();
    if !output.status.success() {
        return Err(String::from_utf8(output.stderr).unwrap());
    }
    let [draft, file] =
        ["draft", "unseal"].map(|extension| link.config().with_extension(extension));
    fs::write(&draft, output.stdout).unwrap();
    fs::rename(draft, file).unwrap();
    Ok(())
}

/// Waits until both replicas have this state, and a warning of the link that contains `warning`.
#[track_caller]
fn await_replicas(engines: &Installation, state: &str, warning: &str) {
    wait::eventually(&format!("the replicas are {state}: {warning}"), || {
        let output = engines.hsm("--output json cluster info").stdout;
        let info: Value = serde_json::from_str(&output).unwrap();
        (0..2).map(|index| &info["data"]["engines"][index]).all(|engine| {
            let warnings = engine["devices"][0]["warnings"].to_string();
            engine["state"] == state && warnings.contains(warning)
        })
    });
}

#[test]
#[ignore = "needs root, softhsm, opensc"]
fn a_device_unseals_each_new_replica_and_the_link_keeps_no_secret() {
    tool::require_root();
    let device = TestDevice::test_token();
    let (link, engines, cluster) = sealed_cluster(&device.settings());
    // While the link logs in, SoftHSM hides the token from other processes.
    link.child_pid();

    device.tool(&["--keypairgen", "--key-type", "rsa:2048", "--label", "signs"]).success();
    let refusal = wrap(&link, &cluster, SECRET, &["--key", "pkcs11:object=signs"]).unwrap_err();
    assert!(refusal.contains("may sign"), "{refusal}");

    wrap(&link, &"0".repeat(32), SECRET, &[]).unwrap();
    await_replicas(&engines, "sealed", "is for cluster 0000");
    assert_eq!(device.calls("C_GenerateKey"), 1);
    wrap(&link, &cluster, &SECRET.replace('5', "6"), &[]).unwrap();
    await_replicas(&engines, "sealed", "does not open the cluster");
    wrap(&link, &cluster, SECRET, &[]).unwrap();
    await_replicas(&engines, "active", "[]");
    assert_eq!(device.calls("C_GenerateKey"), 1);

    let adopt = "device adopt main pkcs11:object=hsm-unseal-aes --owner web --usage sign";
    let adopted = engines.as_user("alice", adopt);
    assert!(adopted.code == Some(1) && adopted.stderr.contains("no private key"), "{adopted:?}");

    // A replica that starts while the device is failing is unsealed once it works again.
    device.faults("C_DecryptInit fail 0x68");
    engines.await_replacement(1, engines.kill(1));
    wait::eventually("the failure is reported", || {
        engines.hsm("cluster info").stdout.contains("can't unseal replica 1")
    });
    device.faults("");
    await_replicas(&engines, "active", "[]");

    let needles = encodings("the secret", SECRET.as_bytes());
    let none: [String; 0] = [];
    let processes = [link.program.pid().as_raw_pid(), link.child_pid()];
    assert_eq!(in_memory(&processes, &needles), none);
    assert_eq!(files::hits(&engines.path(""), None, &needles), none);
}

#[test]
fn a_program_can_take_the_place_of_the_device() {
    let directory = tempfile::tempdir().unwrap();
    let key = directory.path().join("key");
    let settings = link_settings("none", &format!("unwrap-program = ['/bin/cat', {key:?}]"), &[]);
    let (link, engines, cluster) = sealed_cluster(&settings);
    let missing = wrap(&link, &cluster, SECRET, &[]).unwrap_err();
    assert!(missing.contains("/bin/cat failed"), "{missing}");
    fs::write(&key, "a".repeat(32)).unwrap();
    wrap(&link, &cluster, SECRET, &[]).unwrap();
    await_replicas(&engines, "active", "[]");

    fs::write(&key, "b".repeat(32)).unwrap();
    for replica in [0, 1] {
        engines.await_replacement(replica, engines.kill(replica));
    }
    await_replicas(&engines, "sealed", "does not decrypt");
    fs::write(engines.path("copy"), SECRET).unwrap();
    engines.hsm("cluster unseal --share-file copy").success();
    await_replicas(&engines, "active", "[]");
}

#[test]
#[ignore = "slow"]
fn a_useless_unseal_file_is_reported_while_the_engines_run() {
    let directory = tempfile::tempdir().unwrap();
    let key = directory.path().join("key");
    let settings = link_settings("none", &format!("unwrap-program = ['/bin/cat', {key:?}]"), &[]);
    let (link, engines, cluster) = sealed_cluster(&settings);
    fs::write(&key, "a".repeat(32)).unwrap();
    wrap(&link, &cluster, SECRET, &[]).unwrap();
    await_replicas(&engines, "active", "[]");

    let file = link.config().with_extension("unseal");
    let good = fs::read(&file).unwrap();
    fs::write(&file, "garbage").unwrap();
    await_replicas(&engines, "active", "last good version");
    let checked = run(&mut DeviceLink::command("check", link.config()));
    assert!(checked.code == Some(70) && checked.stderr.contains("can't unseal"), "{checked:?}");
    fs::remove_file(&file).unwrap();
    engines.await_replacement(1, engines.kill(1));
    await_replicas(&engines, "active", "can't read");
    fs::write(&file, good).unwrap();
    await_replicas(&engines, "active", "[]");

    let new_secret = SECRET.replace('5', "6");
    write_private(&engines.path("new"), &new_secret);
    for (change, files) in [
        ("--unseal secret --new-secret-file new", &["new"][..]),
        ("--custodians 2/3 --share-out a", &["a-1.share", "a-2.share"]),
    ] {
        // The engines refuse a change until all replicas have followed the previous one.
        let advice = wait::until("the method changes", wait::DEFAULT_TIMEOUT, || {
            let output = engines.as_user("alice", &*format!("cluster change-unseal {change}"));
            (output.code == Some(0)).then_some(output.stdout)
        });
        assert!(advice.contains("hsm device wrap-unseal"), "{advice}");
        await_replicas(&engines, "active", "is outdated");
        let parts = files.iter().map(|name| fs::read_to_string(engines.path(name)).unwrap());
        wrap(&link, &cluster, &parts.collect::<String>(), &[]).unwrap();
        await_replicas(&engines, "active", "[]");
    }
    engines.await_replacement(0, engines.kill(0));
    await_replicas(&engines, "active", "[]");

    let unconfirmed = engines.json("alice", "cluster change-unseal --custodians 2/3");
    let shares = [0, 1].map(|index| unconfirmed["shares"][index].as_str().unwrap());
    wrap(&link, &cluster, &shares.join("\n"), &[]).unwrap();
    await_replicas(&engines, "active", "is outdated");
}

#[test]
#[ignore = "slow"]
fn an_unseal_key_outlives_its_alias_and_its_deletion_is_reported() {
    let kms = KmsMock::start();
    let (link, engines, cluster) = sealed_cluster(&kms.settings_with("probe-interval = '100ms'"));
    let [arn, successor] =
        [(); 2].map(|()| kms.call("CreateKey", &json!({}))["KeyMetadata"]["Arn"].clone());
    kms.call("CreateAlias", &json!({ "AliasName": "alias/seal", "TargetKeyId": arn }));
    wrap(&link, &cluster, SECRET, &["--key", "alias/seal"]).unwrap();
    await_replicas(&engines, "active", "[]");
    let file = link.config().with_extension("unseal");
    let text = fs::read_to_string(&file).unwrap();
    assert!(text.contains(&format!("key = {arn}")), "{text}");

    kms.call("UpdateAlias", &json!({ "AliasName": "alias/seal", "TargetKeyId": successor }));
    let check = || run(&mut DeviceLink::command("check", link.config()));
    // Earlier releases stored the alias.
    for text in [text.replace(arn.as_str().unwrap(), "alias/seal"), text] {
        fs::write(&file, text).unwrap();
        check().success();
    }
    engines.await_replacement(0, engines.kill(0));
    await_replicas(&engines, "active", "[]");

    kms.call("ScheduleKeyDeletion", &json!({ "KeyId": arn }));
    await_replicas(&engines, "active", "would stay sealed: KMS answers Decrypt");
    let checked = check();
    assert!(checked.code == Some(70) && !checked.stdout.contains(": ok"), "{checked:?}");

    // A link also finds out at its start, before any engine runs.
    drop(link);
    let directory = engines.path("");
    let idle = tempfile::tempdir().unwrap();
    let link = DeviceLink::start(&directory, "main", idle.path(), &kms.settings_with(""));
    link.await_log("would stay sealed");
}

/// `released/version-1.unseal` has the secret of the released store, wrapped with the RSA key of
/// the engine's self-test. Never regenerate it.
#[test]
#[ignore = "needs softhsm"]
fn a_released_unseal_file_opens_a_released_store() {
    let [openssl, softhsm] = tool::require_all(["openssl", "softhsm2-util"]);
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let device = TestDevice::softhsm();
    let key = root.join("../../keycore/engine/src/self_test/known_keys/rsa-2048.pk8");
    let pem = device.path("key.pem");
    run(Command::new(openssl)
        .args(["pkey", "-inform", "DER", "-in"])
        .arg(key)
        .arg("-out")
        .arg(&pem))
    .success();
    let mut import = Command::new(softhsm);
    import.envs(device.env()).arg("--import").arg(pem);
    run(import.args(["--token", TOKEN, "--pin", PIN, "--label", "unseal", "--id", "01"])).success();

    let mut engines = engines();
    stop_and_remove_secret(&mut engines);
    fs::remove_dir_all(engines.path("state")).unwrap();
    let mut unpack = Command::new("tar");
    unpack.arg("-xzf").arg(root.join("tests/released/store-0.1.0.tar.gz"));
    run(unpack.arg("-C").arg(engines.path("")).arg("./state")).success();
    engines.start_engines();
    fs::copy(root.join("tests/released/version-1.unseal"), engines.path("main.unseal")).unwrap();
    let _link =
        DeviceLink::start(&engines.path(""), "main", &engines.path("run"), &device.settings());
    await_replicas(&engines, "active", "[]");
}
