//! A proxy whose sites have no certificates needs neither an engine nor a TLS listener.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::Command;

use hsm_e2e::{CommandOutput, Program, address, binary, run, tool, wait};
use rustix::process::Signal;

use crate::testbed::{Echo, Role, Testbed};

fn proxy_command(subcommand: &str, file: &Path) -> Command {
    let mut command = Command::new(binary("hsm-proxy"));
    command.args([subcommand, "--config"]).arg(file);
    command
}

fn curl(arguments: &[&str], url: &str) -> CommandOutput {
    let mut curl = Command::new(tool::require("curl"));
    run(curl.args(["-sS", "--fail", "--noproxy", "*", "--max-time", "50"]).args(arguments).arg(url))
}

fn page(admin: SocketAddr, path: &str) -> CommandOutput {
    curl(&[], &format!("http://{admin}{path}"))
}

#[test]
fn check_tells_the_port_of_a_running_proxy_from_that_of_another_program() {
    let directory = tempfile::tempdir().unwrap();
    let [own, foreign] = address::free();
    let [running, changed] = [own, foreign].map(|address| {
        let file = directory.path().join(format!("{}.toml", address.port()));
        let config = format!(
            "[proxy]\nplain-listen = ['{address}']\nworkers = 1\n\
             [[site]]\nhost = '*'\nplain = 'serve'\nto = 'respond:200'\n"
        );
        std::fs::write(&file, config).unwrap();
        file
    });
    let _proxy = Program::start(&mut proxy_command("run", &running));
    address::await_port("the proxy", own);
    let _holder = TcpListener::bind(foreign).unwrap();

    let report = run(&mut proxy_command("check", &running)).success();
    assert!(!report.contains(&own.to_string()), "{report}");
    let report = run(&mut proxy_command("check", &changed));
    assert_ne!(report.code, Some(0), "{report:?}");
    let output = report.stdout + &report.stderr;
    assert!(output.contains(&format!("can't listen on {foreign}")), "{output}");
}

#[test]
fn curl_is_served_without_an_engine() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("proxy.toml");
    let [plain, admin] = address::free();
    let upstream = Echo::start("a", Role::Application);
    let config = format!(
        "[proxy]\nplain-listen = ['{plain}']\nadmin-listen = '{admin}'\nworkers = 1\n\
         [[site]]\nhost = '*'\nplain = 'serve'\nto = 'http://{}'\n",
        upstream.address
    );
    std::fs::write(&file, config).unwrap();
    let report = run(&mut proxy_command("check", &file)).success();
    assert!(report.starts_with("ok      * (plain HTTP)\n"), "{report}");

    let _proxy = Program::start(&mut proxy_command("run", &file));
    address::await_port("the proxy", admin);
    // With `--http2`, curl offers an upgrade to `h2c`, which the proxy ignores.
    for (option, version) in
        [("--http1.1", "1.1"), ("--http2-prior-knowledge", "2"), ("--http2", "1.1")]
    {
        let arguments = [option, "--data", "text", "--write-out", "\n%{http_code} %{http_version}"];
        let output = curl(&arguments, &format!("http://{plain}/")).success();
        assert!(output.trim_end().ends_with(&format!("\n200 {version}")), "{option}: {output}");
    }

    let readiness = page(admin, "/readyz").json();
    assert_eq!(readiness["engines"], serde_json::json!([]));
    let status = page(admin, "/status.json").json();
    assert_eq!((&status["ready"], &status["sites"][0]["name"]), (&true.into(), &"*".into()));
    assert!(!page(admin, "/metrics").success().contains("hsm_proxy_engine_up{"));
}

#[test]
fn a_reload_adds_and_removes_tls() {
    let testbed = Testbed::start();
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("proxy.toml");
    let [plain, tls, admin] = address::free();
    let write = |listen: &str, cert: &str| {
        let config = format!(
            "[proxy]\n{listen}\nredirect-listen = ['{plain}']\nadmin-listen = '{admin}'\n\
             workers = 1\n[hsm]\nengines = [{:?}]\npassword-file = {:?}\nrestart-wait = '50s'\n\
             [timeouts]\nsign = '50s'\nhandshake = '60s'\n\
             [[site]]\nhost = 'localhost'\n{cert}\nplain = 'serve'\nto = 'respond:200'\n\
             body = '$scheme'\n",
            testbed.stack.engine_socket(0),
            testbed.stack.password_file("web"),
        );
        let new = file.with_extension("new");
        std::fs::write(&new, config).unwrap();
        std::fs::rename(new, &file).unwrap();
    };
    let certificate = testbed.certificate.to_str().unwrap();
    let assert_served = |scheme: &str, address: SocketAddr| {
        let resolve = format!("localhost:{}:{}", address.port(), address.ip());
        let url = format!("{scheme}://localhost:{}/", address.port());
        assert_eq!(curl(&["--cacert", certificate, "--resolve", &resolve], &url).success(), scheme);
    };
    let engines = || page(admin, "/readyz").json()["engines"].as_array().unwrap().len();

    write("", "");
    let proxy = Program::start(&mut proxy_command("run", &file));
    address::await_port("the proxy", admin);
    assert_served("http", plain);
    assert_eq!(engines(), 0);

    write(&format!("listen = ['{tls}']"), &format!("cert = {certificate:?}"));
    proxy.signal(Signal::HUP);
    address::await_port("the TLS listener", tls);
    assert_served("https", tls);
    assert_served("http", plain);
    wait::eventually("it is ready", || page(admin, "/readyz").stdout.contains("\"up\":true"));

    write("", "");
    proxy.signal(Signal::HUP);
    wait::eventually("the TLS listener is closed", || TcpStream::connect(tls).is_err());
    assert_served("http", plain);
    assert_eq!(engines(), 0);
}
