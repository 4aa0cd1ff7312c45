//! Tests of health checks with servers that fail and recover.

use std::cell::Cell;
use std::rc::Rc;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::{LocalSet, spawn_local};
use tokio::time::sleep;

use super::*;
use crate::config::Config;
use crate::upstream::ServerGroup;

/// The time limit for each test.
const DEADLINE: Duration = Duration::from_secs(20);

/// The status with which a test's server responds.
type Status = Rc<Cell<u16>>;

fn group(server: &str, config_lines: &str) -> Arc<ServerGroup> {
    let text = format!(
        "[[upstream]]\nname = \"a\"\nservers = [{server:?}]\nhealth-interval = \"5ms\"\n\
         health-timeout = \"2s\"\n{config_lines}"
    );
    ServerGroup::from_settings(&Config::parse(&text).unwrap().upstreams.remove(0), None).unwrap()
}

async fn spawn_server(status: Status, requests: Rc<Cell<u32>>) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let host = url.trim_start_matches("http://").to_owned();
    spawn_local(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut head = Vec::new();
            while !head.ends_with(b"\r\n\r\n") {
                let Ok(byte) = stream.read_u8().await else { break };
                head.push(byte);
            }
            let head = String::from_utf8(head).unwrap();
            assert!(head.is_empty() || head.starts_with("GET /health?deep HTTP/1.1\r\n"), "{head}");
            assert!(head.is_empty() || head.contains(&format!("host: {host}\r\n")), "{head}");
            requests.set(requests.get() + 1);
            let answer = format!("HTTP/1.1 {} Text\r\nContent-Length: 0\r\n\r\n", status.get());
            let _ = stream.write_all(answer.as_bytes()).await;
        }
    });
    url
}

async fn wait_until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(Duration::from_millis(1)).await;
    }
}

fn on_worker(test: impl Future<Output = ()>) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let bounded = async { timeout(DEADLINE, test).await.expect("the test hangs") };
    LocalSet::new().block_on(&runtime, bounded);
}

fn start(group: &ServerGroup) -> Arc<Endpoint> {
    let settings = Rc::new(Settings::new(&Limits::default(), &Timeouts::default()));
    let server = Arc::clone(&group.members[0].server);
    spawn_local(monitor(
        "a".into(),
        Arc::clone(&server),
        server.options.check.clone().unwrap(),
        settings,
    ));
    Arc::clone(&server.addresses.all()[0])
}

#[test]
fn http_checks_honour_rise_and_fall() {
    on_worker(async {
        let status = Status::new(Cell::new(200));
        let requests = Rc::new(Cell::new(0));
        let url = spawn_server(Rc::clone(&status), Rc::clone(&requests)).await;
        let server = start(&group(
            &url,
            "health-check = \"http:/health?deep\"\nhealth-fall = 3\nhealth-rise = 2",
        ));
        wait_until(|| requests.get() >= 3).await;
        assert!(server.health.is_up());
        for _ in 0..2 {
            status.set(503);
            let before = requests.get();
            wait_until(|| !server.health.is_up()).await;
            assert!((3..=4).contains(&(requests.get() - before)), "{}", requests.get() - before);
            status.set(301);
            let before = requests.get();
            wait_until(|| server.health.is_up()).await;
            assert!((2..=3).contains(&(requests.get() - before)), "{}", requests.get() - before);
        }
    });
}

#[test]
fn the_expected_status_is_configurable() {
    on_worker(async {
        let status = Status::new(Cell::new(200));
        let requests = Rc::new(Cell::new(0));
        let url = spawn_server(Rc::clone(&status), Rc::clone(&requests)).await;
        let server =
            start(&group(&url, "health-check = \"http:/health?deep\"\nhealth-status = 204"));
        wait_until(|| !server.health.is_up()).await;
        status.set(204);
        wait_until(|| server.health.is_up()).await;
    });
}

#[test]
fn tcp_checks_only_connect_and_detect_a_late_server() {
    on_worker(async {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("app.sock");
        let server = start(&group(&format!("unix:{}", path.display()), "health-check = \"tcp\""));
        wait_until(|| !server.health.is_up()).await;
        let _listener = tokio::net::UnixListener::bind(&path).unwrap();
        wait_until(|| server.health.is_up()).await;
    });
}

#[test]
fn frequent_reloads_do_not_cancel_checks() {
    on_worker(async {
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let text = format!(
            "[[upstream]]\nname = 'a'\nservers = ['http://{}']\nhealth-check = 'http:/'\n\
             health-interval = '5ms'\nhealth-timeout = '100ms'",
            silent.local_addr().unwrap()
        );
        let config = Config::parse(&text).unwrap();
        let groups = ServerGroups::from_config(&config);
        let mut checks = HealthChecks::default();
        while groups.states().all(|(_, _, state)| state.is_up()) {
            checks.update(&groups, &config.limits, &config.timeouts);
            sleep(Duration::from_millis(20)).await;
        }
    });
}

#[test]
fn each_broken_response_is_reported_while_the_server_stays_up() {
    const COMPLETE: &str = "Content-Length: 2\r\n\r\nok";
    const STALLED: &str = "Transfer-Encoding: chunked\r\n\r\n2\r\nok\r\n";
    on_worker(async {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let server = start(&group(&url, "health-check = \"http:/\"\nhealth-fall = 2"));
        let cases = [
            ("Content-Length: 9\r\n\r\nok", true, true),
            ("Content-Length: 9\r\n\r\nok", true, true),
            ("Content-Len", true, true),
            (COMPLETE, true, false),
            (STALLED, true, true),
            (STALLED, false, false),
            ("\r\nends with the connection", true, false),
        ];
        let mut stream = listener.accept().await.unwrap().0;
        for (rest, closes, is_reported) in cases {
            // The client refuses a response that precedes its request.
            stream.read_u8().await.unwrap();
            stream.write_all(format!("HTTP/1.1 200 OK\r\n{rest}").as_bytes()).await.unwrap();
            if closes {
                stream.shutdown().await.unwrap();
            }
            // The next check begins after this one has been recorded.
            stream = listener.accept().await.unwrap().0;
            assert!(server.health.is_up(), "{rest}");
            let reason = server.health.failure().map(|failure| failure.reason);
            assert_eq!(reason.is_some(), is_reported, "{rest}: {reason:?}");
        }
    });
}
