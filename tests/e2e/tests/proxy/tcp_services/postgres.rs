//! `protocol = "postgresql"`: psql with a real server, and each kind of first packet with a mock.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::Arc;

use hsm_e2e::{
    PostgresServer, Program, ProxyProcess, address, binary, run, self_signed, tool, wait,
};
use rustix::process::Signal;
use rustls::{ClientConnection, StreamOwned};

use super::{accept, listen, recipe, roots, start_proxy};
use crate::testbed::Testbed;

const SSL_REQUEST: &[u8] = b"\0\0\0\x08\x04\xd2\x16\x2f";
const GSSENC_REQUEST: &[u8] = b"\0\0\0\x08\x04\xd2\x16\x30";
const CANCEL_REQUEST: &[u8] = b"\0\0\0\x10\x04\xd2\x16\x2e\0\0\x30\x39key!";
const STARTUP_MESSAGE: &[u8] = b"\0\0\0\x12\0\x03\0\0user\0ann\0\0";

#[test]
#[ignore = "needs postgresql, psql-18"]
fn psql_connects_with_both_negotiations_and_cancels_a_query() {
    let old = tool::require("psql");
    let new = tool::from_environment("psql-18", "psql");
    let testbed = Testbed::start();
    let directory = tempfile::tempdir().unwrap();
    let (key, certificate) = self_signed(&tool::require("openssl"), directory.path(), "postgres");
    let server = start_server(&key, &certificate);
    let [plain, encrypted] = address::free();
    let tables = [
        recipe(&testbed, "PostgreSQL", plain, &format!("unix:{}", server.socket())),
        recipe(&testbed, "PostgreSQL", encrypted, "tls").replace("db.example", "tls.example"),
        format!(
            "[[upstream]]\nname = 'tls'\nservers = ['tls://{}']\ntls-name = 'localhost'\n\
             tls-ca = {certificate:?}\nhealth-check = 'tcp'\nhealth-fall = 1\n\
             health-interval = '5m'\nhealth-timeout = '5m'\n",
            server.address()
        ),
    ];
    let proxy = start_proxy(&testbed, directory.path(), &tables.concat());
    let psql = |program: &Path, address: SocketAddr, options: &str| {
        let host = if address == plain { "db" } else { "tls" };
        let mut psql = Command::new(program);
        psql.env_clear().env("PGPASSWORD", "secret").env("HOME", directory.path());
        psql.env("PGSSLROOTCERT", &testbed.certificate).arg("-XAt").arg(format!(
            "host={host}.example.org hostaddr=127.0.0.1 port={} user=hsm sslmode=verify-full \
             {options}",
            address.port()
        ));
        psql
    };

    for (program, address, options) in [
        (&old, plain, ""),
        (&new, plain, "sslnegotiation=postgres"),
        (&new, plain, "sslnegotiation=direct"),
        (&new, encrypted, "sslnegotiation=direct channel_binding=disable"),
    ] {
        let query = "SELECT current_user, ssl FROM pg_stat_ssl WHERE pid = pg_backend_pid()";
        let row = run(psql(program, address, options).args(["-c", query])).success();
        assert_eq!(row, if address == plain { "hsm|f\n" } else { "hsm|t\n" }, "{options}");
        cancel_a_query(psql(program, address, options), &server);
    }

    for (address, options, expected) in [
        (plain, "sslmode=disable", "FATAL:  this server requires TLS"),
        (plain, "channel_binding=require", "channel binding"),
        (encrypted, "", "SCRAM channel binding check failed"),
    ] {
        let output = run(psql(&new, address, options).args(["-c", "SELECT 1"]));
        assert!(output.code == Some(2) && output.stderr.contains(expected), "{output:?}");
    }

    let report = check(&proxy);
    for warning in ["trust or peer", "hostssl", "channel_binding=disable"] {
        assert!(report.contains(warning), "{report}");
    }
}

