//! Runs a browser behind a link, and makes it load one page after another.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::path::Path;
use std::time::Duration;
use std::{fs, thread};

use hsm_hosts::{Host, PacketLink};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use serde::Deserialize;

use super::content::{Event, Page, Times, document_start};
use super::link::{Link, Protocol, TYPICAL};
use crate::bench::certificates::Certificates;
use crate::bench::peers::Peer;
use xtask::error::Error;
use xtask::tools;

/// The address to which `report.js` posts, on the browser's host.
const REPORT_ADDRESS: &str = "127.0.0.1:8000";

/// Browsers block some lower ports.
const MIN_PORT: u16 = 16_384;

const LOAD_TIMEOUT: Duration = Duration::from_secs(120);

/// The connection type is fixed, so that earlier loads don't change how requests are scheduled.
/// A kiosk spends no CPU time on animating a tab.
const CHROMIUM_OPTIONS: &str = "--no-sandbox --no-first-run --no-proxy-server --disable-gpu \
    --disable-dev-shm-usage --disable-background-networking --disable-component-update \
    --disable-features=LocalNetworkAccessChecks,BackForwardCache --user-data-dir=profile \
    --force-effective-connection-type=4G --kiosk";

/// Firefox looks up `localhost` in `/etc/hosts` only with both of the preferences about hijacking.
const FIREFOX_PREFERENCES: &str = r#"
user_pref("network.proxy.type", 0);
user_pref("network.proxy.allow_hijacking_localhost", true);
user_pref("network.proxy.testing_localhost_is_secure_when_hijacked", false);
user_pref("network.manage-offline-status", false);
user_pref("network.notify.changed", false);
user_pref("network.captive-portal-service.enabled", false);
user_pref("network.connectivity-service.enabled", false);
user_pref("network.lna.blocking", false);
user_pref("datareporting.policy.dataSubmissionEnabled", false);
user_pref("dom.ipc.processPrelaunch.enabled", false);
"#;

const FIREFOX_HTTP2: &str = r#"user_pref("network.http.http3.enable", false);"#;

/// Segmentation offload is off, because the NAT of [`Lane::route_to`] would lose those datagrams.
const FIREFOX_HTTP3: &str = r#"
user_pref("network.http.http3.disable_when_third_party_roots_found", false);
user_pref("network.http.http3.alt-svc-mapping-for-testing", "localhost;h3=:443");
user_pref("network.http.http3.force-use-alt-svc-mapping-for-testing", true);
user_pref("network.http.http3.backup_timer_delay", 0);
user_pref("network.http.http3.max_gso_segments", 1);
"#;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Browser {
    Chromium,
    Firefox,
}

impl Browser {
    pub(super) fn program(self) -> &'static str {
        match self {
            Self::Chromium => "chromium",
            Self::Firefox => "firefox-esr",
        }
    }

    pub(super) fn require(self) -> Result<(), Error> {
        if self == Self::Firefox {
            tools::require_program("certutil", "libnss3-tools")?;
        }
        tools::require_program(self.program(), self.program())
    }

    /// Returns the options with which it trusts the site, and finds it at `server`.
    fn configure(
        self,
        host: &Host,
        server: Ipv4Addr,
        protocol: &Protocol,
        certificates: &Certificates,
    ) -> Result<String, Error> {
        if self == Self::Firefox {
            let version = if protocol.is_quic() { FIREFOX_HTTP3 } else { FIREFOX_HTTP2 };
            fs::write(host.path("user.js"), [FIREFOX_PREFERENCES, version].concat())?;
            host.run(&format!("certutil -A -n ca -t C,, -d sql:. -i {:?}", certificates.ca));
            host.run(&format!("echo {server} localhost >hosts && mount --bind hosts /etc/hosts"));
            return Ok("--no-remote --profile .".to_owned());
        }
        let pin = host.run(&format!(
            "openssl pkey -in {:?} -pubout -outform der | openssl sha256 -binary | base64",
            certificates.p256.key
        ));
        Ok(format!(
            "{CHROMIUM_OPTIONS} --ignore-certificate-errors-spki-list={} {} \
             --host-resolver-rules='MAP localhost {server}, MAP * ~NOTFOUND, EXCLUDE 127.0.0.1'",
            pin.trim(),
            if protocol.is_quic() { "--origin-to-force-quic-on='*'" } else { "--disable-quic" },
        ))
    }
}

