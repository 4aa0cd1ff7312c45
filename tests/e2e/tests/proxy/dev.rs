//! `hsm-proxy dev --config`, and the other commands against a running `dev`.

mod ci;
mod quick_start;

use std::fs::{self, File};
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use hsm_e2e::page::{Step, steps};
use hsm_e2e::{Browser, CommandOutput, Program, Upstream, address, binary, run, tool, wait};
use rustix::process::Signal;

use crate::examples::complete_examples;
use crate::testbed::{USERS, read_page};

const TIMEOUT: Duration = Duration::from_secs(60);

const WITH_CONFIG: &str = "--listen 127.0.0.1:0 --config proxy.toml";

/// A `dev` that was started in a project's directory.
struct Dev {
    process: Program,
    project: PathBuf,
    terminal: tempfile::NamedTempFile,
}

impl Dev {
    /// Waits until it is ready, or has exited.
    fn try_start(project: &Path, options: &str) -> Self {
        let terminal = tempfile::NamedTempFile::new().unwrap();
        let output = || File::options().append(true).open(terminal.path()).unwrap();
        let mut command = proxy(project, &format!("dev {options}"));
        let process = Program::start(command.stdout(output()).stderr(output()));
        let mut dev = Self { process, project: project.to_owned(), terminal };
        wait::until("dev starts", TIMEOUT, || {
            (dev.is_ready() || dev.process.child().try_wait().unwrap().is_some()).then_some(())
        });
        dev
    }

    fn start(project: &Path, options: &str) -> Self {
        let dev = Self::try_start(project, options);
        assert!(dev.is_ready(), "{}", dev.output());
        dev
    }

    fn is_ready(&self) -> bool {
        self.output().contains("Ctrl-C stops")
    }

    fn output(&self) -> String {
        fs::read_to_string(self.terminal.path()).unwrap()
    }

    /// Returns the text that follows `label`, up to a semicolon or the end of the line.
    fn printed(&self, label: &str) -> String {
        let output = self.output();
        let (_, rest) = output.split_once(label).unwrap_or_else(|| panic!("{label}: {output}"));
        rest.split([';', '\n']).next().unwrap().trim().to_owned()
    }

    /// Runs a command against this `dev`, from another directory.
    fn command(&self, line: &str) -> CommandOutput {
        run(proxy(Path::new("/"), line).arg("--state-dir").arg(self.project.join(".hsm-dev")))
    }

    /// Returns the head and the body of a response from the listener that follows `label`.
    fn curl_at(&self, label: &str, arguments: &str) -> String {
        let mut curl = Command::new(tool::require("curl"));
        curl.args(["-si", "--noproxy", "*", "--cacert", ".hsm-dev/ca.pem", "--connect-to"]);
        curl.arg(format!("::{}", self.printed(label))).args(arguments.split(' '));
        run(curl.current_dir(&self.project)).stdout
    }

    fn curl(&self, arguments: &str) -> String {
        self.curl_at("ready on ", arguments)
    }

    /// Runs the command that the banner suggests.
    fn try_it(&self) -> String {
        run(Command::new("sh").arg("-c").arg(self.printed("try it")).current_dir(&self.project))
            .success()
    }

    /// Returns the resolver rules of the browser command that the banner suggests.
    fn resolver_rules(&self) -> String {
        let command = self.printed("  browser ");
        let script =
            format!("mktemp() {{ :; }}; chromium() {{ printf '%s\\n' \"$@\"; }}; {command}");
        let arguments = run(Command::new("sh").args(["-c", &script])).success();
        let rules = arguments.lines().find(|it| it.starts_with("--host-resolver-rules="));
        rules.unwrap().to_owned()
    }
}

impl Drop for Dev {
    fn drop(&mut self) {
        self.process.terminate(TIMEOUT);
    }
}

fn proxy(directory: &Path, line: &str) -> Command {
    let mut command = Command::new(binary("hsm-proxy"));
    command.args(line.split(' ')).current_dir(directory).env_remove("RUST_LOG");
    command
}