#[test]
fn each_kind_of_first_packet_gets_its_answer() {
    let testbed = Testbed::start();
    let directory = tempfile::tempdir().unwrap();
    let [upstream, second] = [(); 2].map(|()| listen());
    let [to, other_to] =
        [&upstream, &second].map(|it| format!("'tcp://{}'", it.local_addr().unwrap()));
    let [denied, ambiguous, balanced] = address::free::<3>().map(|address| address.to_string());
    let postgresql = format!("protocol = 'postgresql'\nto = {to}");
    let streams = [
        ("db", "SHARED", postgresql.clone()),
        ("other", "SHARED", format!("to = {to}")),
        ("denied", &denied, format!("{postgresql}\nallow = ['192.0.2.0/24']")),
        ("one", &ambiguous, postgresql.clone()),
        ("two", &ambiguous, postgresql),
        ("pair", &balanced, "protocol = 'postgresql'\nto = 'pair'".to_owned()),
    ]
    .map(|(name, listen, keys)| {
        format!(
            "[[stream]]\nhost = '{name}.example.org'\nlisten = ['{listen}']\ncert = 'CERT'\n\
             {keys}\n"
        )
    });
    let pair = format!("[[upstream]]\nname = 'pair'\nservers = [{to}, {other_to}]\n");
    let proxy = start_proxy(&testbed, directory.path(), &(streams.concat() + &pair));
    let negotiate = |requests: &[(&[u8], &[u8])]| {
        let mut client = connect(proxy.address);
        for (request, reply) in requests {
            request.iter().for_each(|&byte| client.write_all(&[byte]).unwrap());
            expect(&mut client, reply);
        }
        client
    };
    let gssenc = (GSSENC_REQUEST, &b"N"[..]);
    let ssl = (SSL_REQUEST, &b"S"[..]);

    // libpq sends ALPN since version 17.
    for (requests, alpn) in
        [(&[ssl][..], None), (&[gssenc, ssl], Some("postgresql")), (&[], Some("postgresql"))]
    {
        let mut client = handshake(&testbed, negotiate(requests), "db", alpn).unwrap();
        assert_eq!(client.conn.alpn_protocol(), alpn.map(str::as_bytes));
        client.write_all(STARTUP_MESSAGE).unwrap();
        let mut server = accept(&upstream);
        expect(&mut server, STARTUP_MESSAGE);
        // Without `AuthenticationOk`, the proxy would probe the server.
        server.write_all(b"R\0\0\0\x08\0\0\0\0").unwrap();
    }

    // Without SNI, only the PostgreSQL stream can be meant.
    let mut config =
        hsm_e2e::tls::client().with_root_certificates(roots(&testbed)).with_no_client_auth();
    config.enable_sni = false;
    let mut tls = ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap()).unwrap();
    let mut client = negotiate(&[ssl]);
    tls.complete_io(&mut client).unwrap();
    accept(&upstream);

    // Like the site, the port's other stream is served, but not to a PostgreSQL client.
    let _client = handshake(&testbed, negotiate(&[]), "other", None).unwrap();
    accept(&upstream);
    for (requests, name, alpn) in [
        (&[][..], "db", None),
        (&[], "db", Some("h2")),
        (&[ssl], "db", Some("h2")),
        (&[ssl], "other", None),
        (&[ssl], "localhost", None),
    ] {
        let error = handshake(&testbed, negotiate(requests), name, alpn).unwrap_err();
        let alert = error.downcast::<rustls::Error>();
        assert!(matches!(alert, Ok(rustls::Error::AlertReceived(_))), "{name} {alpn:?}: {alert:?}");
    }

    assert_eq!(last_reply(negotiate(&[gssenc]), GSSENC_REQUEST), b"");
    assert_eq!(last_reply(negotiate(&[]), &[SSL_REQUEST, STARTUP_MESSAGE].concat()), b"");
    let error = last_reply(negotiate(&[gssenc]), STARTUP_MESSAGE);
    assert!(error.starts_with(b"E") && String::from_utf8_lossy(&error).contains("requires TLS"));
    let error = last_reply(connect(denied.parse().unwrap()), STARTUP_MESSAGE);
    assert!(String::from_utf8_lossy(&error).contains("57P03"), "pg_isready must not see success");
    for address in [&denied, &ambiguous] {
        assert_eq!(last_reply(connect(address.parse().unwrap()), CANCEL_REQUEST), b"");
    }
    assert!(upstream.accept().is_err(), "a refused client has reached the upstream");

    // libpq sends its next query once this connection closes, so the server must close it first.
    let mut client = negotiate(&[(CANCEL_REQUEST, b"")]);
    let mut server = accept(&upstream);
    expect(&mut server, CANCEL_REQUEST);
    negotiate(&[ssl]);
    client.set_nonblocking(true).unwrap();
    assert_eq!(client.read(&mut [0]).unwrap_err().kind(), ErrorKind::WouldBlock);
    client.set_nonblocking(false).unwrap();
    drop(server);
    assert_eq!(client.read(&mut [0]).unwrap(), 0);

    // Any server may have the session.
    let mut client = connect(balanced.parse().unwrap());
    client.write_all(CANCEL_REQUEST).unwrap();
    for server in [&upstream, &second] {
        expect(&mut accept(server), CANCEL_REQUEST);
    }

    let report = check(&proxy);
    assert!(report.contains(&format!("{ambiguous} has several PostgreSQL streams")), "{report}");
}

