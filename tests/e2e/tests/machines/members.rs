//! Clients discover a cluster's machines, and `hsm` lists them and waits for them.

use std::collections::BTreeMap;
use std::fs;
use std::time::{Duration, Instant};

use cryptoki::mechanism::Mechanism;
use cryptoki::object::{Attribute, ObjectClass};
use cryptoki::session::UserType;
use cryptoki::types::AuthPin;
use hsm_e2e::{Library, Token, tool, wait};
use hsm_hosts::{ClusterOptions, Machine, PASSWORD, Partition, TLS_NAME};
use serde_json::{Value, json};

use crate::fixture::{self, with_one_etcd};

const NEW_KEY: &str = "key generate-asymmetric-pair ec --curve p256 --label";

#[test]
#[ignore = "needs privileged, etcd, nftables, iproute2"]
fn a_proxy_discovers_machines_and_starts_while_its_configured_one_is_down() {
    let cluster = fixture::boot(with_one_etcd(3));
    let [first, second, third] = [1, 2, 3].map(|host| cluster.machine(host));
    cluster.start_etcd();
    cluster.bootstrap();
    first.publish();
    second.join();
    let proxy = cluster.client_host();
    let file = proxy.path("members.json");
    let extra_settings = format!("zone = \"zone-3\"\nmembers-file = {file:?}\n");
    proxy.configure_proxy(&first.addresses()[..1], &extra_settings);
    proxy.start_proxy();
    await_engines(proxy, &[first.addresses(), second.addresses()]);

    third.join();
    await_engines(proxy, &[first.addresses(), second.addresses(), third.addresses()]);
    await_preference(proxy, &third.address().to_string());

    let refused = first.hsm_as("alice", "cluster forget 1 --yes");
    assert!(refused.stderr.contains("store leave"), "{}", refused.stderr);
    second.kill();
    let unconfirmed = first.hsm_as("alice", "cluster forget 1");
    assert!(unconfirmed.stderr.contains("--yes"), "{}", unconfirmed.stderr);
    wait::eventually("machine 1 is forgotten", || {
        first.hsm_as("alice", "cluster forget 1 --yes").code == Some(0)
    });
    await_engines(proxy, &[first.addresses(), third.addresses()]);
    wait::eventually("the members file is updated", || {
        let content = fs::read_to_string(&file).unwrap();
        content.contains(&third.addresses()[0]) && !content.contains(&second.addresses()[0])
    });

    proxy.stop_proxy();
    first.stop_engines();
    proxy.start_proxy();
}

#[test]
#[ignore = "variant of members::a_proxy_discovers_machines; \
            needs privileged, etcd, nftables, iproute2"]
fn the_proxys_commands_work_while_the_configured_machine_is_lost() {
    let cluster = fixture::start(with_one_etcd(2));
    let [first, second] = [1, 2].map(|host| cluster.machine(host));
    let proxy = cluster.client_host();
    // The mount exists only on this host.
    proxy.run("mount -t tmpfs tmpfs /var/lib && mkdir /var/lib/hsm-proxy");
    proxy.configure_proxy(&second.addresses(), "");
    proxy.start_proxy();
    let saved = || proxy.run("cat /var/lib/hsm-proxy/members.json || true");
    wait::eventually("the members file is written", || saved().contains(&first.addresses()[0]));
    proxy.stop_proxy();
    // Like a machine without power, a frozen one neither answers nor refuses.
    second.freeze();

    let files = || proxy.run("stat -c '%n %i %a' /var/lib/hsm-proxy/members*");
    let before = files();
    let command = |name| {
        hsm_e2e::run(&mut proxy.command("hsm-proxy", &format!("{name} --config proxy.toml")))
    };
    let started = Instant::now();
    let report = command("check").success();
    // One timeout of five seconds for each of the two engines and four queries would be 40.
    assert!(started.elapsed() < Duration::from_secs(20), "{:?}", started.elapsed());
    assert!(report.contains("key proven") && report.contains(&second.addresses()[1]), "{report}");
    let listed = command("certificates").success();
    assert!(listed.contains(" www "), "the label of the key: {listed}");
    assert_eq!(files(), before, "commands only read the file");
    proxy.start_proxy();
}