/// Writes a production configuration with two hosts and a protected route. Returns it, and the
/// listener that stands for all of production.
fn write_project(project: &Path, application: &Upstream) -> (String, TcpListener) {
    let production = TcpListener::bind("127.0.0.1:0").unwrap();
    production.set_nonblocking(true).unwrap();
    let text = include_str!("dev/production.toml")
        .replace("PRODUCTION", &production.local_addr().unwrap().to_string())
        .replace("CLOSED", &address::reserve().unwrap().to_string())
        .replace("APPLICATION", &application.url());
    fs::write(project.join("proxy.toml"), &text).unwrap();
    fs::write(project.join("users"), USERS).unwrap();
    (text, production)
}

#[track_caller]
fn assert_has(text: &str, expected: &str) {
    assert!(text.contains(expected), "no {expected:?} in:\n{text}");
}

#[test]
fn a_production_file_is_served_locally_and_reloaded() {
    let project = tempfile::tempdir().unwrap();
    let project = project.path();
    let application = Upstream::with_page("the shop");
    let (text, production) = write_project(project, &application);
    let dev = Dev::start(project, WITH_CONFIG);
    assert_eq!(dev.try_it(), "the shop");
    assert_has(&dev.curl("https://eu.api.test/"), "the API");
    assert_has(&dev.curl("https://shop.test/admin"), "HTTP/2 401");
    assert_has(&dev.curl("-u ann:secret https://shop.test/admin"), "GET /admin");
    let url = dev.printed("ready on ").replace("127.0.0.1", "https://shop.test");
    assert_has(&dev.curl_at("plain-listen 0.0.0.0:80 →", "http://shop.test/"), &url);
    let log = project.join(dev.printed("access log admin.log →"));
    wait::eventually("it logs", || fs::read_to_string(&log).unwrap().contains("/admin"));

    wait::eventually("it is ready", || dev.command("ready").code == Some(0));
    let report = dev.command("check").success();
    assert_has(&report, "ok      shop.test");
    assert_has(&report, "ok      upstream mutual");
    assert!(!report.contains("--as USER"), "{report}");
    let explanation = dev.command("explain https://shop.test/admin").success();
    assert_has(&explanation, "answer  401");
    assert_has(&explanation, "client  192.0.2.1 (change it with --client)");
    assert_eq!(explanation.matches("proxy.toml:").count(), 2, "{explanation}");
    assert_has(&dev.command("renew --all").stderr, "does not use ACME");
    for line in ["check", "ready", "reload", "drill --kill 0 --yes", "renew --all"] {
        let output = run(proxy(project, line).args(["--config", "./proxy.toml"]));
        assert_has(&output.stderr, "nothing was done");
    }
    let below = run(&mut proxy(&project.join(".hsm-dev"), "reload --config ../proxy.toml"));
    assert_has(&below.stderr, "--state-dir ../.hsm-dev");
    let elsewhere = run(proxy(Path::new("/"), "reload --config").arg(project.join("proxy.toml")));
    assert_has(&elsewhere.stderr, "no proxy of this user runs");

    let added = "[[site]]\nhost = 'new.test'\ncert = 'acme'\nto = 'respond:200'\nbody = 'added'\n";
    fs::write(project.join("proxy.toml"), text + added).unwrap();
    wait::eventually("a save is loaded", || dev.curl("https://new.test/").ends_with("added"));
    dev.command("reload").success();
    fs::write(project.join("proxy.toml"), "mistake").unwrap();
    assert_has(&dev.command("reload").stderr, "proxy.toml:1");
    assert_has(&dev.curl("https://new.test/"), "added");
    dev.command("ready").success();
    assert_has(&dev.command("explain https://shop.test/admin").success(), "answer  401");
    assert_has(&dev.command("certificates").stdout, "new.test");

    assert!(production.accept().is_err(), "production was contacted");
    let mut files: Vec<_> = project.read_dir().unwrap().map(|it| it.unwrap().file_name()).collect();
    files.sort();
    assert_eq!(files, [".hsm-dev", "proxy.toml", "users"]);
}

