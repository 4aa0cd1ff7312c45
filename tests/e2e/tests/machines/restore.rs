//! "Restore a backup" in docs/machines.md, while the other machines keep running.

use std::fs;

use hsm_e2e::{PostgresServer, wait, writers};
use hsm_hosts::PASSWORD;
use keycore_client::Endpoint;
use keycore_wire::{AttributeChange, SetAttribute};

use crate::loopback::{Etcd, Node, Store, unseal_secret};

/// More changes than the machines and the shared store retain.
const MANY_CHANGES: usize = 4_200;

const NEW_NAME: &str = "cluster = 'restored'\n";

#[test]
#[ignore = "variant of a_recent_backup_is_restored; slow; needs etcd"]
fn an_old_backup_is_restored_on_etcd() {
    restore_after(&Etcd::start(&["--unsafe-no-fsync"]), MANY_CHANGES);
}

#[test]
#[ignore = "variant of a_recent_backup_is_restored; slow; needs postgresql"]
fn an_old_backup_is_restored_on_postgres() {
    let mut server = PostgresServer::primary();
    // Thousands of commits need not wait for a disk.
    server.restart_with("fsync = off");
    restore_after(&server, MANY_CHANGES);
}

#[test]
#[ignore = "needs etcd"]
fn a_recent_backup_is_restored() {
    restore_after(&Etcd::start(&[]), 70);
}

/// The entry of an interrupted attempt must not count as that of another machine.
#[test]
#[ignore = "needs etcd, sqlite3"]
fn an_interrupted_publication_can_be_repeated() {
    let etcd = Etcd::start(&[]);
    let [mut node] = Node::cluster(&etcd);
    let key = node.generate();
    // This is the state after a crash just before the head is written.
    node.stop();
    node.sql("UPDATE copy SET standing = 1");
    etcd.control(&["del", "/hsm/hsm/head"]).success();
    node.start();
    wait::eventually("the publication is aborted", || {
        node.path("state/aborted-publication.json").exists()
    });
    // A new link process recognizes the entry only by its mark.
    node.stop_link();
    node.start_link();
    assert!(node.retry_store("publish").contains("this is machine 0"));
    node.generate();
    assert!(node.signs(key));
}

fn restore_after(store: &impl Store, changes: usize) {
    let [mut first, mut second, mut third] = Node::cluster(store);
    let deleted = second.generate();
    let backup = create_backup(&mut second);
    second.delete(deleted);
    // The changes cost less without machines that apply them one by one.
    second.stop();
    third.stop();
    make_changes(&first, changes);
    third.start();
    let later = first.generate();

    // The restored machine was not number 0, and has a new unseal secret.
    move_to_new_name(&mut second);
    second.hsm(&format!("backup restore {backup} --identity identity.txt")).success();
    a_name_that_the_former_founder_got_first_is_refused(&mut first, &mut second);
    second.retry_store("publish");
    let new = second.generate();
    assert!(second.signs(deleted) && !second.signs(later));
    wait::eventually("the others keep serving", || first.signs(later) && third.signs(later));
    first.generate();

    a_machine_with_the_previous_records_is_harmless(&mut third, &second);

    for node in [&mut first, &mut third] {
        move_to_new_name(node);
        node.retry_store("join");
        let uid = rustix::process::geteuid().as_raw();
        node.admin(&format!("user set-peer-uid web --peer-uid {uid}"));
    }
    let newest = third.generate();
    for node in [&mut first, &mut second, &mut third] {
        // The audit logs must match the restored anchors.
        node.stop_engines();
        node.start_engines();
        wait::eventually("the keys sign", || {
            [deleted, new, newest].map(|key| node.signs(key)) == [true; 3]
        });
        assert!(!node.signs(later));
        node.await_status("It is in contact.");
    }
    let line = "remove --config link.toml --cluster hsm --yes";
    assert!(first.run("hsm-store-link", line).success().contains("removed"));
    first.generate();
}

