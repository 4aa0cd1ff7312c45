//! Sessions and cross-origin calls of real applications behind the proxy.

use std::fs;
use std::process::Command;

use hsm_e2e::{Browser, Program, Upstream, address, binaries, binary, run, tool};

use crate::testbed::{self, Echo, PlainProxy, Role};

/// Calls the API without and with a password, and shows what the page can read.
const PAGE: &str = "<!doctype html><pre id=out></pre><script>
const call = (headers) =>
  fetch(location.hash.slice(1), { method: 'PUT', credentials: 'include', headers })
    .then((response) => response.status, () => 'blocked');
const login = { Authorization: 'Basic ' + btoa('ann:secret') };
(async () => {
  const expired = await call({ ...login, 'X-Auth-Reply': '401 length 0' });
  const missing = await fetch(location.hash.slice(1)).then((it) => it.status, () => 'blocked');
  out.textContent = `[${await call(login)} ${expired} ${missing}]`;
})();
</script>";

/// Returns the clients of each server: those from before and after the `sed` script and a reload.
fn socket_io_clients(keys: &str, edit: &str) -> [[u32; 3]; 2] {
    let directory = tempfile::tempdir().unwrap();
    let servers = address::free::<3>();
    let urls = servers.map(|server| format!("http://{server}"));
    let text = format!("to = 'app'\n[[upstream]]\nname = 'app'\nservers = {urls:?}\n{keys}");
    let proxy = PlainProxy::start(directory.path(), &text);
    let modules = ["socket.io", "socket.io-client"]
        .map(|name| binaries().with_file_name(name).join("node_modules"));
    let mut node = Command::new(tool::require("node"));
    node.env("NODE_PATH", std::env::join_paths(modules).unwrap());
    node.arg(testbed::source_path("applications/socket_io.js"));
    node.arg(format!("http://{}", proxy.address));
    node.arg(servers.map(|server| server.port().to_string()).join(","));
    node.args(["sh", "-c", r#"sed -i "$0" "$2" && "$1" reload --config "$2""#, edit]);
    let counts = run(node.arg(binary("hsm-proxy")).arg(&proxy.file)).json();
    println!("{keys:?}: {counts}");
    serde_json::from_value(counts).unwrap()
}

#[test]
#[ignore = "needs socket.io, socket.io-client"]
fn socket_io_sessions_survive_hashing_and_a_drain() {
    let [first, second] = socket_io_clients("balance = 'hash'", "");
    assert!(first == second && !first.contains(&30));
    let sticky = "balance = 'round-robin'\nsticky-cookie = 'server'\nweights = [1, 1, 1]";
    assert_eq!(socket_io_clients(sticky, "s/1, 1, 1/0, 1, 1/"), [[10, 10, 10], [0, 15, 15]]);
}

#[test]
#[ignore = "needs chromium"]
fn only_the_listed_origins_can_call_a_protected_api() {
    let directory = tempfile::tempdir().unwrap();
    let pages = [(); 3].map(|()| Upstream::with_page(PAGE));
    let origins = pages.each_ref().map(Upstream::url);
    let [api, service] = [Role::Application, Role::AuthService].map(|role| Echo::start("", role));
    let text = format!(
        "to = 'http://{}'\nbasic-auth = 'DIR/users'\nforward-auth = 'http://{}/'\n\
         cors = {{ origins = {:?}, credentials = true }}",
        api.address,
        service.address,
        &origins[..2]
    );
    let proxy = PlainProxy::start(directory.path(), &text);
    let browser = Browser::find();
    let results = ["[200 401 401]", "[200 401 401]", "[blocked blocked blocked]"];
    for (origin, expected) in origins.iter().zip(results) {
        let document = browser.document("800,600", &format!("{origin}#http://{}/", proxy.address));
        assert!(document.contains(expected), "{origin}: {document}");
    }
}

#[test]
#[ignore = "manual: compiles a JSP; needs tomcat"]
fn tomcat_session_urls_work_beside_a_restricted_route() {
    let directory = tempfile::tempdir().unwrap();
    let base = directory.path();
    let [server] = address::free();
    let files = ["webapps/ROOT/assets/app.js", "webapps/shop/index.jsp", "conf/server.xml"];
    testbed::write_files(base, &files.map(str::to_owned));
    let page = r#"<%= session.isNew() %> <%= response.encodeURL("/shop") %>"#;
    fs::write(base.join(files[1]), page).unwrap();
    let xml = format!(
        "<Server port='-1'><Service name='a'><Connector address='127.0.0.1' port='{}'/>\
         <Engine name='a' defaultHost='a'><Host name='a'/></Engine></Service></Server>",
        server.port()
    );
    fs::write(base.join(files[2]), xml).unwrap();
    fs::copy("/usr/share/tomcat10/etc/web.xml", base.join("conf/web.xml")).unwrap();
    let mut catalina = Command::new(tool::require("/usr/share/tomcat10/bin/catalina.sh"));
    // These shorten its start.
    catalina.env(
        "CATALINA_OPTS",
        "-XX:TieredStopAtLevel=1 -Dtomcat.util.scan.StandardJarScanFilter.jarsToSkip=*.jar",
    );
    let _tomcat = Program::start(catalina.arg("run").env("CATALINA_BASE", base));
    address::await_port("Tomcat", server);
    let text = format!(
        "to = 'http://{server}'\n[[route]]\npath = '/shop'\nallow = ['127.0.0.1']\n\
         [[route]]\nsuffix = ['.js']\nto = 'files:DIR/webapps/ROOT'"
    );
    let proxy = PlainProxy::start(base, &text);

    let first = proxy.curl("/shop/", &["--retry", "5"]);
    let link = first.split_once("true ").expect(&first).1.trim();
    let session = link.strip_prefix("/shop;").expect(link);
    let second = proxy.curl(link, &["--location"]);
    assert!(second.contains(&format!("false {link}")), "{second}");
    assert!(proxy.curl(&format!("/assets/app.js;{session}"), &[]).contains(files[0]));
    for path in [link, "/shop;a/", "/assets/..;/shop/"] {
        assert!(proxy.curl(path, &["--interface", "127.0.0.2"]).starts_with("403"), "{path}");
    }
}
