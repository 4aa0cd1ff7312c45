//! Opens the engines' TCP ports to web machines.

use super::settings::Settings;
use crate::account::Account;
use crate::error::CliError;
use crate::setup::context::Context;
use crate::setup::host::paths::{ENGINE_CONFIGURATION, SAVED_KEY_ANSWERS};
use crate::setup::host::program::{RETRY_ADVICE, command, has_systemd, query, run};
use crate::setup::host::trust::{Kind, Owners};
use crate::setup::host::{files, ports};

const DROP_IN: &str = "/etc/systemd/system/hsm-engine.service.d/network.conf";
const DROP_IN_TEXT: &str = "\
[Service]
PrivateNetwork=no
RestrictAddressFamilies=AF_INET AF_INET6
# To admit only the web machines' network, name it here, and restart the engines.
IPAddressAllow=any
";

/// The port of replica 0. The others follow it.
const FIRST_PORT: u16 = 2223;

/// Fails if the engines may have remote clients that setup's list of web machines would lock out.
pub(crate) fn check_has_no_other_clients(settings: &Settings) -> Result<(), CliError> {
    let is_key_machine = files::exists(SAVED_KEY_ANSWERS.as_ref());
    if is_key_machine || settings.listen_tcp.is_empty() || !settings.has_store() {
        return Ok(());
    }
    Err(CliError::setup(
        CliError::REFUSED,
        "these engines already accept remote clients that setup does not know",
        format!(
            "in the cluster of a key machine, run this command there first. Otherwise add further \
             clients as under \"Engines on other machines\" in docs/cluster.md. If there are none, \
             remove `listen-tcp` from {ENGINE_CONFIGURATION}, and run this command again"
        ),
    ))
}

/// Returns the lines that are missing for the engines to accept web machines.
pub(crate) fn missing_lines(settings: &Settings) -> String {
    let mut lines = String::new();
    if settings.listen_tcp.is_empty() {
        let mut addresses = Vec::new();
        for port in (FIRST_PORT..).take(settings.replicas() as usize) {
            // IPv6's wildcard, which comes last, accepts IPv4 too.
            addresses.extend(ports::wildcard_addresses(port).pop());
        }
        lines += &format!("listen-tcp = {}\n", ports::to_toml(&addresses));
    }
    lines
}

/// Creates what the engines need before they can start with those lines.
pub(crate) fn prepare(settings: &Settings, context: &Context) -> Result<(), CliError> {
    if let Some(clients) = &settings.allow_clients
        && Owners::operators().check(clients, Kind::Directory)?.is_none()
    {
        std::fs::create_dir_all(clients).map_err(files::unwritable(clients))?;
        context.created(clients.display());
    }
    if !has_systemd() {
        return Ok(());
    }
    // The operator's own drop-in may admit fewer networks.
    let unit = query("systemctl", &["cat", "hsm-engine.service"]).unwrap_or_default();
    if !unit.lines().any(|line| line.trim() == "PrivateNetwork=no") {
        files::ensure(DROP_IN.as_ref(), files::PUBLIC, context, || Ok(DROP_IN_TEXT))?;
    }
    run(command("systemctl").arg("daemon-reload"), RETRY_ADVICE).map(drop)
}

/// Returns the first port of the configuration on which no engine listens.
pub(crate) fn closed_port(settings: &Settings, engine_account: &Account) -> Option<u16> {
    let mut configured = settings.listen_tcp.iter().map(std::net::SocketAddr::port);
    configured.find(|&port| !ports::has_listener(engine_account.uid, port))
}
