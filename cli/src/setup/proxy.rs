//! Section 5 of `docs/operations.md`: configures, checks and starts the proxy.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use hsm_certs::DnsName;
use keycore_client::SOCKET_DIRECTORY;
use keycore_wire::UserName;
use serde::Deserialize;
use toml::{Table, Value};

use super::answers::{Answers, Hosts, Source};
use super::program::{command, has_systemd, run};
use super::report::Report;
use super::service::{Service, is_active};
use super::trust::{Kind, Owners};
use super::{files, handshake, ports};
use crate::error::CliError;
use crate::file;

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
const ADMIN_LISTEN: SocketAddr = SocketAddr::new(LOOPBACK, 9443);

/// The proxy's default listen address.
const DEFAULT_LISTEN: SocketAddr = SocketAddr::new(LOOPBACK, 8443);

const STATE_DIRECTORY: &str = "/var/lib/hsm-proxy";

/// The temporary file in which a new configuration is checked.
const DRAFT: &str = "/run/hsm-setup-draft.toml";

/// The proxy that will serve the site.
pub(super) struct Proxy<'a> {
    service: Service<'a>,
    answers: &'a Answers,
    existing: Option<ExistingConfig>,
    listen: Vec<SocketAddr>,
    user: UserName,
}

impl<'a> Proxy<'a> {
    /// Reads the configuration, or makes sure that the ports of a new one are free.
    pub(super) fn plan(service: Service<'a>, answers: &'a Answers) -> Result<Self, CliError> {
        let path = service.configuration;
        let existing: Option<ExistingConfig> =
            files::exists(path).then(|| files::read_toml(path)).transpose()?;
        let listen = match &existing {
            Some(existing) => existing.proxy.listen.clone(),
            None => free_addresses(answers)?,
        };
        let user = existing.as_ref().and_then(|existing| existing.hsm.user.clone());
        let user = user.unwrap_or_else(|| "web".parse().expect("a valid name"));
        Ok(Self { service, answers, existing, listen, user })
    }

    /// Returns the crypto user that the proxy logs in as.
    pub(super) fn user(&self) -> &UserName {
        &self.user
    }

    /// Ensures that the proxy is running and completes a handshake for the site. Returns the site's
    /// URL.
    pub(super) fn ensure(
        &self,
        sockets: &Path,
        timeout: Duration,
        report: &Report,
    ) -> Result<String, CliError> {
        let Service { account, configuration, .. } = self.service;
        account.ensure_directory(Path::new(STATE_DIRECTORY), 0o750)?;
        files::ensure(configuration, files::PUBLIC, report, || {
            let text = self.configuration(sockets);
            let draft = Path::new(DRAFT);
            Owners::operators().check(draft, Kind::File)?;
            file::write(draft, text.as_bytes(), files::PUBLIC, true)?;
            let checked = self.check(draft, &self.answers.path, report);
            // A leftover draft is harmless, because the next run replaces it.
            let _ = std::fs::remove_file(draft);
            checked.map(|()| text)
        })?;
        if let Some(existing) = &self.existing {
            self.compare(existing, report)?;
            self.check(configuration, configuration, report)?;
        }
        let address = self.address();
        let host = &self.answers.hosts[0];
        let is_running = ports::has_listener(account.uid, address.port());
        self.service.ensure(is_running, timeout, report, || {
            // If nginx still owned the port, it would respond with the same certificate.
            if !ports::has_listener(account.uid, address.port()) && !is_active(account.name) {
                return Err(std::io::Error::other(format!("it is not listening on {address}")));
            }
            handshake::connect(address, host, timeout)
        })?;
        Ok(match address.port() {
            ports::HTTPS => format!("https://{host}/"),
            port => format!("https://{host}:{port}/"),
        })
    }

    fn address(&self) -> SocketAddr {
        self.listen.first().copied().unwrap_or(DEFAULT_LISTEN)
    }

    /// Runs `hsm-proxy check` on `file`. `origin` is the file that the operator should fix on
    /// errors.
    fn check(&self, file: &Path, origin: &Path, report: &Report) -> Result<(), CliError> {
        let mut advice = format!("fix {}, and run hsm setup again", origin.display());
        let certificate = self.answers.certificate_path();
        if certificate.exists() {
            advice += &format!("; for another certificate, remove {}", certificate.display());
        }
        let mut check = command(&self.service.program);
        check.args(["check", "--as", self.service.account.name, "--config"]).arg(file);
        // The warnings about a site are indented below its line.
        let message = run(&mut check, &advice)?.replace("\n        warning: ", "; ");
        let warnings = message.lines().filter_map(|line| line.strip_prefix("warning"));
        // Either the proxy itself holds these ports, or starting it will report the conflict.
        for warning in warnings.filter(|warning| !warning.contains("in use now")) {
            report.warn(warning.trim_start());
        }
        Ok(())
    }

