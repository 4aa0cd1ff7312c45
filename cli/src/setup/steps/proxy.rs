//! Section 5 of `docs/operations.md`: configures, checks and starts the proxy.

use std::cell::RefCell;
use std::net::SocketAddr;
use std::path::Path;

use hsm_certs::DnsName;
use keycore_client::SOCKET_DIRECTORY;
use keycore_wire::UserName;
use toml::{Table, Value};

use super::answers::site::{Answers, Source};
use super::certificates::handshake;
use super::proxy_config::{
    ADMIN_LISTEN, ExistingConfig, LOOPBACK, Listeners, draft, has_socket_unit, site_table, user_of,
};
use super::remote::Remote;
use crate::error::CliError;
use crate::output::Output;
use crate::setup::context::Context;
use crate::setup::host::paths::{PROXY_CONFIGURATION, PROXY_STATE_DIRECTORY};
use crate::setup::host::program::{command, has_systemd, run};
use crate::setup::host::service::{Service, is_active};
use crate::setup::host::{files, ports};

mod access_log;
pub(crate) mod certificate;
mod diagnostics;
mod dns_helper;
pub(crate) mod loopback;
pub(crate) mod web_server;

/// The proxy's default listen address.
const DEFAULT_LISTEN: SocketAddr = SocketAddr::new(LOOPBACK, 8443);

/// The proxy that will serve the site.
pub(crate) struct Proxy<'a> {
    answers: &'a Answers,
    existing: Option<ExistingConfig>,
    listen: Vec<SocketAddr>,
    /// The plain HTTP addresses of a new configuration.
    redirect_listen: Vec<SocketAddr>,
    user: UserName,
    /// The keys of `[hsm]` that name the engines, unless they are the default ones.
    engine_keys: String,
    /// New connections per second that a new configuration allows each client.
    client_limit: Option<u32>,
}

impl<'a> Proxy<'a> {
    /// Reads the configuration, or checks that a new one is valid and that its ports are free.
    pub(crate) fn plan(
        program: &Path,
        answers: &'a Answers,
        remote: Option<&Remote>,
        context: &Context,
    ) -> Result<Self, CliError> {
        let existing = ExistingConfig::read()?;
        let (listen, redirect_listen) = match &existing {
            Some(existing) => (existing.proxy.listen.clone(), Vec::new()),
            None => {
                let listen = free_addresses(answers)?;
                let redirect_listen = answers.redirect_listen.clone();
                let redirect_listen = redirect_listen
                    .unwrap_or_else(|| default_redirect_addresses(answers, &listen, context));
                if let Source::Nginx(import) = &answers.source {
                    import.check_addresses(&listen, &redirect_listen, &answers.advice())?;
                }
                (listen, redirect_listen)
            }
        };
        let user = remote.map_or_else(|| user_of(existing.as_ref()), |it| it.user.clone());
        let engine_keys = remote.map(Remote::settings).unwrap_or_default();
        let proxy = Self {
            answers,
            existing,
            listen,
            redirect_listen,
            user,
            engine_keys,
            client_limit: None,
        };
        proxy.validate(program)?;
        Ok(proxy)
    }

    /// Has a new configuration name the socket directory of the local engines.
    pub(crate) fn use_sockets(&mut self, sockets: &Path) {
        if sockets != Path::new(SOCKET_DIRECTORY) {
            self.engine_keys =
                format!("engines = [{}]\n", Value::from(sockets.display().to_string()));
        }
    }

    /// Whether an existing configuration does not use the `remote` engines.
    pub(crate) fn uses_other_engines(&self, remote: &Remote) -> bool {
        let Some(ExistingConfig { hsm, .. }) = &self.existing else { return false };
        hsm.tls_certificate != Some(Remote::certificate_path())
            || remote.engines.iter().all(|engine| !hsm.engines.contains(engine))
    }

    /// Returns the error that asks for the `[hsm]` table of the remote engines.
    pub(crate) fn missing_table(&self) -> CliError {
        let lines = format!(
            "# In place of its [hsm] table. Restart the proxy only if hsm-proxy check then passes.{}",
            self.hsm_table()
        );
        files::missing_settings(PROXY_CONFIGURATION.as_ref(), "names other engines", &lines)
    }

