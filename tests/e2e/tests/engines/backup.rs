//! Restores a lost cluster on another machine, and kills an engine while it makes a backup.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use hsm_e2e::needle::encodings;
use hsm_e2e::page::{self, Step};
use hsm_e2e::{ExternalKey, Installation, InstallationOptions, binary, files, run, tool, wait};
use hsm_hosts::engines::UNSEAL_KEY;
use rustix::process::Signal;
use serde_json::Value;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Engines with their own unseal secret.
fn start(unseal: &str, backup: &str) -> Installation {
    Installation::start(InstallationOptions {
        unseal: Some(unseal),
        configuration: backup,
        ..InstallationOptions::default()
    })
}

fn initialize(installation: &Installation) {
    installation.initialize();
}

/// Generates a backup identity. Returns its shares and a `[backup]` table with its recipient.
fn keygen(directory: &Path, backups: &Path) -> (Vec<String>, String) {
    let mut keygen = Command::new(binary("hsm"));
    keygen
        .current_dir(directory)
        .args(["--output", "json", "backup", "keygen", "--shares", "2/3", "--out", "key"]);
    let created = run(&mut keygen).json();
    let recipient = created["data"]["recipient"].as_str().unwrap();
    let shares =
        (1..4).map(|n| directory.join(format!("key-{n}.share")).display().to_string()).collect();
    (
        shares,
        format!(
            "[backup]\ndirectory = {backups:?}\nrecipients = [\"{recipient}\"]\nevery = \"never\"\n"
        ),
    )
}

#[test]
fn the_documented_recovery_lists_the_intruders_changes() {
    let offsite = tempfile::tempdir().unwrap();
    let (shares, backup) = keygen(offsite.path(), &offsite.path().join("backups"));
    // The blocks are indented, because they are part of a list.
    let manual = include_str!("../../../../docs/threat-model.md").replace("\n   ", "\n");
    let steps = page::steps(&[&manual], "### Recovering from a break-in");
    let [Step::Command(save), Step::Command(password), Step::Command(recover)] = &steps[..] else {
        panic!("{steps:?}");
    };
    assert!(include_str!("../../../../docs/backup.md").contains(save));

    let old = start("the unseal secret of the old engines\n", &backup);
    initialize(&old);
    old.generate_keys(2);
    old.json("web", "key set-attribute many-0 --label renamed");
    old.json("web", "key disable many-1");
    wait::eventually("both logs are anchored", || {
        old.json("alice", "audit anchors")["anchors"].as_array().unwrap().len() == 2
    });
    let created = old.json("alice", "backup create");
    let file = offsite.path().join("backups").join(created["name"].as_str().unwrap());
    old.shell(&save.replace("/var/lib/hsm-engine", "state")).success();
    let new = start("the unseal secret of the new engines\n", "");
    fs::rename(old.path("hsm-audit"), new.path("hsm-audit")).unwrap();
    drop(old);

    let restore =
        format!("backup restore {} --share {} --share {}", file.display(), shares[0], shares[1]);
    new.hsm(&restore).success();
    new.with_password("alice", "login").success();
    new.shell(password).success();
    let report = new.shell(recover).success();
    let export = report.lines().find(|line| line.contains(" audit export ")).unwrap();
    let changes = new.shell(export).success();
    assert!(changes.contains("renamed") && changes.contains("SetKeyState"), "{changes}");
    assert!(
        report.contains("Replica 0 covers 20") && !report.contains("restored from"),
        "{report}"
    );

    // The new log lacks the changes, and both commands say that it is incomplete.
    let output = new.shell(&export.replace("hsm-audit", "state/audit"));
    for text in ["incomplete history", "begins after --since", "restored from a backup"] {
        assert!(!output.stdout.contains("renamed") && output.stderr.contains(text), "{output:?}");
    }
    let report = new.shell(&recover.replace("hsm-audit", "state/audit --output json")).json();
    let coverage = &report["data"]["coverage"];
    assert_eq!(coverage["complete"], false, "{report}");
    assert_eq!(coverage["replicas"][0]["gaps"][0]["cause"], "restored");
}