#[test]
fn an_application_is_named_by_its_port_or_by_its_host_and_port() {
    let project = tempfile::tempdir().unwrap();
    let application = Upstream::with_page("the shop");
    let url = application.url();
    let (_, port) = url.rsplit_once(':').unwrap();
    for host in ["", "localhost"] {
        let dev = Dev::start(project.path(), &format!("--listen 127.0.0.1:0 --to {host}:{port}"));
        assert_eq!(dev.try_it(), "the shop");
    }
}

#[test]
fn the_first_failed_handshake_of_each_kind_is_explained() {
    let project = tempfile::tempdir().unwrap();
    let dev = Dev::start(project.path(), "--listen 127.0.0.1:0");
    let address = dev.printed("ready on ");
    // Like hey, this client puts the port into SNI.
    for _ in 0..3 {
        let mut client = Command::new(tool::require("openssl"));
        run(client.args(["s_client", "-servername", "localhost:8443", "-connect", &address]));
    }
    dev.curl("http://localhost/");
    wait::eventually("the second kind", || dev.output().contains("plain HTTP to a TLS port"));
    assert_eq!(dev.output().matches("add `-host NAME`").count(), 1, "{}", dev.output());
}

#[test]
fn only_production_needs_a_certificate_and_the_terms() {
    let project = tempfile::tempdir().unwrap();
    let project = project.path();
    let site =
        |host: &str| format!("[[site]]\nhost = '{host}'\nto = 'respond:200'\nbody = '{host}'\n");
    let without_cert = site("a.test");
    let without_terms = site("b.test") + "cert = 'acme'\n";
    for (text, error) in [(&without_cert, "missing key `cert`"), (&without_terms, "terms-agreed")] {
        fs::write(project.join("proxy.toml"), text).unwrap();
        let output = run(&mut proxy(project, "check --syntax-only --config proxy.toml"));
        assert_ne!(output.code, Some(0));
        assert_has(&(output.stdout + &output.stderr), error);
    }

    fs::write(project.join("proxy.toml"), &without_cert).unwrap();
    let dev = Dev::start(project, WITH_CONFIG);
    assert_eq!(dev.try_it(), "a.test");
    assert_has(&dev.output(), "production needs `cert`");
    fs::write(project.join("proxy.toml"), without_cert + &without_terms).unwrap();
    dev.command("reload").success();
    assert_has(&dev.curl("https://b.test/"), "b.test");
    assert_has(&dev.output(), "production needs `terms-agreed = true`");
    fs::write(project.join("proxy.toml"), site("*.c.test") + "cert = 'acme'\n").unwrap();
    dev.command("reload").success();
    assert_has(&dev.curl("https://www.c.test/"), "*.c.test");
    assert_has(&dev.output(), "production needs `dns-tsig-key`");
}

#[test]
fn a_site_with_the_projects_files_serves_no_secrets() {
    let project = tempfile::tempdir().unwrap();
    let project = project.path();
    let text = format!(
        "[hsm]\npassword-file = 'password'\n\
         [[site]]\nhost = 'a.test'\ncert = 'a.pem'\nto = 'files:{}'\n",
        project.display()
    );
    fs::write(project.join("proxy.toml"), &text).unwrap();
    fs::write(project.join("password"), "of production").unwrap();
    fs::write(project.join("page"), "for everyone").unwrap();
    let dev = Dev::start(project, WITH_CONFIG);
    assert_has(&dev.curl("https://a.test/page"), "for everyone");
    assert_has(&dev.curl("https://a.test/password"), "HTTP/2 404");

    fs::write(project.join("proxy.toml"), text + "dotfiles = true\n").unwrap();
    assert_has(&dev.command("reload").stderr, "choose a --state-dir outside it");
    assert_has(&dev.curl("https://a.test/.hsm-dev/secrets/unseal"), "HTTP/2 404");
}

