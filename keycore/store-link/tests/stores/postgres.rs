//! Tests against Debian's PostgreSQL.

use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;

use hsm_hosts::{OpensslAuthority, PostgresServer, tool};
use hsm_store_link::{Account, ClientFiles, Postgres, SharedStore, TlsFiles, WriteOutcome};
use keycore_link::{Commit, Head, Revision};

use crate::conformance::check;
use crate::relay::Relay;
use crate::retrying::{Retrying, fails_with};
use crate::samples::{commit_on, copy, publish, put, record};

/// An SQL fragment that selects the server processes that are waiting for the standby.
const WAITING: &str = "FROM pg_stat_activity WHERE usename = 'hsm' AND wait_event = 'SyncRep'";

fn account() -> Account {
    Account { database: "hsm".into(), user: "hsm".into(), password_file: None, tls: None }
}

fn open_as(cluster: &str, hosts: &[String], account: Account) -> Retrying<Postgres> {
    let hosts: Vec<_> = hosts.iter().map(|host| host.parse().unwrap()).collect();
    Retrying(Postgres::new(&cluster.parse().unwrap(), &hosts, account).unwrap())
}

fn open(hosts: &[String]) -> Retrying<Postgres> {
    open_as("web", hosts, account())
}

/// Makes a commit that adds a record.
async fn add(store: &impl SharedStore, base: Head) -> Commit {
    let commit = commit_on(base, vec![put(&record(base.revision.0, Revision(0)))]);
    assert_eq!(store.commit(&commit).await, Ok(WriteOutcome::Made));
    commit
}

#[tokio::test]
#[ignore = "needs postgresql"]
async fn postgres_passes_the_conformance_tests() {
    let mut server = PostgresServer::primary();
    // Thousands of commits need not wait for a disk.
    server.restart_with("fsync = off");
    check(|cluster| open_as(cluster, &[server.socket()], account())).await;
}

#[tokio::test]
#[ignore = "needs postgresql"]
async fn a_lost_postgres_response_is_recovered_by_a_retry() {
    let server = PostgresServer::primary();
    let relay = Relay::to(server.address()).await;
    let store = open(&[relay.address.to_string()]);
    let head = publish(&store, &[]).await;
    let commit = commit_on(head, vec![put(&record(1, Revision(0)))]);
    relay.drop_responses(true);
    store.0.commit(&commit).await.unwrap_err();
    fails_with(&store, "no answer within").await;
    server.await_true("SELECT revision = 43 FROM hsm_head");
    // The hung connection holds no lock, and an unresponsive host does not hide another.
    let next = add(&open(&[relay.address.to_string(), server.socket()]), commit.head).await;
    relay.drop_responses(false);
    assert_eq!(store.commit(&commit).await, Ok(WriteOutcome::Made));
    let (records, last) = copy(&store).await;
    assert_eq!((records.len(), last), (2, Some(next)));
}

#[tokio::test]
#[ignore = "needs postgresql"]
async fn postgres_restarts_with_fewer_privileges() {
    let mut server = PostgresServer::primary();
    let store = open(&[server.socket()]);
    let head = add(&store, publish(&store, &[]).await).await.head;
    server.stop();
    fails_with(&store, &server.socket()).await;
    server.start();
    server.sql("REVOKE EXECUTE ON FUNCTION pg_control_system FROM public");
    assert_eq!(store.look().await.unwrap().head, Some(head));
    let head = add(&store, head).await.head;
    server.sql("REVOKE DELETE ON hsm_records FROM hsm");
    for refused in [store.commit(&commit_on(head, vec![])).await, store.clear(head).await] {
        let Ok(WriteOutcome::Refused(reason)) = refused else { panic!("{refused:?}") };
        assert!(reason.contains("permission denied for table hsm_records"), "{reason}");
    }
    assert_eq!(store.look().await.unwrap().head, Some(head));
}