#[test]
fn a_backup_is_restored_with_an_x25519_identity() {
    let offsite = tempfile::tempdir().unwrap();
    let backups = offsite.path().join("backups");
    let recipient = "age1zvkyg2lqzraa2lnjvqej32nkuu0ues2s82hzrye869xeexvn73equnujwj";
    let table = format!("[backup]\ndirectory = {backups:?}\nrecipients = ['{recipient}']\n");
    let old = start("the unseal secret of the old engines\n", &format!("{table}every = 'never'"));
    initialize(&old);
    old.generate_keys(1);
    let file = backups.join(old.json("alice", "backup create")["name"].as_str().unwrap());
    drop(old);

    let new = start("the unseal secret of the new engines\n", "");
    let identity = "AGE-SECRET-KEY-1GFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPYYSJZGFPQ4EGAEX";
    new.shell(&format!("umask 077; echo {identity} >identity")).success();
    new.hsm(&format!("backup restore {} --identity identity", file.display())).success();
    new.json("web", "key info many-0");
}

#[test]
fn the_longest_list_of_recipients_works_and_a_mixed_one_is_refused() {
    let offsite = tempfile::tempdir().unwrap();
    let backups = offsite.path().join("backups");
    let keygen = |number: u8| {
        let mut keygen = Command::new(binary("hsm"));
        keygen.args(["--output", "json", "backup", "keygen", "--out", &number.to_string()]);
        run(keygen.current_dir(&offsite)).json()["data"]["recipient"].clone()
    };
    let recipients: Vec<_> = (1..=32).map(keygen).collect();
    let first = recipients[0].as_str().unwrap().to_owned();
    assert!(first.starts_with("age1pq1"), "{first}");
    let list = Value::from(recipients);
    let table = format!("[backup]\ndirectory = {backups:?}\nrecipients = {list}\nevery = 'never'");
    let engines = start("the unseal secret of the old engines\n", &table);
    initialize(&engines);
    let file = backups.join(engines.json("alice", "backup create")["name"].as_str().unwrap());
    let listed = engines.json("alice", "backup list");
    assert_eq!(listed["backups"][0]["recipients"].as_array().unwrap().len(), 32);
    let last = offsite.path().join("32");
    let verify = format!("backup verify {} --identity {}", file.display(), last.display());
    engines.as_user("alice", &verify).success();

    let x25519 = "age1zvkyg2lqzraa2lnjvqej32nkuu0ues2s82hzrye869xeexvn73equnujwj";
    let text = fs::read_to_string(engines.path("engine.toml")).unwrap();
    fs::write(engines.path("mixed.toml"), text.replace(&first, x25519)).unwrap();
    let check = ["check", "--config", "mixed.toml"];
    let refused = run(&mut engines.command(&binary("hsm-engine"), &check));
    assert!(refused.code != Some(0) && refused.stderr.contains("can't be mixed"), "{refused:?}");
}

#[test]
fn a_restore_names_the_keys_whose_deletion_is_overdue() {
    let offsite = tempfile::tempdir().unwrap();
    let (shares, backup) = keygen(offsite.path(), &offsite.path().join("backups"));
    let old = start("the unseal secret of the old engines\n", &backup);
    initialize(&old);
    let later = old.json("web", "key generate-symmetric aes --label later");
    let later = later["id"].as_str().unwrap();
    old.json("web", "key schedule-deletion later");
    // The engines delete a due key within ten seconds, and so may be quicker than the backup.
    let mut labels = 0..;
    let (overdue, created) = wait::until("a backup has an overdue key", TIMEOUT, || {
        let label = format!("key-{}", labels.next()?);
        let key = old.json("web", &format!("key generate-symmetric aes --label {label}"));
        let id = format!("id:{}", key["id"].as_str().unwrap());
        old.json("web", &format!("key rotate {label} --grace 0s --yes"));
        let created = old.json("alice", "backup create");
        (old.as_user("web", &format!("key info {id}")).code == Some(0)).then_some((id, created))
    });
    let file = offsite.path().join("backups").join(created["name"].as_str().unwrap());
    drop(old);

    let new = start("the unseal secret of the new engines\n", "");
    let restore =
        format!("backup restore {} --share {} --share {}", file.display(), shares[0], shares[1]);
    let warnings = new.hsm(&restore).stderr;
    assert!(warnings.contains(&overdue) && !warnings.contains(later), "{warnings}");
}

