//! Session tickets work with several proxies, because the engines have their keys.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use hsm_e2e::{Program, Stack, binary, run, tool, wait};
use rustix::process::Signal;

const TIMEOUT: Duration = Duration::from_secs(20);

/// A proxy with the user web and its own workers.
struct Proxy {
    _program: Program,
    log: PathBuf,
    address: String,
}

fn start(stack: &Stack, directory: &Path, name: &str, tls: &str) -> Proxy {
    let log = directory.join(format!("{name}.log"));
    let configuration = format!(
        "[proxy]\nlisten = [\"127.0.0.1:0\"]\nworkers = 2\n[tls]\n{tls}\n\
         [hsm]\nengines = [{:?}, {:?}]\nuser = \"web\"\npassword-file = {:?}\n\
         [[site]]\nhost = \"localhost\"\ncert = {:?}\nto = \"http://127.0.0.1:9\"\n",
        stack.engine_socket(0),
        stack.engine_socket(1),
        stack.password_file("web"),
        stack.state_dir().join("localhost.pem"),
    );
    let file = directory.join(format!("{name}.toml"));
    fs::write(&file, hsm_e2e::front::with_time_to_log_in(&configuration)).unwrap();
    let mut command = Command::new(binary("hsm-proxy"));
    command
        .args(["run", "--config"])
        .arg(&file)
        .stdin(Stdio::null())
        .stderr(fs::File::create(&log).unwrap());
    let program = Program::start(&mut command);
    let address = wait::until("the proxy serves", TIMEOUT, || {
        let log = fs::read_to_string(&log).unwrap();
        let (_, rest) = log.split_once("serving address=")?;
        Some(rest.split_once(' ')?.0.to_owned())
    });
    Proxy { _program: program, log, address }
}

/// Whether openssl can resume the session in the file. If there is none, stores a new one there.
fn resumes(openssl: &Path, proxy: &Proxy, session: &Path) -> bool {
    let mut command = Command::new(openssl);
    command.args(["s_client", "-connect", &proxy.address, "-servername", "localhost", "-tls1_2"]);
    if session.exists() {
        command.arg("-sess_in").arg(session);
    }
    command.arg("-sess_out").arg(session).stdin(Stdio::null());
    let output = run(&mut command).stdout;
    let new = output.contains("New, TLSv1.2");
    let reused = output.contains("Reused, TLSv1.2");
    assert!(new != reused, "{output}\n{}", fs::read_to_string(&proxy.log).unwrap());
    reused
}

/// Number of ticket keys of the user web.
fn ticket_keys(stack: &Stack) -> usize {
    let listed = run(stack.hsm_as("web").args(["--output", "json", "key", "list"])).success();
    listed.matches("\"hsm-proxy-tickets-").count()
}

#[test]
fn a_session_resumes_on_another_proxy_and_after_a_restart() {
    let openssl = tool::require("openssl");
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    // Both start at the same time and find each other's keys.
    let first = start(&stack, directory.path(), "first", "");
    let second = start(&stack, directory.path(), "second", "");
    let session_file = directory.path().join("session");
    // A proxy may still be loading the keys.
    wait::until("a session that another proxy resumes", TIMEOUT, || {
        let _ = fs::remove_file(&session_file);
        assert!(!resumes(&openssl, &first, &session_file));
        resumes(&openssl, &second, &session_file).then_some(())
    });
    assert_eq!(ticket_keys(&stack), 2, "one key for this period, and one for the next");
    drop((first, second));
    let third = start(&stack, directory.path(), "third", "");
    wait::until("the session resumes after the restart", TIMEOUT, || {
        let copy = directory.path().join("copy");
        fs::copy(&session_file, &copy).unwrap();
        resumes(&openssl, &third, &copy).then_some(())
    });
    assert_eq!(ticket_keys(&stack), 2, "no further keys");
}

#[test]
fn the_keys_of_a_wrong_clock_are_deleted() {
    let stack = Stack::start();
    for period in [1, 9_999_999] {
        let generate = ["key", "generate-symmetric", "generic-secret", "--label"];
        run(stack.hsm_as("web").args(generate).arg(format!("hsm-proxy-tickets-{period}")))
            .success();
    }
    let directory = tempfile::tempdir().unwrap();
    let _proxy = start(&stack, directory.path(), "proxy", "");
    wait::eventually("both keys are deleted", || {
        let keys = run(stack.hsm_as("web").args(["--output", "json", "key", "list"])).success();
        !keys.contains("tickets-1\"") && !keys.contains("tickets-9999999")
    });
    assert!(ticket_keys(&stack) >= 2);
}

#[test]
fn sessions_with_per_process_ticket_keys_resume_nowhere_else() {
    let openssl = tool::require("openssl");
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let own = "ticket-keys = \"process\"";
    let first = start(&stack, directory.path(), "first", own);
    let second = start(&stack, directory.path(), "second", own);
    let session_file = directory.path().join("session");
    assert!(!resumes(&openssl, &first, &session_file));
    assert!(resumes(&openssl, &first, &session_file));
    assert!(!resumes(&openssl, &second, &session_file));
}

/// OpenSSL withdraws a ticket if the HelloRetryRequest selects a cipher suite with another hash.
#[test]
fn a_client_with_a_foreign_ticket_is_served_after_a_hello_retry_request() {
    let openssl = tool::require("openssl");
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let other = start(&stack, directory.path(), "other", "ticket-keys = \"process\"");
    let request = directory.path().join("request");
    fs::write(&request, "GET / HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n").unwrap();
    let get = |address: &str, options: &str| {
        let mut command = Command::new(&openssl);
        command.args(["s_client", "-connect", address, "-servername", "localhost", "-ign_eof"]);
        command.args(options.split(' ')).arg(directory.path().join("session"));
        let output = command.stdin(fs::File::open(&request).unwrap()).output().unwrap();
        String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
    };
    get(&other.address, "-ciphersuites TLS_AES_256_GCM_SHA384 -sess_out");
    let output = get(&stack.address().to_string(), "-groups X448:X25519 -msg -sess_in");
    assert_eq!(output.matches(", ClientHello").count(), 2, "{output}");
    assert!(output.contains("New, TLSv1.3") && output.contains("HTTP/1.1 200"), "{output}");
}

#[test]
fn sessions_resume_while_no_engine_answers() {
    let openssl = tool::require("openssl");
    let stack = Stack::start();
    let directory = tempfile::tempdir().unwrap();
    let proxy = start(&stack, directory.path(), "proxy", "");
    let session_file = directory.path().join("session");
    assert!(!resumes(&openssl, &proxy, &session_file));
    for replica in 0..2 {
        stack.signal_engine(replica, Signal::STOP);
    }
    assert!(resumes(&openssl, &proxy, &session_file));
    for replica in 0..2 {
        stack.signal_engine(replica, Signal::CONT);
    }
}