#[test]
#[ignore = "needs privileged, etcd, nftables, iproute2"]
fn a_passwordless_proxy_resumes_its_session_on_other_machines() {
    let cluster = fixture::start(with_one_etcd(2));
    let [first, second] = [1, 2].map(|host| cluster.machine(host));
    second.hsm_as("alice", "user set-peer-uid web --peer-uid 0").success();
    let settings = fs::read_to_string(second.path("proxy.toml")).unwrap();
    second.write("proxy.toml", &settings.replace("password-file", "# password-file"));
    second.start_proxy();
    let engines = [second.sockets().map(|path| path.display().to_string()), first.addresses()];
    await_engines(second, &engines);
    await_preference(second, ".sock");

    first.hsm_as("alice", "user logout web --wait").success();
    wait::eventually("the new session is at all engines", || {
        let listed = json_data(first, "alice", "session list --of web");
        listed["sessions"][0]["engines"].as_array().is_some_and(|engines| engines.len() == 4)
    });
    second.stop_engines();
    wait::eventually("the other machine signs", || second.curl(second, "/").code == Some(0));
}

#[test]
#[ignore = "variant of members::a_proxy_discovers_machines; \
            needs privileged, etcd, nftables, iproute2"]
fn the_pkcs11_library_keeps_signing_without_its_configured_machine() {
    let cluster = fixture::start(with_one_etcd(2));
    let second = cluster.machine(2);
    let client_host = cluster.client_host();
    second.hsm_as("web", &format!("{NEW_KEY} ec")).success();
    let [ca, certificate, key] =
        ["ca.crt", "client.crt", "client.key"].map(|name| cluster.path(name));
    let settings = format!(
        "engines = {:?}\ntls-ca = {ca:?}\ntls-certificate = {certificate:?}\ntls-key = {key:?}\n\
         tls-name = {TLS_NAME:?}\ntimeout = \"60s\"\n[[slot]]\nlabel = \"web\"\nuser = \"web\"\n",
        second.addresses()
    );
    client_host.write("pkcs11.toml", &settings);
    let program = || {
        client_host.enter_network();
        let library = Library::open(&client_host.path("pkcs11.toml"));
        let session = library.open_rw_session(library.slot()).unwrap();
        session.login(UserType::User, Some(&AuthPin::new(PASSWORD.into()))).unwrap();
        let template = [Attribute::Class(ObjectClass::PRIVATE_KEY), Attribute::Label("ec".into())];
        let key = session.find_objects(&template).unwrap()[0];
        second.kill();
        session.sign(&Mechanism::Ecdsa, key, &[7; 32]).unwrap();
    };
    std::thread::scope(|scope| scope.spawn(program).join().unwrap());
}

#[test]
#[ignore = "needs privileged, etcd, nftables, iproute2"]
fn hsm_shows_the_machines_and_waits_for_one_that_is_cut_off() {
    let options = ClusterOptions { stale_for: "30s", ..with_one_etcd(2) };
    let cluster = fixture::start(options);
    let [first, second] = [1, 2].map(|host| cluster.machine(host));
    let anonymous = first.hsm("cluster info");
    assert!(anonymous.stderr.contains("requires a login"), "{}", anonymous.stderr);
    anonymous.success();
    wait::eventually("both machines are in contact", || {
        let other = &json_data(first, "alice", "cluster info")["machines"][1];
        other["state"] == "in-touch" && other["zone"] == "zone-2"
    });
    for label in ["early", "late"] {
        first.hsm_as("web", &format!("{NEW_KEY} {label}")).success();
    }

    let _connected = fixture::client(second, "web");
    let listed = json_data(first, "alice", "session list --of web");
    let handle = listed["sessions"][0]["session"].as_str().unwrap();
    first.hsm_as("alice", &format!("session end {handle} --wait")).success();

    second.hsm_as("web", "login").success();
    let waited = &json_data(first, "web", "key delete early --yes --wait")["waited"];
    assert_eq!(waited["stopped_machines"], json!([]));
    assert_eq!(refusal(second, "key info early"), "NotFound");
    first.write("new", "another password of alice");
    first.hsm_as("alice", "user change-password --new-password-file new --wait").success();

    cluster.network().cut(2, Partition::BothWays);
    wait::eventually("machine 1 reports that it is cut off", || {
        let info = second.hsm("--output json cluster info").json();
        // After `stale-for`, it refuses all requests.
        info["data"]["contact"]["state"] == "cut-off" || refusal(second, "key list") == "CutOff"
    });
    let refused = second.hsm("key delete late --yes");
    assert!(refused.stderr.contains("log of hsm-store-link"), "{}", refused.stderr);
    let waited = &json_data(first, "web", "key delete late --yes --wait")["waited"];
    assert_eq!(waited["stopped_machines"], json!([1]));
    assert_eq!(refusal(second, "key info late"), "CutOff");
    wait::eventually("machine 1 is shown as unresponsive", || {
        first.hsm_as("web", "cluster info").success().contains("hsm cluster forget 1")
            && json_data(first, "web", "session list")["machines_not_asked"][0]["machine"] == 1
    });
}