    /// Has the proxy validate the settings that setup will write, or ask the operator to add.
    fn validate(&self, program: &Path) -> Result<(), CliError> {
        let Answers { path, hosts, to, .. } = self.answers;
        let text = match &self.existing {
            None => self.configuration(),
            // Without a colon, `to` names an `[[upstream]]` of the existing configuration.
            Some(existing) if existing.site_for(&hosts[0]).is_none() && to.contains(':') => {
                self.hsm_table() + &site_table(hosts, &"site.pem".into(), to)
            }
            Some(_) => return Ok(()),
        };
        draft::rejection(program, &text)?.map_or(Ok(()), |reason| {
            let problem = format!("{}: {reason}", path.display());
            Err(CliError::setup(CliError::REFUSED, problem, self.answers.advice()))
        })
    }

    /// Keeps one client from using up a device that makes `rate` signatures a second, if known.
    pub(crate) fn limit_clients(&mut self, rate: Option<f64>, context: &Context) {
        let limit = client_limit(rate);
        if self.existing.is_some() || matches!(self.answers.source, Source::Nginx(_)) {
            context.warn(format_args!(
                "existing keys stay where they are until they are replaced, and one client can use \
                 up the device unless {PROXY_CONFIGURATION} limits it: see docs/devices.md"
            ));
        } else {
            self.client_limit = Some(limit);
            context.note(format_args!(
                "each client address may open {limit} connections a second; behind a load \
                 balancer, change [limits] in {PROXY_CONFIGURATION}"
            ));
        }
    }

    pub(crate) fn listen(&self) -> &[SocketAddr] {
        &self.listen
    }

    /// Returns the crypto user that the proxy logs in as.
    pub(crate) fn user(&self) -> &UserName {
        &self.user
    }

    /// Ensures that the proxy is running and completes a handshake for the site. Returns the site's
    /// URL.
    pub(crate) fn ensure(
        &self,
        service: &Service<'_>,
        context: &Context,
    ) -> Result<String, CliError> {
        let Service { account, configuration, .. } = service;
        account.ensure_directory(Path::new(PROXY_STATE_DIRECTORY), 0o750)?;
        dns_helper::ensure(service, context)?;
        files::ensure(configuration, files::PUBLIC, context, || {
            let text = self.configuration();
            let advice = match self.answers.source {
                Source::Nginx(_) => {
                    "fix these files or nginx's configuration, and rerun hsm setup".to_owned()
                }
                _ => self.answers.advice(),
            };
            draft::with_file(&text, |draft| self.check(service, draft, advice, context))?;
            Ok(text)
        })?;
        if let Some(existing) = &self.existing {
            self.compare(existing, context)?;
            let advice = format!("fix {PROXY_CONFIGURATION}, and run hsm setup again");
            self.check(service, configuration, advice, context)?;
        }
        access_log::ensure_rotation(
            &ExistingConfig::load(configuration)?.logs(),
            account,
            context,
        )?;
        let address = self.address();
        let host = &self.answers.hosts[0];
        let is_running = ports::has_listener(account.uid, address.port());
        let outcome = service.ensure(is_running, context, || {
            // If nginx still owned the port, it would respond with the same certificate.
            if !ports::has_listener(account.uid, address.port()) && !is_active(account.name) {
                return Err(std::io::Error::other(format!("it is not listening on {address}")));
            }
            handshake::connect(address, host, context.timeout)
        });
        outcome.map_err(|error| self.order_failure(service, &error, context).unwrap_or(error))?;
        if matches!(self.answers.source, Source::Acme(_)) {
            report_account(service, context);
        }
        Ok(url(host, address))
    }

    /// Returns a more specific error if waiting for the site timed out because its order failed.
    fn order_failure(
        &self,
        service: &Service<'_>,
        error: &CliError,
        context: &Context,
    ) -> Option<CliError> {
        let Answers { hosts, source, .. } = self.answers;
        if error.exit_code() != CliError::TEMPORARY || !matches!(source, Source::Acme(_)) {
            return None;
        }
        // These commands also print their report if they exit with 1.
        let ask = |arguments: &[&str]| {
            let mut proxy = command(&service.program);
            proxy.args(arguments).args(["--json", "--as", service.account.name, "--config"]);
            let output = proxy.arg(&service.configuration).output().ok()?;
            serde_json::from_slice::<serde_json::Value>(&output.stdout).ok()
        };
        let listing = ask(&["certificates"])?;
        let reason = diagnostics::order_failure(&listing, hosts)?;
        let problem = format!("the ACME order for {} failed: {reason}", hosts[0]);
        let checked = ask(&["check"]);
        if checked.is_some_and(|it| diagnostics::is_excluded_by_caa(&it, hosts)) {
            report_account(service, context);
            let advice = "publish the CAA record above, and run hsm-proxy renew --all";
            return Some(CliError::setup(CliError::TEMPORARY, problem, advice));
        }
        Some(CliError::setup(
            CliError::TEMPORARY,
            problem,
            format!(
                "the proxy keeps trying (log: {}). It must reach the CA, and the CA must reach it \
                 by the site's names, normally on port 443. Settings are in \
                 {PROXY_CONFIGURATION}; see \"Troubleshooting\" in docs/acme.md",
                service.log_location()
            ),
        ))
    }

