//! Common HTTP clients in Python: requests, httpx with HTTP/2, grpcio.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

use hsm_e2e::{Program, Stack, Upstream, run, tool};

/// Runs a script with a URL of the proxy and its CA. Returns its output.
fn script(python: &Path, name: &str, stack: &Stack) -> String {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/proxy/python_clients").join(name);
    run(Command::new(python).arg(file).arg(stack.url("")).arg(stack.ca())).success()
}

#[test]
#[ignore = "needs python-http"]
fn requests_and_httpx_get_send_stream_and_share_connections() {
    let python = tool::python(&["requests", "httpx", "h2"]);
    let upstream = Upstream::start();
    let stack = Stack::in_front_of(&upstream.url());
    let output = script(&python, "http_clients.py", &stack);
    assert!(output.contains("requests: 7 of 7") && output.contains("httpx: 6 of 6"), "{output}");
    assert_eq!(upstream.requests(), 3 + 1 + 2 + 1 + 1 + 100 + 1 + 1 + 1, "{output}");
}

#[test]
#[ignore = "needs python-grpc"]
fn grpc_calls_streams_deadlines_and_errors_pass() {
    let python = tool::python(&["grpc"]);
    let file =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/proxy/python_clients/grpc_server.py");
    let mut server = Program::start(Command::new(&python).arg(file).stdout(Stdio::piped()));
    let mut port = String::new();
    BufReader::new(server.child().stdout.take().unwrap()).read_line(&mut port).unwrap();
    let stack = Stack::in_front_of(&format!("h2c://127.0.0.1:{}", port.trim()));
    let output = script(&python, "grpc_client.py", &stack);
    assert!(output.contains("grpc: 8 of 8"), "{output}");
}
