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
fn an_automatic_reload_lifts_no_ban_for_an_empty_deny_file() {
    let directory = tempfile::tempdir().unwrap();
    let [bans, new] = ["bans", "new"].map(|name| directory.path().join(name));
    fs::write(&bans, "127.0.0.1").unwrap();
    let proxy = PlainProxy::start(directory.path(), "to = 'respond:200'\ndeny-file = 'DIR/bans'");
    let edit = |old: &str, new: &str| {
        replace(&proxy.file, fs::read_to_string(&proxy.file).unwrap().replace(old, new));
    };
    let await_finding = |file: &str| {
        wait::eventually("the empty file is reported", || {
            assert_eq!(status(&proxy, "/"), "403");
            let text = findings(&proxy);
            text.contains("stale-file") && text.contains(&format!("{file}: it is empty"))
        });
        assert_eq!(status(&proxy, "/"), "403");
    };
    fs::write(&bans, "").unwrap();
    await_finding("bans");
    replace(&bans, "127.0.0.2");
    wait::eventually("the new list applies", || status(&proxy, "/") == "200");

    proxy.reload("to = 'respond:200'\ndeny = ['127.0.0.1']").success();
    fs::write(&new, "").unwrap();
    edit("deny = ['127.0.0.1']", &format!("deny-file = {new:?}"));
    await_finding("new");
    proxy.command(&["reload"]).success();
    assert_eq!(status(&proxy, "/"), "200");

    // Neither an accepted file nor an additional one takes the place of a list.
    fs::write(&bans, "").unwrap();
    edit(&format!("{new:?}"), &format!("[{new:?}, {bans:?}]\ndeny = ['127.0.0.2']\nbody = 'b'"));
    wait::eventually("the edit applies", || proxy.curl("/", &[]).ends_with("\nb"));
}

#[test]
fn an_empty_deny_file_lifts_no_ban_that_remains_elsewhere_in_the_site() {
    let [bans, empty] = ["deny = ['127.0.0.1']\n", "deny-file = 'DIR/empty'\n"];
    let route = "[[route]]\nsite = '*'\npath = '/a'\nhsts = 'off'\n";
    for (old, new, path, expected) in [
        ([bans, route, ""], [bans, route, empty], "/a", "403"),
        ([bans, route, bans], [empty, route, bans], "/", "403"),
        ([bans, "", ""], [bans, route, empty], "/a", "503"),
    ] {
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("empty"), "").unwrap();
        let [old, new] = [old, new].map(|it| it.concat());
        let proxy = PlainProxy::start(directory.path(), "to = 'respond:200'");
        let main = fs::read_to_string(&proxy.file).unwrap();
        replace(&proxy.file, format!("{main}\n{old}"));
        proxy.command(&["reload"]).success();
        let new = new.replace("DIR", directory.path().to_str().unwrap());
        replace(&proxy.file, format!("{main}\n{new}"));
        wait::eventually("the empty file is reported", || {
            assert_ne!(status(&proxy, path), "200", "{new}");
            findings(&proxy).contains("empty: it is empty")
        });
        assert_eq!(status(&proxy, path), expected, "{new}");
    }
}

#[test]
fn new_contents_do_not_open_a_destination_that_waits_to_be_replaced() {
    let directory = tempfile::tempdir().unwrap();
    let office = directory.path().join("office");
    fs::write(&office, "127.0.0.2").unwrap();
    let list = "allow-file = 'DIR/office'";
    let proxy = PlainProxy::start(directory.path(), &format!("to = 'respond:200'\n{list}"));
    assert_eq!(proxy.reload(&format!("to = 'files:DIR/public'\n{list}")).code, Some(1));
    assert_eq!(status(&proxy, "/"), "403");
    replace(&office, "127.0.0.0/8");
    assert_eq!(proxy.command(&["reload"]).code, Some(1));
    assert_eq!(status(&proxy, "/"), "404");
}

#[test]
fn a_kept_root_hides_the_password_file_of_the_previous_configuration() {
    let directory = tempfile::tempdir().unwrap();
    let other = "[[site]]\nhost = 'b'\nplain = 'serve'\nto = 'respond:200'\n";
    let text = format!("to = 'files:DIR'\n{other}basic-auth = 'DIR/users'");
    let proxy = PlainProxy::start(directory.path(), &text);
    fs::write(directory.path().join("page"), "page").unwrap();
    // The other site keeps its host, which would otherwise fall to the kept one.
    for _ in 0..2 {
        assert_eq!(proxy.reload(&format!("to = 'files:DIR/typo'\n{other}")).code, Some(1));
        assert_eq!([status(&proxy, "/page"), status(&proxy, "/users")], ["200", "404"]);
    }
}