    fn address(&self) -> SocketAddr {
        self.listen.first().copied().unwrap_or(DEFAULT_LISTEN)
    }

    /// Runs `hsm-proxy check` on `file`, and reports its warnings. `advice` is added to an error.
    fn check(
        &self,
        service: &Service<'_>,
        file: &Path,
        mut advice: String,
        context: &Context,
    ) -> Result<(), CliError> {
        let certificate = self.answers.certificate_path();
        if certificate.exists() {
            advice += &format!("; for another certificate, remove {}", certificate.display());
        }
        run_check(service, file, &advice, context)
    }

    /// Fails if the existing configuration lacks the site, and warns about answers that have no
    /// effect.
    fn compare(&self, existing: &ExistingConfig, context: &Context) -> Result<(), CliError> {
        let answers = self.answers;
        let path = Path::new(PROXY_CONFIGURATION);
        if let Source::Nginx(import) = &answers.source {
            // The operator has probably edited the imported sites, so they are not compared.
            if existing.site_for(&answers.hosts[0]).is_some() {
                return Ok(());
            }
            let problem = format!("has no site {}", answers.hosts[0]);
            return Err(files::missing_settings(path, &problem, &self.with_copies(&import.tables)));
        }
        let Some(site) = existing.site_for(&answers.hosts[0]) else {
            let acme = if existing.acme.is_empty() { self.acme_table() } else { String::new() };
            let problem = format!("has no site {}", answers.hosts[0]);
            return Err(files::missing_settings(path, &problem, &(acme + &self.site_table())));
        };
        let Listeners { listen, redirect_listen, admin_listen } = &existing.proxy;
        let has_acme = match &answers.source {
            Source::Acme(acme) => {
                acme.iter().all(|(key, value)| existing.acme.get(key) == Some(value))
            }
            Source::OwnCa { .. } | Source::Files { .. } | Source::Nginx(_) => true,
        };
        let keys = [
            ("host", answers.hosts.iter().all(|host| site.has(host))),
            ("to", site.to.as_ref() == Some(&answers.to)),
            ("cert", site.cert == Some(self.cert())),
            ("listen", answers.listen.iter().flatten().all(|address| listen.contains(address))),
            (
                "redirect-listen",
                answers
                    .redirect_listen
                    .iter()
                    .flatten()
                    .all(|wanted| redirect_listen.contains(wanted)),
            ),
            (
                "admin-listen",
                answers.admin_listen.is_none_or(|address| *admin_listen == Some(address)),
            ),
            ("[acme]", has_acme),
        ];
        for (key, _) in keys.iter().filter(|(_, matches)| !matches) {
            let path = path.display();
            context.warn(format_args!(
                "`{key}` in {path} differs from the answers, and was not changed"
            ));
        }
        Ok(())
    }

    fn configuration(&self) -> String {
        let answers = self.answers;
        let import = match &answers.source {
            Source::Nginx(import) => Some(&**import),
            _ => None,
        };
        let mut text = import.map(|import| format!("{}\n", import.preamble)).unwrap_or_default();
        text += &files::reference_comment("configuration.md");
        text += "[proxy]\n";
        text += &format!("listen = {}\n", ports::to_toml(&self.listen));
        if !self.redirect_listen.is_empty() {
            text += &format!("plain-listen = {}\n", ports::to_toml(&self.redirect_listen));
        }
        text += &format!("admin-listen = \"{}\"\n", answers.admin_listen.unwrap_or(ADMIN_LISTEN));
        if !has_systemd() {
            // Not in /run: if this system boots with systemd later, the unit can't write there.
            text += &format!("pid-file = \"{PROXY_STATE_DIRECTORY}/hsm-proxy.pid\"\n");
        }
        text.extend(import.map(|import| import.proxy_keys.to_string()));
        text += &self.hsm_table();
        if let Some(limit) = self.client_limit {
            text += &format!(
                "\n[limits]\n# The device signs each full handshake.\n\
                 new-connections-per-ip = \"{limit}/s\"\n"
            );
        }
        match import {
            Some(import) => {
                let tables = import.tables_on(&self.listen, &self.redirect_listen);
                format!("{text}\n{}", self.with_copies(&tables))
            }
            None => format!("{text}\n{}{}", self.acme_table(), self.site_table()),
        }
    }

