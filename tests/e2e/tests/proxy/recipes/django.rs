//! Runs Django in gunicorn behind the proxy, with the recipe in `docs/recipes.md`.

use std::process::Command;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use data_encoding::HEXLOWER;
use hsm_e2e::{Program, address, tool};

use super::{adapt_to_test, recipes};
use crate::testbed::{self, Message, Request, Testbed, Version, filler};

const HOST: &str = "www.example.org";

/// gunicorn's master process. If it were killed, its worker would remain for a while.
struct Gunicorn(Program);

impl Drop for Gunicorn {
    fn drop(&mut self) {
        self.0.terminate(Duration::from_secs(60));
    }
}

#[test]
#[ignore = "needs django"]
fn django_gets_whole_uploads_and_slow_clients_occupy_no_worker() {
    let python = tool::python(&["django", "gunicorn"]);
    let testbed = Testbed::start();
    let directory = tempfile::tempdir().unwrap();
    testbed::write_files(
        directory.path(),
        &["mysite/static/site.css".into(), "mysite/private/a b.pdf".into()],
    );
    let [upstream] = address::free();
    let mut command = Command::new(python);
    // One synchronous worker, which is never restarted: any request that stalls blocks the site.
    command.args(["-B", "-m", "gunicorn", "--workers=1", "--timeout=0", "--graceful-timeout=1"]);
    command.arg(format!("--bind={upstream}")).arg("django_site:application");
    let gunicorn = Gunicorn(Program::start(command.current_dir(testbed::source_path("recipes"))));
    address::await_port("gunicorn", upstream);
    let config = adapt_to_test(&recipes()["Django and gunicorn"], directory.path(), |_| upstream);
    let proxy = testbed.proxy(directory.path(), config);
    let mut client = testbed.client(proxy.address);

    // Too large for the proxy's memory buffer.
    let body = filler(1_000_000);
    let upload = |version, is_chunked| Request {
        version,
        is_chunked,
        body: Some(body.clone()),
        ..Request::new("POST", HOST, "/describe")
    };
    for version in [Version::Http11, Version::Http2] {
        assert_received(&client.send(&upload(version, true)).unwrap(), &body);
    }

    let stalled =
        [false, true].map(|chunked| client.begin_upload(upload(Version::Http11, chunked)));
    assert_received(&client.send(&Request::new("GET", HOST, "/describe")).unwrap(), b"");
    for finish in stalled {
        assert_received(&finish(), &body);
    }

    for version in [Version::Http11, Version::Http2] {
        let mut get =
            |path| client.send(&Request { version, ..Request::new("GET", HOST, path) }).unwrap();
        let file = get("/download?name=a+b.pdf");
        assert_eq!(file.body, b"file mysite/private/a b.pdf");
        assert_eq!(file.header("content-type"), Some("application/pdf"));
        assert_eq!(file.header("content-disposition"), Some("attachment"));
        assert!(get("/download?name=../static/site.css").body.starts_with(b"502"));
        assert!(get("/protected/a%20b.pdf").body.starts_with(b"404"));
    }

    drop(gunicorn);
    let file = client.send(&Request::new("GET", HOST, "/static/site.css")).unwrap();
    assert_eq!(file.body, b"file mysite/static/site.css");
    assert_eq!(file.header("content-type"), Some("text/css; charset=utf-8"));
}

#[track_caller]
fn assert_received(response: &Message, body: &[u8]) {
    let hash = HEXLOWER.encode(digest(&SHA256, body).as_ref());
    assert_eq!(String::from_utf8_lossy(&response.body), format!("https {} {hash}", body.len()));
}
