//! The engine in a container, set up as in `docker/compose.yaml`.

use std::process::Command;

use keycore_wire::{ActivateCluster, InitializeCluster, Secret};

use crate::fixture::Daemon;

/// Returns the command that starts a program in a new PID namespace. `None` if this machine doesn't
/// allow it.
pub(crate) fn pid_namespace() -> Option<Vec<&'static str>> {
    const CONTAINER: [&str; 5] = ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child"];
    let variants: [&[&str]; 2] = [&[], &["--user", "--map-root-user"]];
    variants.into_iter().map(|extra| [&CONTAINER, extra].concat()).find(|command| {
        Command::new(command[0])
            .args(&command[1..])
            .arg("true")
            .output()
            .is_ok_and(|output| output.status.success())
    })
}

#[test]
#[ignore = "needs namespaces"]
fn a_client_of_another_pid_namespace_is_served() {
    let container = pid_namespace().expect("permission to create a PID namespace");
    let daemon = Daemon::start_under(&container, "replicas = 1");
    let mut peer = daemon.connect(0).greet();
    peer.call(&InitializeCluster).unwrap();
    let admin = "admin".parse().unwrap();
    let password = Secret::new(b"a password of a test".to_vec());
    peer.call(&ActivateCluster { admin, password }).unwrap();
    peer.ping();
}
