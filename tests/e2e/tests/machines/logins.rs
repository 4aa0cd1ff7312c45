//! A proxy stays logged in through outages of the shared store and faults in its own files.

use std::fs;
use std::path::Path;
use std::time::Duration;

use hsm_e2e::{OpensslAuthority, wait};
use hsm_hosts::{Machine, PASSWORD};

use crate::fixture::{self, with_one_etcd};

/// Far shorter than the backoff after a wrong password.
const UID_RETRY_TIMEOUT: Duration = Duration::from_secs(30);

#[test]
#[ignore = "needs privileged, etcd, nftables, iproute2"]
fn proxies_with_a_password_sign_through_an_outage_longer_than_their_session() {
    let cluster = fixture::boot(with_one_etcd(1));
    let machine = cluster.machine(1);
    let remote = cluster.client_host();
    machine.configure_engines("session-lifetime = \"60s\"\n[cluster]\nstale-for = \"1h\"\n");
    cluster.start();
    machine.hsm_as("alice", "user set-peer-uid web --peer-uid 0").success();
    remote.configure_proxy(&machine.addresses(), "");
    remote.start_proxy();
    cluster.stop_etcd();

    // This proxy has no session yet, so it needs its uid.
    machine.start_proxy();

    wait::until("both sessions have expired", 2 * wait::DEFAULT_TIMEOUT, || {
        std::thread::sleep(Duration::from_secs(1));
        let seconds = signs_for(machine).min(signs_for(remote))?;
        (seconds < 3600 - 75).then(|| assert!(seconds > 3000, "{seconds}"))
    });
    machine.stop_engines();
    machine.start_engines();
    await_handshake(remote);

    cluster.start_etcd();
    // The gauge counts from the expiry of the old session, until the proxy has a new one.
    wait::eventually("the proxy has a new session", || signs_for(remote) > Some(3590));
    assert!(remote.log("proxy").matches("login refused").count() < 20, "{}", remote.log("proxy"));
}

#[test]
#[ignore = "needs privileged, etcd, nftables, iproute2"]
fn a_proxy_follows_repairs_of_its_files_and_keeps_their_last_good_version() {
    let cluster = fixture::start(with_one_etcd(2));
    let [first, second] = [1, 2].map(|host| cluster.machine(host));
    let proxy = cluster.client_host();
    let members = proxy.path("members.json");
    let engines = [first.addresses()[0].clone(), second.addresses()[0].clone()];
    proxy.configure_proxy(&engines, &format!("members-file = {members:?}\n"));
    let names = ["password", "ca.crt", "client.crt", "client.key"];
    let read = |directory: &Path, name: &str| fs::read_to_string(directory.join(name)).unwrap();
    let mut settings = read(&proxy.path(""), "proxy.toml");
    for name in names {
        let [shared, own] = [cluster.path(name), proxy.path(name)].map(|path| format!("{path:?}"));
        settings = settings.replace(&shared, &own);
    }
    proxy.write("proxy.toml", &settings);
    let install = |directory: &Path, names: &[&str]| {
        names.iter().for_each(|name| proxy.write(name, &read(directory, name)));
    };
    let foreign = tempfile::tempdir().unwrap();
    let authority = OpensslAuthority::create(Path::new("openssl"), foreign.path());
    authority.issue("client", "DNS:client", "clientAuth");
    let await_log = |text: &str, before: usize| {
        wait::eventually(text, || proxy.log("proxy").matches(text).count() > before);
    };

    // The engines refuse the first certificate.
    install(&cluster.path(""), &names);
    install(foreign.path(), &names[2..]);
    proxy.write("members.json", "garbage");
    proxy.spawn_proxy();
    await_log("no connection to the engine", 0);
    install(&cluster.path(""), &names);
    await_handshake(proxy);
    await_log("can't write [hsm] members-file", 0);
    fs::remove_file(&members).unwrap();

    let warnings = || {
        let log = proxy.log("proxy");
        log.lines()
            .filter(|line| line.contains("no connection") && line.contains(&engines[1]))
            .count()
    };
    let before = warnings();
    wait::eventually("the machine leaves", || second.store("leave").code == Some(0));

    let reconnect = || {
        first.hsm_as("alice", "user logout web").success();
        first.stop_engines();
        first.start_engines();
        await_handshake(proxy);
    };
    let unusable = "its last good version stays";
    let count = proxy.log("proxy").matches(unusable).count();
    names.iter().for_each(|name| proxy.write(name, ""));
    await_log(unusable, count + 1);
    wait::eventually("/readyz names the file", || {
        proxy.curl(proxy, "/readyz").success().contains("[hsm]: the password file")
    });
    reconnect();

    // These files are well-formed, but wrong.
    install(foreign.path(), &names[2..]);
    install(&cluster.path(""), &["ca.crt"]);
    proxy.write("password", &format!("not {PASSWORD}"));
    await_log("invalid peer certificate", 0);
    reconnect();

    wait::eventually("the members file is written", || members.exists());
    assert!((1..=2).contains(&(warnings() - before)), "{}", proxy.log("proxy"));
}

#[test]
#[ignore = "needs privileged, etcd, nftables, iproute2"]
fn a_refused_uid_works_soon_after_it_is_set() {
    let cluster = fixture::boot(with_one_etcd(1));
    cluster.bootstrap();
    let machine = cluster.machine(1);
    let settings = fs::read_to_string(machine.path("proxy.toml")).unwrap();
    machine.write("proxy.toml", &settings.replace("password-file", "# password-file"));
    machine.spawn_proxy();
    wait::eventually("the uid is refused", || machine.log("proxy").contains("login refused"));
    machine.hsm_as("alice", "user set-peer-uid web --peer-uid 0").success();
    wait::until("the proxy serves", UID_RETRY_TIMEOUT, || {
        std::thread::sleep(Duration::from_millis(200));
        (machine.curl(machine, "/").code == Some(0)).then_some(())
    });
}

/// Returns `hsm_proxy_engine_signs_for_seconds` of the first engine. The handshake must succeed.
#[track_caller]
fn signs_for(proxy: &Machine) -> Option<u32> {
    let metrics = proxy.curl(proxy, "/metrics").success();
    let gauge = metrics.lines().find(|line| line.starts_with("hsm_proxy_engine_signs_for"))?;
    gauge.rsplit(' ').next()?.parse().ok()
}

#[track_caller]
fn await_handshake(proxy: &Machine) {
    wait::eventually("the proxy serves", || proxy.curl(proxy, "/").code == Some(0));
}