#[tokio::test]
#[ignore = "needs postgresql"]
async fn postgres_requires_tls_a_certificate_and_a_password() {
    let openssl = tool::require("openssl");
    let mut server = PostgresServer::primary();
    let [files, other_ca] = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let path = |name: &str| files.path().join(name);
    OpensslAuthority::create(&openssl, other_ca.path());
    let authority = OpensslAuthority::create(&openssl, files.path());
    authority.issue("server", "IP:127.0.0.1", "serverAuth");
    authority.issue("hsm", "DNS:hsm", "clientAuth");
    for (name, password) in [("right", "sesame\n"), ("wrong", "barley\n")] {
        std::fs::write(path(name), password).unwrap();
        std::fs::set_permissions(path(name), Permissions::from_mode(0o600)).unwrap();
    }
    let client = Some(ClientFiles { certificate: path("hsm.crt"), key: path("hsm.key") });
    let tls = TlsFiles { ca: path("ca.crt"), client };
    let valid = Account { password_file: Some(path("right")), tls: Some(tls.clone()), ..account() };
    // The server would let this client in without TLS.
    let store = open_as("web", &[server.address().to_string()], valid.clone());
    fails_with(&store, "it offers no TLS").await;

    server.sql("ALTER ROLE hsm PASSWORD 'sesame'");
    for name in ["ca.crt", "server.crt", "server.key"] {
        server.write(name, &std::fs::read_to_string(path(name)).unwrap());
    }
    let rule = "hostssl hsm hsm 127.0.0.1/32 scram-sha-256 clientcert=verify-full";
    server.write("pg_hba.conf", &format!("local all postgres trust\n{rule}\n"));
    server.restart_with("ssl = on\nssl_ca_file = 'ca.crt'");
    let hosts = [server.address().to_string()];
    let store = open_as("web", &hosts, valid.clone());
    let records: Vec<_> = (0..3_000).map(|number| record(number, Revision(1))).collect();
    publish(&store, &records).await;
    assert_eq!(copy(&store).await.0.len(), 3_000);

    let with_tls = |tls| Account { tls, ..valid.clone() };
    let with_password = |password_file| Account { password_file, ..valid.clone() };
    for (account, reason) in [
        (with_password(Some(path("wrong"))), "password authentication failed"),
        (with_password(None), "password missing"),
        (with_tls(None), "no pg_hba.conf entry"),
        (with_tls(Some(TlsFiles { client: None, ..tls.clone() })), "valid client certificate"),
        (with_tls(Some(TlsFiles { ca: other_ca.path().join("ca.crt"), ..tls })), "invalid peer"),
    ] {
        fails_with(&open_as("web", &hosts, account), reason).await;
    }
    let by_name = [format!("localhost:{}", server.address().port())];
    fails_with(&open_as("web", &by_name, valid), "not valid for name").await;
}

#[tokio::test]
#[ignore = "needs postgresql"]
async fn the_old_primary_is_not_trusted_after_a_synchronous_failover() {
    let mut primary = PostgresServer::primary();
    let standby = primary.synchronous_standby();
    fails_with(&open(&[standby.socket()]), "it is a standby").await;
    let store = open(&[primary.socket(), standby.socket()]);
    let old_primary = open(&[primary.socket()]);
    let last = add(&old_primary, publish(&store, &[]).await).await;

    standby.promote();
    assert_eq!(primary.sql("SELECT revision FROM hsm_head"), "43", "it still answers reads");
    fails_with(&old_primary, "waits for a synchronous standby").await;
    assert_eq!(store.look().await.unwrap().head, Some(last.head));
    add(&store, last.head).await;
    assert_eq!(standby.sql("SELECT count(*) FROM hsm_records"), "2");

    // Retries do not exhaust the server's connections.
    for _ in 0..10 {
        old_primary.0.look().await.unwrap_err();
    }
    assert_eq!(primary.sql(&format!("SELECT count(*) < 10 {WAITING}")), "t");
}

#[tokio::test]
#[ignore = "needs postgresql"]
async fn a_promoted_lagging_standby_accepts_the_lost_commits() {
    let mut primary = PostgresServer::primary();
    let mut standby = primary.standby();
    let store = open(&[primary.socket(), standby.socket()]);
    let replicated = publish(&store, &[]).await;
    standby.catch_up(&primary);
    standby.stop();
    let first = add(&store, replicated).await;
    let second = add(&store, first.head).await;
    let before = copy(&store).await;
    primary.stop();
    standby.start();
    standby.promote();

    assert_eq!(store.look().await.unwrap().head, Some(replicated));
    assert_eq!(store.commit(&second).await, Ok(WriteOutcome::Conflict(Some(replicated))));
    for lost in [&first, &second] {
        assert_eq!(store.commit(lost).await, Ok(WriteOutcome::Made));
    }
    assert_eq!(copy(&store).await, before);

    // The old primary waits for no standby, so it would accept commits.
    primary.start();
    standby.stop();
    fails_with(&store, "it is an old primary").await;
}

#[tokio::test]
#[ignore = "needs postgresql"]
async fn a_commit_that_the_standby_lacks_is_never_acknowledged() {
    let mut primary = PostgresServer::primary();
    primary.sql("ALTER ROLE hsm SET client_min_messages = error");
    let mut standby = primary.synchronous_standby();
    let store = open(&[primary.socket()]);
    let commit = commit_on(publish(&store, &[]).await, vec![]);
    standby.stop();
    // An administrator ends the wait. PostgreSQL answers with success and a warning.
    let cancel = tokio::task::spawn_blocking(move || {
        primary.await_true(&format!("SELECT bool_or(pg_cancel_backend(pid)) {WAITING}"));
        primary
    });
    let error = store.0.commit(&commit).await.unwrap_err().0;
    // On a busy machine the time limit may come first.
    assert!(error.contains("canceling wait") || error.contains("no answer"), "{error}");
    let primary = cancel.await.unwrap();
    primary.await_true("SELECT revision = 43 FROM hsm_head");
    store.0.commit(&commit).await.unwrap_err();
    store.0.look().await.unwrap_err();
    standby.start();
    assert_eq!(store.commit(&commit).await, Ok(WriteOutcome::Made));
}
