//! A queue that serves client groups round-robin.

use std::collections::{HashMap, VecDeque};
use std::hash::Hash;

use keycore_engine::BatchKind;
use keycore_wire::SpkiSha256;

use super::Task;
use crate::client_group::ClientGroup;
use crate::connection_id::ConnectionId;

/// Groups take turns, as do the keys of a group and the connections that use a key. The jobs of a
/// connection are in FIFO order. A hundred jobs on a hundred connections thus delay the job of
/// another group, or for another key, by only one job or batch.
pub(super) type FairQueue<J> = RoundRobin<
    ClientGroup,
    RoundRobin<Option<SpkiSha256>, RoundRobin<ConnectionId, VecDeque<Task<J>>>>,
>;

/// Queues that take turns. None of them is empty.
#[derive(Debug)]
pub(super) struct RoundRobin<L, Q> {
    lanes: HashMap<L, Q>,
    rotation: VecDeque<L>,
    length: usize,
}

/// One level of a [`FairQueue`].
pub(super) trait TaskQueue<J>: Default {
    fn len(&self) -> usize;
    fn push(&mut self, task: Task<J>);
    fn pop(&mut self) -> Option<Task<J>>;
    /// Like `pop`, but passes over the lanes whose next task is of another kind.
    fn pop_for_batch(&mut self, kind: BatchKind) -> Option<Task<J>>;
    /// Removes all tasks of one connection, from any group: its user may have changed in between.
    fn remove(&mut self, connection: ConnectionId) -> Vec<Task<J>>;
}

/// The property by which a [`RoundRobin`] separates tasks.
pub(super) trait Lane: Copy + Eq + Hash {
    fn from_task<J>(task: &Task<J>) -> Self;
}

impl<J> FairQueue<J> {
    /// Number of waiting tasks of one group.
    pub(super) fn group_len(&self, group: ClientGroup) -> usize {
        self.lanes.get(&group).map_or(0, TaskQueue::len)
    }
}

impl<L: Lane, Q> RoundRobin<L, Q> {
    /// Returns the task of the first lane for which `pop` has one. That lane has had its turn.
    fn pop_first<J>(&mut self, pop: impl Fn(&mut Q) -> Option<Task<J>>) -> Option<Task<J>>
    where
        Q: TaskQueue<J>,
    {
        for position in 0..self.rotation.len() {
            let lane = self.rotation[position];
            let queue = self.lanes.get_mut(&lane)?;
            let Some(task) = pop(queue) else { continue };
            self.rotation.remove(position);
            if queue.len() == 0 {
                self.lanes.remove(&lane);
            } else {
                self.rotation.push_back(lane);
            }
            self.length -= 1;
            return Some(task);
        }
        None
    }
}

impl<L, Q> Default for RoundRobin<L, Q> {
    fn default() -> Self {
        Self { lanes: HashMap::new(), rotation: VecDeque::new(), length: 0 }
    }
}

impl<J, L: Lane, Q: TaskQueue<J>> TaskQueue<J> for RoundRobin<L, Q> {
    fn len(&self) -> usize {
        self.length
    }

    fn push(&mut self, task: Task<J>) {
        let lane = L::from_task(&task);
        let queue = self.lanes.entry(lane).or_default();
        if queue.len() == 0 {
            self.rotation.push_back(lane);
        }
        queue.push(task);
        self.length += 1;
    }

    fn pop(&mut self) -> Option<Task<J>> {
        self.pop_first(Q::pop)
    }

    fn pop_for_batch(&mut self, kind: BatchKind) -> Option<Task<J>> {
        self.pop_first(|queue| queue.pop_for_batch(kind))
    }

    fn remove(&mut self, connection: ConnectionId) -> Vec<Task<J>> {
        let mut removed = Vec::new();
        self.lanes.retain(|_, queue| {
            removed.extend(queue.remove(connection));
            queue.len() > 0
        });
        if !removed.is_empty() {
            self.rotation.retain(|lane| self.lanes.contains_key(lane));
            self.length -= removed.len();
        }
        removed
    }
}