#[test]
fn a_restore_lists_uids_with_passwordless_login() {
    let offsite = tempfile::tempdir().unwrap();
    let (shares, backup) = keygen(offsite.path(), &offsite.path().join("backups"));
    let old = start("the unseal secret of the old engines\n", &backup);
    initialize(&old);
    old.as_user("alice", "user set-peer-uid web --peer-uid 4242").success();
    let created = old.json("alice", "backup create");
    let file = offsite.path().join("backups").join(created["name"].as_str().unwrap());
    drop(old);

    let restore = format!(
        "--output json backup restore {} --share {} --share {}",
        file.display(),
        shares[0],
        shares[1]
    );
    for method in ["", "--unseal passphrase"] {
        let new = start("the unseal secret of the new engines\n", "");
        let restored = new.hsm(&format!("{restore} {method}"));
        assert!(restored.stderr.contains("uid 4242 as web (crypto-user)"), "{}", restored.stderr);
        let expected = serde_json::json!([{ "user": "web", "role": "crypto-user", "uid": 4242 }]);
        assert_eq!(restored.json()["data"]["peer_logins"], expected);
    }
    // A sealed engine can't list its users.
    let new =
        Installation::start(InstallationOptions { unseal: None, ..InstallationOptions::default() });
    let restored = new.hsm(&format!("{restore} --custodians 2/3"));
    assert_eq!(restored.code, Some(0), "{}", restored.stdout);
    assert!(restored.stderr.contains("PEER UID of hsm user list"), "{}", restored.stderr);
}

#[test]
fn a_backup_is_restored_in_another_directory_with_another_secret() {
    let openssl = tool::require("openssl");
    let offsite = tempfile::tempdir().unwrap();
    let (shares, backup) = keygen(offsite.path(), &offsite.path().join("backups"));
    let share_args = ["--share", &shares[2], "--share", &shares[0]];
    let mut old = start("the unseal secret of the old engines\n", &backup);
    initialize(&old);
    let generate = "key generate-asymmetric-pair ec --curve p256 --label www";
    old.as_user("web", generate).success();
    let public = old.as_user("web", "key public www").success();
    fs::write(offsite.path().join("public.pem"), &public).unwrap();

    let created = old.json("alice", "backup create");
    let file = offsite
        .path()
        .join("backups")
        .join(created["name"].as_str().unwrap())
        .display()
        .to_string();
    let listed = old.json("alice", "backup list");
    assert_eq!((&listed["backups"][0], listed["backups"].as_array().unwrap().len()), (&created, 1));
    old.as_user("alice", &[&["backup", "verify", &file][..], &share_args].concat()).success();
    assert_eq!(old.as_user("web", "backup create").code, Some(77), "only admins make backups");
    old.stop_engines(Signal::TERM);

    let mut new = start("the unseal secret of the new engines\n", "");
    let restore = |arguments: &[&str]| new.hsm(&[&["backup", "restore"][..], arguments].concat());
    let too_few = restore(&[&file, "--share", &shares[0]]);
    assert!(too_few.stderr.contains("one share is too few: 2 different"), "{}", too_few.stderr);
    let (other_shares, _) = keygen(&new.path(""), &new.path("backups"));
    let wrong = restore(&[&file, "--share", &other_shares[0], "--share", &other_shares[1]]);
    assert!(
        wrong.stderr.contains("does not open this backup") && wrong.stderr.contains(&file),
        "{}",
        wrong.stderr
    );
    let content = fs::read(&file).unwrap();
    for (name, damaged) in
        [("cut.age", content[..content.len() - 1].to_vec()), ("flipped.age", flip_bit(&content))]
    {
        let path = new.path(name).display().to_string();
        fs::write(&path, damaged).unwrap();
        let refused = restore(&[&[path.as_str()][..], &share_args].concat());
        assert_eq!(refused.code, Some(65), "{}", refused.stderr);
        assert!(refused.stderr.contains(name), "{}", refused.stderr);
    }
    new.hsm(&[&["backup", "verify", &file][..], &share_args].concat()).success();
    restore(&[&[file.as_str()][..], &share_args].concat()).success();
    let again = restore(&[&[file.as_str()][..], &share_args].concat());
    assert_ne!(again.code, Some(0), "a second restore must fail");

    for phase in ["restored", "restarted"] {
        assert_eq!(new.as_user("web", "key public www").success(), public, "{phase}");
        fs::write(new.path("message"), phase).unwrap();
        let signature = new.path(&format!("{phase}.sig")).display().to_string();
        let sign =
            ["crypto", "sign", "--key", "www", "--data-file", "message", "--out", &signature];
        new.as_user("web", &sign).success();
        let verified = run(Command::new(&openssl)
            .args(["dgst", "-sha256", "-verify"])
            .arg(offsite.path().join("public.pem"))
            .args(["-signature", &signature])
            .arg(new.path("message")));
        assert!(verified.success().contains("Verified OK"));
        assert_eq!(
            new.as_user("web", "user delete alice").code,
            Some(77),
            "{phase}: the same policies"
        );
        let info = new.json("alice", "cluster info");
        assert_eq!(info["cluster"], created["cluster"]);
        assert_eq!(info["engines"][0]["restored"]["revision"], created["revision"], "{info}");
        new.stop_engines(Signal::TERM);
        new.start_engines();
    }
    let audit = new.path("state/audit").display().to_string();
    new.as_user("alice", &["audit", "verify", "--dir", &audit, "--live"]).success();
}

