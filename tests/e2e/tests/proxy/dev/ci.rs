//! The script of `docs/ci.md`.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::process::Command;

use hsm_e2e::{CommandOutput, address, binaries, run};

use super::assert_has;
use crate::testbed::source_path;

const RESPONSE: &str = "HTTP/1.1 200 OK\r\ncontent-length: 4\r\nconnection: close\r\n\r\nbody";

/// The number of a request that arrives after the kill.
const DURING_THE_DRILL: usize = 100;

/// Starts an application that answers one request with `exception`, and returns its URL.
fn application(exception: &'static str) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for (number, mut stream) in listener.incoming().map_while(Result::ok).enumerate() {
            std::thread::spawn(move || {
                BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
                let response = if number == DURING_THE_DRILL { exception } else { RESPONSE };
                let _client_left = stream.write_all(response.as_bytes());
            });
        }
    });
    url
}

fn script(arguments: &[&str]) -> CommandOutput {
    let mut command = Command::new("sh");
    command.arg(source_path("../../../../docs/ci/failover.sh")).args(arguments);
    let path = format!("{}:{}", binaries().display(), std::env::var("PATH").unwrap());
    run(command.env("PATH", path).env("WAIT", "1"))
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
