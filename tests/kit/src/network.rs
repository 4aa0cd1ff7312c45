//! An isolated network: a bridge in its own namespace, with a veth pair to each host.

use std::net::Ipv4Addr;

use crate::namespaces::Namespaces;

/// Creates the bridge, and the rules that drop the packets of partitioned hosts.
const SETUP_SCRIPT: &str = "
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

/// An isolated network. Dropping this destroys it.
#[derive(Debug)]
pub struct Network {
    bridge: Namespaces,
}

/// The direction in which a host's packets are dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Partition {
    /// Both directions.
    BothWays,
    /// Outgoing packets. The host still receives packets.
    Sent,
    /// Incoming packets.
    Received,
}

impl Network {
    /// Creates a network without hosts.
    ///
    /// # Panics
    ///
    /// If it can't be created.
    pub fn create() -> Self {
        let bridge = Namespaces::with_shell(&["--net"]);
        bridge.in_network(&["sh", "-ec", SETUP_SCRIPT]);
        Self { bridge }
    }

    /// Address of a host.
    pub const fn address(number: u8) -> Ipv4Addr {
        Ipv4Addr::new(10, 77, 0, number)
    }

    /// Connects a host's network namespace, and assigns it the [address](Self::address) for
    /// `number`.
    ///
    /// # Panics
    ///
    /// If the number is taken.
    pub fn connect(&self, host: &Namespaces, number: u8) {
        let veth = veth(number);
        let init_pid = host.init_pid();
        self.bridge.in_network(&[
            "sh",
            "-ec",
            &format!(
                "ip link add {veth} type veth peer name eth0 netns {init_pid}
                 ip link set {veth} master hosts up"
            ),
        ]);
        let address = Self::address(number);
        host.in_network(&[
            "sh",
            "-ec",
            &format!("ip addr add {address}/24 dev eth0; ip link set eth0 up; ip link set lo up"),
        ]);
    }

    /// Partitions a host from all others.
    pub fn cut(&self, number: u8, cut: Partition) {
        let sets = match cut {
            Partition::BothWays => &["send_nothing", "receive_nothing"][..],
            Partition::Sent => &["send_nothing"],
            Partition::Received => &["receive_nothing"],
        };
        for set in sets {
            self.rule(&format!("add element bridge cables {set} {{ {} }}", veth(number)));
        }
    }

    /// Ends the partition of one host.
    pub fn reconnect(&self, number: u8) {
        for set in ["send_nothing", "receive_nothing"] {
            // Add and delete in one transaction, because deleting a missing element is an error.
            let element = format!("element bridge cables {set} {{ {} }}", veth(number));
            self.rule(&format!("add {element}; delete {element}"));
        }
    }

    /// Ends all partitions.
    pub fn heal(&self) {
        for set in ["send_nothing", "receive_nothing"] {
            self.rule(&format!("flush set bridge cables {set}"));
        }
    }

    fn rule(&self, rule: &str) {
        self.bridge.in_network(&["nft", rule]);
    }
}

/// Returns the name of the bridge's end of a host's veth pair.
fn veth(number: u8) -> String {
    format!("host{number}")
}