#[test]
fn the_commands_work_without_a_configuration_until_the_terminal_closes() {
    let project = tempfile::tempdir().unwrap();
    let mut dev = Dev::start(project.path(), "--listen 127.0.0.2:0");
    let problem = dev.command("ready").stderr;
    assert!(!problem.contains("no engine is usable"), "{problem}");
    // On a busy machine, its login can take longer than `check` waits.
    wait::eventually("check passes", || dev.command("check").code == Some(0));
    for line in ["reload", "certificates", "explain https://localhost/"] {
        dev.command(line).success();
    }
    assert_has(&dev.try_it(), "handshake signed by");
    let drill = "drill --kill 0 --yes --rate 10 --around 300ms --for 2s --max-latency 30s";
    assert_has(&dev.command(drill).success(), "passed");
    wait::eventually("the engine's return is reported", || {
        let output = dev.output();
        let after_loss = output.split_once("no connection to the engine");
        after_loss.is_some_and(|(_, rest)| rest.contains("the engine is ready"))
    });
    let mut missing = Command::new(binary("hsm-loadtest"));
    missing.args(["drill", "--kill", "2"]).current_dir(&project);
    assert_has(&run(&mut missing).stderr, "there is no engine 2: the engines are 0, 1");

    let supervisor = fs::read_to_string(project.path().join(".hsm-dev/run/supervisor.pid"));
    let supervisor = supervisor.unwrap().trim().parse().unwrap();
    // SIGHUP must have no handler. Sending one would prove nothing under nohup.
    let status = fs::read_to_string(format!("/proc/{}/status", dev.process.child().id())).unwrap();
    let caught = status.lines().find_map(|line| line.strip_prefix("SigCgt:")).unwrap();
    let caught = u64::from_str_radix(caught.trim(), 16).unwrap();
    assert_eq!(caught & (1 << (Signal::HUP.as_raw() - 1)), 0);
    dev.process.kill();
    assert_has(&dev.command("ready").stderr, "no `hsm-proxy dev` of this user runs");
    wait::eventually("the engines exit", || !wait::is_running(supervisor));
}

#[test]
#[ignore = "needs user-namespaces"]
fn a_command_without_options_means_dev_only_if_there_is_no_production() {
    let project = tempfile::tempdir().unwrap();
    let _dev = Dev::start(project.path(), "--listen 127.0.0.1:0");
    let with_own_etc = |setup: &str, line: &str| {
        let script = format!("mount -t tmpfs none /etc && {setup} && \"$0\" {line}");
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--mount", "sh", "-c", &script]);
        run(command.arg(binary("hsm-proxy")).current_dir(&project))
    };
    with_own_etc("true", "reload").success();
    let nested = with_own_etc("mkdir other && cd other && : >hsm-proxy.toml", "reload");
    assert_has(&nested.stderr, "pass --config hsm-proxy.toml or --state-dir ../.hsm-dev");
    assert_has(&with_own_etc("cd /", "ready").stderr, "with --state-dir");
    for line in ["reload", "ready", "explain https://localhost/"] {
        let output = with_own_etc("install -D /dev/null /etc/hsm-proxy/hsm-proxy.toml", line);
        assert_has(&output.stderr, "nothing was done");
    }
}

#[test]
#[ignore = "needs root"]
fn the_dev_of_another_user_counts_only_in_that_users_directories() {
    let shared = tempfile::tempdir().unwrap();
    let _dev = Dev::start(shared.path(), "--listen 127.0.0.1:0");
    let below = shared.path().join("below");
    fs::create_dir(&below).unwrap();
    let give_away = |path: &Path| std::os::unix::fs::chown(path, Some(65534), None).unwrap();
    let error = || run(&mut proxy(&below, "explain https://localhost/")).stderr;
    give_away(&shared.path().join(".hsm-dev"));
    assert!(!error().contains(".hsm-dev"), "{}", error());
    give_away(&below);
    assert_has(&error(), "../.hsm-dev");
}

