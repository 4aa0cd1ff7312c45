//! Certificates and passwords that are renewed, expire, or can't be used.

use std::fs;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use hsm_hosts::{PostgresServer, Program, address, run, tool, wait, write_private};
use keycore_link::{Answer, FromEngine, FromLink};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::program::{Engine, FLAGS, Machine, check, postgres_table};

const NEW_KEY: &str = "-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes";
const LEAF: &str = "-CA ca.pem -CAkey ca.key -addext basicConstraints=critical,CA:FALSE";
const ADDRESS: &str = "-addext subjectAltName=IP:127.0.0.1";

/// A CA, and the certificates `server` and `link`.
struct Files(TempDir);

impl Files {
    fn new() -> Self {
        let files = Self(tempfile::tempdir().unwrap());
        files.issue("ca", "-subj /CN=ca -days 999");
        files.issue("server", &format!("-subj /CN=etcd -days 99 {LEAF} {ADDRESS}"));
        files.issue("link", &format!("-subj /CN=link -days 99 {LEAF}"));
        files
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn openssl(&self, line: &str) {
        let mut openssl = Command::new(tool::require("openssl"));
        run(openssl.current_dir(self.0.path()).args(line.split(' '))).success();
    }

    /// Replaces the files by new ones, as a renewal does.
    fn issue(&self, name: &str, options: &str) {
        self.openssl(&format!("req -x509 {NEW_KEY} {options} -keyout new.key -out new.pem"));
        for kind in ["key", "pem"] {
            let [new, path] = ["new", name].map(|name| self.path(&format!("{name}.{kind}")));
            fs::rename(new, path).unwrap();
        }
    }

    /// Replaces the link's certificate by one that was issued 100 days ago.
    fn backdate_link(&self, days_left: i32) {
        let days = 100 + days_left;
        let line = format!("req -x509 -key link.key -subj /CN=link -days {days} {LEAF} -out new");
        // faketime's wrapper fails if a killed process with the same pid has left its semaphore.
        let [_faketime, openssl] = tool::require_all(["faketime", "openssl"]);
        let mut openssl = Command::new(openssl);
        openssl.env("LD_PRELOAD", "/usr/$LIB/faketime/libfaketimeMT.so.1").env("FAKETIME", "-100d");
        run(openssl.current_dir(self.0.path()).args(line.split(' '))).success();
        fs::rename(self.path("new"), self.path("link.pem")).unwrap();
    }

    fn table(&self, server: SocketAddr) -> String {
        let [ca, certificate, key] = ["ca.pem", "link.pem", "link.key"].map(|name| self.path(name));
        format!(
            "[etcd]\nendpoints = ['https://{server}']\nca = {ca:?}\ncertificate = {certificate:?}\n\
             key = {key:?}"
        )
    }

    /// Starts an etcd that requires a client certificate.
    fn etcd(&self, [client, peer]: [SocketAddr; 2]) -> Program {
        let line = format!(
            "--data-dir=data --listen-client-urls=https://{client} --client-cert-auth \
             --advertise-client-urls=https://{client} --listen-peer-urls=http://{peer} \
             --initial-advertise-peer-urls=http://{peer} --initial-cluster=default=http://{peer} \
             --trusted-ca-file=ca.pem --cert-file=server.pem --key-file=server.key"
        );
        let mut etcd = Command::new(tool::require("etcd"));
        etcd.current_dir(self.0.path()).args(line.split(' ')).args(FLAGS);
        Program::start(etcd.stderr(Stdio::null()))
    }
}

#[test]
#[ignore = "needs etcd"]
fn check_names_each_old_key_until_the_ca_is_replaced() {
    let files = Files::new();
    let addresses = address::free();
    let table = files.table(addresses[0]);
    let etcd = files.etcd(addresses);
    let report = check(&table, 0, "note: keys that are no longer recommended");
    for name in ["ca.pem (p256)", "link.pem (p256)", "127.0.0.1 (p256). See"] {
        assert!(report.contains(name), "{report}");
    }
    drop(etcd);

    let old_ca = fs::read_to_string(files.path("ca.pem")).unwrap();
    let p384 = "-pkeyopt ec_paramgen_curve:P-384 -days 99";
    files.issue("ca", &format!("-subj /CN=ca-2 {p384}"));
    files.issue("server", &format!("-subj /CN=etcd {p384} {LEAF} {ADDRESS}"));
    files.issue("link", &format!("-subj /CN=link {p384} {LEAF}"));
    let _etcd = files.etcd(addresses);
    let report = check(&table, 0, "no cluster");
    assert!(!report.contains("no longer recommended"), "{report}");

    files.openssl(&format!(
        "req -x509 -newkey rsa:2048 -nodes -subj /CN=link {LEAF} -keyout link.key -out link.pem"
    ));
    let new_ca = fs::read_to_string(files.path("ca.pem")).unwrap();
    fs::write(files.path("ca.pem"), new_ca + &old_ca).unwrap();
    let report = check(&table, 0, "link.pem (rsa-2048). See");
    assert!(report.contains("ca.pem (p256)"), "{report}");
}

#[test]
#[ignore = "needs etcd, faketime"]
fn an_expiring_certificate_is_reported_and_renewed_without_a_restart() {
    let files = Files::new();
    let addresses = address::free();
    let _etcd = files.etcd(addresses);
    let table = files.table(addresses[0]);
    assert!(!check(&table, 0, "no cluster").contains("warning"));
    files.backdate_link(20);
    check(&table, 0, "link.pem (CN=link) expires within 20 days");

    // etcd does not trust this certificate's issuer.
    files.issue("link", "-subj /CN=link -days 99");
    let machine = Machine::start(&table);
    let mut engine = machine.engine(None, None);
    while !matches!(engine.receive(), FromLink::Unreachable(_)) {}
    files.backdate_link(10);
    machine.link.signal(Signal::HUP);
    engine.await_warning(Some("expires within 10 days"));
}

#[test]
#[ignore = "needs etcd, faketime"]
fn damaged_certificate_files_are_reported_and_their_last_content_is_used() {
    let files = Files::new();
    let addresses = address::free();
    let mut etcd = files.etcd(addresses);
    let table = files.table(addresses[0]);
    let machine = Machine::start(&table);
    let mut engine = machine.engine(None, None);
    while !matches!(engine.receive(), FromLink::News { .. }) {}
    let await_warning = |engine: &mut Engine, expected| {
        machine.link.signal(Signal::HUP);
        engine.await_warning(expected);
    };
    for name in ["ca.pem", "link.pem", "link.key"] {
        let path = files.path(name);
        let good = fs::read_to_string(&path).unwrap();
        for content in [None, Some(""), Some(&good[..good.len() / 2])] {
            fs::remove_file(&path).unwrap();
            content.inspect(|content| write_private(&path, content));
            await_warning(&mut engine, Some(name));
            check(&table, 70, name);
            write_private(&files.path("new"), &good);
            fs::rename(files.path("new"), &path).unwrap();
            await_warning(&mut engine, None);
        }
    }

    files.backdate_link(-1);
    await_warning(&mut engine, Some("has expired; hsm-store-link uses the previous"));
    etcd.kill();
    while !matches!(engine.receive(), FromLink::Unreachable(_)) {}
    let _etcd = files.etcd(addresses);
    while !matches!(engine.receive(), FromLink::News { .. }) {}

    // A new certificate applies although `ca` is missing. etcd does not trust its issuer.
    fs::rename(files.path("ca.pem"), files.path("saved")).unwrap();
    files.issue("link", "-subj /CN=link -days 99");
    await_warning(&mut engine, Some("new connections to the shared store fail"));
    fs::rename(files.path("saved"), files.path("ca.pem")).unwrap();
    files.issue("link", &format!("-subj /CN=link -days 99 {LEAF}"));
    await_warning(&mut engine, None);
}

#[test]
#[ignore = "needs etcd"]
fn a_role_that_may_only_read_is_refused_at_once_with_the_reason() {
    let files = Files::new();
    let addresses = address::free();
    let _etcd = files.etcd(addresses);
    let table = files.table(addresses[0]);
    check(&table, 0, "no cluster");
    for line in [
        "role add reader",
        "role grant-permission reader --prefix read /hsm/",
        "user add link:unused",
        "user grant-role link reader",
        "user add root:unused",
        "auth enable",
    ] {
        let mut control = Command::new(tool::require("etcdctl"));
        control.current_dir(files.path("")).env("ETCDCTL_API", "3");
        control.args(["--cacert=ca.pem", "--cert=link.pem", "--key=link.key"]);
        run(control.arg(format!("--endpoints={}", addresses[0])).args(line.split(' '))).success();
    }
    check(&table, 70, "permission denied: grant");
    let machine = Machine::start(&table);
    let mut engine = machine.engine(Some(0), None);
    while !matches!(engine.receive(), FromLink::Condition(condition)
        if condition.write_error.is_some())
    {}
    engine.send(&FromEngine::Publish { request: 1, first: true, records: Vec::new() });
    let answer = engine.answer(1);
    assert!(
        matches!(&answer, Answer::Refused(reason) if reason.contains("permission")),
        "{answer:?}"
    );
}

#[test]
fn unusable_certificates_are_explained() {
    let files = Files::new();
    let version_1 = |name: &str| {
        files.openssl(&format!("req {NEW_KEY} -subj /CN=x -keyout {name}.key -out request"));
        files.openssl(&format!("x509 -req -in request -CA ca.pem -CAkey ca.key -out {name}.pem"));
        // Since 3.2, OpenSSL adds extensions by itself.
        let mut show = Command::new(tool::require("openssl"));
        let text = run(show.args(["x509", "-text", "-in"]).arg(files.path(&format!("{name}.pem"))));
        if text.stdout.contains("Version: 1") { "X.509 version 1" } else { "" }
    };
    let fails_with = |expected: &str| {
        let [server] = address::free();
        let line = format!("s_server -quiet -accept {server} -cert server.pem -key server.key");
        let mut openssl = Command::new(tool::require("openssl"));
        openssl.current_dir(files.path("")).args(line.split(' ')).stdin(Stdio::piped());
        let _server = Program::start(openssl.stdout(Stdio::null()).stderr(Stdio::null()));
        check(&files.table(server), 70, expected);
    };
    files.issue("server", &format!("-subj /CN=127.0.0.1 {ADDRESS}"));
    fails_with("a CA certificate, such as a self-signed one");
    files.issue("server", &format!("-subj /CN=127.0.0.1 {LEAF}"));
    fails_with("a common name is not enough");
    fails_with(version_1("server"));
    fails_with(version_1("link"));
}

#[test]
#[ignore = "needs postgresql"]
fn an_expiring_password_is_reported_and_changed_without_a_restart() {
    let server = PostgresServer::primary();
    server.write("pg_hba.conf", "local all all trust\nhost hsm hsm 127.0.0.1/32 scram-sha-256\n");
    server.sql(
        "SELECT pg_reload_conf(); DO $$ BEGIN EXECUTE format('ALTER ROLE hsm PASSWORD %L \
         VALID UNTIL %L', 'first', now() + interval '5 days'); END $$",
    );
    let directory = tempfile::tempdir().unwrap();
    let [file, new] = ["password", "new"].map(|name| directory.path().join(name));
    write_private(&file, "first");
    let table = postgres_table(&[server.address().to_string()]);
    let table = format!("{table}\npassword-file = {file:?}");
    check(&table, 0, "the password of hsm expires within 5 days");

    let machine = Machine::start(&table);
    let mut engine = machine.engine(None, None);
    while !matches!(engine.receive(), FromLink::News { .. }) {}
    let disconnect = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'hsm'";
    // The file changes first. The link can still reconnect.
    write_private(&new, "wrong");
    fs::rename(&new, &file).unwrap();
    machine.link.signal(Signal::HUP);
    engine.await_warning(Some("rejects the password in"));
    server.sql(disconnect);
    server.await_true(
        "SELECT count(*) > 0 FROM pg_stat_activity WHERE usename = 'hsm' AND query ~ 'hsm_head'",
    );

    // The database changes first. Only new connections notice.
    let change = "ALTER ROLE hsm PASSWORD 'second' VALID UNTIL 'infinity'";
    server.sql(change);
    loop {
        match engine.receive() {
            FromLink::Condition(it) if it.warnings.concat().contains("open ones close") => break,
            // The link had no open connection at that moment, for example after a timeout.
            FromLink::Unreachable(reason) if reason.contains("password") => {
                server.sql("ALTER ROLE hsm PASSWORD 'first'");
                while !matches!(engine.receive(), FromLink::News { .. }) {}
                server.sql(change);
            }
            _ => {}
        }
    }
    server.sql(disconnect);
    while !matches!(engine.receive(), FromLink::Unreachable(reason) if reason.contains("password"))
    {
    }
    write_private(&new, "second");
    fs::rename(new, &file).unwrap();
    engine.await_warning(None);
    while !matches!(engine.receive(), FromLink::News { .. }) {}
    fs::remove_file(file).unwrap();
    machine.link.signal(Signal::HUP);
    engine.await_warning(Some("can't read"));
}

#[test]
#[ignore = "needs postgresql, pgbouncer"]
fn check_rejects_a_pooler_in_transaction_mode() {
    use std::os::unix::fs::PermissionsExt;

    let server = PostgresServer::primary();
    let directory = tempfile::tempdir().unwrap();
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o755)).unwrap();
    let [users, config] = ["users", "pgbouncer.ini"].map(|name| directory.path().join(name));
    fs::write(&users, "\"hsm\" \"\"\n").unwrap();
    for (mode, code, expected) in [("transaction", 70, "transaction mode"), ("session", 0, ": ok")]
    {
        let [pooler] = address::free();
        let text = format!(
            "[databases]\nhsm = host=127.0.0.1 port={}\n[pgbouncer]\nlisten_addr = 127.0.0.1\n\
             listen_port = {}\nunix_socket_dir =\nauth_type = trust\nauth_file = {}\n\
             pool_mode = {mode}\n",
            server.address().port(),
            pooler.port(),
            users.display()
        );
        fs::write(&config, text).unwrap();
        let mut command = Command::new(tool::require("pgbouncer"));
        // PgBouncer refuses to run as root.
        command.args(rustix::process::geteuid().is_root().then_some("--user=nobody"));
        let _pooler = Program::start(command.arg(&config).stderr(Stdio::null()));
        wait::eventually("PgBouncer listens", || std::net::TcpStream::connect(pooler).is_ok());
        check(&postgres_table(&[pooler.to_string()]), code, expected);
    }
}
