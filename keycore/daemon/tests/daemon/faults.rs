//! Files that disappear under running engines, and what `check` and `reload` say about them.

use std::fs;
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};

use keycore_audit::{AuditKey, Merged, Trust, verify_past_failures};
use keycore_wire::{
    ActivateCluster, ClusterInfo, EngineReport, InitializeCluster, ListAnchors, Login, Random,
    Secret,
};
use rustix::process::Signal;

use crate::fixture::{Daemon, TestEnv, await_some, send_signal};
use crate::peer::Peer;

const ANCHORS: ListAnchors = ListAnchors { after: None, limit: u16::MAX };

/// Starts two replicas of an active cluster, and waits until both have anchored their logs.
fn start_anchored(config: &str) -> Daemon {
    let daemon = Daemon::start(config);
    let mut peer = daemon.connect(0).greet();
    peer.call(&InitializeCluster).unwrap();
    peer.call(&ActivateCluster { admin: "admin".parse().unwrap(), password: password() }).unwrap();
    let mut admin = log_in(&daemon);
    await_some("both anchors", || {
        (admin.call(&ANCHORS).unwrap().list.anchors.len() == 2).then_some(())
    });
    daemon
}

fn password() -> Secret {
    Secret::new(b"a password of a test".to_vec())
}

fn log_in(daemon: &Daemon) -> Peer {
    let mut admin = daemon.connect(0).greet();
    admin.call(&Login { user: "admin".parse().unwrap(), password: password() }).unwrap();
    admin
}

fn pids(daemon: &Daemon) -> [Option<u32>; 2] {
    [0, 1].map(|index| daemon.replica_pid(index))
}

fn stop(daemon: &mut Daemon) {
    daemon.close_stdin();
    assert!(daemon.await_exit().success());
}

fn start_again(daemon: &mut Daemon) {
    daemon.restart();
    for index in [0, 1] {
        daemon.await_replica(index, None);
    }
}

fn warnings(peer: &mut Peer) -> String {
    peer.call(&EngineReport).unwrap().warnings.concat()
}

fn await_warning(daemon: &Daemon, text: &str) {
    let mut peer = daemon.connect(0).greet();
    await_some(text, || warnings(&mut peer).contains(text).then_some(()));
}

fn first_segment(env: &TestEnv) -> PathBuf {
    env.path("state/audit/engine-0/00000000000000000001.log")
}

fn last_segment(env: &TestEnv) -> PathBuf {
    let entries = fs::read_dir(env.path("state/audit/engine-0")).unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    paths.filter(|path| path.extension().is_some_and(|it| it == "log")).max().unwrap()
}

fn await_new_segment(daemon: &Daemon, damaged: &Path) {
    await_warning(daemon, "continues in a new segment");
    await_some("a new segment", || (last_segment(daemon.env()) != damaged).then_some(()));
}

/// Returns the operations in the log of replica 0, whose chain must be valid.
fn operations(env: &TestEnv) -> Vec<String> {
    let mut operations = Vec::new();
    keycore_audit::read(&env.path("state/audit"), Some(0), 1, &mut |record| {
        operations.push(record.entry.operation.to_owned());
    })
    .unwrap();
    operations
}

#[track_caller]
fn assert_fails(env: &TestEnv, command: &str, code: i32, text: &str) {
    let (status, output) = env.run(&[command]);
    assert!(status == Some(code) && output.contains(text), "{command}: {status:?}: {output}");
}

#[track_caller]
fn assert_check_is_clean(env: &TestEnv) {
    let (status, output) = env.run(&["check"]);
    let expected = ["no backup is sched", "not checked: the", "batches"];
    let is_expected = |line: &str| expected.iter().any(|text| line.contains(text));
    let lines: Vec<_> = output.lines().filter(|it| !is_expected(it)).collect();
    assert_eq!((status, lines.join("\n")), (Some(0), format!("{}: ok", env.config().display())));
}

