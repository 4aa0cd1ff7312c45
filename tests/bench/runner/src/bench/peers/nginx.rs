//! nginx with its keys in files, or with one in a token through OpenSSL's PKCS#11 engine.

use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use super::token::Token;
use super::{
    Kind, Peer, Program, Service, Settings, configure_post_quantum, create_directory, write,
};
use crate::bench::application::{ADDED_HEADERS, GZIP_ROUTE, ROUTES};
use crate::bench::certificates::Certificate;
use crate::bench::cores::version_with_library;
use crate::bench::scenario::{PostQuantum, Site};
use xtask::error::Error;
use xtask::tools::NGINX_STREAM_MODULE;

const PROXY_LOCATION: &str = "proxy_pass http://origin;
proxy_http_version 1.1;
proxy_set_header Connection \"\";
proxy_set_header Host $host;
proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
proxy_max_temp_file_size 0;
";

const WEBSITE_LOCATION: &str = "gzip on;
client_max_body_size 0;
proxy_request_buffering off;
location /socket {
proxy_pass http://origin;
proxy_set_header Upgrade $http_upgrade;
proxy_set_header Connection upgrade;
}
";

/// With the default buffers of 4 KiB, nginx would need more reads than the other servers.
const APPLICATION_LOCATION: &str = "proxy_set_header X-Forwarded-Host $host;
proxy_set_header X-Forwarded-Proto $scheme;
proxy_buffer_size 32k;
proxy_buffers 4 32k;
";

/// The level is hsm-proxy's.
const GZIP: &str = "gzip on; gzip_comp_level 5; gzip_vary on;";

const JSON_LOG: &str = r#"log_format json escape=json
'{"time":"$time_iso8601","client":"$remote_addr","site":"$server_name","method":"$request_method",'
'"target":"$uri","protocol":"$server_protocol","status":$status,"bytes":$body_bytes_sent,'
'"seconds":$request_time,"referer":"$http_referer","user-agent":"$http_user_agent",'
'"tls":"$ssl_protocol","cipher":"$ssl_cipher","resumed":"$ssl_session_reused",'
'"upstream":"$upstream_addr","upstream-status":$upstream_status,'
'"upstream-head-seconds":$upstream_header_time,"upstream-seconds":$upstream_response_time}';
access_log access.log json buffer=64k flush=1s;"#;

/// The location of the private keys.
pub(super) enum Keys {
    Files,
    /// The P-256 key is in a token.
    Token(Kind, Token),
}

pub(super) fn start(program: &Path, settings: &Settings<'_>, keys: Keys) -> Result<Peer, Error> {
    let (kind, name) = match &keys {
        Keys::Files => (Kind::Nginx, "nginx"),
        Keys::Token(Kind::Softhsm, _) => (Kind::Softhsm, "nginx-softhsm"),
        Keys::Token(kind, _) => (*kind, "nginx-library"),
    };
    let address = settings.reserve_address()?;
    let directory = create_directory(settings, &format!("{name}-{}", settings.nginx_workers))?;
    let config = directory.join("nginx.conf");
    // If root starts nginx, its workers run as nobody, who can't read the scratch directory.
    let user = if rustix::process::geteuid().is_root() { "user root;" } else { "" };
    let environment: String = match &keys {
        Keys::Files => String::new(),
        Keys::Token(_, token) => token.variables().map(|name| format!("env {name}; ")).collect(),
    };
    let connections = if settings.many_idle_connections { 19_000 } else { 4096 };
    let has_quic = settings.http3 && is_built_with(program, "--with-http_v3_module");
    let settings = &Settings { http3: has_quic, ..settings.clone() };
    let command = || {
        let mut command = Command::new(program);
        command.arg("-p").arg(&directory).arg("-c").arg(&config).args(["-e", "stderr"]);
        if let Keys::Token(_, token) = &keys {
            token.set_environment(&mut command);
        }
        command
    };
    let post_quantum = configure_post_quantum(settings, |support| {
        let (module, block) = match settings.service {
            Service::Stream { buffer_len } => {
                (load_stream_module(program), stream_block(settings, &keys, address, buffer_len))
            }
            _ => (String::new(), http_block(settings, &keys, address, support)),
        };
        let text = format!(
            "{module} daemon off; worker_processes {workers}; {user} {environment} \
             pid nginx.pid; error_log stderr error;\n\
             events {{ worker_connections {connections}; }}\n{block}",
            workers = settings.nginx_workers,
        );
        write(&config, &text)?;
        let mut check = command();
        check.arg("-t");
        Ok(check)
    })?;
    let version = version_with_library(program, "-V");
    let nginx = Program::start("nginx", command(), settings, &directory.join("log"))?;
    let ca = settings.certificates.ca.clone();
    let engines = match keys {
        Keys::Token(_, token) => token.engines,
        Keys::Files => None,
    };
    let programs = [nginx].into_iter().chain(engines).collect();
    Peer { kind, version, programs, address, ca, post_quantum, has_quic }.wait_until_ready()
}