#[test]
#[ignore = "slow"]
fn each_example_starts_or_names_its_missing_file() {
    let project = tempfile::tempdir().unwrap();
    for (name, example) in complete_examples() {
        fs::write(project.path().join("proxy.toml"), &example).unwrap();
        let dev = Dev::try_start(project.path(), WITH_CONFIG);
        let missing = ["/srv/app", "/srv/errors", "/etc/hsm-proxy/admin.htpasswd"]
            .into_iter()
            .find(|file| example.contains(file) && !Path::new(file).exists());
        println!("{name}: ready: {}, missing: {missing:?}", dev.is_ready());
        wait::eventually(&name, || dev.output().contains(missing.unwrap_or("ready on")));
    }
}

#[test]
#[ignore = "needs chromium, nss"]
fn chromium_is_served_two_hosts_and_a_protected_route() {
    let project = tempfile::tempdir().unwrap();
    let application = Upstream::with_page("the shop");
    let _production = write_project(project.path(), &application);
    let dev = Dev::start(project.path(), WITH_CONFIG);
    let browser = Browser::find();
    browser.trust(&project.path().join(".hsm-dev/ca.pem"));
    let rules = dev.resolver_rules();
    let load = |url| browser.load("800,600", url, &["--dump-dom", &rules]).stdout;
    assert_has(&load("https://shop.test/"), "the shop");
    assert_has(&load("https://eu.api.test/"), "the API");
    assert_has(&load("https://ann:secret@shop.test/admin"), "GET /admin");
    let log = project.path().join(dev.printed("access log admin.log →"));
    wait::eventually("it was asked for the password", || {
        fs::read_to_string(&log).unwrap().contains("\"status\":401")
    });
}

#[test]
#[ignore = "variant of chromium_is_served_two_hosts; needs chromium, nss"]
fn chromium_follows_redirects_within_dev_while_it_trusts_the_ca() {
    let project = tempfile::tempdir().unwrap();
    let application = Upstream::with_page("the local application");
    let example = complete_examples()["Redirect www to the bare domain"]
        .replace("http://127.0.0.1:3000", &application.url());
    fs::write(project.path().join("proxy.toml"), example).unwrap();
    let dev = Dev::start(project.path(), WITH_CONFIG);
    let rules = dev.resolver_rules();
    assert!(rules.ends_with("MAP * 127.0.0.1"), "the browser could leave loopback: {rules}");

    tool::require("certutil");
    let browser = Browser::find();
    let follow = |heading| {
        let mut script = String::new();
        for step in steps(&[&read_page("dev.md")], heading) {
            let Step::Command(line) = step else { panic!("{step:?}") };
            script += &format!("{line}\n");
        }
        let mut shell = Command::new("sh");
        run(shell.args(["-ec", &script]).env("HOME", browser.home()).current_dir(&project))
            .success();
    };
    let load = |url| {
        let output = browser.load("800,600", url, &["--dump-dom", &rules]);
        output.stdout + &output.stderr
    };
    assert_has(&load("https://example.org/"), "ERR_CERT_AUTHORITY_INVALID");
    follow("### Add the CA to Chromium");
    // This is redirected to HTTPS, and then to the bare domain on port 443.
    assert_has(&load("http://www.example.org/"), "the local application");
    follow("### Remove the CA from Chromium");
    assert_has(&load("https://example.org/"), "ERR_CERT_AUTHORITY_INVALID");
}

#[test]
#[ignore = "needs git"]
fn git_does_not_see_the_state() {
    let project = tempfile::tempdir().unwrap();
    let git = |line: &str| {
        run(Command::new(tool::require("git")).args(line.split(' ')).current_dir(&project))
            .success()
    };
    let status_after_dev = || {
        let _dev = Dev::start(project.path(), "--listen 127.0.0.1:0");
        git("status --porcelain --untracked-files=all")
    };
    git("init");
    assert_eq!(status_after_dev(), "");
    // A directory of an earlier release has none.
    let file = project.path().join(".hsm-dev/.gitignore");
    fs::remove_file(&file).unwrap();
    assert_eq!(status_after_dev(), "");

    fs::write(&file, "/mine\n").unwrap();
    let status = status_after_dev();
    assert!(!status.contains("secrets/") && !status.contains("engine/"), "{status}");
    assert_eq!(fs::read_to_string(&file).unwrap(), "/mine\n");
}