#[test]
fn a_deleted_audit_directory_is_restored_and_reported() {
    let mut daemon = start_anchored("");
    fs::rename(daemon.env().path("state/audit"), daemon.env().path("moved")).unwrap();
    fs::remove_dir_all(daemon.env().path("moved")).unwrap();
    await_warning(&daemon, "was deleted or replaced while in use");
    daemon.await_log("audit loss: ");

    // The engine also notices a replacement just before it stops.
    fs::write(daemon.env().path("other"), "another file").unwrap();
    fs::rename(daemon.env().path("other"), first_segment(daemon.env())).unwrap();
    stop(&mut daemon);
    assert_check_is_clean(daemon.env());
    start_again(&mut daemon);

    let mut admin = log_in(&daemon);
    assert_eq!(warnings(&mut admin), "");
    let list = admin.call(&ANCHORS).unwrap().list;
    let trust =
        Trust { key: Some(AuditKey(list.public_key)), ml_dsa_key: None, anchors: &list.anchors };
    keycore_audit::verify(&daemon.env().path("state/audit"), trust).unwrap();
    let operations = operations(daemon.env());
    assert!(operations.iter().any(|operation| operation == "ActivateCluster"), "{operations:?}");
    assert_eq!(operations.iter().filter(|operation| *operation == "AuditLoss").count(), 2);
}

#[test]
fn a_restarted_engine_serves_before_it_reports_a_changed_record() {
    let daemon = start_anchored("");
    let mut admin = log_in(&daemon);
    let segment = fs::File::options().write(true).open(first_segment(daemon.env())).unwrap();
    let offset = await_some("a record to change", || {
        admin.call(&Random { length: 1 }).unwrap();
        let bytes = fs::read(first_segment(daemon.env())).unwrap();
        bytes.windows(6).position(|name| name == b"Random")
    });
    // The end of the segment is verified before the engine serves.
    while segment.metadata().unwrap().len() < offset as u64 + 100_000 {
        admin.call(&Random { length: 1 }).unwrap();
    }
    segment.write_all_at(b"T", offset as u64).unwrap();
    let pid = daemon.replica_pid(0).unwrap();
    send_signal(pid, Signal::TERM);
    daemon.await_replica(0, Some(pid));
    await_warning(&daemon, "is damaged at byte");
    await_new_segment(&daemon, &first_segment(daemon.env()));
    let length = segment.metadata().unwrap().len();
    log_in(&daemon);
    assert_eq!(segment.metadata().unwrap().len(), length);
    assert_check_is_clean(daemon.env());
}

#[test]
fn damage_in_a_running_engines_log_hides_no_later_record() {
    let daemon = start_anchored("");
    let audit = daemon.env().path("state/audit");
    let sequences = || {
        let mut merged = Merged::new(&audit, &[0], false).unwrap().past_damage();
        std::iter::from_fn(|| Some(merged.next().unwrap()?.sequence)).collect::<Vec<_>>()
    };
    for round in 1..=4 {
        let path = last_segment(daemon.env());
        let bytes = fs::read(&path).unwrap();
        // The head at the end is as good as a random number. Byte 56 is the first of a record.
        let seed = usize::from(u16::from_be_bytes(*bytes.last_chunk().unwrap()));
        let offset = 56 + seed % (bytes.len() - 56);
        log_in(&daemon);
        let file = fs::File::options().write(true).open(&path).unwrap();
        file.write_all_at(&[!bytes[offset]], offset as u64).unwrap();
        let pid = daemon.replica_pid(0).unwrap();
        send_signal(pid, Signal::KILL);
        daemon.await_replica(0, Some(pid));
        await_new_segment(&daemon, &path);
        let before = sequences().len();
        log_in(&daemon).call(&Random { length: 1 }).unwrap();

        let read = sequences();
        assert!(read.len() > before, "at {offset}");
        assert_eq!(read.last().unwrap() - read.len() as u64, round, "at {offset}: {read:?}");
        let mut verified = Vec::new();
        let logs = verify_past_failures(&audit, Trust::default(), &(0..=0), &mut |record| {
            if record.replica == 0 {
                verified.push(record.sequence);
            }
        });
        assert!(logs.unwrap()[0].failures.len() as u64 >= round, "at {offset}");
        // The engine may have added records meanwhile.
        assert!(verified.starts_with(&read), "at {offset}: {verified:?}");
    }
}

