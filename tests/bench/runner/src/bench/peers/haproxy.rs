//! HAProxy, with its keys in files.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::Path;
use std::process::Command;

use super::{
    Kind, Peer, Program, Service, Settings, configure_post_quantum, create_directory, write,
};
use crate::bench::application::{ADDED_HEADERS, GZIP_ROUTE, ROUTES};
use crate::bench::cores::version_with_library;
use crate::bench::scenario::PostQuantum;
use xtask::error::Error;

const HTTP_MODE: &str = "mode http\noption httplog\noption forwardfor\nhttp-reuse always\n\
    timeout client 1m\ntimeout server 1m";

const GZIP: &str = "compression algo gzip\ncompression type text/html\n";

/// The same buffer size and gzip level as nginx's.
const APPLICATION_TUNING: &str = "tune.bufsize 32768\ntune.comp.maxlevel 5";

const TCP_MODE: &str = "mode tcp\noption tcplog\ntimeout client 1h\ntimeout server 1h";

const JSON_LOG: &str = concat!(
    "capture request header Referer len 256\ncapture request header User-Agent len 256\n",
    r#"log-format '{"time":"%tr","client":"%ci","site":"%f","method":"%HM","target":"%HPO","#,
    r#""protocol":"%HV","status":%ST,"bytes":%B,"ms":%Ta,"#,
    r#""referer":"%[capture.req.hdr(0),json]","user-agent":"%[capture.req.hdr(1),json]","#,
    r#""tls":"%sslv","cipher":"%sslc","resumed":%[ssl_fc_is_resumed],"upstream":"%si:%sp","#,
    r#""upstream-status":%ST,"upstream-head-ms":%Tr,"upstream-body-ms":%Td}'"#,
    "\n",
);

pub(super) fn start(program: &Path, kind: Kind, settings: &Settings<'_>) -> Result<Peer, Error> {
    let directory = create_directory(
        settings,
        if kind == Kind::Haproxy { "haproxy" } else { "given-haproxy" },
    )?;
    let address = settings.reserve_address()?;
    let config = directory.join("haproxy.cfg");
    let ring =
        if settings.json_log { start_log_ring(settings, &directory)? } else { String::new() };
    let post_quantum = configure_post_quantum(settings, |support| {
        write(&config, &(configuration(kind, settings, address, support) + &ring))?;
        let mut check = Command::new(program);
        check.arg("-c").arg("-f").arg(&config);
        Ok(check)
    })?;
    let mut command = Command::new(program);
    command.arg("-db").arg("-f").arg(&config);
    let version = version_with_library(program, "-vv");
    let haproxy = Program::start("haproxy", command, settings, &directory.join("log"))?;
    let ca = settings.certificates.ca.clone();
    let has_quic = has_quic(kind, settings);
    Peer { kind, version, programs: vec![haproxy], address, ca, post_quantum, has_quic }
        .wait_until_ready()
}

/// Debian's HAProxy has no QUIC.
fn has_quic(kind: Kind, settings: &Settings<'_>) -> bool {
    settings.http3 && kind == Kind::GivenHaproxy
}

/// Starts a log receiver, and returns the `ring` section for it. HAProxy can only buffer a log that
/// it sends to a server. To a file, it would write each line separately.
fn start_log_ring(settings: &Settings<'_>, directory: &Path) -> Result<String, Error> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
    let address = listener.local_addr()?;
    let path = directory.join("access.log");
    let mut file = File::create(&path).map_err(Error::file(&path))?;
    let receive = move || std::io::copy(&mut listener.accept()?.0, &mut file);
    settings.cores.pinned_to_client_core(|| Ok(std::thread::spawn(receive)))?;
    Ok(format!("ring access\nformat raw\nsize 1048576\ntimeout server 1h\nserver log {address}\n"))
}

/// Returns the end of the application's frontend, and the backend that compresses.
fn application(upstream: SocketAddr) -> String {
    let header = |(name, value)| format!("http-response add-header {name} {value}\n");
    let route = |path, backend| format!("use_backend {backend} if {{ path_beg {path}/ }}\n");
    format!(
        "http-request set-header X-Forwarded-Host %[req.hdr(host)]\n\
         http-request set-header X-Forwarded-Proto https\n\
         {}{}{}backend gzip\n{GZIP}server origin {upstream}\n",
        ADDED_HEADERS.map(header).concat(),
        ROUTES.map(|path| route(path, "origin")).concat(),
        route(GZIP_ROUTE, "gzip"),
    )
}

fn configuration(
    kind: Kind,
    settings: &Settings<'_>,
    address: SocketAddr,
    support: PostQuantum,
) -> String {
    let (tuning, mode, alpn) = match settings.service {
        Service::Stream { buffer_len } => (format!("tune.bufsize {buffer_len}"), TCP_MODE, ""),
        _ if settings.application => (APPLICATION_TUNING.to_owned(), HTTP_MODE, "alpn h2,http/1.1"),
        _ => (String::new(), HTTP_MODE, "alpn h2,http/1.1"),
    };
    let certificates: String = settings
        .certificates
        .usable_with(support)
        .map(|certificate| format!("crt {} ", certificate.bundle.display()))
        .collect();
    let quic = format!("  bind quic4@{address} ssl {certificates}alpn h3\n");
    let quic = if has_quic(kind, settings) { &quic[..] } else { "" };
    let (threads, site) = match settings.service {
        Service::Website { workers, .. } => (workers, GZIP),
        _ if settings.sends_events => (1, "option http-no-delay\n"),
        _ => (1, ""),
    };
    let upstream = settings.upstream.address();
    let (log, log_format) =
        if settings.json_log { ("ring@access", JSON_LOG) } else { ("stdout", "") };
    let application = if settings.application { application(upstream) } else { String::new() };
    let max_rate = settings.admitted_rate.map_or(String::new(), |it| format!("maxsslrate {it}\n"));
    let backlog = settings.limited_backlog().map_or(String::new(), |it| format!("backlog {it}\n"));
    // HAProxy reserves two descriptors for each connection, but an idle one needs only one.
    let (connections, idle) = if settings.many_idle_connections {
        ("maxconn 19000\nno strict-limits", "timeout http-keep-alive 1h\n")
    } else {
        ("maxconn 4096", "")
    };
    format!(
        "global\n  nbthread {threads}\n  {connections}\n{max_rate}\
         log {log} format raw local0 info\n  {tuning}\n\
         ssl-default-bind-curves {groups}\n\
         ssl-default-bind-ciphers ECDHE-ECDSA-AES128-GCM-SHA256:ECDHE-RSA-AES128-GCM-SHA256\n\
         ssl-default-bind-ciphersuites TLS_AES_128_GCM_SHA256\n\
         defaults\n{mode}\n{idle}{site}log global\n  option dontlognull\n  timeout connect 10s\n\
         frontend tls\n  bind {address} ssl {certificates}{alpn} ssl-min-ver \
         TLSv1.2\n{quic}{backlog}  default_backend origin\n{log_format}{application}\
         backend origin\n  server origin {upstream}\n",
        groups = support.groups(),
    )
}