/// Starts a server that requires the password `secret` from `hsm`, and TLS on its port.
fn start_server(key: &Path, certificate: &Path) -> PostgresServer {
    let mut server = PostgresServer::primary();
    server.sql("ALTER ROLE hsm PASSWORD 'secret'");
    server.write("server.key", &std::fs::read_to_string(key).unwrap());
    server.write("server.crt", &std::fs::read_to_string(certificate).unwrap());
    server.write(
        "pg_hba.conf",
        "local all postgres trust\nlocal hsm hsm scram-sha-256\n\
         hostssl hsm hsm 127.0.0.1/32 scram-sha-256\n",
    );
    server.restart_with("ssl = on");
    server
}

fn cancel_a_query(mut psql: Command, server: &PostgresServer) {
    let mut psql = Program::start(psql.args(["-c", "SELECT pg_sleep(600)"]).stderr(Stdio::piped()));
    server.await_true("SELECT count(*) = 1 FROM pg_stat_activity WHERE wait_event = 'PgSleep'");
    psql.signal(Signal::INT);
    psql.wait(wait::DEFAULT_TIMEOUT);
    let error = io::read_to_string(psql.child().stderr.take().unwrap()).unwrap();
    assert!(error.contains("canceling statement due to user request"), "{error}");
}

/// Returns the output of `hsm-proxy check`.
fn check(proxy: &ProxyProcess) -> String {
    let output =
        run(Command::new(binary("hsm-proxy")).args(["check", "--config"]).arg(&proxy.file));
    output.stdout + &output.stderr
}

fn connect(address: SocketAddr) -> TcpStream {
    let client = TcpStream::connect(address).unwrap();
    client.set_nodelay(true).unwrap();
    client.set_read_timeout(Some(wait::DEFAULT_TIMEOUT / 2)).unwrap();
    client
}

/// Performs a handshake for `localhost` or a name below `example.org`.
fn handshake(
    testbed: &Testbed,
    mut socket: TcpStream,
    name: &str,
    alpn: Option<&str>,
) -> io::Result<StreamOwned<ClientConnection, TcpStream>> {
    let mut config =
        hsm_e2e::tls::client().with_root_certificates(roots(testbed)).with_no_client_auth();
    config.alpn_protocols.extend(alpn.map(Vec::from));
    let name = if name == "localhost" { name.to_owned() } else { format!("{name}.example.org") };
    let mut tls = ClientConnection::new(Arc::new(config), name.try_into().unwrap()).unwrap();
    tls.complete_io(&mut socket)?;
    Ok(StreamOwned::new(tls, socket))
}

#[track_caller]
fn expect(socket: &mut TcpStream, expected: &[u8]) {
    let mut received = vec![0; expected.len()];
    socket.read_exact(&mut received).unwrap();
    assert_eq!(received, expected);
}

/// Sends a packet, and returns all that arrives until the proxy closes or resets the connection.
#[track_caller]
fn last_reply(mut client: TcpStream, packet: &[u8]) -> Vec<u8> {
    client.write_all(packet).unwrap();
    let mut reply = Vec::new();
    if let Err(error) = client.read_to_end(&mut reply) {
        assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    }
    reply
}
