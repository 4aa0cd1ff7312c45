//! An ACME certificate authority: Debian's `pebble`, with its test DNS server.

use std::fs::File;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;

use crate::certificate::self_signed_for;
use crate::{Program, address, run, tool};

/// The programs that an [`Authority`] needs.
#[derive(Debug)]
pub struct AuthorityTools {
    pebble: PathBuf,
    dns: PathBuf,
    openssl: PathBuf,
    curl: PathBuf,
}

impl AuthorityTools {
    pub fn find() -> Self {
        let [pebble, dns, openssl, curl] =
            tool::require_all(["pebble", "pebble-challtestsrv", "openssl", "curl"]);
        Self { pebble, dns, openssl, curl }
    }
}

/// The behaviour of the authority.
#[derive(Debug, Clone, Copy)]
pub struct AuthorityOptions {
    /// The port on which it validates HTTP-01.
    pub http_port: u16,
    /// The port on which it validates TLS-ALPN-01.
    pub tls_port: u16,
    /// Lifetime of its certificates, in seconds.
    pub lifetime: u32,
    /// Percentage of valid nonces that it rejects.
    pub bad_nonces: u8,
    /// Maximum delay of a validation, in seconds; 0 for none.
    pub max_validation_delay: u8,
}

/// A running authority. All names resolve to 127.0.0.1 until [`Authority::set_address`]
/// changes that.
#[derive(Debug)]
pub struct Authority {
    tools: AuthorityTools,
    directory: PathBuf,
    address: SocketAddr,
    management: SocketAddr,
    dns: SocketAddr,
    dns_management: SocketAddr,
    options: AuthorityOptions,
    _dns: Program,
    pebble: Option<Program>,
}

impl Authority {
    /// Prepares an authority with its files in `directory`. It does not listen yet.
    ///
    /// # Panics
    ///
    /// If it can't be prepared.
    pub fn prepare(tools: AuthorityTools, directory: &Path, options: AuthorityOptions) -> Self {
        Self::prepare_at(Ipv4Addr::LOCALHOST, tools, directory, options)
    }

    /// Like [`Self::prepare`], on an address in the calling thread's network namespace. All names
    /// then resolve to that address.
    ///
    /// # Panics
    ///
    /// If it can't be prepared.
    pub fn prepare_at(
        host: Ipv4Addr,
        tools: AuthorityTools,
        directory: &Path,
        options: AuthorityOptions,
    ) -> Self {
        let on_host = |free: SocketAddr| SocketAddr::from((host, free.port()));
        let [address, management, dns, dns_management] = address::free();
        let [address, dns, dns_management] = [address, dns, dns_management].map(on_host);
        let names = format!("DNS:localhost,IP:{host}");
        let (key, certificate) = self_signed_for(&names, &tools.openssl, directory, "acme");
        let configuration = serde_json::json!({ "pebble": {
            "listenAddress": address.to_string(),
            "managementListenAddress": management.to_string(),
            "certificate": certificate,
            "privateKey": key,
            "httpPort": options.http_port,
            "tlsPort": options.tls_port,
            "ocspResponderURL": "",
            "externalAccountBindingRequired": true,
            "externalAccountMACKeys": { "kid-1": MAC_KEY },
            "certificateValidityPeriod": options.lifetime,
        }});
        std::fs::write(directory.join("pebble.json"), configuration.to_string())
            .expect("a writable directory");
        let mut command = Command::new(&tools.dns);
        command.args([
            "-http01",
            "",
            "-https01",
            "",
            "-tlsalpn01",
            "",
            "-defaultIPv6",
            "",
            "-dns01",
        ]);
        command.arg(dns.to_string()).arg("-management").arg(dns_management.to_string());
        command.args(["-defaultIPv4", &host.to_string()]);
        let log = File::create(directory.join("dns.log")).expect("a writable directory");
        command.stderr(log.try_clone().expect("a file")).stdout(log);
        let dns_server = Program::start(&mut command);
        let directory = directory.to_owned();
        let authority = Self {
            tools,
            directory,
            address,
            management,
            dns,
            dns_management,
            options,
            _dns: dns_server,
            pebble: None,
        };
        address::await_port("the DNS server", dns_management);
        authority
    }