fn flip_bit(content: &[u8]) -> Vec<u8> {
    let mut flipped = content.to_vec();
    flipped[content.len() - 100] ^= 1;
    flipped
}

#[test]
fn backups_leak_no_plaintext_secrets() {
    let openssl = tool::require("openssl");
    let offsite = tempfile::tempdir().unwrap();
    let key = ExternalKey::generate(&openssl, offsite.path());
    let identity = offsite.path().join("identity").display().to_string();
    let mut keygen = Command::new(binary("hsm"));
    keygen.args(["--output", "json", "backup", "keygen", "--out", &identity]);
    let printed = run(&mut keygen).json();
    let recipient = printed["data"]["recipient"].as_str().unwrap();
    let backup_config = |directory: &Path| {
        format!(
            "[backup]\ndirectory = {directory:?}\nrecipients = [\"{recipient}\"]\n\
             every = \"never\"\n"
        )
    };
    let backup_root = tempfile::tempdir().unwrap();
    let [backups, new_backups] =
        ["backups", "of-the-new"].map(|name| backup_root.path().join(name));

    let old = start("the unseal secret of the old engines\n", &backup_config(&backups));
    initialize(&old);
    let pem = key.pem.display().to_string();
    old.as_user("web", &["key", "import", "--label", "self-made", "--file", &pem]).success();
    let created = old.json("alice", "backup create");
    let file = backups.join(created["name"].as_str().unwrap()).display().to_string();
    old.as_user("alice", &["backup", "verify", &file, "--identity", &identity]).success();
    let new = start("the unseal secret of the new engines\n", &backup_config(&new_backups));
    new.hsm(&["backup", "restore", &file, "--identity", &identity]).success();
    new.as_user("web", &["crypto", "sign", "--key", "self-made", "--data-file", &pem]).success();
    new.json("alice", "backup create");

    let text = fs::read_to_string(&identity).unwrap();
    let secret = text.lines().find(|line| line.starts_with("AGE-SECRET-KEY-PQ-1")).unwrap();
    let needles: Vec<_> = [
        ("the key", &key.scalar[..]),
        ("the identity", secret.as_bytes()),
        ("a password", b"the password of web"),
        ("the old unseal secret", b"the unseal secret of the old engines"),
        ("the new unseal secret", b"the unseal secret of the new engines"),
    ]
    .into_iter()
    .flat_map(|(name, secret)| encodings(name, secret))
    .collect();
    let no_hits: [String; 0] = [];
    let old_state = old.path("state");
    let new_state = new.path("state");
    for directory in [&backups, &new_backups, &old_state, &new_state] {
        assert_eq!(files::hits(directory, None, &needles), no_hits);
    }
    // Check that the search works: it finds the secrets where they belong.
    let hits = files::hits(offsite.path(), None, &needles);
    assert!(hits.iter().any(|hit| hit.contains("the identity, as it is")), "{hits:?}");
    let hits = files::hits(&new.path(""), Some(&new_state), &needles);
    assert!(hits.iter().any(|hit| hit.contains("the new unseal secret")), "{hits:?}");
}

