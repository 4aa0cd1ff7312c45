//! The status page in a browser: in normal operation, after an engine has died, and when the proxy
//! has exited.

use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use hsm_e2e::{Browser, Stack, StackOptions, binary, run, tool, wait};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;

/// Window sizes: wide enough for two columns, and a phone.
const DESKTOP: &str = "1180,1300";
const PHONE: &str = "360,1300";

/// The URL of the admin listener, `http://ADDRESS/`.
fn status_url(stack: &Stack) -> String {
    let rest = stack.banner.lines().find_map(|line| line.trim().strip_prefix("status "));
    rest.and_then(|rest| rest.split_whitespace().next()).expect("the page's address").to_owned()
}

/// Returns the head and the body of a response.
fn get(url: &str, path: &str) -> (String, String) {
    let address = url.strip_prefix("http://").unwrap().trim_end_matches('/');
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    write!(stream, "GET {path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    stream.read_to_string(&mut response).unwrap();
    let (head, body) = response.split_once("\r\n\r\n").unwrap();
    (head.to_owned(), body.to_owned())
}

fn report(url: &str) -> Value {
    serde_json::from_str(&get(url, "/status.json").1).unwrap()
}

/// The text of an element, from its id to the next tag.
fn text_of<'a>(document: &'a str, id: &str) -> &'a str {
    let (_, rest) = document
        .split_once(&format!("id=\"{id}\""))
        .unwrap_or_else(|| panic!("no {id}: {document}"));
    rest.split_once('>').unwrap().1.split('<').next().unwrap()
}

fn assert_not_blank(png: &[u8], what: &str) {
    // A picture of only one colour takes a few kilobytes.
    assert!(
        png.starts_with(b"\x89PNG\r\n\x1a\n") && png.len() > 25_000,
        "{what}: {} bytes",
        png.len()
    );
}

fn handshake(stack: &Stack, curl: &Path) {
    run(stack.curl(curl).arg(stack.url("/"))).success();
}

#[test]
#[ignore = "needs chromium"]
fn a_site_whose_upstream_is_down_is_named_with_the_reason() {
    let curl = tool::require("curl");
    let [closed] = hsm_e2e::address::free();
    let stack = Stack::in_front_of(&format!("http://{closed}"));
    let url = status_url(&stack);
    let server = wait::until("the server is ejected", Duration::from_secs(60), || {
        run(stack.curl(&curl).arg(stack.url("/")));
        Some(report(&url)["servers"][0].clone()).filter(|server| server["up"] == false)
    });
    assert!(server["reason"].as_str().unwrap().contains("refused"), "{server}");
    assert!(server["failing-for-ms"].is_u64(), "{server}");
    assert!(get(&url, "/readyz").0.contains(" 200 "));
    let browser = Browser::find();
    let document = wait::until("the page shows it", Duration::from_secs(120), || {
        let document = browser.document(DESKTOP, &url);
        (text_of(&document, "headline") == "The upstream of localhost is down").then_some(document)
    });
    assert!(document.contains("class=\"state bad\"") && document.contains("ejected for "));
    for expected in ["To do: repair at least one", "key localhost · issued by ", "manual renewal"]
    {
        assert!(document.contains(expected), "{expected}: {document}");
    }
}

#[test]
#[ignore = "needs chromium"]
fn a_browser_shows_that_all_is_well_and_then_that_an_engine_was_killed() {
    let browser = Browser::find();
    let curl = tool::require("curl");
    let stack = Stack::start();
    let url = status_url(&stack);
    handshake(&stack, &curl);
    wait::until(
        "both engines are up and a sample has the handshake",
        Duration::from_secs(20),
        || {
            let report = report(&url);
            let up =
                report["engines"].as_array().unwrap().iter().all(|engine| engine["up"] == true);
            let samples = report["samples"].as_array().unwrap();
            let has_full_handshake = samples.iter().any(|sample| sample[3].as_u64() > Some(0));
            // The chart needs several samples to draw a line.
            (up && has_full_handshake && samples.len() > 3).then_some(())
        },
    );
    assert!(
        report(&url)["servers"].as_array().unwrap().is_empty(),
        "the built-in page has no upstream"
    );
    // A client with a key exchange group that the proxy doesn't support.
    let unsupported =
        run(stack.curl(&curl).args(["--tlsv1.3", "--curves", "P-521"]).arg(stack.url("/")));
    assert_ne!(unsupported.code, Some(0));
    let document = browser.document(DESKTOP, &url);
    assert_eq!(text_of(&document, "headline"), "Serving; both engines answer");
    for expected in
        ["engine-0", "engine-1", "localhost", "● up", " days", "negotiation failed, or not TLS"]
    {
        assert!(document.contains(expected), "{expected}: {document}");
    }
    assert!(report(&url)["backup-warning"].is_null(), "dev needs no backups");
    assert!(document.contains("class=\"line k-a\""), "a chart is drawn");
    assert!(!document.contains("mark-sign k"), "no failover yet");

    stack.signal_engine(0, Signal::KILL);
    wait::until("the loss is reported", Duration::from_secs(20), || {
        let report = report(&url);
        let is_reported = report["events"].as_array().unwrap().iter().any(|event| {
            (event["kind"] == "engine-lost" || event["kind"] == "engine-down")
                && event["subject"].as_str().unwrap().contains("engine-0")
        });
        is_reported.then_some(())
    });
    let document = browser.document(PHONE, &url);
    assert!(
        document.contains("engine-0 went down") || document.contains("engine-0: connection lost"),
        "{document}"
    );
    assert!(document.contains("mark-sign k"), "the loss is marked on the charts: {document}");

    let light = browser.screenshot("light.png", DESKTOP, &url, &[]);
    let dark =
        browser.screenshot("dark.png", DESKTOP, &url, &["--blink-settings=preferredColorScheme=0"]);
    let phone = browser.screenshot("phone.png", PHONE, &url, &[]);
    for (png, what) in [(&light, "light"), (&dark, "dark"), (&phone, "phone")] {
        assert_not_blank(png, what);
    }
    assert_ne!(light, dark);
}