/// A running browser with its own host and link. Dropping this kills it.
pub(super) struct Lane<'a> {
    client: Host,
    link: PacketLink,
    protocol: &'a Protocol,
    listener: TcpListener,
    /// The request of the last report, which waits for the next URL.
    waiting: TcpStream,
    /// Each load has its own port, and so no connection, session or cache entry to reuse.
    port: u16,
}

impl<'a> Lane<'a> {
    pub(super) fn start(
        client: Host,
        servers: &Host,
        browser: Browser,
        protocol: &'a Protocol,
        certificates: &Certificates,
    ) -> Result<Self, Error> {
        // Browsers abort their requests when a link-local address appears.
        client.run("echo 1 >/proc/sys/net/ipv6/conf/all/disable_ipv6 || true");
        let link = PacketLink::new([&client, servers], TYPICAL.shape);
        client.run(&format!("ip route add {} via {}", servers.address(), link.addresses()[1]));
        let bind = || {
            client.enter_network();
            TcpListener::bind(REPORT_ADDRESS)
        };
        let listener = thread::scope(|scope| scope.spawn(bind).join()).expect("no panic")?;
        set_socket_timeout(&listener, Timeout::Recv, Some(LOAD_TIMEOUT))
            .map_err(io::Error::from)?;
        fs::write(client.path("start.html"), document_start())?;
        let line = format!(
            "HOME=$PWD TMPDIR=$PWD exec {} --headless {} \"file://$PWD/start.html\"",
            browser.program(),
            browser.configure(&client, link.addresses()[1], protocol, certificates)?,
        );
        client.start("browser", Path::new("sh"), &["-c".to_owned(), line]);
        let (waiting, _) = Report::receive(&listener).map_err(|error| {
            Error::LoadReport(format!("{error}; the browser's output: {}", client.log("browser")))
        })?;
        Ok(Self { client, link, protocol, listener, waiting, port: MIN_PORT })
    }

    /// Loads a page. Fails unless all its bytes arrive on a new connection of the lane's protocol.
    pub(super) fn load(&mut self, page: &Page, link: &Link, peer: &Peer) -> Result<Times, Error> {
        let Protocol { name: protocol, handshake_round_trips, .. } = *self.protocol;
        let failed = |reason| Error::FailedRound {
            name: peer.name().to_owned(),
            failed: 1.0,
            reasons: format!("{}, {}, {protocol}: {reason}", page.name, link.name),
        };
        self.link.set_shape(link.shape);
        self.route_to(peer);
        self.port += 1;
        let url = format!("https://localhost:{}{}", self.port, page.path("index.html"));
        let head = "HTTP/1.1 200 OK\r\nAccess-Control-Allow-Origin: *\r\nConnection: close";
        write!(self.waiting, "{head}\r\nContent-Length: {}\r\n\r\n{url}", url.len())?;
        let (waiting, report) = Report::receive(&self.listener)
            .map_err(|error| failed(format!("no report within {LOAD_TIMEOUT:?}: {error}")))?;
        self.waiting = waiting;
        let bytes = page.bytes_until(Event::Total);
        let is_cold = report.first_byte >= link.time(handshake_round_trips + 1.0, 0.0);
        if report.protocols != [protocol] || report.bytes != bytes || !is_cold {
            return Err(failed(format!("expected a handshake and {bytes} bytes, got {report:?}")));
        }
        Ok(report.times.into_iter().map(|(event, time)| (event, time.round())).collect())
    }

    /// Directs the browser's new connections, to whichever port, to this server. On the server's
    /// host, NAT would lose the datagrams that are sent with segmentation offload.
    fn route_to(&self, peer: &Peer) {
        self.client.run(&format!(
            "nft 'add table ip lane; flush table ip lane
             add chain ip lane output {{ type nat hook output priority -100; }}
             add rule ip lane output ip daddr {} meta l4proto {{ tcp, udp }} dnat to {}'",
            self.link.addresses()[1],
            peer.address(),
        ));
    }
}

#[derive(Debug, Deserialize)]
struct Report {
    times: Times,
    first_byte: f64,
    protocols: Vec<String>,
    bytes: usize,
}

impl Report {
    fn receive(listener: &TcpListener) -> io::Result<(TcpStream, Self)> {
        loop {
            let (stream, _) = listener.accept()?;
            let mut lines = BufReader::new(&stream).lines().map_while(Result::ok);
            if let Some(body) = lines.find(|line| line.starts_with('{')) {
                return Ok((stream, serde_json::from_str(&body)?));
            }
        }
    }
}