    /// Replaces the paths of nginx's certificates by those of their copies. The proxy's user often
    /// can't read the originals.
    fn with_copies(&self, tables: &str) -> String {
        let quoted = |path: &Path| Value::from(path.display().to_string()).to_string();
        self.answers
            .certificate_files()
            .iter()
            .filter(|it| !it.is_interim)
            .fold(tables.to_owned(), |tables, files| {
                tables.replace(&quoted(files.certificate), &quoted(&files.copy))
            })
    }

    fn hsm_table(&self) -> String {
        format!("\n[hsm]\nuser = \"{}\"\n{}", self.user, self.engine_keys)
    }

    fn acme_table(&self) -> String {
        let Source::Acme(acme) = &self.answers.source else { return String::new() };
        format!("{}\n", Table::from_iter([("acme".to_owned(), acme.clone().into())]))
    }

    fn site_table(&self) -> String {
        site_table(&self.answers.hosts, &self.cert(), &self.answers.to)
    }

    fn cert(&self) -> Value {
        match self.answers.source {
            Source::Acme(_) => "acme".into(),
            _ => self.answers.certificate_path().display().to_string().into(),
        }
    }
}

/// Starts the proxy with a restored configuration, and tests each site with a handshake. The result
/// is an error or incomplete unless all sites work.
pub(crate) fn start_restored(service: &Service<'_>, context: &Context) -> Result<Output, CliError> {
    let Service { account, configuration, .. } = service;
    let config = ExistingConfig::load(configuration)?;
    account.ensure_directory(Path::new(PROXY_STATE_DIRECTORY), 0o750)?;
    dns_helper::ensure(service, context)?;
    access_log::ensure_rotation(&config.logs(), account, context)?;
    let address = config.proxy.listen.first().copied().unwrap_or(DEFAULT_LISTEN);
    let is_listening = || ports::has_listener(account.uid, address.port());
    service.ensure(is_listening(), context, || {
        match is_listening() || is_active(account.name) {
            true => Ok(()),
            false => Err(format!("it is not listening on {address}")),
        }
    })?;

    let mut hosts = Vec::new();
    for site in &config.site {
        let names = site.host.names();
        // A directory or the cluster has certificates only for some names that a wildcard matches.
        let has_files = |cert: &Value| {
            cert.as_str().is_none_or(|cert| cert != "cluster" && !cert.ends_with('/'))
        };
        let has_files = site.cert.as_ref().is_none_or(has_files);
        let mut testable = names.iter().filter(|name| has_files || !name.contains('*'));
        match testable.find_map(|name| name.parse::<DnsName>().ok()) {
            Some(host) => hosts.push(host),
            None => context.warn(format_args!("{} was not tested", names.join(", "))),
        }
    }
    let failing = RefCell::new(hosts.iter().map(|host| (host, String::new())).collect::<Vec<_>>());
    // After a timeout, `failing` has the reasons.
    let _ = service.wait_until(context.timeout, || {
        let mut failing = failing.borrow_mut();
        failing.retain_mut(|(host, reason)| {
            let outcome = handshake::connect(address, host, context.timeout);
            outcome.map_err(|error| *reason = error.to_string()).is_err()
        });
        if failing.is_empty() { Ok(()) } else { Err("a handshake fails") }
    });
    let failing = failing.into_inner();
    // This finds what a handshake does not, such as expired certificates and missing upstreams.
    let checked = run_check(service, configuration, "", context);

    let working = hosts.iter().filter(|host| failing.iter().all(|(other, _)| other != host));
    let urls: Vec<_> = working.map(|host| url(host, address)).collect();
    let mut problems: Vec<_> =
        failing.iter().map(|(host, reason)| format!("NOT serving {host}: {reason}")).collect();
    problems.extend(checked.err().map(|error| error.to_string()));
    let mut lines: Vec<_> = urls.iter().map(|url| format!("serving {url}")).collect();
    lines.extend(problems.iter().cloned());
    let mut exit = 0;
    if !problems.is_empty() {
        exit = CliError::REFUSED;
        let log = service.log_location();
        lines.push(format!(
            "The keys are restored. See {log}, fix this, and run the command again."
        ));
    } else if urls.is_empty() {
        lines.push("the proxy is running, but no site was tested".to_owned());
    }
    let output = context.finish_with(lines.join("\n"), urls.first().map(String::as_str));
    Ok(output.with("urls", urls.into()).with("problems", problems.into()).incomplete(exit))
}