/// Gives the former machine 0 a name before `restored` has published under it.
fn a_name_that_the_former_founder_got_first_is_refused(founder: &mut Node, restored: &mut Node) {
    let [old, new] =
        [&*founder, &*restored].map(|node| fs::read_to_string(node.path("link.toml")).unwrap());
    let publish_is_refused = |node: &Node| {
        wait::eventually("the name is refused", || {
            let refused = node.store("publish");
            assert_ne!(refused.code, Some(0), "{refused:?}");
            refused.stderr.contains("name that no other machine has")
        });
    };
    restart_link(founder, &format!("cluster = 'taken'\n{old}"));
    // This advice appears once the machine has written its entry.
    founder.await_status("don't use it");
    restart_link(restored, &new.replace(NEW_NAME, "cluster = 'taken'\n"));
    publish_is_refused(restored);
    // The entry outlasts the machine.
    restart_link(founder, &old);
    publish_is_refused(restored);
    restart_link(restored, &new);
}

/// Gives `old` the new name by mistake, and follows the advice to undo that.
fn a_machine_with_the_previous_records_is_harmless(old: &mut Node, restored: &Node) {
    const DIAGNOSIS: &str = "has restored a backup into the shared store";
    let settings = fs::read_to_string(old.path("link.toml")).unwrap();
    restart_link(old, &format!("{NEW_NAME}{settings}"));
    assert_eq!(old.await_status(DIAGNOSIS).code, Some(69));
    for line in ["accept", "publish", "publish --replace", "follow"] {
        wait::eventually(line, || {
            let refused = old.store(line);
            assert_ne!(refused.code, Some(0), "{refused:?}");
            refused.stderr.contains(DIAGNOSIS)
        });
    }
    wait::eventually("the restored machine sees the other one", || {
        let known = fs::read_to_string(restored.path("state/membership.json")).unwrap();
        known.matches("mark").count() == 2
    });
    restored.generate();

    restart_link(old, &settings);
    old.generate();
    restored.admin("cluster forget 2 --yes");
}

fn restart_link(node: &mut Node, settings: &str) {
    node.stop_link();
    node.write("link.toml", settings);
    node.start_link();
}

/// Configures backups on the machine, and returns the path of the first.
fn create_backup(node: &mut Node) -> String {
    let identity = node.hsm("--output json backup keygen --out identity.txt").json();
    let recipient = &identity["data"]["recipient"];
    let directory = node.path("backups");
    node.configure_engines(&format!(
        "[backup]\ndirectory = {directory:?}\nrecipients = [{recipient}]\nevery = 'never'"
    ));
    node.stop_engines();
    node.start_engines();
    node.admin("backup create");
    let files = fs::read_dir(directory).unwrap().map(|entry| entry.unwrap().path());
    let backups = files.filter(|path| path.extension().is_some_and(|extension| extension == "age"));
    backups.max().unwrap().display().to_string()
}

/// Renames one key `count` times. Each is a commit, and the store stays small.
fn make_changes(node: &Node, count: usize) {
    let endpoints = [Endpoint::Unix(node.path("run/engine-0.sock"))];
    let mut client = writers::log_in("web", PASSWORD, &endpoints);
    let key = node.generate();
    for number in 0..count {
        let change = AttributeChange::Label(format!("k{number}").parse().unwrap());
        let request = SetAttribute { key, change };
        wait::eventually("the key is renamed", || client.call(&request).is_ok());
    }
}

/// Restarts the machine with an empty store, the new cluster name and the new unseal secret.
fn move_to_new_name(node: &mut Node) {
    node.stop();
    fs::rename(node.path("state"), node.path("previous")).unwrap();
    let settings = fs::read_to_string(node.path("link.toml")).unwrap();
    node.write("link.toml", &format!("{NEW_NAME}{settings}"));
    node.write("unseal", &unseal_secret(2));
    node.start();
    node.await_engines();
}
