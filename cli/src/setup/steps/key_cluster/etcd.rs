//! This machine's etcd member: its program, its files and `hsm-etcd.service`.

use std::fmt;
use std::net::{Ipv4Addr, ToSocketAddrs};
use std::path::Path;
use std::time::Duration;

use hsm_certs::Certificate;

use super::credentials::{self, Credentials};
use super::members::{self, CLIENT_PORT, Member, Members, PEER_PORT};
use super::probe::Probe;
use super::retry::retry;
use crate::account::Account;
use crate::error::CliError;
use crate::setup::context::Context;
use crate::setup::host::paths::SAVED_KEY_ANSWERS;
use crate::setup::host::program::{RETRY_ADVICE, command, query, run};
use crate::setup::host::service::{Service, is_active};
use crate::setup::host::{files, ports};
use crate::setup::steps::answers::address::Address;
use crate::setup::steps::certificates::pem::{read_chain, sha256};

/// The name of the unit and of its user.
pub(crate) const NAME: &str = "hsm-etcd";

const DIRECTORY: &str = "/etc/hsm-etcd";
const ENVIRONMENT: &str = "/etc/hsm-etcd/member.env";
const DATA: &str = "/var/lib/hsm-etcd/member";

/// Variables for the next start only. The unit deletes this file.
const ONCE: &str = "/run/hsm-etcd-once/member.env";

/// Debian 12's, the oldest that is tested.
const MIN_VERSION: Version = Version([3, 4, 23]);

/// An election takes one or two seconds, and a restarted member needs a few more.
const MAJORITY_TIMEOUT: Duration = Duration::from_secs(10);

/// A member whose credentials are installed.
pub(crate) struct Etcd<'a> {
    account: Account,
    pub(crate) credentials: Credentials,
    /// The address at which setup reaches this member.
    endpoint: Address,
    pub(crate) probe: Probe,
    context: &'a Context,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Version([u32; 3]);

impl<'a> Etcd<'a> {
    pub(crate) fn open(context: &'a Context) -> Result<Self, CliError> {
        let advice = "restore it, or replace this machine as in docs/key-recovery.md";
        let broken = |problem: String| CliError::setup(CliError::READ, problem, advice);
        let account =
            Account::find(NAME).ok_or_else(|| broken(format!("there is no user {NAME}")))?;
        let credentials = Credentials::read(DIRECTORY.as_ref(), &account)?;
        let probe = Probe::new(&credentials)
            .ok_or_else(|| broken(format!("the key in {DIRECTORY} is damaged")))?;
        Ok(Self { account, credentials, endpoint: loopback(), probe, context })
    }

    pub(crate) fn install(
        credentials: &Credentials,
        context: &'a Context,
    ) -> Result<Self, CliError> {
        credentials.install(DIRECTORY.as_ref(), &Account::ensure(NAME, None, context)?, context)?;
        Self::open(context)
    }

    /// Replaces the loopback address, for a certificate that does not name it.
    pub(crate) fn with_endpoint(self, endpoint: Address) -> Self {
        Self { endpoint, ..self }
    }

    /// Starts a cluster whose only member is this one, unless it has done so before.
    pub(crate) fn found(&self, address: &Address) -> Result<(), CliError> {
        if !has_data() {
            self.configure(address, &[address], "new")?;
        }
        self.start()?;
        self.service().wait_until(self.context.timeout, || self.read())?;
        // A member that has lost its data must not start another cluster.
        self.configure(address, &[address], "existing")
    }

    /// Starts a member that the cluster has added.
    pub(crate) fn join(&self, address: &Address, members: &Members) -> Result<(), CliError> {
        let all: Vec<_> = members.iter().map(Member::address).collect();
        self.configure(address, &all, "existing")?;
        self.start().map(drop)
    }

    /// Enables and starts the unit, and waits for its list of members.
    pub(crate) fn start(&self) -> Result<Members, CliError> {
        // An interrupted --force may have left it, and its operator's word may be outdated.
        remove_if_present(ONCE, std::fs::remove_file)?;
        self.service().ensure(false, self.context, || self.members())
    }

