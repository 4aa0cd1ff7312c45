//! State shared by proxies with the same engines: sites stored in the cluster, and client limits.

use std::path::Path;
use std::time::Duration;

use hsm_e2e::{
    CommandOutput, ProxyProcess, Stack, Upstream, address, run, self_signed, tool, wait,
};

const TIMEOUT: Duration = Duration::from_secs(30);

fn status(stack: &Stack, curl: &Path, proxy: &ProxyProcess, source_ip: &str) -> String {
    let url = format!("https://localhost:{}/", proxy.address.port());
    run(stack.curl(curl).args([
        "--ipv4",
        "--interface",
        source_ip,
        "--output",
        "/dev/null",
        "--write-out",
        "%{http_code}",
        &url,
    ]))
    .stdout
}

#[test]
fn requests_at_one_proxy_count_at_the_other() {
    let curl = tool::require("curl");
    let stack = Stack::start();
    let upstream = Upstream::start();
    let share_addresses = address::free::<2>();
    let directories = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let admins = address::free::<2>();
    let [one, other] = [0, 1].map(|index| {
        ProxyProcess::start_with(&stack, directories[index].path(), &upstream.url(), |text, _| {
            let admin = format!("[proxy]\nadmin-listen = \"{}\"", admins[index]);
            let own = share_addresses[index];
            let all = share_addresses.map(|address| address.to_string());
            text.replace("[proxy]", &admin)
                + &format!(
                    "[limits]\nrequests-per-ip = \"6/h\"\nshare-listen = \"{own}\"\n\
                     share-with = {all:?}\n"
                )
        })
    });
    // Each attempt has another client, because the proxies may not have their common key yet.
    let mut clients = (2..=250).map(|number| format!("127.0.0.{number}"));
    wait::until("the other proxy counts the client's earlier requests", TIMEOUT, || {
        let source_ip = clients.next().unwrap();
        let served =
            |proxy| (0..6).filter(|_| status(&stack, &curl, proxy, &source_ip) == "200").count();
        assert_eq!(served(&one), 6);
        (served(&other) < 6).then_some(())
    });
    let metrics = run(stack.curl(&curl).arg(format!("http://{}/metrics", admins[1]))).success();
    let counted = "hsm_proxy_shared_limit_messages_total{result=\"received\"} ";
    assert!(metrics.contains(counted) && !metrics.contains(&format!("{counted}0\n")), "{metrics}");
}

#[test]
fn unvisited_sites_of_the_cluster_are_monitored_by_name() {
    let curl = tool::require("curl");
    let stack = Stack::start();
    let upstream = Upstream::start();
    let home = tempfile::tempdir().unwrap();
    let [admin] = address::free();
    let _proxy = ProxyProcess::start_with(&stack, home.path(), &upstream.url(), |text, _| {
        text.replace("[proxy]", &format!("[proxy]\nadmin-listen = \"{admin}\""))
            .replace(&home.path().join("localhost.pem").display().to_string(), "cluster")
            .replace("host = \"localhost\"", "host = \"*\"")
    });
    let hsm = |line: &str| run(stack.hsm_as("web").current_dir(&home).args(line.split(' ')));
    let await_page = |path: &str, expected: &[&str]| {
        wait::until(expected[0], TIMEOUT, || {
            let page = run(stack.curl(&curl).arg(format!("http://{admin}/{path}"))).stdout;
            expected.iter().all(|line| page.contains(line)).then_some(page)
        })
    };
    hsm("key generate-asymmetric-pair ec --curve p256 --usage tls-server --label shop").success();
    hsm("key generate-asymmetric-pair ec --curve p384 --label root").success();
    hsm("cert ca-init --key root --cn root --out root.pem").success();
    hsm("cert issue --key shop --dns shop.test --issuer root.pem --issuer-key root --out shop.pem")
        .success();
    hsm("site add --cert shop.pem").success();
    hsm("site add --acme new.test").success();
    let metrics = await_page(
        "metrics",
        &[
            "hsm_proxy_certificate_expiry_timestamp_seconds{site=\"shop.test\"}",
            "hsm_proxy_cluster_sites{state=\"valid\"} 1\n",
            "hsm_proxy_cluster_sites{state=\"pending\"} 1\n",
        ],
    );
    assert!(!metrics.contains("expiry_timestamp_seconds{site=\"*\"}"), "{metrics}");

    hsm("site remove new.test --yes").success();
    hsm("key delete shop --yes").success();
    assert_eq!(hsm("site list --output json").json()["data"]["sites"][0]["state"], "no-key");
    await_page(
        "metrics",
        &[
            "hsm_proxy_site_problem{site=\"shop.test\",problem=\"no-key\"} 1\n",
            "hsm_proxy_cluster_sites{state=\"no-key\"} 1\n",
            "hsm_proxy_cluster_sites{state=\"pending\"} 0\n",
            "hsm_proxy_failing_sites 1\n",
        ],
    );
    await_page("readyz", &["\"ready\":false", "shop.test", "no-key"]);
    await_page("status.json", &["\"name\":\"shop.test\""]);
    hsm("site remove shop.test --yes").success();
    await_page("metrics", &["hsm_proxy_failing_sites 0\n"]);
}

#[track_caller]
fn refused(output: &CommandOutput, reason: &str) {
    assert!(output.code != Some(0) && output.stderr.contains(reason), "{}", output.stderr);
}

#[test]
fn hsm_site_rejects_invalid_sites_and_a_proxy_serves_valid_ones() {
    let [curl, openssl] = tool::require_all(["curl", "openssl"]);
    let stack = Stack::start();
    let upstream = Upstream::start();
    let home = tempfile::tempdir().unwrap();
    let proxy = ProxyProcess::start_with(&stack, home.path(), &upstream.url(), |text, _| {
        text.replace(&home.path().join("localhost.pem").display().to_string(), "cluster")
    });
    self_signed(&openssl, home.path(), "foreign");
    let site = |line: &str| {
        let mut hsm = stack.hsm_as("web");
        run(hsm.current_dir(&home).arg("site").args(line.split(' ')))
    };
    assert_eq!(status(&stack, &curl, &proxy, "127.0.0.1"), "000");
    refused(&site("add --cert foreign.pem"), "web has no key for it");
    refused(&site("add --cert foreign.key"), "foreign.key");
    refused(&site("add other.example --cert localhost.pem"), "not for other.example");
    refused(&site("add https://a.example --acme"), "not a valid DNS name");
    refused(&site("add a.example"), "--acme");
    refused(&site("show localhost"), "no such site");
    site("add LOCALHOST --cert localhost.pem").success();
    let await_status = |expected: &str| {
        wait::until(expected, TIMEOUT, || {
            (status(&stack, &curl, &proxy, "127.0.0.1") == expected).then_some(())
        });
    };
    await_status("200");
    refused(&site("add new.example localhost --acme"), "--replace");
    refused(&site("renew localhost"), "came from a file");
    site("add *.new.example localhost --acme --replace").success();
    let listed = site("list --output json").json();
    let summary = |index: usize| {
        ["name", "source", "state"].map(|key| listed["data"]["sites"][index][key].clone())
    };
    assert_eq!(summary(0), ["*.new.example", "acme", "pending"]);
    assert_eq!(summary(1), ["localhost", "acme", "valid"]);
    assert!(site("show localhost").success().contains("BEGIN CERTIFICATE"));
    assert_eq!(status(&stack, &curl, &proxy, "127.0.0.1"), "200");
    refused(&site("remove localhost unknown.example --yes"), "no such site");
    site("remove localhost --yes").success();
    await_status("000");
}
