//! Runs the proxy or the control for one cell, as a service manager would.

use std::fs;
use std::os::unix::net::UnixDatagram;
use std::path::{Path, PathBuf};

use hsm_e2e::{front, tool, wait};
use serde_json::{Map, json};

use super::table::{Cell, Event, Kind};
use super::world::{Route, SITE, World, host_name};
use crate::testbed::set;

#[derive(Clone, Copy, Debug)]
pub(super) enum Proxy {
    Ours,
    /// The control. Debian's nginx has neither HTTP/3 nor HTTP/2 to upstreams.
    Caddy,
}

/// A running proxy. Dropping this kills it.
pub(super) struct Front<'a> {
    proxy: Proxy,
    world: &'a World<'a>,
    route: &'a Route<'a>,
    cell: &'a Cell<'a>,
    ports: &'a [u16],
    name: String,
    notifications: UnixDatagram,
}

impl<'a> Front<'a> {
    pub(super) fn start(
        proxy: Proxy,
        world: &'a World<'a>,
        route: &'a Route<'a>,
        cell: &'a Cell<'a>,
        ports: &'a [u16],
    ) -> Self {
        let name = format!("front-{}", ports[0]);
        let socket = route.host.path(&format!("{name}.notify"));
        let notifications = UnixDatagram::bind(&socket).unwrap();
        notifications.set_read_timeout(Some(wait::DEFAULT_TIMEOUT)).unwrap();
        let front = Self { proxy, world, route, cell, ports, name, notifications };
        fs::write(front.path("log"), "").unwrap();
        front.configure("60s");
        let program = match proxy {
            Proxy::Ours => world.program.clone(),
            Proxy::Caddy => tool::from_environment("caddy", "caddy"),
        };
        let arguments = [
            "--ignore-environment".to_owned(),
            format!("HOME={}", route.host.path("").display()),
            format!("NOTIFY_SOCKET={}", socket.display()),
            program.display().to_string(),
            "run".to_owned(),
            format!("--config={}", front.path("conf").display()),
        ];
        route.host.start(&front.name, Path::new("env"), &arguments);
        front.await_notification("READY=1");
        if matches!(proxy, Proxy::Ours) {
            // If the login is slow, the proxy reports readiness without an engine.
            wait::eventually("the proxy logs in", || front.log().contains("the engine is ready"));
        }
        front
    }

    pub(super) fn origin(&self, port: u16) -> String {
        format!("https://{}:{port}", host_name(self.route.listen))
    }

    pub(super) fn log(&self) -> String {
        self.route.host.log(&self.name)
    }

    /// Returns once the proxy has begun to drain its connections.
    pub(super) fn cause(&self, event: Event) {
        let (signal, notification) = match (event, self.proxy) {
            (Event::Stop, _) => ("TERM", "STOPPING=1"),
            (Event::Upgrade, Proxy::Ours) => ("USR2", "READY=1"),
            (Event::Reload, Proxy::Ours) => ("HUP", "READY=1"),
            // Caddy can't hand its sockets to another process, but a reload replaces its servers.
            (_, Proxy::Caddy) => ("USR1", "READY=1"),
        };
        if matches!(signal, "HUP" | "USR1") {
            // Only a change that affects the open connections closes them.
            self.configure("61s");
        }
        self.route.host.signal(&self.name, signal);
        let message = self.await_notification(notification);
        if let Some(pid) = message.lines().find_map(|line| line.strip_prefix("MAINPID=")) {
            fs::write(self.path("successor.pid"), pid).unwrap();
        }
    }

    fn await_notification(&self, expected: &str) -> String {
        let mut buffer = [0; 4096];
        while let Ok(length) = self.notifications.recv(&mut buffer) {
            let message = String::from_utf8_lossy(&buffer[..length]);
            if message.contains(expected) {
                return message.into_owned();
            }
        }
        panic!("{}: no {expected}:\n{}", self.cell, self.log());
    }

    fn configure(&self, header_timeout: &str) {
        let text = match self.proxy {
            Proxy::Ours => self.our_configuration(header_timeout),
            Proxy::Caddy => self.caddy_configuration(header_timeout),
        };
        front::replace(&self.path("conf"), text);
    }

    fn our_configuration(&self, header_timeout: &str) -> String {
        let Route { host, listen, upstream } = self.route;
        let scheme = if self.cell.upstream.version == "2" { "h2c" } else { "http" };
        let to = format!("{scheme}://{upstream}");
        let certificate = host.path("site.crt");
        let text = front::configuration(&self.world.stack, &certificate, (*listen, 0).into(), &to);
        let mut config: toml::Table = text.parse().unwrap();
        let site = config["site"][0].as_table_mut().unwrap();
        site.insert("host".into(), SITE.into());
        // A scenario shortens the global value only for the timeouts of clients.
        site.insert("upstream-response".into(), "60s".into());
        if self.compresses() {
            site.insert("compress".into(), vec!["gzip"].into());
        }
        config.insert("timeouts".into(), self.cell.scenario.timeouts.clone().into());
        set(&mut config, "timeouts", "header", header_timeout);
        // A cold JVM on a busy machine can need longer than the defaults.
        set(&mut config, "timeouts", "handshake", "60s");
        set(&mut config, "timeouts", "sign", "50s");
        set(&mut config, "timeouts", "upstream-connect", "60s");
        set(&mut config, "proxy", "listen", self.addresses().collect::<Vec<_>>());
        set(&mut config, "proxy", "workers", 1);
        set(&mut config, "proxy", "http3", self.cell.client.version == "3");
        config.to_string()
    }

    fn caddy_configuration(&self, header_timeout: &str) -> String {
        let version = if self.cell.upstream.version == "2" { "h2c" } else { "1.1" };
        let mut handlers = vec![json!({
            "handler": "reverse_proxy",
            "upstreams": [{ "dial": self.route.upstream.to_string() }],
            "transport": { "protocol": "http", "versions": [version] },
        })];
        if self.compresses() {
            handlers.insert(0, json!({ "handler": "encode", "encodings": { "gzip": {} } }));
        }
        let mut protocols = vec!["h1", "h2"];
        protocols.extend((self.cell.client.version == "3").then_some("h3"));
        let server = |address: String| {
            let server = json!({
                "listen": [address],
                "protocols": protocols,
                "read_header_timeout": header_timeout,
                "automatic_https": { "disable": true },
                "tls_connection_policies": [{}],
                "routes": [{ "handle": handlers }],
            });
            (address, server)
        };
        let servers: Map<_, _> = self.addresses().map(server).collect();
        let files = json!([{ "certificate": "site.crt", "key": "site.key" }]);
        let apps = json!({
            "http": { "servers": servers },
            "tls": { "certificates": { "load_files": files } },
        });
        json!({ "admin": { "disabled": true }, "apps": apps }).to_string()
    }

    fn path(&self, extension: &str) -> PathBuf {
        self.route.host.path(&format!("{}.{extension}", self.name))
    }

    fn addresses(&self) -> impl Iterator<Item = String> {
        self.ports.iter().map(|port| format!("{}:{port}", self.route.listen))
    }

    fn compresses(&self) -> bool {
        self.cell.transfers().any(|transfer| transfer.kind == Kind::Assets)
    }
}

impl Drop for Front<'_> {
    fn drop(&mut self) {
        self.route.host.signal(&self.name, "KILL");
        self.route.host.signal(&format!("{}.successor", self.name), "KILL");
        // A long run uses the name again.
        for extension in ["notify", "successor.pid"] {
            let _ = fs::remove_file(self.path(extension));
        }
    }
}
