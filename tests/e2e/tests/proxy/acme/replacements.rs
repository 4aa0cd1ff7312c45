//! Replacements that clients would refuse, from every source of certificates.

use std::fs;

use hsm_e2e::front::replace;
use hsm_e2e::{Stack, run, wait};

use super::changes::authorities;
use super::{HOST, ProxyProcess, TIMEOUT};
use crate::ocsp::issue_from_new_root;

impl ProxyProcess {
    /// Restarts the proxy with an empty log.
    fn start_again(&mut self) {
        self.program = None;
        fs::write(self.log_file(), "").unwrap();
        self.start();
    }

    /// Returns the identifier of a refused change from the log.
    fn refused_change(&self) -> Option<String> {
        Some(self.log().split_once("`hsm-proxy accept ")?.1.split_once('`')?.0.to_owned())
    }
}

#[test]
#[ignore = "needs pebble"]
fn replacements_from_a_staging_ca_are_rehearsed_refused_and_accepted() {
    let stack = Stack::start();
    let home = tempfile::tempdir().unwrap();
    let mut proxy = ProxyProcess::new(home.path());
    let [(staging, staging_settings), (production, settings)] = authorities(&proxy);
    let root = production.root();
    fs::copy(&root, home.path().join("trust-store.pem")).unwrap();
    proxy.configure(&stack, "respond:200", &settings);
    proxy.start();
    let served = proxy.await_new(&root, "");
    let file = proxy.certificate();

    let dry_run = ["renew", "--dry-run", HOST];
    assert!(proxy.command(&dry_run).success().contains("the dry run succeeded"));
    production.set_address(&format!("www.{HOST}."), Some("127.0.0.2"));
    let failed = proxy.command(&dry_run);
    assert!(failed.code == Some(1) && failed.stderr.contains("could not validate"), "{failed:?}");
    let url = format!("https://{}/dir", proxy.plain);
    let failed = proxy.command(&["renew", "--dry-run", "--all", "--directory", &url]);
    assert!(failed.code == Some(1) && failed.stderr.contains("be reached"), "{failed:?}");
    assert!(!run(stack.hsm_as("web").args(["key", "list"])).success().contains("dry-run"));

    proxy.configure(&stack, "respond:200", &staging_settings);
    let change = wait::until("the order fails", TIMEOUT, || proxy.refused_change());
    proxy.start_again();
    let failed = proxy.command(&["renew", HOST]);
    assert!(failed.code == Some(1) && failed.stderr.contains(&change), "{failed:?}");
    assert_eq!(proxy.await_new(&root, ""), served);
    assert_eq!(proxy.certificate(), file);

    assert_eq!(proxy.command(&["accept", "0123456789abcdef"]).code, Some(1));
    proxy.command(&["accept", &change]).success();
    proxy.command(&["renew", HOST]).success();
    proxy.await_served(&staging.root());
}

#[test]
#[ignore = "needs pebble"]
fn replacements_stay_refused_after_a_restart_until_they_are_accepted() {
    let stack = Stack::start();
    let home = tempfile::tempdir().unwrap();
    let mut proxy = ProxyProcess::new(home.path());
    let [_, (ca, settings)] = authorities(&proxy);
    let root = ca.root();
    proxy.configure(&stack, "respond:200", &settings);
    proxy.start();
    let served = proxy.await_new(&root, "");
    let chain = proxy.certificate().unwrap();
    let leaf = chain.split_inclusive("-----END CERTIFICATE-----\n").next().unwrap();

    let sites = home.path().join("sites");
    fs::create_dir(&sites).unwrap();
    let file = sites.join(format!("{HOST}.pem"));
    let install = |pem: &str| {
        replace(&file, pem);
        run(stack.hsm_as("web").args(["site", "add", "--replace", "--cert"]).arg(&file)).success();
    };
    let sources = [file.display().to_string(), format!("{}/", sites.display()), "cluster".into()];
    for (number, source) in sources.iter().enumerate() {
        proxy.program = None;
        install(&chain);
        let state = home.path().join(number.to_string());
        proxy.configure(&stack, "respond:200", &format!("[acme]\nstate-dir = {state:?}"));
        let config = home.path().join("proxy.toml");
        let text = fs::read_to_string(&config).unwrap();
        fs::write(config, text.replace("cert = \"acme\"", &format!("cert = {source:?}"))).unwrap();
        proxy.start_again();
        proxy.await_new(&root, "");
        let await_refusal = |proxy: &ProxyProcess| {
            wait::until(&format!("a finding about {source}"), TIMEOUT, || {
                assert_eq!(proxy.await_new(&root, ""), served);
                let is_finding =
                    |line: &str| line.contains("kind=") && line.contains("proxy accept");
                proxy.refused_change().filter(|_| proxy.log().lines().any(is_finding))
            })
        };
        install(leaf);
        await_refusal(&proxy);
        proxy.start_again();
        proxy.command(&["accept", &await_refusal(&proxy)]).success();
        wait::until("curl gets a chain that it can't verify", TIMEOUT, || {
            (run(&mut proxy.curl(HOST, &root)).code == Some(60)).then_some(())
        });
    }
}

#[test]
#[ignore = "needs pebble"]
fn replacements_from_another_source_are_refused_until_the_trust_store_has_their_root() {
    let stack = Stack::start();
    let home = tempfile::tempdir().unwrap();
    let mut proxy = ProxyProcess::new(home.path());
    let [_, (ca, settings)] = authorities(&proxy);
    let root = ca.root();
    let store = home.path().join("trust-store.pem");
    fs::copy(&root, &store).unwrap();
    proxy.configure(&stack, "respond:200", &settings);
    proxy.start();
    let served = proxy.await_new(&root, "");

    let untrusted = issue_from_new_root(&stack, home.path(), &format!("{HOST} --dns www.{HOST}"));
    for (directory, pem) in [("good", &proxy.certificate().unwrap()), ("bad", &untrusted)] {
        fs::create_dir(home.path().join(directory)).unwrap();
        for name in [format!("{HOST}.pem"), format!("www.{HOST}.pem"), "file".into()] {
            fs::write(home.path().join(directory).join(name), pem).unwrap();
        }
    }
    run(stack.hsm_as("web").args(["site", "add", "--cert"]).arg(home.path().join("bad/file")))
        .success();
    let config = home.path().join("proxy.toml");
    let text = fs::read_to_string(&config).unwrap();
    let switch = |proxy: &ProxyProcess, source: &str| {
        let source = if source.contains('/') { home.path().join(source) } else { source.into() };
        replace(&config, text.replace("cert = \"acme\"", &format!("cert = {source:?}")));
        proxy.command(&["reload"])
    };
    for (from, to) in [
        ("acme", "bad/"),
        ("good/file", "bad/"),
        ("good/file", "cluster"),
        ("good/", "bad/"),
        ("good/", "bad/file"),
    ] {
        switch(&proxy, from).success();
        let reload = switch(&proxy, to);
        // The cluster is queried only for a handshake.
        let is_refused = reload.code == Some(1) && reload.stderr.contains("hsm-proxy accept");
        assert!(is_refused || to == "cluster", "{from} to {to}: {reload:?}");
        run(&mut proxy.curl(HOST, &root)).success();
        proxy.start_again();
        assert_eq!(proxy.await_new(&root, ""), served, "{from} to {to}");
    }
    let new_root = home.path().join("new-root.pem");
    replace(&store, [&root, &new_root].map(|it| fs::read(it).unwrap()).concat());
    proxy.await_served(&new_root);
}
