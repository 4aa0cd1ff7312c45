//! Orders that follow the operator: changed settings, `hsm-proxy renew`, deleted files and keys.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use hsm_e2e::{
    Authority, AuthorityOptions, AuthorityTools, CommandOutput, Stack, Upstream, binary, run, wait,
};

use super::{HOST, ProxyProcess, TIMEOUT, public_key};

/// Starts a staging and a production CA, and returns them with their `[acme]` tables.
pub(super) fn authorities(proxy: &ProxyProcess) -> [(Authority, String); 2] {
    ["staging", "production"].map(|name| {
        let directory = proxy.directory.join(name);
        fs::create_dir(&directory).unwrap();
        let options = AuthorityOptions { bad_nonces: 0, ..proxy.options() };
        let mut authority = Authority::prepare(AuthorityTools::find(), &directory, options);
        authority.start();
        // With the default `retry`, no order may have to wait for a cooldown or a backoff.
        let settings = authority.settings().replace("retry = \"1s\"\n", "");
        (authority, settings.replace(&format!("/{name}/acme\""), "/acme\""))
    })
}

impl ProxyProcess {
    pub(super) fn command(&self, arguments: &[&str]) -> CommandOutput {
        let mut command = Command::new(binary("hsm-proxy"));
        run(command.args(arguments).arg("--config").arg(self.directory.join("proxy.toml")))
    }

    /// Returns the description of the served chain, if `root` has signed it.
    fn served(&self, root: &Path) -> Option<String> {
        let output = run(self.curl(HOST, root).args(["-o", "/dev/null", "-w", "%{certs}"]));
        (output.code == Some(0)).then_some(output.stdout)
    }

    /// Waits for a certificate other than `old`.
    #[track_caller]
    pub(super) fn await_new(&self, root: &Path, old: &str) -> String {
        wait::until("a new certificate is served", TIMEOUT, || {
            self.served(root).filter(|served| served != old)
        })
    }

    #[track_caller]
    pub(super) fn await_metric(&self, line: &str) {
        wait::until(line, TIMEOUT, || self.metrics().contains(&format!("{line}\n")).then_some(()));
    }

    #[track_caller]
    fn await_success(&self, site: &str, value: u8) {
        let name = "hsm_proxy_acme_last_attempt_success";
        self.await_metric(&format!("{name}{{site=\"{site}\"}} {value}"));
    }
}

/// Waits until the proxies have logged exactly `count` orders. A certificate may be served before
/// its order is logged.
#[track_caller]
fn await_orders(proxies: &[&ProxyProcess], count: usize) {
    const ORDERED: &str = "obtained a new certificate";
    let logs = wait::until("the orders are logged", TIMEOUT, || {
        let logs: String = proxies.iter().map(|proxy| proxy.log()).collect();
        (logs.matches(ORDERED).count() >= count).then_some(logs)
    });
    assert_eq!(logs.matches(ORDERED).count(), count, "{logs}");
}

fn delete_key(stack: &Stack) {
    let label = format!("hsm-proxy-acme-{HOST}-p384");
    run(stack.hsm_as("web").args(["key", "delete", &label, "--yes"])).success();
}