/// Returns the directive that loads the stream module, unless that is built into `program`.
fn load_stream_module(program: &Path) -> String {
    // Debian builds with `--with-stream=dynamic`.
    if is_built_with(program, "--with-stream") {
        String::new()
    } else {
        format!("load_module {NGINX_STREAM_MODULE};")
    }
}

fn is_built_with(program: &Path, option: &str) -> bool {
    // If nginx can't run, its start reports that.
    let output = Command::new(program).arg("-V").output().map(|it| it.stderr).unwrap_or_default();
    String::from_utf8_lossy(&output).split_whitespace().any(|word| word == option)
}

fn http_block(
    settings: &Settings<'_>,
    keys: &Keys,
    address: SocketAddr,
    support: PostQuantum,
) -> String {
    let keepalive = if settings.many_idle_connections { "keepalive_timeout 1h;" } else { "" };
    let log = if settings.json_log { JSON_LOG } else { "access_log access.log combined;" };
    let mut text = format!(
        "http {{\n  {log} {keepalive}\n\
         client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi;\n\
         uwsgi_temp_path uwsgi; scgi_temp_path scgi;\n\
         keepalive_requests 1000000000;\n\
         upstream origin {{ server {upstream}; keepalive 512; keepalive_requests 1000000000; }}\n",
        upstream = settings.upstream.address(),
    );
    let is_website = matches!(settings.service, Service::Website { .. });
    let location = match settings.files {
        Some(root) => format!("root {};\n", root.display()),
        None if is_website => format!("{PROXY_LOCATION}{WEBSITE_LOCATION}"),
        None if settings.application => application(),
        None => PROXY_LOCATION.to_owned(),
    };
    let protocols = if settings.service == Service::PlainHttp { "" } else { "ssl http2" };
    let backlog = settings.limited_backlog().map(|length| format!(" backlog={length}"));
    let certificates = settings.certificates.usable_with(support);
    for certificate in certificates.filter(|certificate| keys.has(certificate.site)) {
        let quic = match certificate.site {
            site if site == settings.site && settings.http3 => {
                format!("listen {address} quic; quic_gso on;\n")
            }
            _ => String::new(),
        };
        text.push_str(&format!(
            "server {{\n  listen {address} {protocols}{options};\n{quic}server_name {host};\n{tls}\
             location / {{\n{location}  }}\n}}\n",
            options = match certificate.site {
                // The others also spread connections over their workers.
                Site::P256 if is_website => " reuseport",
                Site::P256 if settings.application => " backlog=4096",
                Site::P256 => backlog.as_deref().unwrap_or_default(),
                _ => "",
            },
            host = certificate.site.host(),
            tls = tls_directives(keys, certificate, support),
        ));
    }
    text + "}\n"
}

/// Returns the content of the application's `location /`.
fn application() -> String {
    let route = |path, more| format!("location {path}/ {{ proxy_pass http://origin; {more} }}\n");
    format!(
        "{PROXY_LOCATION}{APPLICATION_LOCATION}{}{}{}",
        ADDED_HEADERS.map(|(name, value)| format!("add_header {name} {value};\n")).concat(),
        ROUTES.map(|path| route(path, "")).concat(),
        route(GZIP_ROUTE, GZIP),
    )
}

fn stream_block(
    settings: &Settings<'_>,
    keys: &Keys,
    address: SocketAddr,
    buffer_len: usize,
) -> String {
    format!(
        "stream {{\n  log_format basic '$remote_addr [$time_local] $status $bytes_sent \
         $bytes_received $session_time';\n  access_log access.log basic;\n\
         server {{\n  listen {address} ssl;\n{tls}  proxy_pass {upstream};\n\
         proxy_buffer_size {buffer_len};\n}}\n}}\n",
        tls = tls_directives(keys, &settings.certificates.p256, PostQuantum::None),
        upstream = settings.upstream.address(),
    )
}

fn tls_directives(keys: &Keys, certificate: &Certificate, support: PostQuantum) -> String {
    format!(
        "ssl_certificate {chain};\n  ssl_certificate_key {key};\n\
         ssl_protocols TLSv1.2 TLSv1.3;\n  ssl_ecdh_curve {groups};\n\
         ssl_ciphers ECDHE-ECDSA-AES128-GCM-SHA256:ECDHE-RSA-AES128-GCM-SHA256;\n\
         ssl_conf_command Ciphersuites TLS_AES_128_GCM_SHA256;\n\
         ssl_conf_command NumTickets 1;\n",
        groups = support.groups(),
        chain = certificate.chain.display(),
        key = keys.key(&certificate.key),
    )
}

impl Keys {
    fn has(&self, site: Site) -> bool {
        matches!(self, Self::Files) || site == Site::P256
    }

    fn key(&self, file: &Path) -> String {
        match self {
            Self::Files => file.display().to_string(),
            Self::Token(_, Token { label, pin, .. }) => format!(
                "\"engine:pkcs11:pkcs11:token={label};object={};type=private?pin-value={pin}\"",
                Site::P256.label()
            ),
        }
    }
}
