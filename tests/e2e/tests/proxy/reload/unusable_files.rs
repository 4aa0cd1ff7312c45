//! The reports, repairs and upgrades of a proxy with unusable files.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use hsm_e2e::front::replace;
use hsm_e2e::{CommandOutput, ProxyProcess, Stack, binary, run, wait};
use rustix::process::{Pid, Signal, kill_process};

use crate::testbed::{PlainProxy, USERS};

fn status(proxy: &PlainProxy, path: &str) -> String {
    proxy.curl(path, &["-u", "ann:secret"])[..3].to_owned()
}

fn findings(proxy: &PlainProxy) -> String {
    proxy.curl(&format!("http://{}/readyz", proxy.admin), &[])
}

#[test]
fn every_report_says_what_visitors_get() {
    let directory = tempfile::tempdir().unwrap();
    let before = "to = 'respond:200'\nbasic-auth = 'DIR/users'";
    let proxy = PlainProxy::start(directory.path(), before);
    let new = directory.path().join("new");
    let waits = format!("is served as before; its edits wait for {}", new.display());
    let refuses = format!("answers 503 until {} is repaired", new.display());
    for (other_edit, expected, message) in [("", "200", waits), ("dotfiles = true", "503", refuses)]
    {
        proxy.reload(before).success();
        let reload =
            proxy.reload(&format!("to = 'respond:201'\nbasic-auth = 'DIR/new'\n{other_edit}"));
        assert_eq!(status(&proxy, "/"), expected);
        for output in [reload, proxy.command(&["check"]), proxy.command(&["check", "--for-reload"])]
        {
            let text = output.stdout + &output.stderr;
            assert!(output.code == Some(1) && text.contains(&message), "{text}");
        }
        for text in [findings(&proxy), proxy.command(&["explain", "http://a/"]).success()] {
            assert!(text.contains(&message), "{text}");
        }
        replace(&new, USERS);
        wait::eventually("the edit applies", || status(&proxy, "/") == "201");
        proxy.reload(before).success();
        fs::remove_file(&new).unwrap();
    }
}

#[test]
fn new_contents_apply_to_a_site_whose_edits_wait() {
    let directory = tempfile::tempdir().unwrap();
    let site = "to = 'respond:200'\nbasic-auth = 'DIR/users'\n";
    let proxy = PlainProxy::start(directory.path(), &format!("{site}allow = ['127.0.0.1']"));
    assert_eq!(proxy.reload(&format!("{site}allow-file = 'DIR/new'")).code, Some(1));
    assert_eq!(status(&proxy, "/"), "200");
    replace(&directory.path().join("users"), USERS.replace("ann:", "amy:"));
    wait::eventually("the password is revoked", || status(&proxy, "/") == "401");
}

#[test]
fn check_fails_for_a_draft_whose_edits_would_wait() {
    let directory = tempfile::tempdir().unwrap();
    let site = "to = 'files:DIR'\n[[route]]\npath = '/users'\nto = 'files:DIR'\n";
    let proxy = PlainProxy::start(directory.path(), site);
    let good = fs::read_to_string(&proxy.file).unwrap();
    let (head, tail) = good.rsplit_once("to = 'files:").unwrap();
    let new_route = "[[route]]\nsite = '*'\npath = '/uploads'\nto = 'files:/missing'\n";
    for (text, code) in [
        (good.replacen("files:", "files:/missing", 1), 1),
        (format!("{head}to = 'files:/missing{tail}"), 1),
        (format!("{good}{new_route}"), 0),
        (format!("{good}error-pages = '/missing'\naccess-log = '/missing/log'"), 0),
    ] {
        replace(&proxy.file, &text);
        for command in [&["check"][..], &["check", "--for-reload"], &["reload"], &["check"]] {
            let output = proxy.command(command);
            assert_eq!(output.code, Some(code), "{command:?} {text}: {output:?}");
            let is_named = format!("{output:?}").contains("/missing");
            assert!(is_named || (code == 0 && command.len() == 2), "{output:?}");
        }
        assert_eq!(status(&proxy, "/users"), "200");
        assert!(!findings(&proxy).contains("critical"), "{text}");
        proxy.reload(site).success();
    }
}

#[test]
fn an_empty_deny_file_denies_nobody() {
    let directory = tempfile::tempdir().unwrap();
    let bans = directory.path().join("bans");
    fs::write(&bans, "127.0.0.1").unwrap();
    let proxy = PlainProxy::start(directory.path(), "to = 'respond:200'\ndeny-file = 'DIR/bans'");
    assert_eq!(status(&proxy, "/"), "403");
    fs::write(&bans, "").unwrap();
    proxy.command(&["check", "--for-reload"]).success();
    for command in ["reload", "check"] {
        let output = proxy.command(&[command]);
        assert!(output.code == Some(0) && format!("{output:?}").contains("denies nobody"));
    }
    assert_eq!(status(&proxy, "/"), "200");
}

