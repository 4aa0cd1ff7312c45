//! Longest prefix matching in long lists of networks.

use std::net::IpAddr;

use super::Network;

/// Networks, as disjoint ranges for a binary search.
pub struct NetworkSet {
    v4: Ranges,
    v6: Ranges,
}

/// Ranges of addresses, each of which ends where the next one starts.
#[derive(Default)]
struct Ranges {
    /// In ascending order. Of equal ones, the last counts.
    starts: Vec<u128>,
    /// The prefix length of the most specific network that contains each range.
    lengths: Vec<Option<u8>>,
}

impl NetworkSet {
    pub fn new(networks: &[Network]) -> Self {
        let (v4, v6) = networks.iter().map(Network::canonical).partition(|it| it.address.is_ipv4());
        Self { v4: Ranges::new(v4), v6: Ranges::new(v6) }
    }

    pub fn is_empty(&self) -> bool {
        self.v4.starts.is_empty() && self.v6.starts.is_empty()
    }

    /// Whether exactly this network is listed.
    pub fn lists(&self, network: &Network) -> bool {
        let Ranges { starts, lengths } =
            if network.address.is_ipv4() { &self.v4 } else { &self.v6 };
        let bits = left_aligned(network.address);
        let same =
            starts.partition_point(|&it| it < bits)..starts.partition_point(|&it| it <= bits);
        lengths[same].contains(&Some(network.length))
    }

    /// Returns the prefix length of the most specific network that contains `address`.
    #[inline]
    pub fn longest_match(&self, address: IpAddr) -> Option<u8> {
        let address = address.to_canonical();
        let ranges = if address.is_ipv4() { &self.v4 } else { &self.v6 };
        let bits = left_aligned(address);
        ranges.lengths[ranges.starts.partition_point(|&start| start <= bits).checked_sub(1)?]
    }
}

impl Ranges {
    fn new(mut networks: Vec<Network>) -> Self {
        networks.sort_unstable_by_key(|it| (left_aligned(it.address), it.length));
        let mut ranges = Self::default();
        // The last address and the length of each enclosing network, outermost first.
        let mut open = Vec::new();
        for Network { address, length } in networks {
            let start = left_aligned(address);
            ranges.close_before(start, &mut open);
            ranges.starts.push(start);
            ranges.lengths.push(Some(length));
            open.push((start | u128::MAX.unbounded_shr(length.into()), length));
        }
        ranges.close_before(u128::MAX, &mut open);
        ranges
    }

    fn close_before(&mut self, address: u128, open: &mut Vec<(u128, u8)>) {
        while let Some((last, _)) = open.pop_if(|(last, _)| *last < address) {
            self.starts.push(last + 1);
            self.lengths.push(open.last().map(|&(_, length)| length));
        }
    }
}

#[inline]
fn left_aligned(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(address) => u128::from(address.to_bits()) << 96,
        IpAddr::V6(address) => address.to_bits(),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_set_of_networks_agrees_with_a_linear_search(
            seeds in prop::collection::vec((any::<u8>(), 0..=8u8, any::<bool>()), 0..20),
        ) {
            // The last addresses of each family, where the end of a range could overflow.
            let address = |last: u8, is_v4| match is_v4 {
                true => IpAddr::from([255, 255, 255, last]),
                false => IpAddr::from(((u128::MAX << 8) | u128::from(last)).to_be_bytes()),
            };
            let network = |(last, free, is_v4): (u8, u8, bool)| Network {
                address: address(last & u8::MAX.unbounded_shl(free.into()), is_v4),
                length: if is_v4 { 32 - free } else { 128 - free },
            };
            let networks: Vec<_> = seeds.into_iter().map(network).collect();
            let set = NetworkSet::new(&networks);
            for client in (0..=255).flat_map(|last| [address(last, true), address(last, false)]) {
                let matching = networks.iter().filter(|it| it.contains(client));
                prop_assert_eq!(set.longest_match(client), matching.map(|it| it.length).max());
            }
        }
    }
}