#[test]
#[ignore = "slow"]
fn killing_an_engine_leaves_no_partial_backup() {
    let offsite = tempfile::tempdir().unwrap();
    let backups = offsite.path().join("backups");
    let (shares, backup) = keygen(offsite.path(), &backups);
    let installation = start(UNSEAL_KEY, &backup);
    initialize(&installation);
    installation.generate_keys(400);
    let unfinished = || -> Vec<_> {
        let paths = fs::read_dir(&backups).unwrap().map(|entry| entry.unwrap().path());
        paths.filter(|path| path.to_string_lossy().contains("/.unfinished-")).collect()
    };
    let mut interrupted_backups = 0;
    for round in 0..8 {
        let abandoned = unfinished();
        let arguments = ["--user", "alice", "--password-file", "alice", "backup", "create"];
        let mut create = installation.hsm_at(&[0, 1], &arguments);
        let mut create = create.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap();
        let started = Instant::now();
        // The file grows during a backup, so in each round the engine is killed at another size.
        let size = || {
            let files = unfinished().into_iter().filter(|path| !abandoned.contains(path));
            files.filter_map(|path| fs::metadata(path).ok()).map(|metadata| metadata.len()).max()
        };
        while size().is_none_or(|size| size < round * 30_000)
            && started.elapsed() < Duration::from_secs(10)
        {
            if create.try_wait().unwrap().is_some() {
                break;
            }
            std::hint::spin_loop();
        }
        let killed = [0, 1].map(|replica| (replica, installation.kill(replica)));
        interrupted_backups += u32::from(size().is_some());
        create.wait().unwrap();
        for (replica, pid) in killed {
            installation.await_replacement(replica, pid);
        }
    }
    let complete = installation.json("alice", "backup create");
    assert!(unfinished().is_empty(), "{:?}", unfinished());
    let listed = installation.json("alice", "backup list");
    assert_eq!(listed["damaged"].as_array().map(Vec::len), Some(0), "{listed}");
    for backup in listed["backups"].as_array().unwrap() {
        let file = backups.join(backup["name"].as_str().unwrap()).display().to_string();
        let verify = ["backup", "verify", &file, "--share", &shares[0], "--share", &shares[1]];
        installation.as_user("alice", &verify).success();
    }
    assert_eq!(complete["keys"], 400);
    assert!(interrupted_backups > 0, "no backup was under way when an engine was killed");
    println!("{interrupted_backups} of 8 kills came while a backup was being written");
}

#[test]
fn scheduled_backups_are_made_automatically() {
    let offsite = tempfile::tempdir().unwrap();
    let (_, backup) = keygen(offsite.path(), &offsite.path().join("backups"));
    let installation = start(UNSEAL_KEY, &backup.replace("never", "24h"));
    initialize(&installation);
    let created = wait::until("a backup exists", TIMEOUT, || {
        installation.json("alice", "backup list")["backups"].as_array()?.first().cloned()
    });
    let health = wait::until("the engines report the backup", TIMEOUT, || {
        let info = installation.json("alice", "cluster info");
        Some(info["engines"][0]["backups"].clone())
            .filter(|health| health["name"] == created["name"])
    });
    assert_eq!((&health["failures"], &health["failure"]), (&Value::from(0), &Value::from("")));
}