/// Resumes frozen engines, even if the test fails.
struct Thaw(Vec<i32>);

impl Drop for Thaw {
    fn drop(&mut self) {
        for pid in self.0.iter().filter_map(|&pid| Pid::from_raw(pid)) {
            let _ignored = kill_process(pid, Signal::CONT);
        }
    }
}

#[test]
#[ignore = "variant of a_browser_shows_that_all_is_well; needs chromium"]
fn a_browser_shows_engines_that_do_not_answer() {
    let browser = Browser::find();
    let curl = tool::require("curl");
    let stack = Stack::start();
    let url = status_url(&stack);
    handshake(&stack, &curl);
    // While its PID file is locked, a frozen engine is not replaced, however slow the browser is.
    let _locks = [0, 1].map(|engine| {
        let file = std::fs::File::open(stack.engine_socket(engine).with_extension("pid")).unwrap();
        file.lock().unwrap();
        file
    });
    let mut frozen = Thaw(vec![stack.signal_engine(0, Signal::STOP)]);
    // The proxy also pings engines that get no requests, but not at once.
    wait::until("one engine is down", Duration::from_secs(60), || {
        handshake(&stack, &curl);
        (report(&url)["engines"][0]["up"] == false).then_some(())
    });
    let document = browser.document(DESKTOP, &url);
    assert_eq!(text_of(&document, "headline"), "Serving, with 1 of 2 engines");
    assert!(document.contains("✕ down"), "{document}");

    frozen.0.push(stack.signal_engine(1, Signal::STOP));
    wait::until("both engines are down", Duration::from_secs(60), || {
        let failed = run(stack.curl(&curl).args(["--max-time", "3"]).arg(stack.url("/")));
        assert_ne!(failed.code, Some(0), "no engine can sign");
        (report(&url)["ready"] == false).then_some(())
    });
    let document = browser.document(PHONE, &url);
    let headline = text_of(&document, "headline");
    assert!(headline.starts_with("No engine can sign"), "{headline}");
}

/// Returns the head and the body of a response without a content security policy.
fn html(body: &str) -> (String, String) {
    let head = "HTTP/1.1 200 OK\r\nContent-Type: text/html; charset=utf-8\r\nConnection: close";
    (format!("{head}\r\nContent-Length: {}", body.len()), body.to_owned())
}

/// Starts a fake admin listener that serves a real proxy's page, and the report only once.
fn serve_fake(page: (String, String), report: String) -> String {
    serve_fake_pages(vec![("GET /", page)], report)
}

