//! Caddy as a reverse proxy for the P-256 site, over TCP and QUIC.

use std::path::Path;
use std::process::Command;

use serde_json::json;

use super::{Kind, Peer, Program, Settings, create_directory, write};
use crate::bench::cores::version_of;
use crate::bench::scenario::PostQuantum;
use xtask::error::Error;

pub(super) fn start(program: &Path, settings: &Settings<'_>) -> Result<Peer, Error> {
    let directory = create_directory(settings, "caddy")?;
    let address = settings.reserve_address()?;
    let upstreams = json!([{ "dial": settings.upstream.address() }]);
    let server = json!({
        "listen": [address],
        "automatic_https": { "disable": true },
        "tls_connection_policies": [{}],
        "routes": [{ "handle": [{ "handler": "reverse_proxy", "upstreams": upstreams }] }],
    });
    let site = &settings.certificates.p256;
    let files = json!([{ "certificate": site.chain, "key": site.key }]);
    let apps = json!({
        "http": { "servers": { "site": server } },
        "tls": { "certificates": { "load_files": files } },
    });
    let config = directory.join("caddy.json");
    write(&config, &json!({ "admin": { "disabled": true }, "apps": apps }).to_string())?;
    let mut command = Command::new(program);
    command.args(["run", "--config"]).arg(config).env_clear().env("HOME", &directory);
    let programs = vec![Program::start("caddy", command, settings, &directory.join("log"))?];
    let version = version_of(program, "version");
    let ca = settings.certificates.ca.clone();
    let post_quantum = PostQuantum::None;
    Peer {
        kind: Kind::Caddy,
        version,
        programs,
        address,
        ca,
        post_quantum,
        has_quic: settings.http3,
    }
    .wait_until_ready()
}