#[test]
#[ignore = "variant of other_machines::clock_skew_suspends; \
            needs privileged, etcd, nftables, iproute2, faketime"]
fn hsm_warns_of_clock_skew() {
    tool::require("faketime");
    let cluster = fixture::start(with_one_etcd(2));
    let [first, second] = [1, 2].map(|host| cluster.machine(host));
    let info = |machine: &Machine| machine.hsm_as("alice", "cluster info").stdout;
    // The link reports the machine's time.
    second.stop_link();
    second.set_clock("+15m");
    second.start_link();
    wait::eventually("both machines report the clock skew", || {
        info(first).contains("the clock of machine 1 (host-2) differs")
            && info(second).contains("s ahead of most others")
    });
    second.stop_link();
    second.reset_clock();
    second.start_link();
    wait::eventually("the warning clears", || {
        let info = info(first);
        info.contains("host-2") && !info.contains("differs")
    });
}

#[test]
fn on_one_machine_hsm_waits_for_all_replicas() {
    let token = Token::start();
    let installation = token.installation();
    assert!(installation.json("alice", "cluster info").get("machines").is_none());
    let waited = &installation.json("web", "key delete rsa --yes --wait")["waited"];
    assert!(waited["revision"].is_u64(), "{waited}");

    let pid = installation.pid(1);
    let _frozen = token.freeze(1);
    let line = "--user web --password-file web --timeout 10 key delete ec --yes --wait";
    let output = hsm_e2e::run(&mut installation.hsm_at(&[0], line));
    // The supervisor replaces a frozen replica sooner or later.
    if wait::is_running(pid) {
        assert!(output.stderr.contains("engine-1.sock: it does not answer"), "{}", output.stderr);
        assert_eq!(output.code, Some(75));
    }
}

#[track_caller]
fn json_data(machine: &Machine, user: &str, line: &str) -> Value {
    machine.hsm_as(user, &format!("--output json {line}")).json()["data"].take()
}

/// The name of the refusal that a command gets in the stored session.
fn refusal(machine: &Machine, line: &str) -> Value {
    let stdout = machine.hsm(&format!("--output json {line}")).stdout;
    serde_json::from_str::<Value>(&stdout).unwrap()["refusal"]["name"].take()
}

/// Returns a metric by engine name. Fetching it costs one handshake.
fn by_engine(proxy: &Machine, metric: &str) -> BTreeMap<String, u64> {
    let start = format!("hsm_proxy_engine_{metric}{{engine=\"");
    let sample = |line: &str| {
        let (engine, value) = line.strip_prefix(&start)?.split_once("\"} ")?;
        Some((engine.to_owned(), value.parse().ok()?))
    };
    proxy.curl(proxy, "/metrics").stdout.lines().filter_map(sample).collect()
}

/// Waits until the proxy uses these engines and knows no others.
#[track_caller]
fn await_engines(proxy: &Machine, engines: &[[String; 2]]) {
    let up: BTreeMap<_, _> = engines.concat().into_iter().map(|engine| (engine, 1)).collect();
    wait::eventually(&format!("the proxy uses {engines:?}"), || by_engine(proxy, "up") == up);
}

/// Waits until consecutive handshakes are signed only by engines whose name contains `preferred`.
#[track_caller]
fn await_preference(proxy: &Machine, preferred: &str) {
    let remote_counts = || {
        let mut answers = by_engine(proxy, "timed_answers_total");
        answers.retain(|engine, _| !engine.contains(preferred));
        answers
    };
    wait::eventually("only the preferred engines sign", || {
        let before = remote_counts();
        !before.is_empty() && (0..6).all(|_| remote_counts() == before)
    });
}
