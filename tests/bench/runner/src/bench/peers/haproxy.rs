//! HAProxy, with its keys in files.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use hsm_hosts::address;

use super::{
    Kind, Peer, Program, Service, Settings, configure_post_quantum, create_directory, write,
};
use crate::bench::cores::version_with_library;
use crate::bench::scenario::PostQuantum;
use xtask::error::Error;

const HTTP_MODE: &str = "mode http\noption httplog\noption forwardfor\nhttp-reuse always\n\
    timeout client 10s\ntimeout server 10s";

const WEBSITE: &str =
    "compression algo gzip\ncompression type text/html\ntimeout client 1m\ntimeout server 1m\n";

const TCP_MODE: &str = "mode tcp\noption tcplog\ntimeout client 1h\ntimeout server 1h";

pub(super) fn start(program: &Path, kind: Kind, settings: &Settings<'_>) -> Result<Peer, Error> {
    let directory = create_directory(
        settings,
        if kind == Kind::Haproxy { "haproxy" } else { "given-haproxy" },
    )?;
    let address = address::reserve()?;
    let config = directory.join("haproxy.cfg");
    let post_quantum = configure_post_quantum(settings, |support| {
        write(&config, &configuration(kind, settings, address, support))?;
        let mut check = Command::new(program);
        check.arg("-c").arg("-f").arg(&config);
        Ok(check)
    })?;
    let mut command = Command::new(program);
    command.arg("-db").arg("-f").arg(&config);
    let version = version_with_library(program, "-vv");
    let haproxy = Program::start("haproxy", command, settings, &directory.join("log"))?;
    let ca = settings.certificates.ca.clone();
    Peer { kind, version, programs: vec![haproxy], address, ca, post_quantum }.wait_until_ready()
}

fn configuration(
    kind: Kind,
    settings: &Settings<'_>,
    address: SocketAddr,
    support: PostQuantum,
) -> String {
    let p256 = settings.certificates.p256.bundle.display();
    let quic = format!("  bind quic4@{address} ssl crt {p256} alpn h3\n");
    let quic = if settings.http3 && kind == Kind::GivenHaproxy { &quic[..] } else { "" };
    let (tuning, mode, alpn) = match settings.service {
        Service::Stream { buffer_len } => (format!("tune.bufsize {buffer_len}"), TCP_MODE, ""),
        _ => (String::new(), HTTP_MODE, "alpn h2,http/1.1"),
    };
    let certificates: String = settings
        .certificates
        .usable_with(support)
        .map(|certificate| format!("crt {} ", certificate.bundle.display()))
        .collect();
    let (threads, site) = match settings.service {
        Service::Website { workers, .. } => (workers, WEBSITE),
        _ => (1, ""),
    };
    format!(
        "global\n  nbthread {threads}\n  maxconn 4096\n\
         log stdout format raw local0 info\n  {tuning}\n\
         ssl-default-bind-curves {groups}\n\
         ssl-default-bind-ciphers ECDHE-ECDSA-AES128-GCM-SHA256:ECDHE-RSA-AES128-GCM-SHA256\n\
         ssl-default-bind-ciphersuites TLS_AES_128_GCM_SHA256\n\
         defaults\n{mode}\n{site}  log global\n  option dontlognull\n  timeout connect 10s\n\
         frontend tls\n  bind {address} ssl {certificates}{alpn} ssl-min-ver \
         TLSv1.2\n{quic}  default_backend origin\n\
         backend origin\n  server origin {upstream}\n",
        groups = support.groups(),
        upstream = settings.upstream.address(),
    )
}