/// Run it with `cargo xtask test --manual measure_a_backup_of_many_keys`.
#[test]
#[ignore = "manual: a measurement that takes minutes"]
fn measure_a_backup_of_many_keys() {
    let keys = std::env::var("KEYCORE_BACKUP_KEYS").map_or(1000, |text| text.parse().unwrap());
    // Use tmpfs if possible, because the syncs of key generation are not measured.
    let memory = Path::new("/dev/shm");
    let parent = if memory.is_dir() { memory.to_owned() } else { std::env::temp_dir() };
    let offsite = tempfile::tempdir().unwrap();
    let (shares, backup) = keygen(offsite.path(), &offsite.path().join("backups"));
    let share_args = ["--share", &shares[0], "--share", &shares[1]];
    let unseal = Some("the unseal secret of the old engines\n");
    let mut old = Installation::start(InstallationOptions {
        parent: Some(&parent),
        unseal,
        configuration: &backup,
        ..InstallationOptions::default()
    });
    initialize(&old);
    old.generate_keys(keys);
    old.stop_engines(Signal::TERM);
    old.start_engines();
    let peak = |installation: &Installation| {
        [0, 1].into_iter().map(|replica| peak_kib(installation.pid(replica))).max().unwrap()
    };
    let before = peak(&old);
    let started = Instant::now();
    let created = old.json("alice", "--timeout 3600 backup create");
    println!(
        "{keys} keys: {} bytes, made and verified in {:.2?}",
        created["bytes"],
        started.elapsed()
    );
    println!("peak of an engine's memory: {before} KiB before, {} KiB after", peak(&old));
    let file = offsite
        .path()
        .join("backups")
        .join(created["name"].as_str().unwrap())
        .display()
        .to_string();
    let mut new = start("the unseal secret of the new engines\n", "");
    let before = peak(&new);
    let started = Instant::now();
    new.hsm(&[&["--timeout", "3600", "backup", "restore", &file][..], &share_args].concat())
        .success();
    println!(
        "restored in {:.2?}, peak {before} KiB before, {} KiB after",
        started.elapsed(),
        peak(&new)
    );
    assert_eq!(new.json("alice", "cluster info")["engines"][0]["keys"], keys);
    new.stop_engines(Signal::TERM);
}

/// Returns a process's peak resident memory.
fn peak_kib(pid: i32) -> u64 {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
    line.trim().trim_end_matches(" kB").parse().unwrap()
}

#[test]
fn a_restored_ca_knows_what_it_has_revoked() {
    let offsite = tempfile::tempdir().unwrap();
    let (shares, backup) = keygen(offsite.path(), &offsite.path().join("backups"));
    let old = start("the unseal secret of the old engines\n", &backup);
    initialize(&old);
    old.generate_keys(2);
    let issuer = format!("--issuer {} --issuer-key many-0", old.path("root.pem").display());
    old.json("web", "cert ca-init --key many-0 --cn Root --out root.pem");
    old.json("web", &format!("cert issue --key many-1 --dns a.example {issuer} --out a.pem"));
    let revoked = old.json("web", &format!("cert revoke --file a.pem {issuer}"));
    let publish = format!("cert crl {issuer} --out {} --force", old.path("root.crl").display());
    assert_eq!(old.json("web", &publish)["may_be_incomplete"], false);
    let created = old.json("alice", "backup create");
    old.json("web", &format!("cert revoke --serial 07 --unknown {issuer}"));
    old.json("web", &publish);
    let file = offsite.path().join("backups").join(created["name"].as_str().unwrap());

    let new = start("the unseal secret of the new engines\n", "");
    let restore =
        format!("backup restore {} --share {} --share {}", file.display(), shares[0], shares[1]);
    new.hsm(&restore).success();
    assert_eq!(new.json("web", &format!("cert list {issuer}"))["certificates"][0], revoked);
    for (line, is_first) in [(publish, true), (format!("cert crl {issuer}"), false)] {
        let list = new.json("web", &line);
        assert!(list["revoked"] == 2 && list["may_be_incomplete"] == is_first, "{list}");
    }
}
