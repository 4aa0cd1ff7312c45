//! The reports, repairs and upgrades of a proxy with unusable files.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Command;

use hsm_e2e::front::replace;
use hsm_e2e::{CommandOutput, ProxyProcess, Stack, binary, run, wait};
use rustix::process::{Pid, Signal, kill_process};

use crate::testbed::{PlainProxy, USERS};

const ANN: &str = "Authorization: Basic YW5uOnNlY3JldA==";

fn status(proxy: &PlainProxy, path: &str) -> String {
    proxy.curl(path, &["-u", "ann:secret"])[..3].to_owned()
}

fn findings(proxy: &PlainProxy) -> String {
    proxy.curl(&format!("http://{}/readyz", proxy.admin), &[])
}

/// Changes the configuration, and leaves the reload to the proxy.
fn edit(proxy: &PlainProxy, old: &str, new: &str) {
    replace(&proxy.file, fs::read_to_string(&proxy.file).unwrap().replace(old, new));
}

fn await_rejection(proxy: &PlainProxy) {
    wait::eventually("the edit is rejected", || findings(proxy).contains("an edit is rejected"));
}

#[test]
fn an_edit_with_an_unusable_file_is_rejected_and_applies_after_the_repair() {
    let directory = tempfile::tempdir().unwrap();
    let before = "to = 'respond:200'\nbasic-auth = 'DIR/users'";
    let proxy = PlainProxy::start(directory.path(), before);
    let new = directory.path().join("new");
    let reload = proxy.reload("to = 'respond:201'\nbasic-auth = 'DIR/new'\ndotfiles = true");
    assert_eq!(status(&proxy, "/"), "200");
    let name = new.to_str().unwrap();
    for output in [reload, proxy.command(&["check"]), proxy.command(&["check", "--for-reload"])] {
        let text = output.stdout + &output.stderr;
        assert!(output.code == Some(1) && text.contains(name), "{text}");
        assert!(!text.contains("answers 503") || text.contains("a running proxy keeps"), "{text}");
    }
    let text = findings(&proxy);
    assert!(text.contains(name) && text.contains("critical"), "{text}");
    let text = proxy.command(&["explain", "http://a/", "-H", ANN]).success();
    assert!(text.contains(name) && text.contains("answer  200"), "{text}");
    replace(&new, USERS);
    wait::eventually("the edit applies", || status(&proxy, "/") == "201");
    wait::eventually("the finding ends", || !findings(&proxy).contains(name));
}

#[test]
fn a_damaged_list_rejects_an_edit_until_that_is_undone_and_keeps_its_bans() {
    let directory = tempfile::tempdir().unwrap();
    let bans = directory.path().join("bans");
    fs::write(&bans, "127.0.0.2").unwrap();
    let proxy = PlainProxy::start(directory.path(), "to = 'respond:200'\ndeny-file = 'DIR/bans'");
    let statuses = || {
        ["127.0.0.1", "127.0.0.2"].map(|it| proxy.curl("/", &["--interface", it])[..3].to_owned())
    };
    replace(&bans, "<html>");
    edit(&proxy, "respond:200", "respond:201");
    await_rejection(&proxy);
    assert_eq!(statuses(), ["200", "403"]);
    edit(&proxy, "respond:201", "respond:200");
    wait::eventually("the rejection ends", || !findings(&proxy).contains("config-behind"));
    let text = findings(&proxy);
    assert!(text.contains("stale-file") && !text.contains("critical"), "{text}");
    assert_eq!(statuses(), ["200", "403"]);
}

