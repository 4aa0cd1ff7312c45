//! The same proxy with the private key in its own process: the baseline for the cost of using an
//! engine.

use std::process::Command;

use hsm_hosts::address;

use super::{Kind, Peer, Program, Settings, create_directory, ours, write};
use crate::bench::cores::version_of;
use crate::bench::scenario::PostQuantum;
use xtask::error::Error;

pub(super) fn start(settings: &Settings<'_>) -> Result<Peer, Error> {
    let directory = create_directory(settings, "in-process")?;
    let address = address::reserve()?;
    let config = directory.join("hsm-proxy.toml");
    let mut text = format!(
        "[proxy]\nlisten = [\"{address}\"]\nadmin-listen = \"{admin}\"\n[tls]\n\
         ticket-keys = \"process\"\n[log]\naccess = {log:?}\nformat = \"combined\"\n",
        admin = address::reserve()?,
        log = directory.join("access.log"),
    );
    text.push_str(&ours::site_tables(settings, [&settings.certificates.p256].into_iter()));
    write(&config, &text)?;
    let program = settings.programs.join("hsm-bench-inprocess");
    let version = version_of(&program, "--version");
    let mut command = Command::new(program);
    command.arg("--config").arg(&config).arg("--key").arg(&settings.certificates.p256.key);
    let proxy = Program::start("hsm-bench-inprocess", command, settings, &directory.join("log"))?;
    let ca = settings.certificates.ca.clone();
    let post_quantum = PostQuantum::KeyExchange;
    Peer {
        kind: Kind::InProcess,
        version,
        programs: vec![proxy],
        address,
        ca,
        post_quantum,
        has_quic: false,
    }
    .wait_until_ready()
}