#[test]
fn a_truncated_segment_is_reported_and_the_log_continues_in_a_new_one() {
    let mut daemon = start_anchored("");
    fs::write(first_segment(daemon.env()), "").unwrap();
    // This record extends the file to more than its former length.
    log_in(&daemon);
    await_warning(&daemon, "was truncated or overwritten");
    log_in(&daemon);
    stop(&mut daemon);
    start_again(&mut daemon);

    let audit = daemon.env().path("state/audit");
    assert!(keycore_audit::verify(&audit, Trust::default()).is_err(), "the loss is hidden");
    fs::remove_file(first_segment(daemon.env())).unwrap();
    let operations = operations(daemon.env());
    assert_eq!(operations[..2], ["Checkpoint", "AuditLoss"]);
    assert!(operations.iter().any(|operation| operation == "Login"), "{operations:?}");
}

#[test]
fn signing_stops_while_a_deleted_log_cannot_be_restored() {
    let daemon = start_anchored("");
    let mut admin = log_in(&daemon);
    let directory = daemon.env().path("state/audit/engine-0");
    // A file takes the directory's place atomically.
    let file = daemon.env().path("file");
    fs::write(&file, "").unwrap();
    let cwd = rustix::fs::CWD;
    rustix::fs::renameat_with(cwd, &file, cwd, &directory, rustix::fs::RenameFlags::EXCHANGE)
        .unwrap();
    daemon.await_log("the deleted audit log can't be restored");
    let refusal = await_some("a refusal", || admin.call(&ANCHORS).err()).to_string();
    assert!(refusal.contains("the audit log can't be written"), "{refusal}");

    fs::remove_file(directory).unwrap();
    daemon.await_log("over: the deleted audit log can't be restored");
    admin.call(&ANCHORS).unwrap();
    assert!(operations(daemon.env()).iter().any(|operation| operation == "AuditLoss"));
}

#[test]
fn check_and_start_print_one_setting_that_accepts_all_missing_logs() {
    let mut daemon = start_anchored("");
    stop(&mut daemon);
    let env = daemon.env();
    fs::remove_dir_all(env.path("state/audit")).unwrap();
    let (status, output) = env.run(&["check"]);
    assert_eq!(status, Some(70), "{output}");
    assert!(!env.path("state/audit").exists());
    let setting = &output[output.find("accept-audit-loss = [").unwrap()..];
    let setting = &setting[..=setting.find(']').unwrap()];

    fs::write(env.path("log"), "").unwrap();
    let (status, log) = env.run_to_exit("run");
    assert_eq!(status.code(), Some(70));
    assert!(log.contains(setting), "{log}");
    assert_eq!(log.matches(setting).count(), log.matches("accept-audit-loss").count(), "{log}");

    // Without the secret, the check still sees that there are anchors.
    let config = fs::read_to_string(env.config()).unwrap();
    let sealed = config.replace("unseal-file", "unseal = 'custodians' #");
    fs::write(env.config(), sealed).unwrap();
    assert_fails(env, "check", 70, "has no such log");

    fs::write(env.config(), format!("{setting}\n{config}")).unwrap();
    assert_check_is_clean(env);
    start_again(&mut daemon);
}

#[test]
fn check_is_clean_while_the_engines_run_and_reads_the_credential_beside_the_configuration() {
    let [first, second] = hsm_hosts::address::free();
    let daemon = start_anchored(&format!("listen-tcp = ['{first}', '{second}']"));
    let env = daemon.env();
    assert_check_is_clean(env);

    let config = fs::read_to_string(env.config()).unwrap();
    fs::write(env.config(), config.replace("unseal-file", "#")).unwrap();
    let (status, output) = env.run(&["check"]);
    assert!(status == Some(0) && !output.contains("not checked"), "{output}");
    env.write_unseal("another secret than the cluster's");
    assert_fails(env, "check", 70, "does not open this cluster");
    // The start of an output of `systemd-creds encrypt`.
    env.write_unseal("BYRp2vb1QySABUnaD46i+yAAAAABAAAADAAAABAAAADGiJpAS8s4YuTRQ30AAAAA");
    let (status, output) = env.run(&["check"]);
    assert!(status == Some(0) && output.contains("not checked"), "{output}");
}