#[test]
fn passwords_and_bans_load_while_an_edit_is_rejected_but_an_allow_file_waits() {
    let directory = tempfile::tempdir().unwrap();
    let [users, bans, office] = ["users", "bans", "office"].map(|it| directory.path().join(it));
    fs::write(&bans, "").unwrap();
    fs::write(&office, "127.0.0.1").unwrap();
    let site = "to = 'respond:200'\nbasic-auth = 'DIR/users'\ndeny-file = 'DIR/bans'\n\
                allow-file = 'DIR/office'\n";
    let proxy = PlainProxy::start(directory.path(), site);
    let partner = || proxy.curl("/", &["-u", "ann:secret", "--interface", "127.0.0.2"]);
    for mistake in ["basic_auth = 'DIR/users'", "[[route]]\npath = '/a'\nallow-file = 'DIR/new'"] {
        assert_eq!(proxy.reload(&format!("{site}{mistake}")).code, Some(1));
        replace(&office, "127.0.0.0/8");
        replace(&users, USERS.replace("ann:", "amy:"));
        wait::eventually("the password is revoked", || status(&proxy, "/") == "401");
        replace(&users, USERS);
        replace(&bans, "127.0.0.1");
        assert_eq!(proxy.command(&["reload"]).code, Some(1));
        assert_eq!([&status(&proxy, "/"), &partner()[..3]], ["403", "403"]);

        proxy.reload(site).success();
        assert_eq!(&partner()[..3], "200");
        replace(&office, "127.0.0.1");
        replace(&bans, "");
        proxy.command(&["reload"]).success();
    }
}

#[test]
fn an_inner_route_keeps_the_password_after_a_reload_and_after_a_start() {
    let site = "to = 'respond:200'\n[[route]]\npath = '/admin'\n\
                basic-auth = 'DIR/users'\n";
    let edited = format!("{site}[[route]]\npath = '/admin/upload'\nbody-bytes = '1GiB'");
    for first in [site, &edited] {
        let directory = tempfile::tempdir().unwrap();
        let proxy = PlainProxy::start(directory.path(), first);
        proxy.reload(&edited).success();
        proxy.command(&["check"]).success();
        let statuses = ["/", "/admin", "/admin/upload"].map(|it| proxy.curl(it, &[]));
        assert_eq!(statuses.each_ref().map(|it| &it[..3]), ["200", "401", "401"]);
        assert_eq!(status(&proxy, "/admin/upload"), "200");
        assert!(!findings(&proxy).contains("/admin/upload"));
    }
}

#[test]
fn a_missing_root_error_page_or_log_applies_with_a_warning() {
    let directory = tempfile::tempdir().unwrap();
    let site = "to = 'files:DIR'\n[[route]]\npath = '/users'\nto = 'files:DIR'\n";
    let proxy = PlainProxy::start(directory.path(), site);
    let good = fs::read_to_string(&proxy.file).unwrap();
    let (head, tail) = good.rsplit_once("to = 'files:").unwrap();
    for (text, check_code, expected) in [
        (good.replacen("files:", "files:/missing", 1), 1, "200"),
        (format!("{head}to = 'files:/missing{tail}"), 0, "404"),
        (format!("{good}error-pages = '/missing'\naccess-log = '/missing/log'"), 0, "200"),
    ] {
        replace(&proxy.file, &text);
        for (command, code) in [
            (&["check"][..], check_code),
            (&["check", "--for-reload"], check_code),
            (&["reload"], 0),
        ] {
            let output = proxy.command(command);
            assert_eq!(output.code, Some(code), "{command:?} {text}: {output:?}");
            let is_named = format!("{output:?}").contains("/missing");
            assert!(is_named || (code == 0 && command.len() == 2), "{output:?}");
        }
        assert_eq!(status(&proxy, "/users"), expected);
        assert_eq!(findings(&proxy).contains("critical"), check_code == 1, "{text}");
        proxy.reload(site).success();
    }
}

