//! A shared store that answers but accepts no change is reported everywhere, with the cause, and
//! without a change being attempted.

use std::fs::{self, File};
use std::path::Path;

use hsm_e2e::namespaces::Namespaces;
use hsm_e2e::{PostgresServer, tool, wait};
use keycore_wire::StoreHealth;

use crate::loopback::Node;

/// Returns the problem behind `hsm_proxy_engine_store_up` and `/readyz`.
fn problem(node: &Node) -> Option<String> {
    node.call(&StoreHealth).map_or_else(|error| Some(error.to_string()), |status| status.problem)
}

/// Waits until all reports name `cause`, and then until a change is refused with it.
#[track_caller]
pub(crate) fn await_unwritable(node: &Node, cause: &str) {
    wait::eventually(cause, || problem(node).is_some_and(|problem| problem.contains(cause)));
    assert_eq!(node.await_status(cause).code, Some(69));
    wait::eventually("cluster info names the cause", || {
        node.hsm("cluster info").stdout.contains(cause)
            && node.hsm("--user web --peer cluster info").stdout.contains(" read-only ")
    });
    wait::eventually("check fails", || {
        let checked = node.run("hsm-store-link", "check --config link.toml");
        checked.code == Some(70) && checked.stderr.contains(cause)
    });
    wait::eventually("a change is refused", || {
        let line = "key generate-asymmetric-pair ec --curve p256 --usage sign --label";
        let label = node.call(&keycore_wire::ClusterInfo).unwrap().revision;
        let refused = node.hsm(&format!("--user web --peer {line} key-{label}")).stderr;
        assert!(!refused.contains("state-dir"), "{refused}");
        refused.contains("nothing was changed") && refused.contains(cause)
    });
}

/// Waits until no report has a problem, and then makes a change.
#[track_caller]
pub(crate) fn await_healthy(node: &Node) {
    wait::eventually("the store is healthy", || {
        problem(node).is_none()
            && node.store("status").code == Some(0)
            && !node.hsm("cluster info").stdout.contains("refuses requests")
            && node.run("hsm-store-link", "check --config link.toml").code == Some(0)
    });
    node.generate();
}

#[test]
#[ignore = "needs postgresql"]
fn locks_and_missing_privileges_in_postgres_are_reported_until_they_end() {
    let server = PostgresServer::primary();
    let [node] = Node::cluster(&server);
    let key = node.generate();
    for (statement, cause) in [
        ("LOCK hsm_records IN SHARE MODE", "another session locks hsm_records"),
        ("SELECT FROM hsm_head FOR UPDATE", "another session locks hsm_head"),
    ] {
        let session = server.hold(statement);
        await_unwritable(&node, cause);
        assert!(node.signs(key));
        drop(session);
        await_healthy(&node);
    }

    server.sql("REVOKE INSERT ON hsm_commits FROM hsm");
    assert_eq!(node.await_status("permission denied for table hsm_commits").code, Some(69));
    server.sql("GRANT INSERT ON hsm_commits TO hsm");
    await_healthy(&node);

    // Only a real commit reveals this fault.
    server.sql("ALTER TABLE hsm_commits ADD CONSTRAINT closed CHECK (false) NOT VALID");
    assert!(node.try_generate().is_err());
    assert_eq!(node.await_status("violates check constraint").code, Some(69));
    server.sql("ALTER TABLE hsm_commits DROP CONSTRAINT closed");
    node.generate();

    let read_only = |value| {
        server.sql(&format!("ALTER SYSTEM SET default_transaction_read_only = {value}"));
        server.sql("SELECT pg_reload_conf()");
    };
    read_only("on");
    assert_eq!(node.await_status("read-only").code, Some(69));
    read_only("off");
    await_healthy(&node);
}

#[test]
#[ignore = "variant of store_health::locks_and_missing_privileges; needs privileged, postgresql"]
fn a_full_disk_of_the_postgres_tables_is_reported_until_space_is_freed() {
    tool::require_privileged();
    // The server reaches this mount through the root of a process of its own user.
    let mount = "mount -t tmpfs -o size=2m,uid=65534,mode=0700 tables /mnt && mkdir /mnt/ready && \
                 exec setpriv --reuid=65534 --regid=65534 --clear-groups --pdeathsig=keep \
                 sleep infinity";
    let holder = Namespaces::start(&[], &["sh", "-c", mount]);
    let disk = format!("/proc/{}/root/mnt", holder.init_pid());
    let server = PostgresServer::primary();
    let [node] = Node::cluster(&server);
    wait::eventually("the disk is mounted", || Path::new(&disk).join("ready").exists());
    server.sql(&format!("CREATE TABLESPACE small OWNER hsm LOCATION '{disk}'"));
    for table in ["hsm_commits", "hsm_records"] {
        server.sql(&format!("ALTER TABLE {table} SET TABLESPACE small"));
    }

    let filler = Path::new(&disk).join("filler");
    let mut file = File::create(&filler).unwrap();
    // The probes use some space at times.
    wait::eventually("the disk is full", || {
        std::io::copy(&mut std::io::repeat(0), &mut file).unwrap_err();
        problem(&node).is_some()
    });
    await_unwritable(&node, "the disk of the database server is full");
    assert!(!node.log("link").contains("accepts changes again"), "the report flaps");
    drop(file);
    fs::remove_file(filler).unwrap();
    await_healthy(&node);
}

#[test]
#[ignore = "needs postgresql"]
fn after_a_major_upgrade_without_one_machine_the_advice_names_accept() {
    let old = PostgresServer::primary();
    let [mut first, mut second] = Node::cluster(&old);
    second.stop();
    first.stop_link();
    // As after pg_upgrade, the same rows are in a server with a new system identifier.
    let new = PostgresServer::primary();
    let tables = include_str!("../../../../keycore/store-link/src/postgres/tables.sql");
    new.sql(&format!("SET ROLE hsm; {tables}"));
    for table in ["hsm_head", "hsm_commits", "hsm_records", "hsm_machines"] {
        let file = Path::new(&old.socket()).with_file_name(table);
        old.sql(&format!("COPY {table} TO '{}'", file.display()));
        new.sql(&format!("COPY {table} FROM '{}'", file.display()));
    }
    first.use_store(&new);
    first.start_link();
    assert_eq!(first.await_status("`hsm-engine store accept --help`").code, Some(69));
    first.retry_store("accept");
    let key = first.generate();
    second.use_store(&new);
    second.start();
    wait::eventually("the other machine follows", || second.signs(key));
}

#[test]
#[ignore = "needs postgresql, sqlite3"]
fn an_unwritable_copy_is_reported_while_no_change_arrives() {
    let server = PostgresServer::primary();
    let [node] = Node::cluster(&server);
    node.sql("CREATE TRIGGER closed BEFORE UPDATE ON copy BEGIN SELECT RAISE(FAIL, 'closed'); END");
    assert_eq!(node.await_status("this machine's copy can't be updated").code, Some(69));
    assert!(problem(&node).is_some());
    node.sql("DROP TRIGGER closed");
    await_healthy(&node);
}
