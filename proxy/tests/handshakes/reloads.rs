//! Reloads while clients are connected, and while they connect.

mod open_connections;
mod unusable_files;

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use hsm_proxy::StartError;

use super::support::{Client, Signing, TestProxy, config, get};

const A: &str = "a.example";
const B: &str = "b.example";

#[test]
fn renewed_certificate_is_served_and_connections_and_tickets_survive() {
    let mut proxy = TestProxy::start(config(&[&[A]]), Signing::Immediate);
    let before = Client::new(&proxy);
    let mut open = before.connect(A).unwrap();
    get(&mut before.connect(A).unwrap(), A); // it has a ticket now

    proxy.renew(A);
    assert_eq!(proxy.reload(&proxy.config()).unwrap(), Vec::<&str>::new());
    let after = Client::new(&proxy).connect(A).unwrap();
    assert_eq!(after.certificate(), proxy.certificate(A), "the renewed certificate is served");
    assert!(get(&mut open, A).contains("full"), "the open connection keeps working");
    let signatures = proxy.signatures();
    assert!(get(&mut before.connect(A).unwrap(), A).contains("resumed"));
    assert_eq!(proxy.signatures(), signatures);
    assert!(proxy.metrics().contains("hsm_proxy_reloads_total{result=\"ok\"} 1\n"));
}

#[test]
fn broken_certificate_keeps_the_previous_one_and_other_sites_reload() {
    let mut proxy = TestProxy::start(config(&[&[A], &[B]]), Signing::Immediate);
    let sites = proxy.config().sites;
    proxy.renew(B);
    std::fs::write(&sites[0].cert.files()[0], "-----BEGIN CERTIFICATE-----\nhalf").unwrap();
    proxy.reload(&proxy.config()).unwrap();
    for host in [A, B] {
        let connection = Client::new(&proxy).connect(host).unwrap();
        assert_eq!(connection.certificate(), proxy.certificate(host), "{host}");
    }
    assert!(proxy.metrics().contains("hsm_proxy_stale_certificates 1\n"), "{}", proxy.metrics());
    proxy.renew(A);
    proxy.reload(&proxy.config()).unwrap();
    assert_eq!(Client::new(&proxy).connect(A).unwrap().certificate(), proxy.certificate(A));
    assert!(proxy.metrics().contains("hsm_proxy_stale_certificates 0\n"), "{}", proxy.metrics());
}

#[test]
fn failed_reload_changes_nothing() {
    let proxy = TestProxy::start(config(&[&[A], &[B]]), Signing::Immediate);
    let mut broken = proxy.config();
    broken.sites = config(&[&["new.example"]]).sites; // without a certificate
    assert!(matches!(
        proxy.reload(&broken),
        Err(StartError::Chain { site, .. }) if site == "new.example"
    ));

    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut busy = proxy.config();
    busy.sites.remove(0);
    busy.proxy.listen.push(taken.local_addr().unwrap());
    assert!(matches!(proxy.reload(&busy), Err(StartError::Listen { .. })));

    for host in [A, B] {
        Client::new(&proxy).connect(host).unwrap();
    }
    let metrics = proxy.metrics();
    assert!(metrics.contains("hsm_proxy_reloads_total{result=\"failed\"} 2\n"), "{metrics}");
    assert!(metrics.contains("hsm_proxy_config_behind 1\n"), "{metrics}");
}

#[test]
fn reload_applies_sites_timeouts_and_limits() {
    let proxy = TestProxy::start(config(&[&[A], &[B]]), Signing::Immediate);
    let mut changed = proxy.config();
    changed.sites.remove(1);
    changed.timeouts.handshake = Duration::from_millis(20);
    changed.limits.connections = 1;
    changed.proxy.workers = 7;
    changed.timeouts.sign = Duration::from_secs(1);
    assert_eq!(proxy.reload(&changed).unwrap(), ["proxy.workers", "timeouts.sign"]);

    let _silent = TcpStream::connect(proxy.address()).unwrap();
    proxy.wait_for_metric("hsm_proxy_handshakes_total{result=\"timed-out\"} 1\n");
    // On a busy machine, any handshake may take that long.
    changed.timeouts.handshake = Duration::from_secs(20);
    proxy.reload(&changed).unwrap();
    assert!(Client::new(&proxy).connect(B).is_err(), "no such site any more");
    let open = Client::new(&proxy).connect(A).unwrap();
    let waiting = proxy.connect_in_background(A);
    proxy.wait_for_metric("hsm_proxy_connections 1\n");
    drop(open);
    waiting.join().unwrap().unwrap();
}

