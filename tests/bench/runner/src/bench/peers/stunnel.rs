//! stunnel, with its key in a file. It writes no access log, because its log has several lines for
//! each connection.

use std::process::Command;

use hsm_hosts::address;
use hsm_hosts::tool::find;

use super::{Kind, Peer, Program, Settings, create_directory, write};
use crate::bench::cores::stunnel_version;
use crate::bench::scenario::PostQuantum;
use xtask::error::Error;

pub(super) fn start(settings: &Settings<'_>) -> Result<Peer, Error> {
    let program = find("stunnel").ok_or(Error::MissingTool("stunnel4"))?;
    let directory = create_directory(settings, "stunnel")?;
    let address = address::reserve()?;
    let config = directory.join("stunnel.conf");
    let text = format!(
        "foreground = yes\nsyslog = no\ndebug = warning\n\
         [stream]\naccept = {address}\nconnect = {upstream}\ncert = {bundle}\n\
         curves = X25519:P-256\nciphersuites = TLS_AES_128_GCM_SHA256\nconfig = NumTickets:1\n",
        upstream = settings.upstream.address(),
        bundle = settings.certificates.p256.bundle.display(),
    );
    write(&config, &text)?;
    let mut command = Command::new(&program);
    command.arg(&config);
    let version = stunnel_version(&program);
    let stunnel = Program::start("stunnel", command, settings, &directory.join("log"))?;
    let ca = settings.certificates.ca.clone();
    let post_quantum = PostQuantum::None;
    Peer {
        kind: Kind::Stunnel,
        version,
        programs: vec![stunnel],
        address,
        ca,
        post_quantum,
        has_quic: false,
    }
    .wait_until_ready()
}
