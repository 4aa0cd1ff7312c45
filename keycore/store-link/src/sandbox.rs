//! What this program gives up before it serves: files, ports and system calls that it does not need
//! for its work. It holds no key, but it speaks to a network.
//!
//! What the kernel lacks is logged. The service manager adds its own limits
//! (`docs/systemd/hsm-store-link.service`).

use std::path::{Path, PathBuf, absolute};

use keycore_service::lockdown::FORBIDDEN_SYSCALLS;
use landlock::{
    ABI, Access, AccessFs, AccessNet, CompatLevel, Compatible, NetPort, Ruleset, RulesetAttr,
    RulesetCreatedAttr, RulesetError, RulesetStatus, Scope, path_beneath_rules,
};
use seccompiler::{BackendError, BpfProgram, SeccompAction, SeccompFilter, TargetArch};

use crate::config::Config;
use crate::postgres::Host;

/// The version of Landlock that the rules are written for: Linux 6.12. An older kernel enforces the
/// part that it supports.
const TARGET_VERSION: ABI = ABI::V6;

/// Random numbers, for ids and for TLS.
const RANDOMNESS: [&str; 2] = ["/dev/urandom", "/dev/sysgenid"];

/// What the C library reads to find the address of a name. `resolv.conf` is often a link.
const NAMES: [&str; 9] = [
    "/etc",
    "/etc/resolv.conf",
    "/lib",
    "/lib64",
    "/usr/lib",
    "/usr/lib64",
    "/run/systemd/resolve",
    "/run/resolvconf",
    "/run/NetworkManager",
];

/// The port of name servers, for answers that are too long for UDP.
const NAME_SERVER: u16 = 53;

/// The files and ports that are needed, as the configuration says.
#[derive(Debug, PartialEq, Eq)]
struct Needs {
    /// The engines' directory, which is listed.
    sockets: PathBuf,
    /// Files and directories that are read, if they exist.
    read: Vec<PathBuf>,
    /// Ports of other machines.
    ports: Vec<u16>,
}

impl Needs {
    fn of(config: &Config) -> Self {
        let endpoints = config.etcd.iter().flat_map(|etcd| &etcd.endpoints);
        let mut servers: Vec<_> =
            endpoints.map(|endpoint| (&endpoint.host, endpoint.port)).collect();
        for host in config.postgres.iter().flat_map(|postgres| &postgres.hosts) {
            // Connecting to a Unix socket takes no rule.
            if let Host::Tcp { host, port } = host {
                servers.push((host, *port));
            }
        }
        let mut ports: Vec<_> = servers.iter().map(|(_, port)| *port).collect();
        let mut read = RANDOMNESS.map(PathBuf::from).to_vec();
        let is_name = |host: &str| host.parse::<std::net::IpAddr>().is_err();
        if servers.iter().any(|(host, _)| is_name(host)) {
            read.extend(NAMES.map(PathBuf::from));
            ports.push(NAME_SERVER);
        }
        // A renewal replaces the file, and a rule for the old one would not cover the new one.
        for file in credential_files(config) {
            let paths = [absolute(file), file.canonicalize()].into_iter().flatten();
            read.extend(paths.filter_map(|path| path.parent().map(Path::to_owned)));
        }
        Self { sockets: config.socket_dir.clone(), read, ports }
    }
}

fn credential_files(config: &Config) -> impl Iterator<Item = &PathBuf> {
    let etcd = config.etcd.iter().flat_map(|etcd| [&etcd.ca, &etcd.certificate, &etcd.key]);
    let postgres = config.postgres.iter().flat_map(|postgres| {
        [&postgres.ca, &postgres.certificate, &postgres.key, &postgres.password_file]
    });
    etcd.chain(postgres).flatten()
}

/// Confines this thread, and those that it starts from now on.
pub(crate) fn confine(config: &Config) {
    for (means, outcome) in
        [("landlock", confine_files(&Needs::of(config))), ("seccomp", confine_system_calls())]
    {
        if let Err(gap) = outcome {
            tracing::warn!("this program is less confined than it should be: {means}: {gap}");
        }
    }
}

/// Why a sandbox is not complete.
#[derive(Debug, thiserror::Error)]
enum Gap {
    #[error("the kernel does not support it")]
    Unsupported,
    #[error(transparent)]
    Landlock(#[from] RulesetError),
    #[error(transparent)]
    Seccomp(#[from] seccompiler::Error),
    #[error(transparent)]
    Filter(#[from] BackendError),
}

fn confine_files(needs: &Needs) -> Result<(), Gap> {
    // A rule holds for the directory that is there now, and systemd makes the engines' anew at each
    // of their starts. So the nearest one above it may be listed, too.
    let sockets = &needs.sockets;
    let sockets = sockets.canonicalize().or_else(|_| absolute(sockets)).unwrap_or_default();
    let above = sockets.ancestors().skip(1).find(|path| path.exists()).unwrap_or(&sockets);
    let status = Ruleset::default()
        .set_compatibility(CompatLevel::BestEffort)
        .handle_access(AccessFs::from_all(TARGET_VERSION))?
        .handle_access(AccessNet::from_all(TARGET_VERSION))?
        .scope(Scope::from_all(TARGET_VERSION))?
        .create()?
        .add_rules(path_beneath_rules([above], AccessFs::ReadDir))?
        .add_rules(path_beneath_rules(
            &needs.read,
            AccessFs::from_read(TARGET_VERSION) & !AccessFs::Execute,
        ))?
        .add_rules(
            needs
                .ports
                .iter()
                .map(|&port| Ok::<_, RulesetError>(NetPort::new(port, AccessNet::ConnectTcp))),
        )?
        .restrict_self()?;
    if status.ruleset == RulesetStatus::NotEnforced { Err(Gap::Unsupported) } else { Ok(()) }
}

fn confine_system_calls() -> Result<(), Gap> {
    let rules = FORBIDDEN_SYSCALLS.iter().map(|&call| (call, Vec::new())).collect();
    let architecture = TargetArch::try_from(std::env::consts::ARCH)?;
    let filter =
        SeccompFilter::new(rules, SeccompAction::Allow, SeccompAction::KillProcess, architecture)?;
    seccompiler::apply_filter(&BpfProgram::try_from(filter)?)?;
    Ok(())
}

#[cfg(test)]
mod tests;
