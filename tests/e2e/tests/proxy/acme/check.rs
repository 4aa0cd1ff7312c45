//! `hsm-proxy check` and `certificates` in scripts, and the faults that predict a failed renewal.

use std::fs;
use std::os::unix::fs::symlink;

use hsm_e2e::front::replace;
use hsm_e2e::{Authority, AuthorityTools, Stack, address, wait};
use serde_json::{Value, json};

use super::{HOST, ProxyProcess};

const ALLOW: &str = "--allow-failed-orders";

/// Returns an `[acme]` table for a CA that is down.
fn dead_authority(proxy: &ProxyProcess) -> String {
    let [dead] = address::free();
    format!(
        "[acme]\nterms-agreed = true\ndirectory = 'https://{dead}/dir'\n\
         dns-resolvers = ['{dead}']\nstate-dir = {:?}\n",
        proxy.directory.join("acme")
    )
}

/// Returns the findings, after comparing them with the exit code.
fn findings(proxy: &ProxyProcess, options: &[&str]) -> Vec<Value> {
    let output = proxy.command(&[&["check", "--json"][..], options].concat());
    let report: Value = serde_json::from_str(&output.stdout).expect(&output.stderr);
    let findings = report["findings"].as_array().unwrap().clone();
    let has_error = findings.iter().any(|it| it["error"] == true);
    assert!(output.code == Some(has_error.into()) && report["ok"] == !has_error, "{output:?}");
    findings
}

fn errors(proxy: &ProxyProcess, options: &[&str]) -> Value {
    let errors = findings(proxy, options).into_iter().filter(|it| it["error"] == true);
    errors.map(|it| json!([it["kind"], it["subject"]])).collect()
}

#[test]
fn a_tolerated_order_hides_no_other_error() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let mut proxy = ProxyProcess::new(directory.path());
    proxy.configure(&stack, "respond:200", &dead_authority(&proxy));
    proxy.start();
    wait::eventually("the order fails", || proxy.log().contains("no new certificate"));
    wait::eventually("check fails", || errors(&proxy, &[]) == json!([["order-failed", HOST]]));
    assert_eq!(errors(&proxy, &[ALLOW]), json!([]));
    proxy.program = None;

    let listing = proxy.command(&["certificates", "--json"]).success();
    let rows = &serde_json::from_str::<Value>(&listing).unwrap()["certificates"];
    assert!(rows[0]["site"] == "localhost" && rows[0]["key-found"] == true, "{rows}");
    assert!(rows[0]["expires"].is_u64() && rows[0]["renewal"]["state"] == "manual", "{rows}");
    assert!(rows[1]["certificate"].is_null() && rows[1]["renewal"]["state"] == "failing", "{rows}");

    let file = directory.path().join("proxy.toml");
    let wrong = fs::read_to_string(&file).unwrap().replace("\"web\"", "'wbe'");
    fs::write(&file, &wrong).unwrap();
    assert_eq!(errors(&proxy, &[ALLOW]), json!([["key-unproven", "localhost"]]));
    // No site has a certificate for a test signature.
    let tables: Vec<_> = wrong.split("[[site]]").collect();
    fs::write(&file, [tables[0], tables[2]].join("[[site]]")).unwrap();
    assert_eq!(errors(&proxy, &[ALLOW]), json!([["login-failing", "[hsm]"]]));
}

#[test]
fn unmet_preconditions_are_reported_and_do_not_block_their_repair() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let path = |name| directory.path().join(name);
    let mut proxy = ProxyProcess::new(directory.path());
    let acme = dead_authority(&proxy);
    let hook = format!("dns-program = {:?}", path("hook"));
    proxy.configure(&stack, "respond:200", &format!("{acme}{hook}"));
    fs::write(path("acme"), "").unwrap();
    proxy.start();
    assert_eq!(errors(&proxy, &[ALLOW]), json!([["no-certificate", HOST]]));

    // This edit removes the ACME site, so only the running proxy knows its faults.
    let text = fs::read_to_string(path("proxy.toml")).unwrap();
    let edit = ProxyProcess::new(&path("edit"));
    fs::create_dir(path("edit")).unwrap();
    fs::write(path("edit/proxy.toml"), text.rsplit_once("[[site]]").unwrap().0).unwrap();
    let await_causes = |causes: &[&str]| {
        wait::eventually(&format!("the proxy reports {causes:?}"), || {
            let mut all = findings(&edit, &[]);
            assert!(all.iter().all(|it| it["error"] == false), "{all:?}");
            assert!(all.iter().any(|it| it["severity"] == "critical"), "{all:?}");
            all.retain(|it| it["running"] == true && it["subject"] == "[acme]");
            let is_reported = |cause: &&str| all.iter().any(|it| it.to_string().contains(cause));
            all.len() == causes.len() && causes.iter().all(is_reported)
        });
    };
    await_causes(&["acme.state-dir", "acme.dns-program"]);
    fs::remove_file(path("acme")).unwrap();
    symlink("/bin/true", path("hook")).unwrap();
    await_causes(&[]);
    let [server] = address::free();
    let key = format!("dns-server = '{server}'\ndns-tsig-key = 'lost'");
    replace(&path("proxy.toml"), text.replace(&hook, &key));
    proxy.command(&["reload"]);
    await_causes(&["no key labelled lost"]);
}

#[test]
fn a_finding_of_both_check_and_the_proxy_is_listed_once() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let mut proxy = ProxyProcess::new(directory.path());
    proxy.configure(&stack, "files:/nonexistent/www", &dead_authority(&proxy));
    proxy.start();
    wait::eventually("the root is listed only under its sites", || {
        let mut all = findings(&proxy, &[]);
        all.retain(|it| it.to_string().contains("/nonexistent/www"));
        !all.is_empty() && all.iter().all(|it| it["heading"].is_string())
    });
}

#[test]
#[ignore = "needs pebble"]
fn the_end_of_an_outage_ends_the_backoff() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let hook = directory.path().join("hook");
    let mut proxy = ProxyProcess::new(directory.path());
    let options = hsm_e2e::AuthorityOptions { bad_nonces: 0, ..proxy.options() };
    let mut authority = Authority::prepare(AuthorityTools::find(), directory.path(), options);
    let acme = authority.settings().replace("retry = \"1s\"", "retry = '1h'");
    proxy.configure(
        &stack,
        "respond:200",
        &format!("{acme}challenge = 'dns-01'\ndns-program = {hook:?}"),
    );
    proxy.start();
    let await_attempt = |number: u32| {
        let field = format!("failures={number}");
        wait::eventually(&field, || proxy.log().contains(&field));
    };
    await_attempt(1);
    authority.start();
    await_attempt(2);
    wait::eventually("the proxy has tested the program, and waits", || {
        let page = proxy.metrics();
        let time = |name| {
            let line = page
                .lines()
                .find(|it| it.starts_with(&format!("hsm_proxy_acme_{name}_attempt_timestamp")));
            line.unwrap().rsplit_once(' ').unwrap().1.parse::<f64>().unwrap()
        };
        time("next") > time("last") + 600.0
    });
    symlink("/bin/false", hook).unwrap();
    await_attempt(3);
}