/// Like [`serve_fake`], with several pages selected by request prefix. The last match wins.
fn serve_fake_pages(pages: Vec<(&'static str, (String, String))>, report: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}/", listener.local_addr().unwrap());
    let reports_served = AtomicUsize::new(0);
    std::thread::spawn(move || {
        for stream in listener.incoming() {
            let Ok(mut stream) = stream else { return };
            let mut request = [0; 4096];
            let Ok(length) = stream.read(&mut request) else { continue };
            let request = String::from_utf8_lossy(&request[..length]);
            let page = pages.iter().rev().find(|(start, _)| request.starts_with(start));
            let (head, body) = if let (false, Some((_, page))) =
                (request.starts_with("GET /status.json"), page)
            {
                (page.0.clone(), &page.1)
            } else if reports_served.fetch_add(1, Ordering::Relaxed) == 0 {
                let head = format!(
                    "HTTP/1.1 200 OK\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\
                     Connection: close",
                    report.len()
                );
                (head, &report)
            } else {
                continue;
            };
            let _ignored = stream.write_all(format!("{head}\r\n\r\n{body}").as_bytes());
        }
    });
    url
}

#[test]
#[ignore = "needs chromium"]
fn the_page_reports_a_lost_proxy_and_escapes_names() {
    let browser = Browser::find();
    let stack = Stack::in_front_of("http://127.0.0.1:9");
    let real = status_url(&stack);
    let page = get(&real, "/");
    assert!(page.0.to_lowercase().contains("content-security-policy"), "{}", page.0);
    let mut report = report(&real);
    let hostile = "</script><img src=x onerror=\"document.title='taken'\"><b>x</b>";
    report["sites"][0]["name"] = hostile.into();
    report["sites"][0]["to"] = hostile.into();
    report["engines"][0]["name"] = hostile.into();
    report["engines"][0]["up"] = false.into();
    report["engines"][0]["state"] = hostile.into();
    report["servers"][0]["url"] = hostile.into();
    report["servers"][0]["upstream"] = hostile.into();
    let now = report["now"].clone();
    report["events"] = serde_json::json!([
        { "at": now, "kind": "engine-down", "subject": hostile, "text": hostile, "count": 1 },
        { "at": now, "kind": "something-new", "subject": "", "text": "", "count": 1 },
    ]);
    let document = browser.document(PHONE, &serve_fake(page.clone(), report.to_string()));
    assert_eq!(text_of(&document, "headline"), "The proxy does not answer");
    assert!(document.contains("Showing the last known state"), "{document}");
    assert!(document.contains("&lt;img src=x onerror="), "{document}");
    assert!(!document.contains("<img") && !document.contains("<b>x</b>"), "{document}");
    assert!(!document.contains("<title>taken"), "{document}");

    // The page was loaded, but there was never a report.
    let document = browser.document(DESKTOP, &serve_fake(page.clone(), "no JSON".to_owned()));
    assert_eq!(text_of(&document, "headline"), "The proxy does not answer");
    // There are no keys, sites or upstreams.
    for list in ["engines", "sites", "servers", "events", "samples"] {
        report[list] = Value::Array(Vec::new());
    }
    let document = browser.document(DESKTOP, &serve_fake(page, report.to_string()));
    for expected in [
        "No engines: the keys are in this process.",
        "No site is configured",
        "No upstream is configured.",
    ] {
        let (_, after) = document.split_once("class=\"empty\"").unwrap();
        assert!(after.contains(expected), "{expected}");
    }
}

#[test]
#[ignore = "needs chromium"]
fn the_page_fits_a_phone_screen() {
    let browser = Browser::find();
    let stack = Stack::in_front_of("http://127.0.0.1:9");
    let real = status_url(&stack);
    let (_, page) = get(&real, "/");
    let mut report = report(&real);
    let long = "x".repeat(200);
    for (list, field) in [
        ("sites", "name"),
        ("sites", "to"),
        ("engines", "name"),
        ("engines", "state"),
        ("servers", "url"),
    ] {
        report[list][0][field] = long.clone().into();
    }
    // A window can't be this narrow, but a frame can. For this test the policy that forbids frames
    // is removed.
    let frame = "<!doctype html><body><iframe id=frame width=360 height=1300 frameborder=0 \
                 src=/framed></iframe><script>\
                 onload = () => { const page = document.getElementById('frame').contentDocument; \
                 document.body.dataset.width = page.documentElement.scrollWidth; \
                 document.body.dataset.rows = page.getElementById('routes').rows.length; };\
                 </script></body>";
    let mut routes: Value = serde_json::from_str(&get(&real, "/routes.json").1).unwrap();
    routes["count"] = 50_000.into();
    routes["sites"][0]["name"] = long.clone().into();
    routes["sites"][0]["routes"] = serde_json::json!([
        { "path": long, "conditions": [long], "to": long, "restrictions": [long], "lifts": [long] },
    ]);
    // These responses need no network, so the page is drawn before it has finished loading.
    let script = format!(
        "<script>window.fetch = async (url) => \
         ({{ ok: true, json: async () => url.startsWith('/routes') ? {routes} : {report} }});\
         </script><script>"
    );
    let page = page.replace("<script>", &script);
    let pages = vec![("GET / ", html(frame)), ("GET /framed", html(&page))];
    let document = browser.document(DESKTOP, &serve_fake_pages(pages, report.to_string()));
    assert!(document.contains("data-width=\"360\" data-rows=\"2\""), "{document}");
}

/// Starts `dev` with a site that has these routes.
fn start_with_routes(directory: &Path, routes: &[String]) -> Stack {
    let mut text = "[[site]]\nhost = 'localhost'\nto = 'respond:200'\n".to_owned();
    for keys in routes {
        text += &format!("[[route]]\nsite = 'localhost'\n{keys}\n");
    }
    std::fs::write(directory.join("routes.toml"), text).unwrap();
    let mut command = Command::new("sh");
    command.args(["-c", r#"exec "$0" "$@" --config routes.toml"#]).arg(binary("hsm-proxy"));
    command.current_dir(directory);
    Stack::start_with_command(command, StackOptions::default())
}

#[test]
#[ignore = "needs chromium"]
fn the_page_lists_routes_as_text_and_without_secrets() {
    let directory = tempfile::tempdir().unwrap();
    let routes = [
        "path = '/<img src=x onerror=alert(1)>'\nto = 'redirect:/new?key=SECRET'",
        "pattern = '^/</script><b>x</b>$'\nstall = '5s'\nmatch-query = ['<i>: SECRET']",
        "path = '/admin'\nallow = ['10.0.0.0/8']\nadd-request-headers = ['X-Key: SECRET']",
        "path = '/admin/health'\ndeny = []",
    ];
    let stack = start_with_routes(directory.path(), &routes.map(str::to_owned));
    let browser = Browser::find();
    let document = wait::until("the routes are shown", Duration::from_secs(120), || {
        Some(browser.document(PHONE, &status_url(&stack))).filter(|it| it.contains("→ redirect"))
    });
    let (_, table) = document.split_once("<tbody id=\"routes\">").unwrap();
    let (table, _) = table.split_once("</tbody>").unwrap();
    let texts = table.split('<').filter_map(|part| Some(part.split_once('>')?.1));
    let texts: Vec<_> = texts.filter(|text| !text.is_empty()).collect();
    let expected: [&[&str]; 5] = [
        &["localhost", "→ respond:200", "open: no allow list or login"],
        &["/&lt;img src=x onerror=alert(1)&gt;", "→ redirect:/new…", "no restriction of its own"],
        &["/admin", "no destination of its own", "allow 10.0.0.0/8"],
        &["/admin/health", "no destination of its own", "▲ deny []"],
        &[
            "~ ^/&lt;/script&gt;&lt;b&gt;x&lt;/b&gt;$",
            "match-query &lt;i&gt;",
            "only adjusts settings",
        ],
    ];
    assert_eq!(texts, expected.concat());
    assert!(!document.contains("SECRET"), "{document}");
}

#[test]
#[ignore = "needs chromium"]
fn the_page_turns_and_searches_the_routes_and_loads_them_again_only_after_a_reload() {
    let directory = tempfile::tempdir().unwrap();
    let routes: Vec<_> = (0..60).map(|n| format!("path = '/{n:02}'\nto = 'respond:204'")).collect();
    let stack = start_with_routes(directory.path(), &routes);
    let real = status_url(&stack);
    let mut responses = serde_json::Map::new();
    for query in ["search=&offset=0", "search=&offset=50", "search=%2F07&offset=0"] {
        let path = format!("/routes.json?{query}");
        responses.insert(path.clone(), serde_json::from_str(&get(&real, &path).1).unwrap());
    }
    // The page gets the proxy's responses from this script, which acts between its polls.
    let script = format!(
        "<script>const responses = {}, report = {};{}</script><script>",
        Value::Object(responses),
        report(&real),
        r#"
        const byId = (id) => document.getElementById(id), seen = [];
        let loads = 0, onPoll;
        window.fetch = async (url) => {
          if (url in responses) loads += 1; else onPoll();
          return { ok: true, json: async () => structuredClone(responses[url] ?? report) };
        };
        async function afterNextPoll() {
          await new Promise((resolve) => { onPoll = resolve; });
          await new Promise((resolve) => setTimeout(resolve));
          const last = byId("routes").lastChild.firstChild.textContent;
          seen.push(`${loads} ${last} ${byId("route-count").textContent}`.trim());
          document.body.dataset.seen = seen.join("; ");
        }
        (async () => {
          await afterNextPoll();
          byId("next-routes").click();
          await afterNextPoll();
          byId("route-search").value = "/07";
          byId("route-search").dispatchEvent(new Event("input"));
          await afterNextPoll();
          report.generation += 1;
          await afterNextPoll();
        })();"#
    );
    let page = get(&real, "/").1.replace("<script>", &script);
    let url = serve_fake(html(&page), String::new());
    let arguments = ["--dump-dom", "--virtual-time-budget=30000"];
    let document = Browser::find().load(DESKTOP, &url, &arguments).success();
    let expected = "1 /48 Rows 1 to 50 of 61; 2 /59 Rows 51 to 61 of 61; 3 /07; 4 /07";
    assert!(document.contains(&format!("data-seen=\"{expected}\"")), "{document}");
}