    /// Starts pebble and waits until it listens.
    ///
    /// # Panics
    ///
    /// If it doesn't listen in time.
    pub fn start(&mut self) {
        let mut command = Command::new(&self.tools.pebble);
        command.arg("-config").arg(self.directory.join("pebble.json"));
        command.arg("-dnsserver").arg(self.dns.to_string());
        command
            .env("PEBBLE_WFE_NONCEREJECT", self.options.bad_nonces.to_string())
            .env("PEBBLE_AUTHZREUSE", "0");
        match self.options.max_validation_delay {
            0 => command.env("PEBBLE_VA_NOSLEEP", "1"),
            seconds => command.env("PEBBLE_VA_SLEEPTIME", seconds.to_string()),
        };
        let log = File::create(self.directory.join("pebble.log")).expect("a writable directory");
        command.stderr(log.try_clone().expect("a file")).stdout(log);
        self.pebble = Some(Program::start(&mut command));
        address::await_port("the authority", self.address);
    }

    /// Sets the name server that pebble uses from its next start.
    pub fn set_resolver(&mut self, server: SocketAddr) {
        self.dns = server;
    }

    /// Returns the addresses of the built-in name server and of its HTTP API.
    pub fn name_server(&self) -> (SocketAddr, SocketAddr) {
        (self.dns, self.dns_management)
    }

    /// Returns the address of the ACME server.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Kills pebble.
    pub fn stop(&mut self) {
        self.pebble = None;
    }

    /// Returns the proxy's `[acme]` table for this authority. It has the authority's name server,
    /// so that no CAA lookup reaches this machine's resolver.
    pub fn settings(&self) -> String {
        let key = self.directory.join("eab-key");
        if !key.exists() {
            crate::write_private(&key, &format!("{MAC_KEY}\n"));
        }
        let ip = self.address.ip();
        let host = if ip.is_loopback() { "localhost".to_owned() } else { ip.to_string() };
        format!(
            "[acme]\ndirectory = \"https://{host}:{}/dir\"\nterms-agreed = true\n\
             contact = [\"mailto:ops@a.example\"]\n\
             ca = \"{ca}\"\nstate-dir = \"{directory}/acme\"\nretry = \"1s\"\neab-kid = \"kid-1\"\n\
             eab-key-file = \"{key}\"\ndns-resolvers = [\"{dns}\"]\n",
            self.address.port(),
            ca = self.directory.join("acme.pem").display(),
            directory = self.directory.display(),
            key = key.display(),
            dns = self.dns,
        )
    }

    /// Fetches the root certificate, which changes at each start, and returns its file.
    ///
    /// # Panics
    ///
    /// If pebble does not provide one.
    #[track_caller]
    pub fn root(&self) -> PathBuf {
        let root = self.directory.join("acme-root.pem");
        let url = format!("https://localhost:{}/roots/0", self.management.port());
        let mut curl = Command::new(&self.tools.curl);
        curl.args(["--silent", "--show-error", "--max-time", "60", "--noproxy", "*", "--cacert"]);
        std::fs::write(&root, run(curl.arg(self.directory.join("acme.pem")).arg(url)).success())
            .expect("a writable directory");
        root
    }

    /// Sets the A record of a name. `None` restores the default.
    ///
    /// # Panics
    ///
    /// If that fails.
    #[track_caller]
    pub fn set_address(&self, name: &str, address: Option<&str>) {
        let (path, content) = match address {
            Some(address) => ("add-a", serde_json::json!({ "host": name, "addresses": [address] })),
            None => ("clear-a", serde_json::json!({ "host": name })),
        };
        let url = format!("http://{}/{path}", self.dns_management);
        let mut curl = Command::new(&self.tools.curl);
        curl.args([
            "--silent",
            "--fail",
            "--max-time",
            "60",
            "--noproxy",
            "*",
            "--data",
            &content.to_string(),
            &url,
        ]);
        run(&mut curl).success();
    }
}

/// The MAC key for external account binding, in base64url.
const MAC_KEY: &str = "zWNDZM6eQGHWpSRTPal5eIUYFTu7EajVIoguysqZ9wG44nMEtx3MUAsUDkMTQ12W";