    /// Restarts the member as the only one of its cluster, with the data that it has.
    pub(crate) fn force_new_cluster(&self) -> Result<(), CliError> {
        systemctl(&["stop"])?;
        files::replace(ONCE.as_ref(), b"ETCD_FORCE_NEW_CLUSTER=true\n", files::PUBLIC)?;
        let started = systemctl(&["start"]);
        remove_if_present(ONCE, std::fs::remove_file)?;
        started?;
        self.service().wait_until(self.context.timeout, || self.read())
    }

    /// Stops a member that is not part of a cluster, and deletes its data.
    pub(crate) fn discard(&self) -> Result<(), CliError> {
        if files::exists(ENVIRONMENT.as_ref()) && query("systemctl", &["cat", NAME]).is_some() {
            systemctl(&["disable", "--now"])?;
        }
        remove_if_present(DATA, std::fs::remove_dir_all)
    }

    pub(crate) fn members(&self) -> Result<Members, CliError> {
        self.probe.members(&self.endpoint).map_err(|error| {
            let advice = "see journalctl -u hsm-etcd. If this machine was removed, erase it as in \
                          docs/key-recovery.md";
            CliError::setup(CliError::TEMPORARY, error.to_string(), advice)
        })
    }

    pub(crate) fn service(&self) -> Service<'_> {
        Service::etcd(&self.account, ENVIRONMENT.into())
    }

    /// Returns whether this member belongs to a majority.
    pub(crate) fn has_majority(&self) -> bool {
        retry(MAJORITY_TIMEOUT, || self.read()).is_ok()
    }

    /// Makes a linearizable read, which only a majority can answer.
    fn read(&self) -> Result<(), CliError> {
        etcdctl(&self.endpoint, &["get", "hsm-setup"])
    }

    fn configure(&self, own: &Address, all: &[&Address], state: &str) -> Result<(), CliError> {
        let peers = all.iter().map(|it| format!("{it}={}", members::url(it, PEER_PORT)));
        let peers = peers.collect::<Vec<_>>().join(",");
        // It makes the cluster's id differ from that of an earlier one at this address.
        let token = sha256(self.credentials.certificate.der());
        let token = data_encoding::HEXLOWER.encode(&token[..8]);
        let text = format!(
            "# Written by hsm setup. etcd uses ETCD_INITIAL_… only while it has no data.\n\
             URL=https://{own}\nETCD_NAME={own}\nETCD_INITIAL_CLUSTER={peers}\n\
             ETCD_INITIAL_CLUSTER_STATE={state}\nETCD_INITIAL_CLUSTER_TOKEN={token}\n"
        );
        files::replace(ENVIRONMENT.as_ref(), text.as_bytes(), files::PUBLIC)
    }
}

impl Version {
    pub(crate) fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.trim().split(['.', '-', '+']).map(str::parse);
        Some(Self([numbers.next()?.ok()?, numbers.next()?.ok()?, numbers.next()?.ok()?]))
    }

    pub(crate) fn has_same_minor(self, other: Self) -> bool {
        self.0[..2] == other.0[..2]
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [major, minor, patch] = self.0;
        write!(f, "{major}.{minor}.{patch}")
    }
}

/// Returns whether setup has begun to configure a member here.
pub(crate) fn is_installed() -> bool {
    files::exists(&Path::new(DIRECTORY).join(credentials::CA))
}

pub(crate) fn installed_ca() -> Option<Certificate> {
    read_chain(&Path::new(DIRECTORY).join(credentials::CA)).ok()
}

/// Returns whether a member has run here, and so has an identity.
pub(crate) fn has_data() -> bool {
    files::exists(&Path::new(DATA).join("wal"))
}

/// Fails if the member has another address than the saved answers.
pub(crate) fn check_address(address: &Address) -> Result<(), CliError> {
    if !has_data() {
        return Ok(());
    }
    let text = files::read_text(ENVIRONMENT.as_ref())?;
    match text.lines().find_map(|line| line.strip_prefix("URL=https://")) {
        Some(member) if member != address.to_string() => Err(CliError::setup(
            CliError::REFUSED,
            format!(
                "this machine's etcd member is {member}, but {SAVED_KEY_ANSWERS} has {address}"
            ),
            "undo that change. To give a machine another address, remove it and add it again",
        )),
        _ => Ok(()),
    }
}

