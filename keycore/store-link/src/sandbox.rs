//! Before it serves, this program drops access to the files, ports and system calls that it does
//! not need. It holds no key, but it is exposed to the network.
//!
//! Missing kernel support is logged. The service manager adds its own restrictions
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
const RANDOMNESS_FILES: [&str; 2] = ["/dev/urandom", "/dev/sysgenid"];

/// Paths that the C library reads to resolve names. `resolv.conf` is often a symlink.
const RESOLVER_PATHS: [&str; 9] = [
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

/// The DNS port, for responses that are too long for UDP.
const DNS_PORT: u16 = 53;

/// The files and ports that the program needs, derived from its configuration.
#[derive(Debug, PartialEq, Eq)]
struct Policy {
    /// The engines' directory, which is listed.
    sockets: PathBuf,
    /// Files and directories that are read, if they exist.
    read: Vec<PathBuf>,
    /// Ports of other machines.
    ports: Vec<u16>,
}

impl Policy {
    fn new(config: &Config) -> Self {
        let endpoints = config.etcd.iter().flat_map(|etcd| &etcd.endpoints);
        let mut servers: Vec<_> =
            endpoints.map(|endpoint| (&endpoint.host, endpoint.port)).collect();
        for host in config.postgres.iter().flat_map(|postgres| &postgres.hosts) {
            // Connecting to a Unix socket needs no rule.
            if let Host::Tcp { host, port } = host {
                servers.push((host, *port));
            }
        }
        let mut ports: Vec<_> = servers.iter().map(|(_, port)| *port).collect();
        let mut read = RANDOMNESS_FILES.map(PathBuf::from).to_vec();
        let is_name = |host: &str| host.parse::<std::net::IpAddr>().is_err();
        if servers.iter().any(|(host, _)| is_name(host)) {
            read.extend(RESOLVER_PATHS.map(PathBuf::from));
            ports.push(DNS_PORT);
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
    for (mechanism, outcome) in
        [("landlock", confine_files(&Policy::new(config))), ("seccomp", confine_system_calls())]
    {
        if let Err(error) = outcome {
            tracing::warn!("this program is less confined than it should be: {mechanism}: {error}");
        }
    }
}

/// The reason why a sandbox mechanism is not in effect.
#[derive(Debug, thiserror::Error)]
enum ConfineError {
    #[error("the kernel does not support it")]
    Unsupported,
    #[error(transparent)]
    Landlock(#[from] RulesetError),
    #[error(transparent)]
    Seccomp(#[from] seccompiler::Error),
    #[error(transparent)]
    Filter(#[from] BackendError),
}

fn confine_files(policy: &Policy) -> Result<(), ConfineError> {
    // A rule applies to the directory's current inode, and systemd recreates the engines' directory
    // at each of their starts. So allow listing the nearest existing ancestor.
    let sockets = &policy.sockets;
    let sockets = sockets.canonicalize().or_else(|_| absolute(sockets)).unwrap_or_default();
    let ancestor = sockets.ancestors().skip(1).find(|path| path.exists()).unwrap_or(&sockets);
    let status = Ruleset::default()
        .set_compatibility(CompatLevel::BestEffort)
        .handle_access(AccessFs::from_all(TARGET_VERSION))?
        .handle_access(AccessNet::from_all(TARGET_VERSION))?
        .scope(Scope::from_all(TARGET_VERSION))?
        .create()?
        .add_rules(path_beneath_rules([ancestor], AccessFs::ReadDir))?
        .add_rules(path_beneath_rules(
            &policy.read,
            AccessFs::from_read(TARGET_VERSION) & !AccessFs::Execute,
        ))?
        .add_rules(
            policy
                .ports
                .iter()
                .map(|&port| Ok::<_, RulesetError>(NetPort::new(port, AccessNet::ConnectTcp))),
        )?
        .restrict_self()?;
    if status.ruleset == RulesetStatus::NotEnforced {
        Err(ConfineError::Unsupported)
    } else {
        Ok(())
    }
}

fn confine_system_calls() -> Result<(), ConfineError> {
    let rules = FORBIDDEN_SYSCALLS.iter().map(|&call| (call, Vec::new())).collect();
    let architecture = TargetArch::try_from(std::env::consts::ARCH)?;
    let filter =
        SeccompFilter::new(rules, SeccompAction::Allow, SeccompAction::KillProcess, architecture)?;
    seccompiler::apply_filter(&BpfProgram::try_from(filter)?)?;
    Ok(())
}

#[cfg(test)]
mod tests;
