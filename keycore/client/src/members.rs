//! The machines of a cluster as a client has learned them, and which engines it uses therefore.
//! Does no I/O.

use std::time::Duration;

use keycore_wire::{
    Contact, ENGINES_OF_A_MACHINE, MAX_MACHINES, MachineList, MachineStatus, ZoneName,
};

use crate::endpoint::{Endpoint, EngineAddress};
use crate::tls::RemoteAccess;

#[cfg(test)]
mod tests;

/// What engines have told a client of the machines of their cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Members {
    local: Option<u16>,
    machines: Vec<Member>,
    /// The machine behind each configured address that the cluster knows by another name.
    aliases: Vec<(EngineAddress, u16)>,
}

impl Members {
    /// How often clients ask for the machines.
    pub const INTERVAL: Duration = Duration::from_secs(10);

    /// What was learned earlier.
    pub fn new(local: Option<u16>, machines: impl IntoIterator<Item = Member>) -> Self {
        let machines = machines.into_iter().take(MAX_MACHINES).collect();
        Self { local, machines, aliases: Vec::new() }
    }

    /// The machine whose engines have answered at a Unix socket.
    pub fn local(&self) -> Option<u16> {
        self.local
    }

    /// The machines; none if the cluster has no shared store.
    pub fn machines(&self) -> &[Member] {
        &self.machines
    }

    /// Takes in what the engine at `from` has answered.
    pub fn learn(&mut self, from: &Endpoint, list: &MachineList) {
        let is_believed = match list.contact {
            Contact::Alone => {
                *self = Self::default();
                return;
            }
            // An engine that has just started has not heard of any machine yet.
            Contact::InTouch => !list.machines.is_empty(),
            // Its list may be old, but is better than none.
            Contact::CutOff { .. } | Contact::Parted { .. } => self.machines.is_empty(),
        };
        let address = from.address();
        let was_listed = self.listed_with(&address).is_some();
        if is_believed {
            let told = list.machines.iter().filter(|it| !it.has_left()).take(MAX_MACHINES);
            self.machines = told.map(|status| self.updated(status)).collect();
        }
        self.aliases.retain(|(alias, _)| *alias != address);
        if let Endpoint::Unix(_) = from {
            self.local = Some(list.own);
        } else if !was_listed && self.aliases.len() < MAX_MACHINES {
            self.aliases.push((address, list.own));
        }
    }

    /// The engines to use, the nearest first: all that are `configured`, and those of the other
    /// machines. `zone` is the client's; without one, that of the local engines counts.
    pub fn engines(
        &self,
        configured: &[Endpoint],
        access: &RemoteAccess,
        zone: Option<&ZoneName>,
    ) -> Vec<(Endpoint, Distance)> {
        let mut all = configured.to_vec();
        let others = self.machines.iter().filter(|machine| Some(machine.number) != self.local);
        for endpoint in others.flat_map(|machine| machine.endpoints(access)) {
            if !all.contains(&endpoint) {
                all.push(endpoint);
            }
        }
        let has_local =
            self.local.is_some() || all.iter().any(|engine| matches!(engine, Endpoint::Unix(_)));
        let zone = zone.or_else(|| self.numbered(self.local?)?.zone.as_ref());
        let placed = |mut endpoint: Endpoint| {
            let distance = match self.machine_at(&endpoint) {
                Some(machine) if Some(machine.number) == self.local => Distance::Near,
                Some(machine) if zone.is_some() && machine.zone.as_ref() != zone => {
                    Distance::OtherZone
                }
                Some(_) if has_local => Distance::OtherMachine,
                _ => Distance::Near,
            };
            if let Endpoint::Tcp(remote) = &mut endpoint {
                remote.is_beside_local = has_local;
            }
            (endpoint, distance)
        };
        let mut engines: Vec<_> = all.into_iter().map(placed).collect();
        engines.sort_by_key(|(_, distance)| *distance);
        engines
    }

    /// A machine whose engines are stopped tells neither addresses nor zone. It is expected back
    /// where it was.
    fn updated(&self, status: &MachineStatus) -> Member {
        match self.numbered(status.machine) {
            Some(known) if status.engines == 0 => known.clone(),
            _ => Member::from(status),
        }
    }

    fn machine_at(&self, endpoint: &Endpoint) -> Option<&Member> {
        let address = endpoint.address();
        self.listed_with(&address).or_else(|| {
            let (_, number) = self.aliases.iter().find(|(alias, _)| *alias == address)?;
            self.numbered(*number)
        })
    }

    fn listed_with(&self, address: &EngineAddress) -> Option<&Member> {
        self.machines.iter().find(|machine| machine.addresses.contains(address))
    }

    fn numbered(&self, number: u16) -> Option<&Member> {
        self.machines.iter().find(|machine| machine.number == number)
    }
}

/// A machine of the cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Member {
    /// Its number.
    pub number: u16,
    /// Its zone, if it names one.
    pub zone: Option<ZoneName>,
    addresses: Vec<EngineAddress>,
}

impl Member {
    /// Only `tcp://` addresses are taken. A socket shows no certificate, so another machine must
    /// not be able to send a client there with its password.
    pub fn new(number: u16, zone: Option<ZoneName>, addresses: &[String]) -> Self {
        let addresses = addresses
            .iter()
            .filter_map(|text| text.parse().ok())
            .filter(|address| matches!(address, EngineAddress::Tcp { .. }))
            .take(ENGINES_OF_A_MACHINE.into())
            .collect();
        Self { number, zone, addresses }
    }

    /// The addresses of its engines.
    pub fn addresses(&self) -> &[EngineAddress] {
        &self.addresses
    }

    /// Its engines.
    pub fn endpoints(&self, access: &RemoteAccess) -> Vec<Endpoint> {
        self.addresses.iter().map(|address| access.endpoint(address.clone())).collect()
    }
}

impl From<&MachineStatus> for Member {
    fn from(status: &MachineStatus) -> Self {
        Self::new(status.machine, status.zone.clone(), &status.addresses)
    }
}

/// How far an engine is from a client. Nearer ones are asked first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Distance {
    /// No engine is known to be nearer.
    Near,
    /// On another machine of the same zone, while the client's own machine has engines.
    OtherMachine,
    /// In another zone.
    OtherZone,
}