#[test]
fn listen_addresses_can_be_added_and_removed() {
    let proxy = TestProxy::start(config(&[&[A]]), Signing::Immediate);
    // This uses another loopback address, whose port can't be another program's ephemeral port.
    let second = SocketAddr::from(([127, 0, 0, 53], proxy.address().port()));
    let mut more = proxy.config();
    more.proxy.listen.push(second);
    proxy.reload(&more).unwrap();
    let mut open = Client::new(&proxy).at(second).connect(A).unwrap();
    Client::new(&proxy).connect(A).unwrap();

    proxy.reload(&proxy.config()).unwrap();
    assert!(TcpStream::connect(second).is_err(), "the removed address still accepts connections");
    Client::new(&proxy).connect(A).unwrap();
    assert!(get(&mut open, A).contains("200 OK"), "its connection keeps working");
    proxy.reload(&more).unwrap();
    Client::new(&proxy).at(second).connect(A).unwrap();
}

#[test]
fn no_connection_is_refused_during_reloads() {
    let mut proxy = TestProxy::start(config(&[&[A], &[B]]), Signing::Immediate);
    let done = AtomicBool::new(false);
    let served = AtomicUsize::new(0);
    std::thread::scope(|scope| {
        // Stops the clients, also after a panic: the scope waits for them.
        let _done = SetOnDrop(&done);
        let clients = [A, B].map(|host| {
            let client = Client::new(&proxy);
            let done = &done;
            let served = &served;
            scope.spawn(move || {
                while !done.load(Relaxed) {
                    let response = get(&mut client.connect(host).unwrap(), host);
                    assert!(response.starts_with("HTTP/1.1 200"), "{response}");
                    served.fetch_add(1, Relaxed);
                }
            })
        });
        for round in 0..50 {
            let mut changed = proxy.config();
            changed.timeouts.idle = Duration::from_secs(60 + round % 2);
            if round % 2 == 1 {
                let second = SocketAddr::from(([127, 0, 0, 53], proxy.address().port()));
                changed.proxy.listen.push(second);
            }
            let enough = served.load(Relaxed) + 4;
            proxy.reload(&changed).unwrap();
            while served.load(Relaxed) < enough
                && clients.iter().all(|client| !client.is_finished())
            {
                std::thread::sleep(Duration::from_millis(1)); // poll the counter
            }
        }
    });
    proxy.stop();
}

#[test]
fn redirect_uses_the_reloaded_port() {
    let mut settings = config(&[&[A]]);
    settings.proxy.redirect_listen = vec![SocketAddr::from(([127, 0, 0, 1], 0))];
    let proxy = TestProxy::start(settings, Signing::Immediate);
    let location = || {
        let mut stream = TcpStream::connect(proxy.plain.unwrap()).unwrap();
        stream.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        stream
            .write_all(
                format!("GET /x HTTP/1.1\r\nHost: {A}\r\nConnection: close\r\n\r\n").as_bytes(),
            )
            .unwrap();
        let mut answer = String::new();
        stream.read_to_string(&mut answer).unwrap();
        assert!(answer.starts_with("HTTP/1.1 301 "), "{answer}");
        answer.lines().find_map(|line| line.strip_prefix("location: ").map(str::to_owned)).unwrap()
    };
    assert_eq!(location(), "https://a.example/x");
    let mut other = proxy.config();
    other.proxy.redirect_port = 8443;
    proxy.reload(&other).unwrap();
    assert_eq!(location(), "https://a.example:8443/x");
}

struct SetOnDrop<'a>(&'a AtomicBool);

impl Drop for SetOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Relaxed);
    }
}
