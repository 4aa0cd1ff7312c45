//! Makes this machine a voting member of the etcd cluster.
//!
//! It is first added as a learner, which does not count for a majority. So a member that fails to
//! start can't stop the cluster.

use super::etcd::{self, Etcd, Version, etcdctl};
use super::members::{self, Member, Members, PEER_PORT};
use super::probe::{CLOCK_ADVICE, Probe};
use super::retry::retry;
use crate::error::CliError;
use crate::setup::context::Context;
use crate::setup::host::ports;
use crate::setup::steps::answers::address::Address;

/// Beyond this difference, the engines refuse timed operations.
const MAX_CLOCK_SKEW: time::Duration = time::Duration::seconds(30);

pub(crate) struct Admission<'a> {
    own: &'a Address,
    /// The member that receives the requests.
    contact: Address,
    probe: Probe,
    context: &'a Context,
}

impl<'a> Admission<'a> {
    /// Finds a member that responds among `others`, which must not be empty, and returns its list
    /// of members. Changes nothing, and needs no majority, which may depend on this machine.
    pub(crate) fn contact(
        own: &'a Address,
        others: &[Address],
        probe: Probe,
        context: &'a Context,
    ) -> Result<(Self, Members), CliError> {
        let mut failure = None;
        for address in others {
            match probe.members(address) {
                Ok(members) => {
                    let contact = address.clone();
                    return Ok((Self { own, contact, probe, context }, members));
                }
                // The client port ignores this machine's address, so its error is more specific.
                Err(error) if failure.is_none() => {
                    failure = Some(probe.greet(address).err().unwrap_or(error));
                }
                Err(_) => {}
            }
        }
        Err(failure.expect("there is another member"))
    }

    /// Checks the ports, the clock and the version of each other member. Changes nothing.
    pub(crate) fn check(&self, members: &Members, version: Version) -> Result<(), CliError> {
        for member in members.iter().filter(|member| member.address() != self.own) {
            let address = member.address();
            if member.is_learner {
                return Err(CliError::setup(
                    CliError::TEMPORARY,
                    format!("{address} has begun to join, and only one machine can at a time"),
                    format!(
                        "complete hsm setup --join there, or run hsm setup --remove-machine \
                         {address} on a key machine. Then run this command again"
                    ),
                ));
            }
            let greeting = self.probe.greet(address)?;
            self.probe.members(address)?;
            if greeting.clock_ahead.abs() > MAX_CLOCK_SKEW {
                let seconds = greeting.clock_ahead.whole_seconds().abs();
                let problem = format!("this machine's clock is {seconds} s off that of {address}");
                return Err(CliError::setup(CliError::REFUSED, problem, CLOCK_ADVICE));
            }
            if !Version::parse(&greeting.version).is_some_and(|it| it.has_same_minor(version)) {
                return Err(CliError::setup(
                    CliError::REFUSED,
                    format!(
                        "{address} runs etcd {}, and this machine has {version}",
                        greeting.version
                    ),
                    "install the same minor version here, and run this command again",
                ));
            }
        }
        Ok(())
    }

    /// Adds this machine as a learner, starts it and promotes it. After a failure, removes it.
    pub(crate) fn complete(&self, etcd: &Etcd<'_>) -> Result<(), CliError> {
        let Err(error) = self.add_and_promote(etcd) else { return Ok(()) };
        // A promotion may have succeeded without a response, so the member runs until it is out.
        match retry(self.context.timeout, || self.remove()) {
            Ok(()) => {
                etcd.discard()?;
                self.context.note("this machine is not a member, and the cluster is unchanged");
            }
            Err(failure) => self.context.warn(format_args!(
                "this machine may still be a member ({failure}). If you give up, run hsm setup \
                 --remove-machine {} on a key machine",
                self.own
            )),
        }
        Err(error)
    }

    fn add_and_promote(&self, etcd: &Etcd<'_>) -> Result<(), CliError> {
        // A member that has lost its data must not return under its old identity.
        if self.members()?.find(self.own).is_some_and(Member::has_started) && !etcd::has_data() {
            retry(self.context.timeout, || self.remove())?;
        }
        if self.members()?.find(self.own).is_none() {
            etcd.discard()?;
            // etcd refuses until all members have been connected for five seconds.
            retry(self.context.timeout, || self.add())?;
            self.context.created(format_args!("etcd member {}, without a vote", self.own));
        }
        etcd.join(self.own, &self.members()?)?;
        etcd.service().wait_until(self.context.timeout, || self.promote())?;
        self.context.created(format_args!("vote of {}", self.own));
        Ok(())
    }

    fn add(&self) -> Result<(), CliError> {
        if self.members()?.find(self.own).is_some() {
            return Ok(());
        }
        let url = members::url(self.own, PEER_PORT);
        let name = self.own.to_string();
        etcdctl(&self.contact, &["member", "add", &name, "--learner", "--peer-urls", &url])
    }

    /// etcd refuses until the learner has caught up.
    fn promote(&self) -> Result<(), CliError> {
        let not_yet = |problem: String| {
            Err(CliError::setup(CliError::TEMPORARY, problem, "run this command again"))
        };
        let members = self.members()?;
        let Some(member) = members.find(self.own).filter(|member| member.has_started()) else {
            return not_yet(format!("it has not caught up with {}", self.contact));
        };
        if !member.is_learner {
            return Ok(());
        }
        // A member catches up over its outgoing connections alone, but could then receive no
        // snapshot after an outage.
        if ports::connected_hosts(PEER_PORT) < members.voters().len() {
            return not_yet(format!(
                "not all key machines connect to it. Check that each resolves {}, and that each \
                 firewall admits its TCP port {PEER_PORT}",
                self.own
            ));
        }
        etcdctl(&self.contact, &["member", "promote", &member.id()])
    }

    fn remove(&self) -> Result<(), CliError> {
        match self.members()?.find(self.own) {
            Some(member) => etcdctl(&self.contact, &["member", "remove", &member.id()]),
            None => Ok(()),
        }
    }

    fn members(&self) -> Result<Members, CliError> {
        self.probe.members(&self.contact)
    }
}