/// Checks that a member could run here, and returns its version. Changes nothing.
pub(crate) fn check_machine(address: &Address) -> Result<Version, CliError> {
    let version = installed_version()?;
    if let Err(error) = (address.host(), PEER_PORT).to_socket_addrs() {
        let problem = format!("this machine can't resolve its own name {address}: {error}");
        let advice = "add it to DNS, or to /etc/hosts of every machine";
        return Err(CliError::setup(CliError::REFUSED, problem, advice));
    }
    let own_uid = Account::find(NAME).map(|account| account.uid);
    for port in [CLIENT_PORT, PEER_PORT] {
        let is_own = is_active(NAME) || own_uid.is_some_and(|uid| ports::has_listener(uid, port));
        if !is_own && ports::wildcard_addresses(port).iter().any(ports::is_in_use) {
            return Err(CliError::setup(
                CliError::REFUSED,
                format!("port {port} is in use, and setup never uses another etcd"),
                "Debian's package starts an etcd without TLS. If nothing else uses that one, run \
                 systemctl mask --now etcd, then this command again",
            ));
        }
    }
    // It would take the ports at the next boot.
    if query("systemctl", &["is-enabled", "etcd"]).is_some_and(|state| state == "enabled") {
        return Err(CliError::setup(
            CliError::REFUSED,
            "etcd.service starts at boot, and would use the ports of this machine's member",
            "if nothing needs it, run systemctl mask --now etcd, then this command again",
        ));
    }
    Ok(version)
}

fn installed_version() -> Result<Version, CliError> {
    let advice = "on Debian, run systemctl mask etcd && apt install etcd-server etcd-client. \
                  Elsewhere, install etcd and etcdctl in /usr/local/bin, from \
                  https://github.com/etcd-io/etcd/releases";
    let mut etcd = command("etcd");
    let output = run(etcd.arg("--version").env("ETCD_UNSUPPORTED_ARCH", "arm64"), advice)?;
    run(command("etcdctl").arg("version"), advice)?;
    let version = output.lines().find_map(|line| line.strip_prefix("etcd Version:"));
    let problem = match version.and_then(Version::parse) {
        Some(version) if version >= MIN_VERSION => return Ok(version),
        Some(version) => format!("etcd {version} is older than {MIN_VERSION}"),
        None => "etcd --version shows no version".to_owned(),
    };
    Err(CliError::setup(CliError::REFUSED, problem, advice))
}

/// Sends a request to the member at `address`.
pub(crate) fn etcdctl(address: &Address, arguments: &[&str]) -> Result<(), CliError> {
    let mut etcdctl = command("etcdctl");
    etcdctl.current_dir(DIRECTORY).args(["--cacert", credentials::CA]);
    etcdctl.args(["--cert", credentials::CERTIFICATE, "--key", credentials::KEY]);
    etcdctl.args(["--endpoints", &members::url(address, CLIENT_PORT)]).args(arguments);
    let failed = |problem| CliError::setup(CliError::TEMPORARY, problem, RETRY_ADVICE);
    let output = etcdctl.output().map_err(|error| failed(format!("can't run etcdctl: {error}")))?;
    if output.status.success() {
        return Ok(());
    }
    // The lines before the error are a log in JSON.
    let message = String::from_utf8_lossy(&output.stderr);
    let reason = message.lines().next_back().unwrap_or_default().trim_start_matches("Error: ");
    Err(failed(format!("etcdctl {}: {reason}", arguments.join(" "))))
}

pub(crate) fn loopback() -> Address {
    Ipv4Addr::LOCALHOST.to_string().parse().expect("a valid address")
}

fn systemctl(arguments: &[&str]) -> Result<(), CliError> {
    run(command("systemctl").args(arguments).arg(NAME), RETRY_ADVICE).map(drop)
}

fn remove_if_present(
    path: &'static str,
    remove: fn(&'static str) -> std::io::Result<()>,
) -> Result<(), CliError> {
    match remove(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(()),
        outcome => outcome.map_err(files::unwritable(path.as_ref())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_by_number() {
        let version = |text| Version::parse(text).unwrap();
        assert!(version(" 3.4.9") < MIN_VERSION && version("3.10.0-rc.1") > MIN_VERSION);
        assert!(version("3.4.37").has_same_minor(MIN_VERSION));
        assert!(!version("3.5.23").has_same_minor(MIN_VERSION));
        assert_eq!(Version::parse("3.5"), None);
    }
}
