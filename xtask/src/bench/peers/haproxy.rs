//! HAProxy, with its keys in files.

use std::path::Path;
use std::process::Command;

use hsm_hosts::address;

use super::{Kind, Peer, Program, Settings, create_directory, write};
use crate::bench::cores::version_with_library;
use crate::error::Error;

pub(super) fn start(program: &Path, kind: Kind, settings: &Settings<'_>) -> Result<Peer, Error> {
    let directory = create_directory(
        settings,
        if kind == Kind::Haproxy { "haproxy" } else { "given-haproxy" },
    )?;
    let address = address::reserve()?;
    let config = directory.join("haproxy.cfg");
    let p256 = settings.certificates.p256.bundle.display();
    let quic = format!("  bind quic4@{address} ssl crt {p256} alpn h3\n");
    let quic = if settings.http3 && kind == Kind::GivenHaproxy { &quic[..] } else { "" };
    let text = format!(
        "global\n  nbthread 1\n  maxconn 4096\n  log stdout format raw local0 info\n  \
         ssl-default-bind-curves X25519:P-256\n\
         ssl-default-bind-ciphers ECDHE-ECDSA-AES128-GCM-SHA256:ECDHE-RSA-AES128-GCM-SHA256\n\
         ssl-default-bind-ciphersuites TLS_AES_128_GCM_SHA256\n\
         defaults\n  mode http\n  log global\n  option httplog\n  option dontlognull\n  option \
         forwardfor\n  http-reuse always\n\
         timeout client 10s\n  timeout server 10s\n  timeout connect 10s\n\
         frontend tls\n  bind {address} ssl crt {p256} crt {rsa} alpn h2,http/1.1 ssl-min-ver \
         TLSv1.2\n{quic}  default_backend origin\n\
         backend origin\n  server origin {upstream}\n",
        rsa = settings.certificates.rsa2048.bundle.display(),
        upstream = settings.upstream.address(),
    );
    write(&config, &text)?;
    let mut command = Command::new(program);
    command.arg("-db").arg("-f").arg(&config);
    let version = version_with_library(program, "-vv");
    let haproxy = Program::start("haproxy", command, settings, &directory.join("log"))?;
    let ca = settings.certificates.ca.clone();
    Peer { kind, version, programs: vec![haproxy], address, ca }.wait_until_ready()
}
