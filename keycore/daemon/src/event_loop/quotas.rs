//! How many frames each client group may send in one round of the event loop.

use std::collections::HashMap;

use crate::client_group::ClientGroup;

/// Frames in one round: about as many signatures as fit into ten milliseconds.
const FRAMES_PER_ROUND: usize = 512;
/// Frames per group while other groups have pending work.
const FRAMES_PER_GROUP: usize = 64;
/// Frames in one turn of a connection.
const FRAMES_PER_TURN: usize = 32;

/// Divides a round between the groups, and each group's quota between its connections. A group with
/// a thousand connections neither lengthens the round nor gets a larger share than a group with
/// two.
#[derive(Debug, Default)]
pub(super) struct Quotas {
    groups: HashMap<ClientGroup, Quota>,
}

#[derive(Debug, Default, Clone, Copy)]
struct Quota {
    connections: usize,
    turns: usize,
    frames_per_turn: usize,
}

impl Quotas {
    /// Computes the quotas of a round. `ready` yields the group of each connection that wants a
    /// turn.
    pub(super) fn allocate(&mut self, ready: impl Iterator<Item = ClientGroup>) {
        self.groups.clear();
        for group in ready {
            self.groups.entry(group).or_default().connections += 1;
        }
        let groups = self.groups.len().max(1);
        let frames = if groups == 1 {
            FRAMES_PER_ROUND
        } else {
            (FRAMES_PER_ROUND / groups).clamp(1, FRAMES_PER_GROUP)
        };
        for quota in self.groups.values_mut() {
            quota.turns = quota.connections.min(frames);
            quota.frames_per_turn = (frames / quota.turns).clamp(1, FRAMES_PER_TURN);
        }
    }

    /// Frames that the next connection of `group` may send; `None` if the group has used up its
    /// quota for this round.
    pub(super) fn take(&mut self, group: ClientGroup) -> Option<usize> {
        let quota = self.groups.get_mut(&group)?;
        quota.turns = quota.turns.checked_sub(1)?;
        Some(quota.frames_per_turn)
    }
}

#[cfg(test)]
mod tests {
    use keycore_wire::UserId;

    use super::*;

    const ALICE: ClientGroup = ClientGroup::User(UserId([1; 16]));
    const BOB: ClientGroup = ClientGroup::User(UserId([2; 16]));

    /// Returns each group's turns and frames per turn, given its number of ready connections.
    fn round(ready: &[(ClientGroup, usize)]) -> Vec<(usize, usize)> {
        let mut quotas = Quotas::default();
        quotas.allocate(ready.iter().flat_map(|&(group, count)| std::iter::repeat_n(group, count)));
        ready
            .iter()
            .map(|&(group, count)| {
                let turns: Vec<_> = (0..count).map_while(|_| quotas.take(group)).collect();
                (turns.len(), turns.first().copied().unwrap_or(0))
            })
            .collect()
    }

    #[test]
    fn a_round_is_bounded_for_any_number_of_connections() {
        for (connections, turns, frames_per_turn) in
            [(1, 1, 32), (16, 16, 32), (17, 17, 30), (64, 64, 8), (512, 512, 1), (1024, 512, 1)]
        {
            assert_eq!(
                round(&[(ALICE, connections)]),
                [(turns, frames_per_turn)],
                "{connections} connections"
            );
        }
    }

    #[test]
    fn more_connections_do_not_increase_a_groups_share() {
        assert_eq!(round(&[(ALICE, 1000), (BOB, 1)]), [(64, 1), (1, 32)]);
        assert_eq!(round(&[(ALICE, 1000), (BOB, 2)]), [(64, 1), (2, 32)]);
        assert_eq!(round(&[(ALICE, 4), (ClientGroup::Local(33), 4)]), [(4, 16), (4, 16)]);
    }

    #[test]
    fn with_many_groups_each_gets_a_turn_in_a_bounded_round() {
        let groups: Vec<_> = (0..600).map(|uid| (ClientGroup::Local(uid), 1)).collect();
        assert!(round(&groups).iter().all(|&turn| turn == (1, 1)));
        let groups: Vec<_> = (0..16).map(|uid| (ClientGroup::Local(uid), 100)).collect();
        assert!(round(&groups).iter().all(|&turn| turn == (32, 1)));
    }

    #[test]
    fn a_group_that_was_not_ready_waits_for_the_next_round() {
        let mut quotas = Quotas::default();
        quotas.allocate([ALICE].into_iter());
        assert_eq!(quotas.take(BOB), None);
    }
}
