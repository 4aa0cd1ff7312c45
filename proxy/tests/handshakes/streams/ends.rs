//! Each side of a stream gets all bytes of the other, and the same kind of end.

use std::io::{ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::time::{Duration, Instant};

use socket2::SockRef;

use super::{A, Server, await_result, client, start, stream, transfer};
use crate::support::{ClientCa, Connection, TEST_TIMEOUT, TestProxy};

fn proxy(keys: &str) -> (TestProxy, Server) {
    let server = Server::new();
    (start(&stream(1, A, &server.url(), keys)), server)
}

/// Sends `close_notify`.
pub(super) fn close(connection: &mut Connection) {
    connection.stream().conn.send_close_notify();
    connection.stream().flush().unwrap();
}

fn reset(stream: TcpStream) {
    SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap();
    drop(stream);
}

/// Returns all bytes, and the error that follows them.
fn read_all(mut from: impl Read) -> (Vec<u8>, Option<ErrorKind>) {
    let mut bytes = Vec::new();
    let error = from.read_to_end(&mut bytes).err().map(|error| error.kind());
    (bytes, error)
}

fn pattern(length: usize) -> Vec<u8> {
    let block: Vec<u8> = (0..=250).collect();
    let mut bytes = block.repeat(length.div_ceil(block.len()));
    bytes.truncate(length);
    bytes
}

const RESET: Option<ErrorKind> = Some(ErrorKind::ConnectionReset);

#[test]
fn a_half_close_passes_both_ways() {
    let (proxy, server) = proxy("");
    for version in rustls::ALL_VERSIONS {
        let client = client(&proxy, 1).versions(&[version]);
        let (mut connection, mut accepted) = server.connect(&client, A);
        connection.stream().write_all(b"request").unwrap();
        close(&mut connection);
        assert_eq!(read_all(&accepted), (b"request".to_vec(), None));
        accepted.write_all(b"response").unwrap();
        drop(accepted);
        assert_eq!(read_all(connection.stream()), (b"response".to_vec(), None));

        let (mut connection, accepted) = server.connect(&client, A);
        accepted.shutdown(Shutdown::Write).unwrap();
        assert_eq!(read_all(connection.stream()), (Vec::new(), None));
        connection.stream().write_all(b"more").unwrap();
        close(&mut connection);
        assert_eq!(read_all(&accepted), (b"more".to_vec(), None));
    }
    await_result(&proxy, "ok", 4);
}

#[test]
fn a_broken_stream_resets_the_other_side_after_its_last_bytes() {
    let (proxy, server) = proxy("require-close-notify = true");
    let client = client(&proxy, 1);

    let (mut connection, mut accepted) = server.connect(&client, A);
    SockRef::from(&accepted).set_tcp_nodelay(true).unwrap();
    accepted.write_all(b"half a resp").unwrap();
    reset(accepted);
    assert_eq!(read_all(connection.stream()), (b"half a resp".to_vec(), RESET));

    let (mut connection, accepted) = server.connect(&client, A);
    let mut records = Vec::new();
    for text in ["valid", "corrupted"] {
        connection.stream().conn.writer().write_all(text.as_bytes()).unwrap();
        connection.stream().conn.write_tls(&mut records).unwrap();
    }
    *records.last_mut().unwrap() ^= 1;
    connection.stream().sock.write_all(&records).unwrap();
    assert_eq!(read_all(&accepted), (b"valid".to_vec(), RESET));
    assert_eq!(read_all(connection.stream()).1, Some(ErrorKind::InvalidData), "an alert");

    // The server reads slowly, so much is still queued when the client's FIN arrives.
    SockRef::from(&server.0).set_recv_buffer_size(4096).unwrap();
    let (mut connection, accepted) = server.connect(&client, A);
    let sent = pattern(24 * 1024);
    connection.stream().write_all(&sent).unwrap();
    connection.stream().sock.shutdown(Shutdown::Write).unwrap();
    assert_eq!(read_all(connection.stream()), (Vec::new(), RESET));
    assert!(read_all(&accepted) == (sent, RESET), "a FIN without close_notify is a truncation");
    await_result(&proxy, "broken", 3);
}

#[test]
fn fin_without_close_notify_is_an_ordinary_end_unless_it_cuts_a_record() {
    let (proxy, server) = proxy("");
    for missing in [0, 1, 17, 22, 24] {
        let (mut connection, mut accepted) = server.connect(&client(&proxy, 1), A);
        let mut records = Vec::new();
        // The last record has 26 bytes.
        for text in ["first", "last"] {
            connection.stream().conn.writer().write_all(text.as_bytes()).unwrap();
            connection.stream().conn.write_tls(&mut records).unwrap();
        }
        connection.stream().sock.write_all(&records[..records.len() - missing]).unwrap();
        connection.stream().sock.shutdown(Shutdown::Write).unwrap();
        if missing > 0 {
            assert_eq!(read_all(&accepted), (b"first".to_vec(), RESET), "{missing}");
            continue;
        }
        assert_eq!(read_all(&accepted), (b"firstlast".to_vec(), None));
        transfer(&mut accepted, connection.stream(), b"response");
    }
    await_result(&proxy, "ok", 1);
    await_result(&proxy, "broken", 4);
}

#[test]
fn a_client_receives_nothing_until_the_server_sends() {
    let ca = ClientCa::new();
    let (proxy, server) = proxy(&format!("client-auth = 'request'\nclient-ca = {:?}", ca.file()));
    // The second client's ticket is longer than those that a site withholds.
    let with_certificate = client(&proxy, 1).with_certificate(&ca.issue(&"a".repeat(3000), 1));
    for client in [client(&proxy, 1), with_certificate] {
        let mut connection = client.connect(A).unwrap();
        let mut accepted = server.accept();
        transfer(connection.stream(), &mut accepted, b"message");
        assert_eq!(rustix::io::ioctl_fionread(&connection.stream().sock), Ok(0));
        assert_eq!(connection.tls().tls13_tickets_received(), 0);
        transfer(&mut accepted, connection.stream(), b"reply");
        assert_eq!(connection.tls().tls13_tickets_received(), 1);
    }
}

#[test]
fn a_silent_client_of_a_closed_server_loses_its_slot_but_no_bytes() {
    let (proxy, server) = proxy("[timeouts]\nstall = '100ms'");
    let (mut connection, mut accepted) = server.connect(&client(&proxy, 1), A);
    accepted.write_all(b"bye").unwrap();
    drop(accepted);
    await_result(&proxy, "timeout", 1);
    assert_eq!(read_all(connection.stream()), (b"bye".to_vec(), None));
}

#[test]
fn a_drain_lasts_as_long_as_the_latest_configuration_says() {
    let (proxy, server) = proxy("[timeouts]\ndrain = '0s'");
    let (mut connection, mut accepted) = server.connect(&client(&proxy, 1), A);
    let mut config = proxy.config();
    config.timeouts.drain = Some(TEST_TIMEOUT);
    proxy.reload(&config).unwrap();
    proxy.request_stop();
    while TcpStream::connect(proxy.address()).is_ok() {
        std::thread::sleep(Duration::from_millis(5)); // poll the listener
    }
    (0..20).for_each(|_| transfer(connection.stream(), &mut accepted, b"ping"));
}

#[test]
fn the_idle_timeout_and_the_end_of_a_drain_reset_both_sides() {
    let server = Server::new();
    for (timeouts, keys) in [("", "idle = '100ms'"), ("[timeouts]\ndrain = '0s'\n", "")] {
        let mut proxy = start(&(timeouts.to_owned() + &stream(1, A, &server.url(), keys)));
        let mut connection = client(&proxy, 1).connect(A).unwrap();
        let mut accepted = server.accept();
        if keys.is_empty() {
            transfer(&mut accepted, connection.stream(), b"* OK");
            proxy.stop();
        } else {
            await_result(&proxy, "timeout", 1);
        }
        assert_eq!(read_all(connection.stream()).1, RESET);
        assert_eq!(read_all(&accepted).1, RESET);
    }
}

#[test]
fn records_of_any_size_arrive_unchanged() {
    let (proxy, server) = proxy("");
    let (mut connection, accepted) = server.connect(&client(&proxy, 1), A);
    let sent = pattern(2 << 20);
    let echo = std::thread::spawn(move || {
        let (bytes, error) = read_all(&accepted);
        (&accepted).write_all(&bytes).unwrap();
        error
    });
    let rustls::StreamOwned { conn, sock } = connection.stream();
    let mut records = Vec::new();
    let mut rest = &sent[..];
    for length in [1, 16_384, 16_384, 7, 4091, 4096, 16_383, 300].into_iter().cycle() {
        let Some((record, after)) = rest.split_at_checked(length) else { break };
        conn.writer().write_all(record).unwrap();
        if length == 300 && records.len() < 200_000 {
            conn.refresh_traffic_keys().unwrap();
        }
        while conn.wants_write() {
            conn.write_tls(&mut records).unwrap();
        }
        rest = after;
    }
    records.chunks(100_003).try_for_each(|chunk| sock.write_all(chunk)).unwrap();
    connection.stream().write_all(rest).unwrap();
    close(&mut connection);
    assert!(read_all(connection.stream()) == (sent, None));
    assert_eq!(echo.join().unwrap(), None);
}

/// Writes until the socket's write timeout passes.
fn fill(mut to: impl Write) {
    /// Far more than the kernel buffers for two connections.
    const MAX_BUFFERED: usize = 64 << 20;

    let block = vec![0; 64 * 1024];
    let is_blocked = (0..MAX_BUFFERED / block.len()).any(|_| to.write_all(&block).is_err());
    assert!(is_blocked, "the proxy buffers without a limit");
}

#[test]
fn a_client_that_never_reads_does_not_outlast_its_server() {
    let (proxy, server) = proxy("[timeouts]\nstall = '100ms'");
    let (mut connection, accepted) = server.connect(&client(&proxy, 1), A);
    accepted.set_write_timeout(Some(Duration::from_millis(200))).unwrap();
    fill(&accepted);
    reset(accepted);
    // The proxy is not reading from the server, so only a write reveals the reset.
    let start = Instant::now();
    while !proxy.metrics().contains("hsm_proxy_stream_connections{stream=\"a.example:0\"} 0\n") {
        assert!(start.elapsed() < TEST_TIMEOUT, "the connection stays open");
        let _ = connection.stream().write_all(b"request");
        std::thread::sleep(Duration::from_millis(5)); // poll the metrics
    }
}

#[test]
fn a_side_that_does_not_read_blocks_the_other() {
    let (proxy, server) = proxy("");
    let (mut connection, accepted) = server.connect(&client(&proxy, 1), A);
    for socket in [&connection.stream().sock, &accepted] {
        socket.set_write_timeout(Some(Duration::from_millis(200))).unwrap();
    }
    fill(&accepted);
    fill(connection.stream());
    server.connect(&client(&proxy, 1), A);

    // A client that reads only after it has written must not wait for a server that is gone.
    reset(accepted);
    connection.stream().sock.set_write_timeout(Some(TEST_TIMEOUT)).unwrap();
    let written = connection.stream().write_all(&vec![0; 8 << 20]).map_err(|error| error.kind());
    assert_ne!(written, Err(ErrorKind::WouldBlock));
    assert!(read_all(connection.stream()).1.is_some());
    await_result(&proxy, "broken", 1);
    await_result(&proxy, "ok", 1);
}
