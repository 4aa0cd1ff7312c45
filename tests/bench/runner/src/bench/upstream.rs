//! The upstream of all proxies: nginx with static responses, on the client's core.

use std::io::Write;
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use hsm_hosts::address;
use hsm_hosts::tool::find;

use super::application;
use super::cores::Cores;
use xtask::error::Error;
use xtask::process::Server;

/// Length of `/large`: 100 MB.
const LARGE_BODY_LEN: u64 = 100_000_000;

const PAGE_TYPES: &str = "text/html html; text/css css; text/javascript js; image/gif gif; \
    application/octet-stream bin;";

const START_TIMEOUT: Duration = Duration::from_secs(10);

/// The upstream server. Dropping this stops it.
pub(crate) struct Upstream {
    _server: Option<Server>,
    address: SocketAddr,
}

impl Upstream {
    pub(crate) fn start(scratch: &Path, cores: &Cores) -> Result<Self, Error> {
        let nginx = find("nginx").ok_or(Error::MissingTool("nginx"))?;
        let address = address::reserve()?;
        let directory = root(scratch);
        std::fs::create_dir(&directory).map_err(Error::file(&directory))?;
        let large = directory.join("large");
        std::fs::File::create(&large)
            .and_then(|file| file.set_len(LARGE_BODY_LEN))
            .map_err(Error::file(&large))?;
        let config = directory.join("nginx.conf");
        let user = if rustix::process::geteuid().is_root() { "user root;" } else { "" };
        let text = format!(
            "daemon off; worker_processes 1; {user} pid nginx.pid; error_log stderr error;\n\
             events {{ worker_connections 19000; }}\n\
             http {{\n  access_log off; sendfile on; keepalive_requests 1000000000;\n\
             keepalive_timeout 1h;\n\
             client_body_temp_path body; proxy_temp_path proxy; fastcgi_temp_path fastcgi;\n\
             uwsgi_temp_path uwsgi; scgi_temp_path scgi;\n\
             server {{ listen {address} backlog=4096; location = /status {{ stub_status; }}\n\
             {application}location = /small {{ return 200 \"hello\"; }}\n\
             location /page/ {{ types {{ {PAGE_TYPES} }} }}\n\
             location = / {{ return 200 \"hello\"; }} root {root}; }}\n}}\n",
            application = application::create(&directory)?,
            root = directory.display(),
        );
        std::fs::write(&config, text).map_err(Error::file(&config))?;
        let mut command = Command::new(nginx);
        command.arg("-p").arg(&directory).arg("-c").arg(&config).args(["-e", "stderr"]);
        let mut server =
            cores.pinned_to_client_core(|| Server::start(command, &directory.join("log")))?;
        let accepts = || TcpStream::connect(address).is_ok();
        server.await_ready("the upstream", &address, START_TIMEOUT, accepts)?;
        Ok(Self { _server: Some(server), address })
    }

    /// An upstream that the caller runs.
    pub(crate) fn at(address: SocketAddr) -> Self {
        Self { _server: None, address }
    }

    /// Returns the number of requests so far, including the one that this makes.
    pub(crate) fn requests(&self) -> Result<u64, Error> {
        let mut stream = TcpStream::connect(self.address)?;
        stream.write_all(b"GET /status HTTP/1.0\r\n\r\n")?;
        let text = std::io::read_to_string(stream)?;
        let counts = text.split_once("accepts handled requests");
        let count = counts.and_then(|(_, counts)| counts.split_whitespace().nth(2)?.parse().ok());
        count.ok_or(Error::LoadReport(text))
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }
}

/// Returns the directory whose files the upstream serves.
pub(super) fn root(scratch: &Path) -> PathBuf {
    scratch.join("origin")
}
