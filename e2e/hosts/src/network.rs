//! A network that nothing leaves: a bridge in a namespace of its own, with a cable to each host.

use std::net::Ipv4Addr;

use crate::namespaces::Namespaces;

/// The bridge, and rules that lose the packets of hosts that are cut off.
const SWITCH: &str = "
ip link add hosts type bridge && ip link set hosts up && nft '
table bridge cables {
    set send_nothing { type ifname; }
    set receive_nothing { type ifname; }
    chain forward {
        type filter hook forward priority 0;
        iifname @send_nothing drop
        oifname @receive_nothing drop
    }
}'";

/// The network. Dropping this ends it.
#[derive(Debug)]
pub struct Network {
    switch: Namespaces,
}

/// Which packets of a host are lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cut {
    /// All.
    BothWays,
    /// Those that it sends. It still hears the others.
    Sent,
    /// Those that others send to it.
    Received,
}

impl Network {
    /// Makes a network without hosts.
    ///
    /// # Panics
    ///
    /// If it can't be made.
    pub fn create() -> Self {
        let switch = Namespaces::with_shell(&["--net"]);
        switch.in_network(&["sh", "-ec", SWITCH]);
        Self { switch }
    }

    /// Address of a host.
    pub const fn address(number: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 77, 0, number)
    }

    /// Connects the network of a host by a cable. The host has the [address](Self::address) of its
    /// number.
    ///
    /// # Panics
    ///
    /// If the number is taken.
    pub fn connect(&self, host: &Namespaces, number: u8) {
        let (cable, first) = (cable(number), host.init_pid());
        self.switch.in_network(&[
            "sh",
            "-ec",
            &format!(
                "ip link add {cable} type veth peer name eth0 netns {first}
                 ip link set {cable} master hosts up"
            ),
        ]);
        let address = Self::address(number);
        host.in_network(&[
            "sh",
            "-ec",
            &format!("ip addr add {address}/24 dev eth0; ip link set eth0 up; ip link set lo up"),
        ]);
    }

    /// Cuts a host off.
    pub fn cut(&self, number: u8, cut: Cut) {
        let sets = match cut {
            Cut::BothWays => &["send_nothing", "receive_nothing"][..],
            Cut::Sent => &["send_nothing"],
            Cut::Received => &["receive_nothing"],
        };
        for set in sets {
            self.rule(&format!("add element bridge cables {set} {{ {} }}", cable(number)));
        }
    }

    /// Mends the cable of one host.
    pub fn reconnect(&self, number: u8) {
        for set in ["send_nothing", "receive_nothing"] {
            // One transaction. Deleting what is not there would be an error.
            let element = format!("element bridge cables {set} {{ {} }}", cable(number));
            self.rule(&format!("add {element}; delete {element}"));
        }
    }

    /// Mends all cables.
    pub fn heal(&self) {
        for set in ["send_nothing", "receive_nothing"] {
            self.rule(&format!("flush set bridge cables {set}"));
        }
    }

    fn rule(&self, rule: &str) {
        self.switch.in_network(&["nft", rule]);
    }
}

/// The switch's end of a host's cable.
fn cable(number: u8) -> String {
    format!("host{number}")
}
