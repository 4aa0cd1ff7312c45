//! A queue that serves client groups round-robin.

use std::collections::{HashMap, VecDeque};

use super::Task;
use crate::client_group::ClientGroup;
use crate::connection_id::ConnectionId;

/// Serves groups round-robin regardless of their number of connections, the connections of a group
/// round-robin, and the jobs of a connection in FIFO order. A group that queues a hundred jobs on a
/// hundred connections thus delays another group's job by only one job.
#[derive(Debug)]
pub(super) struct FairQueue<J> {
    waiting: HashMap<ClientGroup, GroupQueue<J>>,
    /// The round-robin order of the groups that have queued jobs.
    rotation: VecDeque<ClientGroup>,
    length: usize,
}

/// The waiting jobs of one group.
#[derive(Debug)]
struct GroupQueue<J> {
    connections: HashMap<ConnectionId, VecDeque<Task<J>>>,
    /// The round-robin order of the group's connections that have queued jobs.
    rotation: VecDeque<ConnectionId>,
    length: usize,
}

impl<J> FairQueue<J> {
    pub(super) fn new() -> Self {
        Self { waiting: HashMap::new(), rotation: VecDeque::new(), length: 0 }
    }

    /// Number of waiting tasks.
    pub(super) fn len(&self) -> usize {
        self.length
    }

    /// Number of waiting tasks of one group.
    pub(super) fn group_len(&self, group: ClientGroup) -> usize {
        self.waiting.get(&group).map_or(0, |queue| queue.length)
    }

    pub(super) fn push(&mut self, task: Task<J>) {
        let group = task.group;
        let queue = self.waiting.entry(group).or_insert_with(GroupQueue::new);
        if queue.length == 0 {
            self.rotation.push_back(group);
        }
        queue.push(task);
        self.length += 1;
    }

    pub(super) fn pop(&mut self) -> Option<Task<J>> {
        let group = self.rotation.pop_front()?;
        let queue = self.waiting.get_mut(&group)?;
        let task = queue.pop()?;
        if queue.length == 0 {
            self.waiting.remove(&group);
        } else {
            self.rotation.push_back(group);
        }
        self.length -= 1;
        Some(task)
    }

    /// Removes all tasks of one connection, from any group: its user may have changed in between.
    pub(super) fn remove(&mut self, connection: ConnectionId) -> Vec<Task<J>> {
        let mut removed = Vec::new();
        self.waiting.retain(|_group, queue| {
            removed.extend(queue.remove(connection));
            queue.length > 0
        });
        if !removed.is_empty() {
            self.rotation.retain(|group| self.waiting.contains_key(group));
            self.length -= removed.len();
        }
        removed
    }
}

impl<J> GroupQueue<J> {
    fn new() -> Self {
        Self { connections: HashMap::new(), rotation: VecDeque::new(), length: 0 }
    }

    fn push(&mut self, task: Task<J>) {
        let connection = task.connection;
        let tasks = self.connections.entry(connection).or_default();
        if tasks.is_empty() {
            self.rotation.push_back(connection);
        }
        tasks.push_back(task);
        self.length += 1;
    }

    fn pop(&mut self) -> Option<Task<J>> {
        let connection = self.rotation.pop_front()?;
        let tasks = self.connections.get_mut(&connection)?;
        let task = tasks.pop_front()?;
        if tasks.is_empty() {
            self.connections.remove(&connection);
        } else {
            self.rotation.push_back(connection);
        }
        self.length -= 1;
        Some(task)
    }

    fn remove(&mut self, connection: ConnectionId) -> VecDeque<Task<J>> {
        let Some(tasks) = self.connections.remove(&connection) else { return VecDeque::new() };
        self.rotation.retain(|&other| other != connection);
        self.length -= tasks.len();
        tasks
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
            job,
        }
    }

    fn drain(queue: &mut FairQueue<u32>) -> Vec<u32> {
        std::iter::from_fn(|| queue.pop()).map(|task| task.job).collect()
    }

    #[test]
    fn a_flood_on_many_connections_delays_another_group_by_one_job() {
        let mut queue = FairQueue::new();
        for job in 0..100 {
            queue.push(task(ONE, 1000 + job as usize, job));
        }
        queue.push(task(TWO, 2, 200));
        queue.push(task(TWO, 2, 201));
        assert_eq!(queue.group_len(ONE), 100);
        assert_eq!(drain(&mut queue)[..5], [0, 200, 1, 201, 2]);
    }

    #[test]
    fn connections_of_a_group_take_turns() {
        let mut queue = FairQueue::new();
        for (connection, job) in [(1, 0), (1, 1), (1, 2), (2, 20), (3, 30), (2, 21)] {
            queue.push(task(ONE, connection, job));
        }
        assert_eq!(drain(&mut queue), [0, 20, 30, 1, 21, 2]);
        assert_eq!(queue.len(), 0);
    }

    #[test]
    fn removing_a_connection_drops_only_its_tasks() {
        let mut queue = FairQueue::new();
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
