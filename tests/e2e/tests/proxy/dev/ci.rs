//! The script of `docs/ci.md`.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use hsm_e2e::{CommandOutput, address, binaries, run, wait};
use rustix::process::{Pid, Signal, kill_process};

use super::assert_has;
use crate::testbed::source_path;

const RESPONSE: &str = "HTTP/1.1 200 OK\r\ncontent-length: 4\r\nconnection: close\r\n\r\nbody";

/// The number of a request that arrives after the kill.
const DURING_THE_DRILL: usize = 100;

/// Starts an application that answers one request with `exception`, and returns its URL.
fn application(exception: &'static str) -> String {
    serve(move |number| if number == DURING_THE_DRILL { exception } else { RESPONSE })
}

/// Starts an application that computes each response from the request's number, and returns its
/// URL.
fn serve(respond: impl Fn(usize) -> &'static str + Clone + Send + 'static) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for (number, mut stream) in listener.incoming().map_while(Result::ok).enumerate() {
            let respond = respond.clone();
            std::thread::spawn(move || {
                BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
                let _client_left = stream.write_all(respond(number).as_bytes());
            });
        }
    });
    url
}

fn slow_page() -> &'static str {
    std::thread::sleep(Duration::from_secs(3));
    RESPONSE
}

fn script(arguments: &[&str]) -> CommandOutput {
    run(&mut script_command(arguments))
}

fn script_command(arguments: &[&str]) -> Command {
    let mut command = Command::new("sh");
    command.arg(source_path("../../../../docs/ci/failover.sh")).args(arguments);
    let path = format!("{}:{}", binaries().display(), std::env::var("PATH").unwrap());
    command.env("PATH", path).env("WAIT", "1");
    command
}

#[test]
fn the_script_fails_with_a_dead_application() {
    let [closed] = address::free();
    let output = script(&[&format!("http://{closed}")]);
    assert_eq!(output.code, Some(7), "curl's code for a refused connection: {}", output.stderr);
}

#[test]
#[ignore = "slow"]
fn the_script_fails_if_one_request_is_lost() {
    let error = "HTTP/1.1 500 Error\r\ncontent-length: 0\r\nconnection: close\r\n\r\n";
    std::thread::scope(|scope| {
        for exception in [error, RESPONSE.trim_end_matches("dy")] {
            scope.spawn(move || {
                let output = script(&[&application(exception)]);
                assert_has(&output.stdout, "FAILED: 1 handshakes failed");
                assert_eq!(output.code, Some(1));
            });
        }
    });
}

#[test]
#[ignore = "slow"]
fn the_script_fails_without_failover() {
    let output = script(&[&application(RESPONSE), "--replicas", "1"]);
    assert_has(&output.stderr, "there is no failover");
    assert_eq!(output.code, Some(1));
}

#[test]
#[ignore = "slow"]
fn the_script_passes_with_a_slow_page() {
    let output = script(&[&serve(|_| slow_page())]);
    assert_has(&output.stdout, "passed: no client noticed");
    assert!(output.code == Some(0) && !output.stdout.contains("allows only"), "{output:?}");
}

#[test]
#[ignore = "variant of the_script_fails_if_one_request_is_lost; slow"]
fn the_script_fails_with_a_slow_page_if_handshakes_are_lost() {
    let temporary = tempfile::tempdir().unwrap();
    let directory = temporary.path().to_owned();
    let url = serve(move |number| {
        if number == DURING_THE_DRILL {
            freeze_engines(&directory);
        }
        slow_page()
    });
    let output = run(script_command(&[&url]).env("TMPDIR", temporary.path()));
    assert_has(&output.stdout, " handshakes failed: ");
    assert!(output.code == Some(1) && !output.stdout.contains("allows only"), "{output:?}");
}

/// Freezes both engines of the script, whose state directory is in `temporary`. Their supervisor
/// replaces them only after signatures have timed out.
fn freeze_engines(temporary: &Path) {
    let state = temporary.read_dir().unwrap().next().unwrap().unwrap().path();
    for number in 0..2 {
        wait::eventually("the engine is frozen", || {
            let pid = std::fs::read_to_string(state.join(format!("run/engine-{number}.pid")));
            let pid = pid.unwrap_or_default().trim().parse().ok().and_then(Pid::from_raw);
            pid.is_some_and(|pid| kill_process(pid, Signal::STOP).is_ok())
        });
    }
}
