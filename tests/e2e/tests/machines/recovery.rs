//! Damaged, foreign and failing shared stores, and how the commands report them.

use hsm_e2e::wait;

use crate::loopback::{Etcd, Node, unseal_secret};
use crate::store_health::{await_healthy, await_unwritable};

#[test]
#[ignore = "needs etcd, sqlite3"]
fn an_old_snapshot_is_overwritten_by_the_newest_machine_only() {
    let mut etcd = Etcd::start(&[]);
    let [first, mut second] = Node::cluster(&etcd);
    let deleted = first.generate();
    let snapshot = first.path("snapshot");
    etcd.save(&snapshot);
    first.delete(deleted);
    let seen = first.generate();
    wait::eventually("both machines have the key", || second.signs(seen));
    second.stop_link();
    let newest = [first.generate(), first.generate()];
    etcd.stop();
    [&first, &second].into_iter().for_each(Node::forget_old_commits);
    etcd.restore(Some(&snapshot));

    let status = first.await_status("older than this machine; machine 1");
    assert_eq!(status.code, Some(69));
    assert!(first.store("publish --replace").stderr.contains("does not use it"));
    second.start_link();
    second.await_status("has the latest changes");
    assert!(second.store("publish --replace").stderr.contains("has more changes"));
    first.await_status("`hsm-engine store publish --replace`");
    assert!(first.store("publish").stderr.contains("--replace"));
    let preview = first.store("follow").stdout;
    let count: u64 =
        preview.strip_prefix("At least ").unwrap().split(' ').next().unwrap().parse().unwrap();
    assert!(count >= 4 && preview.contains("would work again"), "{preview}");

    first.retry_store("publish --replace");
    wait::eventually("the other machine catches up", || {
        newest.iter().all(|key| second.signs(*key))
    });
    assert!(!first.signs(deleted) && !second.signs(deleted));
    second.generate();
    // The store was copied once at the join, and once now. A third copy would deadlock.
    assert_eq!(second.log("engine").matches("copying all records").count(), 2);
    assert_eq!(second.await_status("It is in contact").code, Some(0));
}

#[test]
#[ignore = "needs etcd"]
fn republishing_a_lost_store_without_a_dead_machine_requires_accept() {
    let mut etcd = Etcd::start(&[]);
    let [first, mut second] = Node::cluster(&etcd);
    let key = first.generate();
    second.stop();
    etcd.restore(None);
    first.await_status("has lost this cluster; machine 1");
    assert!(first.store("publish").stderr.contains("store accept --help"));
    assert!(first.retry_store("accept").contains("no longer waits for machine 1"));
    first.retry_store("publish");
    first.generate();
    second.start();
    wait::eventually("the machine returns", || second.signs(key));
}

#[test]
#[ignore = "needs etcd"]
fn a_machine_whose_divergence_is_undetectable_saves_its_keys() {
    let mut etcd = Etcd::start(&[]);
    let [mut first, mut second] = Node::cluster(&etcd);
    // Without the second machine's last commit, which allows its uid, nobody could log in there.
    let common = second.generate();
    wait::eventually("the first machine has all commits", || first.signs(common));
    first.stop_link();
    let own = second.generate();
    second.stop();
    // The second publication drops the commits at which the histories differ.
    etcd.restore(None);
    first.start_link();
    first.await_status("has lost this cluster; machine 1");
    first.retry_store("accept");
    first.retry_store("publish");
    let newest = [(); 20].map(|()| first.generate())[19];
    etcd.restore(None);
    first.await_status("has lost this cluster");
    first.retry_store("accept");
    first.retry_store("publish");
    second.start();
    wait::eventually("the machine copies all records", || second.signs(newest));
    assert!(!second.signs(own));
    wait::eventually("it warns", || second.hsm("cluster info").stdout.contains("store.db.saved-"));

    second.stop();
    for file in std::fs::read_dir(second.path("state")).unwrap().flatten() {
        let name = file.file_name().into_string().unwrap();
        if name.starts_with("store.db.saved-") {
            std::fs::rename(file.path(), second.path("state/store.db")).unwrap();
        } else if name.starts_with("store.db-") {
            std::fs::remove_file(file.path()).unwrap();
        }
    }
    second.start_engines();
    wait::eventually("the saved copy has the key", || second.signs(own));
}

#[test]
#[ignore = "needs etcd"]
fn a_machine_that_loses_no_key_by_a_full_copy_keeps_no_saved_store() {
    let mut etcd = Etcd::start(&[]);
    let [first, mut second] = Node::cluster(&etcd);
    let common = first.generate();
    wait::eventually("both machines have the key", || second.signs(common));
    second.stop();
    let newest = [(); 3].map(|()| first.generate())[2];
    etcd.restore(None);
    first.await_status("has lost this cluster");
    first.retry_store("accept");
    first.retry_store("publish");
    let copies = |node: &Node| node.log("engine").matches("copy is complete").count();
    let before = copies(&second);
    second.start();
    wait::eventually("all records are copied", || copies(&second) > before && second.signs(newest));
    let files = std::fs::read_dir(second.path("state")).unwrap();
    let names: Vec<_> = files.map(|file| file.unwrap().file_name()).collect();
    assert!(!names.iter().any(|name| name.to_string_lossy().contains("saved")), "{names:?}");
}

