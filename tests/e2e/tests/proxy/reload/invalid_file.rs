//! The commands for a running proxy work while its configuration on disk is invalid.

use std::fs;
use std::path::Path;
use std::process::Command;

use hsm_e2e::front::replace;
use hsm_e2e::{ProxyProcess, Stack, address, binary, run, wait};

use crate::testbed::PlainProxy;

const ROUTE: &str = "[[route]]\nsite = 'localhost'\npath = '/admin'\nto = 'respond:403'\n";

#[test]
fn commands_ask_the_running_proxy_while_its_configuration_is_invalid() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let included = directory.path().join("routes.toml");
    fs::write(&included, ROUTE).unwrap();
    let [admin] = address::free();
    let mut proxy = ProxyProcess::start_with(&stack, directory.path(), "respond:200", |text, _| {
        let text = text.replace("[hsm]", &format!("admin-listen = '{admin}'\n[hsm]"));
        format!("include = 'routes.toml'\n{text}")
    });
    let main = proxy.file.clone();
    let command = |line: &str| {
        run(Command::new(binary("hsm-proxy")).args(line.split(' ')).arg("--config").arg(&main))
    };
    wait::eventually("the proxy is ready", || command("ready").code == Some(0));

    let assert_served = |cause: &Path| {
        assert_eq!(command("ready").success(), "the proxy is ready\n");
        let explained = command("explain https://localhost/admin");
        assert!(explained.stderr.contains(cause.to_str().unwrap()), "{explained:?}");
        let explained = explained.success();
        assert!(explained.contains("\nanswer  403 "), "{explained}");
        let listed = command("certificates --json");
        assert_eq!(listed.code, Some(1), "{listed:?}");
        let listing: serde_json::Value = serde_json::from_str(&listed.stdout).unwrap();
        assert_eq!(listing["certificates"][0]["site"], "localhost");
        assert_eq!(listing["certificates"][0]["key-found"], true);
    };
    for (file, mistake) in [
        (&main, Some("basic_auth = 'x'")),
        (&main, Some("[[site")),
        (&main, None),
        (&included, Some("basic_auth = 'x'")),
        (&included, None),
    ] {
        let good = fs::read_to_string(file).unwrap();
        match mistake {
            Some(line) => replace(file, format!("{good}\n{line}")),
            None => fs::remove_file(file).unwrap(),
        }
        // At first, the proxy has usually not noticed the change.
        assert_served(file);
        assert_eq!(command("reload").code, Some(1));
        assert_served(file);
        replace(file, good);
        command("reload").success();
    }

    replace(&main, "[[site");
    let explained = command("explain https://localhost/ --listen 127.0.0.1:1").success();
    assert!(explained.contains("no such listener"), "{explained}");
    proxy.program().kill();
    for (line, code) in
        [("ready", 1), ("explain https://localhost/", 64), ("certificates", 64), ("renew a", 64)]
    {
        let output = command(line);
        assert!(output.code == Some(code) && !output.stderr.contains("warning"), "{output:?}");
    }
}

#[test]
fn ready_uses_the_address_of_the_running_proxy() {
    let directory = tempfile::tempdir().unwrap();
    let proxy = PlainProxy::start(directory.path(), "to = 'respond:200'");
    let [other] = address::free();
    let good = fs::read_to_string(&proxy.file).unwrap();
    for text in [good.replace(&proxy.admin.to_string(), &other.to_string()), String::new()] {
        replace(&proxy.file, text);
        proxy.command(&["ready"]).success();
    }
}