/// Runs `hsm-proxy check` on `file`, and reports its warnings.
fn run_check(
    service: &Service<'_>,
    file: &Path,
    advice: &str,
    context: &Context,
) -> Result<(), CliError> {
    let check = |format: &[&str]| {
        let mut check = command(&service.program);
        check.args(["check", "--allow-failed-orders", "--as", service.account.name]);
        run(check.args(format).arg("--config").arg(file), advice)
    };
    // After a failure, the operator needs the report as text.
    let output = check(&["--json"]).or_else(|_| check(&[]).and_then(|_| check(&["--json"])))?;
    let warnings = diagnostics::warnings(&output).map_err(|error| {
        let problem = format!("can't read the report of hsm-proxy check: {error}");
        CliError::setup(CliError::REFUSED, problem, "install the same version of hsm and hsm-proxy")
    })?;
    for warning in warnings {
        context.warn(warning);
    }
    Ok(())
}

/// Prints the ACME account and the CAA records for it. The site works without them.
fn report_account(service: &Service<'_>, context: &Context) {
    let mut show = command(&service.program);
    show.args(["acme", "account", "--as", service.account.name, "--config"]);
    match run(show.arg(&service.configuration), "") {
        Ok(output) => output.lines().for_each(|line| context.note(line)),
        Err(error) => context.warn(format_args!("the CAA record is unknown: {error}")),
    }
}

fn url(host: &DnsName, address: SocketAddr) -> String {
    match address.port() {
        ports::HTTPS => format!("https://{host}/"),
        port => format!("https://{host}:{port}/"),
    }
}

/// Returns about a tenth of a device's rate, but enough for the connections of one browser.
fn client_limit(rate: Option<f64>) -> u32 {
    let Some(rate) = rate else { return 20 };
    [100, 50, 20, 10].into_iter().find(|&limit| f64::from(limit) * 10.0 <= rate).unwrap_or(6)
}

/// Returns nginx's redirecting addresses, or port 80 of each address that serves port 443. Returns
/// none if another program uses one.
fn default_redirect_addresses(
    answers: &Answers,
    listen: &[SocketAddr],
    context: &Context,
) -> Vec<SocketAddr> {
    let standard = listen.iter().filter(|address| address.port() == ports::HTTPS);
    let addresses: Vec<_> = match &answers.source {
        Source::Nginx(import) => import.redirect_listen.clone(),
        _ => standard.map(|address| SocketAddr::new(address.ip(), ports::HTTP)).collect(),
    };
    let is_in_use = |address: &&SocketAddr| listen.contains(address) || ports::is_in_use(address);
    if let Some(port) = addresses.iter().find(is_in_use).map(SocketAddr::port) {
        if let Source::Nginx(import) = &answers.source
            && import.needs_plain_listener
        {
            return spare_addresses(addresses, listen, context);
        }
        context.warn(format_args!(
            "port {port} is in use, so the proxy will not redirect HTTP to HTTPS: once it is free, \
             set `plain-listen` in {PROXY_CONFIGURATION}"
        ));
        return Vec::new();
    }
    addresses
}

/// Moves the plain addresses that are in use to free ports, for sites that can't do without them.
fn spare_addresses(
    mut addresses: Vec<SocketAddr>,
    listen: &[SocketAddr],
    context: &Context,
) -> Vec<SocketAddr> {
    let is_in_use = |address: &&SocketAddr| listen.contains(address) || ports::is_in_use(address);
    for spare in 8080..8180 {
        let Some(used) = addresses.iter().find(is_in_use).map(SocketAddr::port) else { break };
        if addresses.iter().chain(listen).any(|address| address.port() == spare)
            || ports::wildcard_addresses(spare).iter().any(ports::is_in_use)
        {
            continue;
        }
        addresses.iter_mut().filter(|it| it.port() == used).for_each(|it| it.set_port(spare));
        context.warn(format_args!(
            "port {used} is in use, so the proxy serves its plain HTTP on port {spare}: once it is \
             free, replace {spare} in {PROXY_CONFIGURATION}"
        ));
    }
    addresses
}

/// Returns the TLS listen addresses, after checking that all configured addresses are free.
fn free_addresses(answers: &Answers) -> Result<Vec<SocketAddr>, CliError> {
    let listen = answers.listen.clone().unwrap_or_else(|| match &answers.source {
        Source::Nginx(import) => import.listen.clone(),
        _ => ports::wildcard_addresses(ports::HTTPS),
    });
    let admin = [answers.admin_listen.unwrap_or(ADMIN_LISTEN)];
    let to_bind: &[SocketAddr] = if has_socket_unit() { &[] } else { &listen };
    for (key, addresses) in [
        ("listen", to_bind),
        ("redirect-listen", answers.redirect_listen.as_deref().unwrap_or_default()),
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