    /// Fails if the existing configuration lacks the site, and warns about answers that have no
    /// effect.
    fn compare(&self, existing: &ExistingConfig, report: &Report) -> Result<(), CliError> {
        let answers = self.answers;
        let path = self.service.configuration;
        let Some(site) = existing.site.iter().find(|site| site.has(&answers.hosts[0])) else {
            let acme = if existing.acme.is_empty() { self.acme_table() } else { String::new() };
            let problem = format!("has no site {}", answers.hosts[0]);
            return Err(files::missing_settings(path, &problem, &(acme + &self.site_table())));
        };
        let Listeners { listen, redirect_listen, admin_listen } = &existing.proxy;
        let has_acme = match &answers.source {
            Source::Acme(acme) => {
                acme.iter().all(|(key, value)| existing.acme.get(key) == Some(value))
            }
            Source::OwnCa { .. } | Source::Files { .. } => true,
        };
        let keys = [
            ("host", answers.hosts.iter().all(|host| site.has(host))),
            ("to", site.to.as_ref() == Some(&answers.to)),
            ("cert", site.cert == Some(self.cert())),
            ("listen", answers.listen.iter().flatten().all(|address| listen.contains(address))),
            (
                "redirect-listen",
                answers.redirect_listen.iter().all(|address| redirect_listen.contains(address)),
            ),
            (
                "admin-listen",
                answers.admin_listen.is_none_or(|address| *admin_listen == Some(address)),
            ),
            ("[acme]", has_acme),
        ];
        for (key, _) in keys.iter().filter(|(_, matches)| !matches) {
            let path = path.display();
            report.warn(format_args!(
                "`{key}` in {path} differs from the answers, and was not changed"
            ));
        }
        Ok(())
    }

    fn configuration(&self, sockets: &Path) -> String {
        let answers = self.answers;
        let mut text = "# Every setting and its default: configuration.md\n[proxy]\n".to_owned();
        text += &format!("listen = {}\n", ports::to_toml(&self.listen));
        if !answers.redirect_listen.is_empty() {
            text += &format!("redirect-listen = {}\n", ports::to_toml(&answers.redirect_listen));
        }
        text += &format!("admin-listen = \"{}\"\n", answers.admin_listen.unwrap_or(ADMIN_LISTEN));
        if !has_systemd() {
            // Not in /run: if this system boots with systemd later, the unit can't write there.
            text += &format!("pid-file = \"{STATE_DIRECTORY}/hsm-proxy.pid\"\n");
        }
        text += &format!("\n[hsm]\nuser = \"{}\"\n", self.user);
        if sockets != Path::new(SOCKET_DIRECTORY) {
            text += &format!("engines = [{}]\n", Value::from(sockets.display().to_string()));
        }
        format!("{text}\n{}{}", self.acme_table(), self.site_table())
    }

    fn acme_table(&self) -> String {
        let Source::Acme(acme) = &self.answers.source else { return String::new() };
        format!("{}\n", Table::from_iter([("acme".to_owned(), acme.clone().into())]))
    }

    fn site_table(&self) -> String {
        let hosts = Value::from(self.answers.hosts.iter().map(DnsName::as_str).collect::<Vec<_>>());
        let to = Value::from(self.answers.to.as_str());
        format!("[[site]]\nhost = {hosts}\ncert = {}\nto = {to}\n", self.cert())
    }

    fn cert(&self) -> Value {
        match self.answers.source {
            Source::Acme(_) => "acme".into(),
            _ => self.answers.certificate_path().display().to_string().into(),
        }
    }
}

/// Returns the TLS listen addresses, after checking that all configured addresses are free.
fn free_addresses(answers: &Answers) -> Result<Vec<SocketAddr>, CliError> {
    let listen = answers.listen.clone().unwrap_or_else(|| ports::wildcard_addresses(ports::HTTPS));
    let admin = [answers.admin_listen.unwrap_or(ADMIN_LISTEN)];
    // systemd passes the sockets of this unit to the proxy.
    let to_bind: &[SocketAddr] = if is_active("hsm-proxy.socket") { &[] } else { &listen };
    for (key, addresses) in [
        ("listen", to_bind),
        ("redirect-listen", &answers.redirect_listen),
        ("admin-listen", &admin),
    ] {
        if let Some(address) = addresses.iter().find(|address| ports::is_in_use(address)) {
            return Err(CliError::setup(
                CliError::REFUSED,
                format!("another program is listening on {address}"),
                format!("stop it, or set `{key}` in {} to another port", answers.path.display()),
            ));
        }
    }
    Ok(listen)
}

/// The parts of an existing configuration that setup needs. `hsm-proxy check` validates the rest.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ExistingConfig {
    proxy: Listeners,
    hsm: Login,
    acme: Table,
    site: Vec<Site>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Listeners {
    listen: Vec<SocketAddr>,
    redirect_listen: Vec<SocketAddr>,
    admin_listen: Option<SocketAddr>,
}

#[derive(Default, Deserialize)]
struct Login {
    user: Option<UserName>,
}

#[derive(Deserialize)]
struct Site {
    host: Hosts,
    cert: Option<Value>,
    to: Option<String>,
}

impl Site {
    fn has(&self, host: &DnsName) -> bool {
        self.host.names().iter().any(|name| name.eq_ignore_ascii_case(host.as_str()))
    }
}
