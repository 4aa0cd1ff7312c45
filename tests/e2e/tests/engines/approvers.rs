//! Users who approve proposals.

use hsm_e2e::{Installation, run, tool, write_private};

/// Creates a user who is logged in, and whose key for approvals is in `NAME.pem`.
pub(crate) fn create(cluster: &Installation, name: &str, role: &str) {
    write_private(&cluster.path(name), &format!("the password of {name}\n"));
    cluster.json("alice", &format!("user create {name} --role {role} --new-password-file {name}"));
    let key = format!("{name}.pem");
    let generate = ["genpkey", "-algorithm", "ed25519", "-out", &key];
    run(&mut cluster.command(&tool::require("openssl"), &generate)).success();
    cluster.json(name, &format!("user change-quorum token-sign register --key {key}"));
    cluster.with_password(name, "login").success();
}
