//! The recipe for a PostgreSQL primary with replicas.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use hsm_e2e::{PostgresServer, Program, address, run, tool, wait};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use toml::Table;

use super::{recipe, start_proxy};
use crate::testbed::Testbed;

const IS_WRITABLE: &str = "SELECT current_setting('transaction_read_only') = 'off'";

#[test]
#[ignore = "needs postgresql"]
fn new_connections_follow_a_promotion_and_old_ones_are_closed() {
    let testbed = Testbed::start();
    let directory = tempfile::tempdir().unwrap();
    let primary = PostgresServer::primary();
    let mut replica = primary.standby();
    replica.move_to(Ipv4Addr::new(127, 0, 0, 2));
    let servers = [&primary, &replica];
    let [listen, health] = address::free();
    let mut tables: Table =
        recipe(&testbed, "A primary with replicas", listen, "primary").parse().unwrap();
    let upstream = &mut tables["upstream"][0];
    upstream["servers"] = servers.map(|it| format!("tcp://{}", it.address())).to_vec().into();
    upstream["health-port"] = i64::from(health.port()).into();
    // Each check starts psql, which is slow on a loaded machine.
    upstream.as_table_mut().unwrap().insert("health-timeout".into(), "1m".into());
    let psql = |query: &str| {
        let mut psql = Command::new(tool::require("psql"));
        psql.env_clear().env("PGSSLROOTCERT", &testbed.certificate).args(["-XAtc", query]);
        let port = listen.port();
        psql.arg(format!(
            "host=db.example.org hostaddr=127.0.0.1 port={port} user=hsm sslmode=verify-full"
        ));
        psql
    };
    let is_served_by = |server: &PostgresServer| {
        let expected = format!("{}\n", server.address().port());
        (0..4).all(|_| run(&mut psql("SHOW port")).stdout == expected)
    };

    let is_done = &AtomicBool::new(false);
    std::thread::scope(|scope| {
        let _stop = StopOnDrop(is_done);
        for server in servers {
            let agent = TcpListener::bind(SocketAddr::new(server.address().ip(), health.port()));
            scope.spawn(move || report_role(&agent.unwrap(), server, is_done));
        }
        let _proxy = start_proxy(&testbed, directory.path(), &tables.to_string());
        assert!(is_served_by(&primary), "the replica was used");
        let mut old = Program::start(psql("SELECT pg_sleep(600)").stderr(Stdio::piped()));
        primary
            .await_true("SELECT count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'");

        // The old primary keeps running, so only the proxy can end the session.
        primary.sql("ALTER SYSTEM SET default_transaction_read_only = on");
        primary.sql("SELECT pg_reload_conf()");
        old.wait(wait::DEFAULT_TIMEOUT);
        let error = io::read_to_string(old.child().stderr.take().unwrap()).unwrap();
        assert!(error.contains("connection to server was lost"), "{error}");
        let refused = run(&mut psql("SELECT 1"));
        assert!(refused.stderr.contains("the proxy has no database server"), "{refused:?}");

        replica.promote();
        wait::eventually("the new primary is used", || is_served_by(&replica));
        run(&mut psql("CREATE TABLE written ()")).success();
    });
}

/// Answers health checks as Patroni's `/primary` does.
fn report_role(agent: &TcpListener, server: &PostgresServer, is_done: &AtomicBool) {
    // This also limits `accept`.
    set_socket_timeout(agent, Timeout::Recv, Some(Duration::from_secs(1))).unwrap();
    while !is_done.load(Relaxed) {
        let Ok((mut check, _)) = agent.accept() else { continue };
        let _ = check.read(&mut [0; 1024]);
        let status = if server.sql(IS_WRITABLE) == "t" { 200 } else { 503 };
        let _ = write!(check, "HTTP/1.1 {status} Role\r\nContent-Length: 0\r\n\r\n");
    }
}

/// Ends the agents, also after a panic.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}