#[test]
fn a_rejected_reload_fails_and_changes_nothing() {
    let daemon = Daemon::start("zone = 'old'");
    let env = daemon.env();
    let zone = |index| daemon.connect(index).greet().call(&ClusterInfo).unwrap().zone.unwrap();
    let good = fs::read_to_string(env.config()).unwrap();
    let before = pids(&daemon);
    let [taken, free] = hsm_hosts::address::free();
    let _other_program = TcpListener::bind(taken).unwrap();
    let listen = format!("listen-tcp = ['{free}', '{taken}']");
    for (line, code, reason) in [
        (listen.as_str(), 70, "can't listen at"),
        ("replicas = 3", 70, "requires a restart"),
        ("bogus = 1", 64, "unknown key `bogus`"),
    ] {
        fs::write(env.config(), format!("{line}\n{good}")).unwrap();
        assert_fails(env, "reload", code, reason);
    }
    assert_eq!(pids(&daemon), before);
    // A replica that dies comes back with the accepted configuration.
    send_signal(before[0].unwrap(), Signal::KILL);
    daemon.await_replica(0, before[0]);
    assert_eq!(zone(0).as_str(), "old");

    // This passes the check, but replica 1 can't start with it.
    let new = good.replace("'old'", "'new'");
    let _in_the_way = UnixListener::bind(env.path("run/device-1.sock")).unwrap();
    fs::write(env.config(), format!("{new}[[device]]\nname = 'main'\n")).unwrap();
    assert_fails(env, "reload", 70, "replica 1 did not start");
    await_some("the rollback", || {
        let zone = |index| {
            let mut peer = Peer::connect(&daemon.socket(index)).ok()?;
            peer.try_hello().ok()?;
            peer.call(&ClusterInfo).ok()?.zone.filter(|zone| zone.as_str() == "old")
        };
        let has_restarted = env.log().matches("engine ready").count() == 6;
        has_restarted.then(|| zone(0).and(zone(1)))?
    });

    fs::write(env.config(), new).unwrap();
    let (status, output) = env.run(&["reload"]);
    assert_eq!(status, Some(0), "{output}");
    assert_eq!([zone(0).as_str(), zone(1).as_str()], ["new", "new"]);
}

#[test]
fn reload_fails_without_running_engines() {
    assert_fails(&TestEnv::new(""), "reload", 70, "no engines are running");
}

#[test]
fn deleted_sockets_come_back_unless_the_replica_would_not() {
    let daemon = Daemon::start("");
    let env = daemon.env();
    let before = pids(&daemon);
    let mut connected = daemon.connect(0).greet();
    fs::rename(env.path("unseal"), env.path("kept")).unwrap();
    fs::rename(env.path("run"), env.path("moved")).unwrap();
    daemon.await_log("needs a restart, but");
    connected.ping();

    fs::rename(env.path("kept"), env.path("unseal")).unwrap();
    for (index, before) in [0, 1].into_iter().zip(before) {
        daemon.await_replica(index, before);
    }
    let (status, output) = env.run(&["reload"]);
    assert!(status == Some(0) && output.contains("all engines"), "{output}");
}

#[test]
fn an_occupied_port_affects_only_remote_clients_until_it_is_free() {
    let [address] = hsm_hosts::address::free();
    let other_program = TcpListener::bind(address).unwrap();
    let mut daemon = Daemon::start(&format!("replicas = 1\nlisten-tcp = ['{address}']"));
    await_warning(&daemon, "see listen-tcp");
    let before = daemon.replica_pid(0);
    drop(other_program);
    daemon.await_replica(0, before);
    TcpStream::connect(address).unwrap();
    assert_eq!(warnings(&mut daemon.connect(0).greet()), "");

    stop(&mut daemon);
    let _other_program = TcpListener::bind(address).unwrap();
    assert_fails(daemon.env(), "check", 70, "see listen-tcp");
}

#[test]
fn a_deleted_store_is_reported_and_no_engine_replaces_it() {
    let daemon = start_anchored("");
    let env = daemon.env();
    fs::rename(env.path("state/store.db"), env.path("moved")).unwrap();
    await_warning(&daemon, "keys can be lost");
    assert_fails(env, "reload", 70, "was deleted while engines use it");
    let second = daemon.replica_pid(1);
    send_signal(second.unwrap(), Signal::KILL);
    daemon.await_log("exit status 70");
    assert!(!env.path("state/store.db").exists());

    fs::rename(env.path("moved"), env.path("state/store.db")).unwrap();
    daemon.await_replica(1, second);
    let mut peer = daemon.connect(0).greet();
    await_some("the end of the warning", || warnings(&mut peer).is_empty().then_some(()));
}