#[test]
#[ignore = "needs pebble"]
fn a_site_follows_its_settings_and_is_renewed_on_request() {
    let stack = Stack::start();
    let home = tempfile::tempdir().unwrap();
    let upstream = Upstream::start();
    let mut proxy = ProxyProcess::new(home.path());
    let [(staging, staging_settings), (production, settings)] = authorities(&proxy);
    proxy.configure(&stack, &upstream.url(), &staging_settings);
    // The state directory can't be created at first.
    fs::write(home.path().join("acme"), "").unwrap();
    proxy.start();
    proxy.await_success(HOST, 0);
    run(&mut proxy.curl("localhost", &stack.ca())).success();
    fs::remove_file(home.path().join("acme")).unwrap();
    proxy.await_served(&staging.root());

    proxy.configure(&stack, &upstream.url(), &settings);
    let root = production.root();
    let mut served = proxy.await_new(&root, "");
    let has_p384 = |proxy: &ProxyProcess| {
        let key = public_key(&proxy.certificate().unwrap(), home.path());
        key.contains("MHYwEAYHKoZIzj0CAQYFK4EEACID")
    };
    assert!(has_p384(&proxy));
    proxy.configure(&stack, &upstream.url(), &format!("{settings}key-type = \"p256\"\n"));
    served = proxy.await_new(&root, &served);
    assert!(!has_p384(&proxy));

    // As after an upgrade from 0.7.0, only the next renewal replaces the key.
    let reloads = proxy.log().matches("reloaded").count();
    proxy.configure(&stack, &upstream.url(), &settings);
    wait::until("the proxy has reloaded", TIMEOUT, || {
        (proxy.log().matches("reloaded").count() > reloads).then_some(())
    });
    let note = format!("keys that are no longer recommended: {HOST} (p256). The next renewal");
    assert!(proxy.command(&["check"]).success().contains(&note));

    let old = proxy.certificate();
    assert!(proxy.command(&["renew", &format!("www.{HOST}")]).success().contains("renewed until"));
    assert!(proxy.certificate() != old && has_p384(&proxy));
    assert!(!proxy.command(&["check"]).stdout.contains("no longer recommended"));
    assert_ne!(proxy.await_new(&root, ""), served, "the command waits until it is served");
    served = proxy.await_new(&root, &served);

    fs::remove_file(home.path().join(format!("acme/{HOST}.pem"))).unwrap();
    served = wait::until("the deleted certificate is replaced", TIMEOUT, || {
        Some(proxy.served(&root).expect("the old one is served")).filter(|now| *now != served)
    });

    // One dead name fails the order. That is still reported after a restart.
    production.set_address(&format!("www.{HOST}."), Some("127.0.0.2"));
    let failed = proxy.command(&["renew", HOST]);
    let reason = format!("could not validate www.{HOST}");
    assert!(failed.code == Some(1) && failed.stderr.contains(&reason), "{failed:?}");
    assert!(proxy.command(&["check"]).stdout.contains(&reason));
    proxy.program = None;
    proxy.start();
    proxy.await_success(HOST, 0);
    assert_eq!(proxy.await_new(&root, ""), served);
    production.set_address(&format!("www.{HOST}."), None);
    proxy.command(&["renew", HOST]).success();
    proxy.await_success(HOST, 1);
    assert!(!proxy.command(&["check"]).stdout.contains("last order"));
    served = proxy.await_new(&root, &served);

    delete_key(&stack);
    proxy.await_new(&root, &served);
    await_orders(&[&proxy], 7);

    assert!(proxy.command(&["renew", "localhost"]).stderr.contains("no site with cert"));
    proxy.program = None;
    let unanswered = proxy.command(&["renew", HOST]);
    assert!(unanswered.code == Some(1) && unanswered.stderr.contains("no proxy has started"));
}

#[test]
#[ignore = "slow; needs pebble"]
fn a_proxy_renews_by_itself_after_its_key_is_rotated() {
    let stack = Stack::start();
    let home = tempfile::tempdir().unwrap();
    let upstream = Upstream::start();
    let mut proxy = ProxyProcess::new(home.path());
    let [(authority, settings), _] = authorities(&proxy);
    proxy.configure(&stack, &upstream.url(), &format!("{settings}key-type = \"p256\"\n"));
    proxy.start();
    let served = proxy.await_new(&authority.root(), "");
    let old = public_key(&proxy.certificate().unwrap(), home.path());

    let label = format!("hsm-proxy-acme-{HOST}-p256");
    run(stack.hsm_as("web").args(["key", "rotate", &label])).success();
    // The proxy examines its keys once a minute.
    wait::until("a new certificate is served", TIMEOUT + Duration::from_secs(60), || {
        let now = proxy.served(&authority.root()).expect("the old one is served");
        (now != served).then_some(())
    });
    assert_ne!(public_key(&proxy.certificate().unwrap(), home.path()), old);
    await_orders(&[&proxy], 2);
}