#[test]
#[ignore = "needs etcd"]
fn a_store_with_missing_records_is_rejected_and_republished() {
    let etcd = Etcd::start(&[]);
    let [first] = Node::cluster(&etcd);
    let key = first.generate();
    let mut second = Node::new(&etcd);
    second.start();
    second.await_engines();
    let join_fails = || {
        wait::eventually("the join fails", || {
            let joined = second.store("join");
            assert_ne!(joined.code, Some(0), "{joined:?}");
            joined.stderr.contains("missing or altered")
        });
    };
    // Only the keys are missing.
    etcd.control(&["del", "--prefix", "/hsm/hsm/record/004"]).success();
    join_fails();
    etcd.control(&["del", "--prefix", "/hsm/hsm/record/"]).success();
    join_fails();
    let checked = first.run("hsm-store-link", "check --config link.toml");
    assert!(checked.code == Some(70) && checked.stderr.contains("lost records"), "{checked:?}");

    wait::eventually("the store is filled", || first.store("publish").stdout.contains("has all"));
    second.retry_store("join");
    second.admin("user list");
    let info = second.hsm(&format!("--user web --password-file password key info id:{key}"));
    assert_eq!(info.code, Some(0), "{info:?}");
}

#[test]
#[ignore = "needs etcd"]
fn a_machine_rejects_another_clusters_store_and_keeps_its_records() {
    let etcd = Etcd::start(&[]);
    let [mut first, mut second] = Node::cluster(&etcd);
    let key = second.generate();
    let mut foreign = Node::bootstrap(&etcd);
    foreign.configure_link("other", &[etcd.url()]);
    foreign.start_link();
    (0..60).for_each(|_| drop(foreign.try_generate()));
    foreign.retry_store("publish");
    // Machine 0 exists in both clusters, machine 1 in one only.
    for node in [&mut first, &mut second] {
        node.stop();
        node.configure_link("other", &[etcd.url()]);
        node.configure_engines("unseal = 'custodians'");
        node.start();
    }
    for node in [&mut first, &mut second] {
        node.await_status("holds a different cluster");
        node.stop();
        node.configure_link("hsm", &[etcd.url()]);
        node.configure_engines("");
        node.start();
    }
    wait::eventually("both have their records", || first.signs(key) && second.signs(key));
    let entries = etcd.control(&["get", "--prefix", "--keys-only", "/hsm/other/machine/"]);
    assert_eq!(entries.success().trim(), "/hsm/other/machine/0");

    let remove =
        |options| first.run("hsm-store-link", &format!("remove --config link.toml {options}"));
    assert!(remove("--cluster other --yes").stderr.contains("still uses it"));
    foreign.stop();
    assert!(remove("--cluster other").stderr.contains("without --yes"));
    remove("--cluster other --yes").success();
    assert_eq!(etcd.control(&["get", "--prefix", "--keys-only", "/hsm/other/"]).success(), "");
    first.generate();
}

#[test]
#[ignore = "needs etcd"]
fn a_machine_that_missed_a_new_unseal_secret_catches_up_first() {
    let etcd = Etcd::start(&[]);
    let [first, mut second] = Node::cluster(&etcd);
    second.stop();
    for node in [&first, &second] {
        node.write("unseal", &unseal_secret(2));
    }
    first.admin("cluster change-unseal --unseal secret --new-secret-file unseal");
    let key = first.generate();
    let checked = second.run("hsm-engine", "check --config engine.toml");
    assert!(checked.stderr.contains("the copy is older than the change"), "{checked:?}");
    // Without the commits in between, the machine has to copy all records.
    first.retry_store("publish --replace");

    // While it is sealed, it can't verify them.
    second.configure_engines("unseal = 'custodians'");
    second.start();
    second.await_status("keeps its old ones until it can verify");
    second.stop();
    second.configure_engines("");
    second.start_engines();
    hsm_e2e::address::await_socket("the link's socket", &second.path("run/link-0.sock"));
    second.start_link();
    wait::eventually("the machine serves", || second.signs(key));
}

#[test]
#[ignore = "needs etcd, sqlite3"]
fn a_full_etcd_and_an_unwritable_local_copy_are_reported() {
    let etcd = Etcd::start(&["--quota-backend-bytes=3000000"]);
    let [first, mut second] = Node::cluster(&etcd);
    let key = first.generate();
    let await_refusal = |node: &Node, expected: &str| {
        wait::eventually(expected, || {
            node.try_generate().is_err_and(|error| error.to_string().contains(expected))
        });
    };

    second.sql("ALTER TABLE commits RENAME TO hidden");
    first.generate();
    assert_eq!(second.await_status("this machine's copy can't be updated").code, Some(69));
    await_refusal(&second, "this machine's copy can't be updated");
    second.sql("ALTER TABLE hidden RENAME TO commits");
    second.generate();

    let filler = "x".repeat(120_000);
    wait::eventually("etcd is full", || etcd.control(&["put", "filler", &filler]).code != Some(0));
    await_unwritable(&first, "etcd is full");
    second.stop_link();
    second.start_link();
    wait::eventually("the link logs the cause", || {
        second.log("link").matches("etcd is full").count() > 1
    });
    second.await_status("It is in contact");
    await_refusal(&second, "etcd is full");
    assert!(second.signs(key));
    wait::eventually("no machine is reported as gone", || {
        let info = first.hsm("--user web --peer cluster info").stdout;
        info.contains("can't make changes: ") && !info.contains("cluster forget")
    });

    let mut third = Node::new(&etcd);
    third.start();
    third.await_engines();
    wait::eventually("the join fails", || third.store("join").stderr.contains("etcd is full"));
    etcd.control(&["del", "filler"]).success();
    let status = etcd.control(&["endpoint", "status", "--write-out=json"]).json();
    etcd.control(&["compact", &status[0]["Status"]["header"]["revision"].to_string()]).success();
    etcd.control(&["--command-timeout=60s", "defrag"]).success();
    etcd.control(&["alarm", "disarm"]).success();
    await_healthy(&first);
}