#[test]
fn a_list_in_another_encoding_bans_the_same_or_is_rejected_with_the_cause() {
    let directory = tempfile::tempdir().unwrap();
    let bans = directory.path().join("bans");
    fs::write(&bans, "").unwrap();
    let proxy = PlainProxy::start(directory.path(), "to = 'respond:200'\ndeny-file = 'DIR/bans'");
    let utf16 = |text: &str| text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<u8>>();
    for (content, client) in [
        (b"# caf\xe9\r\n127.0.0.2\r\n".to_vec(), "127.0.0.2"),
        (utf16("\u{feff}127.0.0.3\r\n"), "127.0.0.3"),
    ] {
        replace(&bans, content);
        proxy.command(&["reload"]).success();
        assert_eq!(&proxy.curl("/", &["--interface", client])[..3], "403");
    }
    replace(&bans, utf16("127.0.0.4\r\n"));
    let reload = proxy.command(&["reload"]);
    assert!(reload.code == Some(1) && reload.stderr.contains("byte order mark"), "{reload:?}");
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
fn a_site_serves_through_a_ban_its_expiry_and_an_edit() {
    let directory = tempfile::tempdir().unwrap();
    let bans = directory.path().join("bans");
    fs::write(&bans, "127.0.0.1").unwrap();
    let proxy = PlainProxy::start(directory.path(), "to = 'respond:200'\ndeny-file = 'DIR/bans'");
    fs::write(&bans, "").unwrap();
    wait::eventually("the ban is lifted", || status(&proxy, "/") == "200");
    edit(&proxy, "to = 'respond:200'", "to = 'respond:201'\nbody-bytes = '1MiB'");
    wait::eventually("the edit applies", || {
        let status = status(&proxy, "/");
        assert_ne!(status, "503");
        status == "201"
    });
}

#[test]
fn certificates_lists_what_is_served_while_an_edit_is_rejected() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let proxy = ProxyProcess::start(&stack, directory.path(), "respond:200");
    let renewed = directory.path().join("renewed.pem");
    fs::copy(&proxy.certificate, &renewed).unwrap();
    let [old, new] = [&proxy.certificate, &renewed].map(|it| it.to_str().unwrap());
    let edited = fs::read_to_string(&proxy.file).unwrap().replace(old, new);
    let command =
        |name| run(Command::new(binary("hsm-proxy")).args([name, "--config"]).arg(&proxy.file));
    for (keys, code, listed) in [("deny-file = '/missing'", 1, old), ("", 0, new)] {
        replace(&proxy.file, format!("{edited}{keys}"));
        assert_eq!(command("reload").code, Some(code));
        let output = command("certificates");
        assert!(output.code == Some(code) && output.stdout.contains(listed), "{output:?}");
        assert!(!output.stdout.contains("(no engine)") && output.stdout.lines().count() == 2);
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
    fs::remove_file(&bans).unwrap();
    proxy.await_reload();
    proxy.program().signal(Signal::USR2);
    wait::eventually("the failure is reported", || readiness().stdout.contains("upgrade-failed"));

    replace(&bans, "");
    proxy.await_reload();
    // The running process lacks this file too.
    fs::remove_file(&users).unwrap();
    proxy.await_reload();
    proxy.program().signal(Signal::USR2);
    let _successor = Successor(Pid::from_raw(proxy.successor()).unwrap());
    wait::eventually("the finding ends", || {
        let text = readiness().stdout;
        text.contains("unusable-file") && !text.contains("upgrade-failed")
    });
}

#[test]
fn an_unwritable_directory_rejects_an_edit_and_an_upgrade() {
    let stack = Stack::start();
    let buffering = "\n[[route]]\nsite = 'localhost'\npath = '/b'\nto = 'http://127.0.0.1:1'\n\
                     buffer-requests = true\n[limits]\nbuffer-dir = '/dev/null/buffers'";
    let state = "\n[acme]\nstate-dir = '/dev/null/state'";
    for tables in [buffering, state] {
        let directory = tempfile::tempdir().unwrap();
        let [admin] = hsm_e2e::address::free();
        let mut proxy =
            ProxyProcess::start_with(&stack, directory.path(), "respond:200", |it, _| {
                it.replace("[hsm]", &format!("admin-listen = '{admin}'\n[hsm]"))
            });
        let text = fs::read_to_string(&proxy.file).unwrap();
        replace(&proxy.file, text + tables);
        for arguments in [&["check", "--for-reload"][..], &["reload"]] {
            let mut command = Command::new(binary("hsm-proxy"));
            let output = run(command.args(arguments).arg("--config").arg(&proxy.file));
            assert_eq!(output.code, Some(1), "{tables}: {output:?}");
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
