//! Findings about upstreams begin and end with their cause.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::sync::mpsc;

use hsm_e2e::{address, wait};

use crate::testbed::PlainProxy;

const OK: &str = "\"verdict\":\"ok\"";

fn report(proxy: &PlainProxy, path: &str) -> String {
    proxy.curl(&format!("http://{}{path}", proxy.admin), &[])
}

#[track_caller]
fn await_report(proxy: &PlainProxy, part: &str) {
    wait::eventually(part, || report(proxy, "/readyz").contains(part));
}

/// Drops the `refused` requests and those for other hosts, like nginx with `return 444`. Reports
/// its answers.
fn serve(listener: TcpListener, refused: &'static str) -> mpsc::Receiver<()> {
    let (sender, answers) = mpsc::channel();
    std::thread::spawn(move || {
        for mut stream in listener.incoming().map_while(Result::ok) {
            let lines = BufReader::new(&stream).lines().map_while(Result::ok);
            let head: String = lines.take_while(|line| !line.is_empty()).collect();
            if head.contains("host: a.test") && !head.contains(refused) {
                let _may_be_closed = stream.write_all(b"HTTP/1.0 404 Not Found\r\n\r\n");
                let _may_be_ignored = sender.send(());
            }
        }
    });
    answers
}

#[test]
fn repaired_servers_need_no_visitor_and_scanners_raise_no_finding() {
    let directory = tempfile::tempdir().unwrap();
    let [main, backup] = address::free();
    let text = format!(
        "to = 'respond:503'\n[[site]]\nhost = 'a.test'\nplain = 'serve'\nto = 'app'\n\
         [[upstream]]\nname = 'app'\nservers = ['http://{main}', 'http://{backup}']\n\
         backup = ['http://{backup}']\neject = '5m'"
    );
    let proxy = PlainProxy::start(directory.path(), &text);
    let visit = |path| proxy.curl(path, &["-H", "Host: a.test"]);
    assert!(visit("/[1-6]").starts_with("502"));
    await_report(&proxy, "upstream-down");
    let answers = [main, backup].map(|it| serve(TcpListener::bind(it).unwrap(), "/xmlrpc.php"));
    await_report(&proxy, OK);
    assert_eq!(report(&proxy, "/metrics").matches("state=\"cooldown\"} 1").count(), 2);

    assert_eq!(answers[0].try_iter().count(), 1);
    assert!(proxy.curl("/[1-3]", &[]).starts_with("503"));
    assert!(visit("/xmlrpc.php?[1-30]").starts_with("502"));
    assert!(report(&proxy, "/readyz").contains(OK));
    let metrics = report(&proxy, "/metrics");
    for series in ["failure\"} 6\n", "deliberate\"} 3\n", "dropped\"} 30\n"] {
        assert!(metrics.contains(series), "{series}: {metrics}");
    }
    answers[0].recv_timeout(wait::DEFAULT_TIMEOUT).unwrap();
    assert!(report(&proxy, "/readyz").contains(OK));

    proxy.curl("/xmlrpc.php?[1-60]", &["-H", "Host: a.test", "-H", "Cookie: session=1"]);
    await_report(&proxy, "most of its recent requests failed");
    assert!(report(&proxy, "/metrics").contains("failure\"} 66\n"));
}

#[test]
fn a_server_that_drops_the_probe_is_up_but_its_dropped_requests_are_failures() {
    let directory = tempfile::tempdir().unwrap();
    let [server] = address::free();
    let text = format!("to = 'http://{server}'\n");
    let text = format!("{text}[[site]]\nhost = 'a.test'\nplain = 'serve'\n{text}");
    let proxy = PlainProxy::start(directory.path(), &text);
    proxy.curl("/[1-6]", &[]);
    await_report(&proxy, "upstream-down");
    serve(TcpListener::bind(server).unwrap(), "GET");
    wait::eventually("the server is up", || !report(&proxy, "/readyz").contains("server-failing"));
    proxy.curl("/[1-30]", &[]);
    await_report(&proxy, "most of its recent requests failed");
    assert!(report(&proxy, "/metrics").contains("failure\"} 36\n"));
}

#[test]
fn a_server_that_drops_what_another_serves_is_named() {
    let directory = tempfile::tempdir().unwrap();
    let good = PlainProxy::start(directory.path(), "to = 'respond:200'");
    let [bad] = address::free();
    serve(TcpListener::bind(bad).unwrap(), "/crash");
    let text = format!(
        "to = 'a'\n[[upstream]]\nname = 'a'\nservers = ['http://{}', 'http://{bad}']\n\
         max-failures = 0\nhost-header = 'a.test'",
        good.address
    );
    let proxy = PlainProxy::start(directory.path(), &text);
    proxy.curl("/crash?[1-100]", &[]);
    await_report(&proxy, &format!("{bad} of a"));

    // Drops move no visitor to a backup.
    let backup = format!("failures = 1\nbackup = ['http://{}']", good.address);
    let proxy = PlainProxy::start(directory.path(), &text.replace("failures = 0", &backup));
    assert_eq!(proxy.curl("/{crash,a,crash,b}", &[]).matches("404 Not Found").count(), 2);

    // A POST is not retried, so its server stays ejected although it passes the probe.
    let [other] = address::free();
    let probes = serve(TcpListener::bind(other).unwrap(), "POST");
    let text = text.replace(&bad.to_string(), &other.to_string());
    let proxy = PlainProxy::start(
        directory.path(),
        &text.replace("failures = 0", "failures = 1\neject = '5m'"),
    );
    proxy.curl("/[1-20]", &["-X", "POST"]);
    probes.recv_timeout(wait::DEFAULT_TIMEOUT).unwrap();
    assert_eq!(proxy.curl("/[1-20]", &["-X", "POST"]).matches("200 OK").count(), 20);
}

#[test]
fn a_server_that_fails_most_requests_is_named_and_a_404_is_always_retried() {
    let directory = tempfile::tempdir().unwrap();
    let start = |text: &str| PlainProxy::start(directory.path(), text);
    let good = start("to = 'respond:200'");
    let bad = start("to = 'respond:503'\n[[route]]\npath = '/file'\nto = 'respond:404'");
    let proxy = start(&format!(
        "to = 'a'\n[[upstream]]\nname = 'a'\nservers = ['http://{}', 'http://{}']\n\
         max-failures = 0\nretry-statuses = [404]",
        good.address, bad.address
    ));
    assert_eq!(proxy.curl("/file?[1-100]", &[]).matches("200 OK").count(), 100);
    assert!(report(&proxy, "/readyz").contains(OK));
    proxy.curl("/[1-100]", &["-X", "POST"]);
    let report = report(&proxy, "/readyz");
    assert!(report.contains(&format!("{} of a", bad.address)), "{report}");
    assert_eq!(report.matches("requests failed: the upstream answered 503").count(), 1);
}

#[test]
fn an_access_log_is_reported_until_it_can_be_opened() {
    let directory = tempfile::tempdir().unwrap();
    let proxy = PlainProxy::start(directory.path(), "to = 'respond:200'\naccess-log = 'DIR/a/log'");
    await_report(&proxy, "the access log can't be written");
    std::fs::create_dir(directory.path().join("a")).unwrap();
    await_report(&proxy, OK);
}