#[test]
fn an_invalid_file_is_reported_with_its_effect_on_the_next_start() {
    let directory = tempfile::tempdir().unwrap();
    let proxy = PlainProxy::start(directory.path(), "to = 'respond:200'");
    let main = fs::read_to_string(&proxy.file).unwrap();
    replace(&proxy.file, format!("include = 'missing.toml'\n{main}"));
    assert_eq!(proxy.command(&["reload"]).code, Some(1));
    let text = findings(&proxy);
    assert!(text.contains("missing.toml") && text.contains("the next start will fail"), "{text}");
}

#[test]
fn explain_names_the_file_without_which_handshakes_fail() {
    let directory = tempfile::tempdir().unwrap();
    let stack = Stack::start();
    let file = directory.path().join("proxy.toml");
    let good = stack.state_dir().join("localhost.pem");
    for keys in [
        "cert = '/missing.pem'".to_owned(),
        format!("cert = {good:?}\nclient-auth = 'require'\nclient-ca = '/missing.pem'"),
    ] {
        fs::write(&file, format!("[[site]]\nhost = 'new.test'\nto = 'http://b'\n{keys}")).unwrap();
        let mut explain = Command::new(binary("hsm-proxy"));
        let text = run(explain.args(["explain", "https://new.test/", "--config"]).arg(&file));
        let text = text.success();
        assert!(text.contains("/missing.pem") && text.ends_with("the handshake fails\n"), "{text}");
    }
}

/// The new process of an upgrade, which is no child of the test.
struct Successor(Pid);

impl Drop for Successor {
    fn drop(&mut self) {
        let _has_exited = kill_process(self.0, Signal::KILL);
    }
}

#[test]
fn an_upgrade_fails_only_if_the_new_process_would_lack_more() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let [users, bans] = ["users", "bans"].map(|name| directory.path().join(name));
    fs::write(&users, USERS).unwrap();
    fs::write(&bans, "").unwrap();
    let [admin] = hsm_e2e::address::free();
    let mut proxy = ProxyProcess::start_with(&stack, directory.path(), "respond:200", |text, _| {
        let text = text.replace("[hsm]", &format!("admin-listen = '{admin}'\n[hsm]"));
        format!(
            "{text}basic-auth = {users:?}\ndeny-file = {bans:?}\nerror-pages = '/missing'\n\
             [[route]]\nsite = 'localhost'\npath = '/never'\nallow-file = '/missing'\n"
        )
    });
    let readiness = || -> CommandOutput {
        let url = format!("http://{admin}/readyz");
        run(Command::new(hsm_e2e::tool::require("curl")).args(["--silent", &url]))
    };
    fs::remove_file(&users).unwrap();
    proxy.await_reload();
    proxy.program().signal(Signal::USR2);
    wait::eventually("the failure is reported", || readiness().stdout.contains("upgrade-failed"));

    replace(&users, USERS);
    proxy.await_reload();
    proxy.program().signal(Signal::USR2);
    let _successor = Successor(Pid::from_raw(proxy.successor()).unwrap());
    wait::eventually("the finding ends", || {
        let text = readiness().stdout;
        text.contains("unusable-file") && !text.contains("upgrade-failed")
    });
}

#[test]
#[ignore = "needs root"]
fn check_reads_a_private_draft_before_it_changes_the_user() {
    let directory = tempfile::tempdir().unwrap();
    fs::set_permissions(directory.path(), fs::Permissions::from_mode(0o700)).unwrap();
    let draft = directory.path().join("draft");
    let [address] = hsm_e2e::address::free();
    for (keys, code) in [("", 0), ("basic-auth = '/missing'", 1), ("bogus = 1", 64)] {
        let site = "[[site]]\nhost = 'a'\nplain = 'serve'\nto = 'respond:200'";
        fs::write(&draft, format!("proxy.plain-listen = ['{address}']\n{site}\n{keys}")).unwrap();
        let mut check = Command::new(binary("hsm-proxy"));
        let output =
            run(check.args(["check", "--for-reload", "--as", "nobody", "--config"]).arg(&draft));
        assert_eq!(output.code, Some(code), "{output:?}");
    }
}

#[test]
fn a_site_that_is_removed_while_the_proxy_is_stopped_loses_its_stored_certificate() {
    let stack = Stack::start();
    let state = tempfile::tempdir().unwrap();
    let directory = tempfile::tempdir().unwrap();
    let copies = || {
        let files = fs::read_dir(state.path().join("served")).unwrap().map(|it| it.unwrap().path());
        files.filter(|it| it.extension().is_some_and(|it| it == "crt")).count()
    };
    for (hosts, expected) in [("['localhost', '127.0.0.1']", 2), ("'localhost'", 1)] {
        let _may_be_missing = fs::remove_file(directory.path().join("notify"));
        let _proxy =
            ProxyProcess::start_with(&stack, directory.path(), "respond:200", |text, _| {
                let text = text.replace("host = \"localhost\"", &format!("host = {hosts}"));
                format!("{text}[acme]\nstate-dir = {:?}", state.path())
            });
        assert_eq!(copies(), expected);
    }
}