#[test]
fn a_file_that_serves_nobody_has_one_verdict_and_blocks_no_reload() {
    let directory = tempfile::tempdir().unwrap();
    fs::create_dir(directory.path().join("empty")).unwrap();
    fs::write(directory.path().join("office"), "# Nobody").unwrap();
    let site = "to = 'respond:200'\nbasic-auth = 'DIR/users'";
    let proxy = PlainProxy::start(directory.path(), site);
    replace(&directory.path().join("users"), "");
    for (text, cause, code) in [
        (site, "has no users", 1),
        ("to = 'respond:200'\nallow-file = 'DIR/office'", "has no networks", 1),
        ("to = 'files:DIR/empty'", "is empty", 0),
    ] {
        for output in [proxy.reload(text), proxy.command(&["check"])] {
            let is_named = format!("{output:?}").contains(cause);
            assert!(output.code == Some(code) && is_named, "{output:?}");
        }
        proxy.command(&["check", "--for-reload"]).success();
        let text = findings(&proxy);
        assert!(text.contains(cause) && text.contains("critical") == (code == 1), "{text}");
    }
}

#[test]
fn a_rejected_include_is_reported_with_what_a_restart_would_drop() {
    let directory = tempfile::tempdir().unwrap();
    let proxy = PlainProxy::start(directory.path(), "to = 'respond:200'");
    let route = "[[route]]\nsite = '*'\npath = '/admin'\nto = 'respond:403'";
    fs::write(directory.path().join("admin.conf"), route).unwrap();
    let main = fs::read_to_string(&proxy.file).unwrap();
    for (pattern, code) in [("*.conf", 0), ("*.cnof", 1)] {
        replace(&proxy.file, format!("include = '{pattern}'\n{main}"));
        assert_eq!(proxy.command(&["reload"]).code, Some(code));
    }
    let text = findings(&proxy);
    for part in ["*.cnof", "admin.conf", "their restrictions", "a restart would drop it"] {
        assert!(text.contains(part), "{text}");
    }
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
fn an_upgrade_fails_while_an_edit_waits_for_a_directory() {
    let stack = Stack::start();
    let buffering = "\n[[route]]\nsite = 'localhost'\npath = '/b'\nto = 'http://127.0.0.1:1'\n\
                     buffer-requests = true\n[limits]\nbuffer-dir = '/dev/null/buffers'";
    let state = "\n[acme]\nstate-dir = '/dev/null/state'";
    for (root, tables) in [("empty", ""), ("full", buffering), ("full", state)] {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("empty")).unwrap();
        fs::create_dir_all(directory.path().join("full/pages")).unwrap();
        let to = |name: &str| format!("files:{}", directory.path().join(name).display());
        let [admin] = hsm_e2e::address::free();
        let mut proxy = ProxyProcess::start_with(&stack, directory.path(), &to("full"), |it, _| {
            it.replace("[hsm]", &format!("admin-listen = '{admin}'\n[hsm]"))
        });
        let text = fs::read_to_string(&proxy.file).unwrap();
        replace(&proxy.file, text.replace(&to("full"), &to(root)) + tables);
        for arguments in [&["check", "--for-reload"][..], &["reload"]] {
            let mut command = Command::new(binary("hsm-proxy"));
            let output = run(command.args(arguments).arg("--config").arg(&proxy.file));
            assert_eq!(output.code, Some(1), "{root} {tables}: {output:?}");
        }
        proxy.program().signal(Signal::USR2);
        wait::eventually("the upgrade fails", || {
            let url = format!("http://{admin}/readyz");
            let mut curl = Command::new(hsm_e2e::tool::require("curl"));
            run(curl.args(["--silent", &url])).stdout.contains("upgrade-failed")
        });
    }
}

#[test]
fn files_that_were_emptied_in_place_do_not_block_an_upgrade() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let [root, users] = ["root", "users"].map(|name| directory.path().join(name));
    fs::create_dir_all(root.join("pages")).unwrap();
    fs::write(&users, USERS).unwrap();
    let to = format!("files:{}", root.display());
    let mut proxy = ProxyProcess::start_with(&stack, directory.path(), &to, |text, _| {
        format!("{text}basic-auth = {users:?}\n")
    });
    replace(&users, "");
    proxy.await_reload();
    // This causes no reload.
    fs::remove_dir(root.join("pages")).unwrap();
    proxy.program().signal(Signal::USR2);
    let _successor = Successor(Pid::from_raw(proxy.successor()).unwrap());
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