#[test]
#[ignore = "needs pebble"]
fn a_site_is_renewed_although_its_key_retains_its_versions() {
    let stack = Stack::start();
    let home = tempfile::tempdir().unwrap();
    let upstream = Upstream::start();
    let mut proxy = ProxyProcess::new(home.path());
    let options = AuthorityOptions { lifetime: 30, bad_nonces: 0, ..proxy.options() };
    let mut authority = Authority::prepare(AuthorityTools::find(), home.path(), options);
    authority.start();
    proxy.configure(&stack, &upstream.url(), &authority.settings());
    proxy.start();
    proxy.await_served(&authority.root());

    let label = format!("hsm-proxy-acme-{HOST}-p384");
    run(stack.hsm_as("web").args(["key", "rotate", &label, "--keep"])).success();
    // The next renewal uses the new key, and the one after it tries to rotate that.
    wait::until("a rotation is refused", TIMEOUT, || {
        proxy.log().contains("the key keeps its versions").then_some(())
    });
    wait::eventually("the site is renewed with that key", || {
        let log = proxy.log();
        let after = log.split_once("renewing with the old key");
        after.is_some_and(|(_, after)| after.contains("obtained a new certificate"))
    });
}

#[test]
#[ignore = "needs pebble"]
fn sites_of_the_cluster_follow_the_settings_and_are_monitored_by_all_proxies() {
    let stack = Stack::start();
    let homes = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let upstream = Upstream::start();
    let [mut first, mut second] = homes.each_ref().map(|home| ProxyProcess::new(home.path()));
    let [(staging, staging_settings), (production, settings)] = authorities(&first);
    let configure = |proxy: &ProxyProcess, acme: &str| {
        proxy.configure(&stack, &upstream.url(), acme);
        let file = proxy.directory.join("proxy.toml");
        let text = fs::read_to_string(&file).unwrap();
        fs::write(file, text.replace("cert = \"acme\"", "cert = \"cluster\"")).unwrap();
    };
    let site = |line: &str| run(stack.hsm_as("web").arg("site").args(line.split(' '))).success();
    for proxy in [&mut first, &mut second] {
        configure(proxy, &format!("{staging_settings}key-type = \"p256\"\n"));
        proxy.start();
    }
    site(&format!("add --acme {HOST}"));
    second.await_new(&staging.root(), "");
    let note = format!("no longer recommended: {HOST} (p256). Remove `key-type`");
    assert!(first.command(&["check"]).stdout.contains(&note));

    let settings = format!("{settings}key-type = \"p384\"\n");
    configure(&second, &settings);
    let root = production.root();
    let mut served = first.await_new(&root, "");
    await_orders(&[&first, &second], 2);

    // The first proxy still has the old settings, but keeps the certificate when the site is due.
    second.program = None;
    site(&format!("add --acme --replace {HOST}"));
    wait::until("the first proxy has claimed the site", TIMEOUT, || {
        site(&format!("show {HOST}")).contains("next attempt").then_some(())
    });
    second.start();
    configure(&first, &settings);
    assert_eq!(second.await_new(&root, ""), served);

    // No client visits the site until it has a new key.
    wait::until("the first proxy has reloaded", TIMEOUT, || {
        first.log().contains("reloaded").then_some(())
    });
    delete_key(&stack);
    await_orders(&[&first, &second], 3);
    served = second.await_new(&root, &served);

    // A failure is reported by both proxies, and another site's success does not clear it.
    production.set_address(&format!("www.{HOST}."), Some("127.0.0.2"));
    site(&format!("add --acme www.{HOST}"));
    let failed = first.command(&["renew", &format!("www.{HOST}")]);
    assert!(failed.code == Some(1) && failed.stderr.contains("could not validate"), "{failed:?}");
    let failed = first.command(&["renew", "--dry-run", &format!("www.{HOST}")]);
    assert!(failed.code == Some(1) && failed.stderr.contains("could not validate"), "{failed:?}");
    assert!(second.command(&["renew", "--dry-run", HOST]).success().contains("dry run succeeded"));
    assert_eq!(second.await_new(&root, ""), served);
    second.command(&["renew", HOST]).success();
    first.await_new(&root, &served);
    for proxy in [&first, &second] {
        proxy.await_metric("hsm_proxy_cluster_sites{state=\"failing\"} 1");
        proxy.await_success("cluster", 0);
    }
    assert!(first.command(&["check"]).stdout.contains(&format!("www.{HOST}: the last order")));
    production.set_address(&format!("www.{HOST}."), None);
    first.command(&["renew", &format!("www.{HOST}")]).success();
    for proxy in [&first, &second] {
        proxy.await_metric("hsm_proxy_cluster_sites{state=\"valid\"} 2");
        proxy.await_success("cluster", 1);
    }
    await_orders(&[&first, &second], 5);
}