/// The tasks of one connection.
impl<J> TaskQueue<J> for VecDeque<Task<J>> {
    fn len(&self) -> usize {
        Self::len(self)
    }

    fn push(&mut self, task: Task<J>) {
        self.push_back(task);
    }

    fn pop(&mut self) -> Option<Task<J>> {
        self.pop_front()
    }

    fn pop_for_batch(&mut self, kind: BatchKind) -> Option<Task<J>> {
        self.pop_front_if(|task| task.batch == Some(kind))
    }

    fn remove(&mut self, connection: ConnectionId) -> Vec<Task<J>> {
        std::iter::from_fn(|| self.pop_front_if(|task| task.connection == connection)).collect()
    }
}

impl Lane for ClientGroup {
    fn from_task<J>(task: &Task<J>) -> Self {
        task.group
    }
}

impl Lane for Option<SpkiSha256> {
    fn from_task<J>(task: &Task<J>) -> Self {
        task.key
    }
}

impl Lane for ConnectionId {
    fn from_task<J>(task: &Task<J>) -> Self {
        task.connection
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: ClientGroup = ClientGroup::Local(1);
    const TWO: ClientGroup = ClientGroup::Local(2);

    fn task(group: ClientGroup, connection: usize, job: u32) -> Task<u32> {
        Task {
            connection: ConnectionId { slot: connection, serial: 0 },
            group,
            request: job,
            heavy: false,
            is_short: false,
            key: None,
            batch: None,
            job,
        }
    }

    fn drain(queue: &mut FairQueue<u32>) -> Vec<u32> {
        std::iter::from_fn(|| queue.pop()).map(|task| task.job).collect()
    }

    #[test]
    fn a_flood_on_many_connections_delays_another_group_by_one_job() {
        let mut queue = FairQueue::default();
        for job in 0..100 {
            queue.push(task(ONE, 1000 + job as usize, job));
        }
        queue.push(task(TWO, 2, 200));
        queue.push(task(TWO, 2, 201));
        assert_eq!(queue.group_len(ONE), 100);
        assert_eq!(drain(&mut queue)[..5], [0, 200, 1, 201, 2]);
    }

    #[test]
    fn a_flood_for_one_key_delays_another_key_by_one_job() {
        let mut queue = FairQueue::default();
        for job in 0..102 {
            let key = Some(SpkiSha256([u8::from(job >= 100); 32]));
            queue.push(Task { key, ..task(ONE, job as usize % 64, job) });
        }
        assert_eq!(drain(&mut queue)[..5], [0, 100, 1, 101, 2]);
    }

    #[test]
    fn connections_of_a_group_take_turns() {
        let mut queue = FairQueue::default();
        for (connection, job) in [(1, 0), (1, 1), (1, 2), (2, 20), (3, 30), (2, 21)] {
            queue.push(task(ONE, connection, job));
        }
        assert_eq!(drain(&mut queue), [0, 20, 30, 1, 21, 2]);
        assert_eq!(queue.len(), 0);
    }

    #[test]
    fn removing_a_connection_drops_only_its_tasks() {
        let mut queue = FairQueue::default();
        // The first connection logged in between its two jobs.
        for (group, connection, job) in [(ONE, 1, 0), (TWO, 2, 1), (TWO, 1, 2), (ONE, 4, 4)] {
            queue.push(task(group, connection, job));
        }
        assert_eq!(queue.remove(ConnectionId { slot: 1, serial: 0 }).len(), 2);
        assert!(queue.remove(ConnectionId { slot: 1, serial: 1 }).is_empty());
        assert_eq!((queue.len(), queue.group_len(ONE), queue.group_len(TWO)), (2, 1, 1));
        queue.push(task(ONE, 3, 3));
        assert_eq!(drain(&mut queue), [4, 1, 3]);
        assert_eq!(queue.len(), 0);
    }
}
