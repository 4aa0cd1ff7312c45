//! `hsm-proxy run` loads another certificate and another configuration while it serves.

mod deleted_files;
mod generated;
mod growth;
mod guarded_sites;
mod invalid_file;
mod unusable_files;

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::Command;

use hsm_e2e::front::{configuration, replace};
use hsm_e2e::{ProxyProcess, Stack, Upstream, binary, run, tool};
use rustix::process::Signal;

#[test]
fn changes_are_reloaded_on_sighup_and_automatically_and_errors_change_nothing() {
    let curl = tool::require("curl");
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let one = Upstream::start();
    let other = Upstream::start();
    let mut proxy = ProxyProcess::start(&stack, directory.path(), &one.url());
    assert!(!proxy.get(&stack, &curl).is_empty());
    let requests_before = one.requests();

    // SIGHUP loads a configuration with another upstream.
    replace(&proxy.file, configuration(&stack, &proxy.certificate, proxy.address, &other.url()));
    proxy.program().signal(Signal::HUP);
    assert_eq!(proxy.await_reload(), "READY=1\nSTATUS=reloaded");
    proxy.get(&stack, &curl);
    assert_eq!((one.requests(), other.requests()), (requests_before, 1));

    // A renewed certificate is loaded without a signal. Tickets from before remain valid, because
    // the process is not restarted.
    let certificate_pem = std::fs::read_to_string(&proxy.certificate).unwrap();
    replace(&proxy.certificate, format!("{certificate_pem}\n"));
    assert_eq!(proxy.await_reload(), "READY=1\nSTATUS=reloaded");

    // The configuration has an error, and then no sites.
    replace(&proxy.file, "[proxy]\nlisten = 5\n");
    let status = proxy.await_reload();
    assert!(
        status.contains("the last reload failed") && status.contains("proxy.toml:2:"),
        "{status}"
    );
    replace(&proxy.file, "");
    let status = proxy.await_reload();
    assert!(
        status.contains("the last reload failed") && status.contains("no [[site]]"),
        "{status}"
    );
    proxy.get(&stack, &curl);
    assert_eq!(other.requests(), 2);

    // The site's new certificate is missing, so it keeps the previous one.
    let missing = directory.path().join("missing.pem");
    replace(&proxy.file, configuration(&stack, &missing, proxy.address, &one.url()));
    let status = proxy.await_reload();
    assert!(status.contains("reloaded, except for files"), "{status}");
    proxy.get(&stack, &curl);
    assert_eq!(one.requests(), requests_before + 1);

    // Once the certificate exists, the proxy loads it by itself.
    replace(&missing, certificate_pem);
    assert_eq!(proxy.await_reload(), "READY=1\nSTATUS=reloaded");
}

#[test]
fn the_reload_command_fails_unless_everything_was_applied() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let proxy = ProxyProcess::start(&stack, directory.path(), "respond:200");
    let reload =
        |file| run(Command::new(binary("hsm-proxy")).args(["reload", "--config"]).arg(file));
    let good = configuration(&stack, &proxy.certificate, proxy.address, "respond:201");
    let missing = directory.path().join("missing.pem");
    for (text, reason) in [
        (format!("bogus = 1\n{good}"), "`bogus`"),
        (format!("{good}[timeouts]\nsign = '7s'\n"), "timeouts.sign requires a restart"),
        (configuration(&stack, &missing, proxy.address, "respond:200"), "missing.pem"),
    ] {
        replace(&proxy.file, text);
        let output = reload(&proxy.file);
        assert!(output.code == Some(1) && output.stderr.contains(reason), "{output:?}");
    }
    replace(&proxy.file, good);
    reload(&proxy.file).success();
    let other = reload(&missing);
    assert!(other.code == Some(1) && other.stderr.contains("no proxy"), "{other:?}");
}

#[test]
fn a_busy_port_is_bound_once_it_is_free() {
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let upstream = Upstream::start();
    let proxy = ProxyProcess::start(&stack, directory.path(), &upstream.url());
    let other_program = TcpListener::bind("127.0.0.1:0").unwrap();
    let port: SocketAddr = other_program.local_addr().unwrap();

    let both = configuration(&stack, &proxy.certificate, proxy.address, &upstream.url())
        .replace(&format!("\"{}\"", proxy.address), &format!("\"{}\", \"{port}\"", proxy.address));
    replace(&proxy.file, both);
    let status = proxy.await_reload();
    assert!(
        status.contains("the last reload failed") && status.contains(&port.to_string()),
        "{status}"
    );
    drop(other_program);
    assert_eq!(proxy.next_message(), "READY=1\nSTATUS=reloaded");
    TcpStream::connect(port).unwrap();
}
