//! Decides which job a free thread takes.

use std::collections::HashMap;
use std::num::NonZeroUsize;

use keycore_engine::{BatchKind, MAX_LANES};

use super::Task;
use super::fair_queue::{FairQueue, TaskQueue};
use crate::client_group::ClientGroup;
use crate::connection_id::ConnectionId;

/// Two queues with a common limit. Heavy jobs leave one thread free, unless the pool has only one,
/// so that concurrent logins never starve signatures. A thread that may take both kinds alternates
/// between them, so that signatures never starve logins.
///
/// The limit is divided by dynamic thresholds (Choudhury and Hahne, 1998): no group may have more
/// jobs queued than there are free slots. One group thus fills at most half of the queue, two fill
/// two thirds, and there is always a slot for another group.
#[derive(Debug)]
pub(crate) struct Schedule<J> {
    light: FairQueue<J>,
    heavy: FairQueue<J>,
    /// The number of waiting tasks that can share a batch, by kind.
    batchable: HashMap<BatchKind, usize>,
    heavy_running: usize,
    heavy_limit: usize,
    heavy_next: bool,
    capacity: usize,
}

impl<J> Schedule<J> {
    /// A schedule for `threads` threads and at most `capacity` waiting jobs.
    pub(crate) fn new(threads: NonZeroUsize, capacity: NonZeroUsize) -> Self {
        Self {
            light: FairQueue::default(),
            heavy: FairQueue::default(),
            batchable: HashMap::new(),
            heavy_running: 0,
            heavy_limit: (threads.get() - 1).max(1),
            heavy_next: false,
            capacity: capacity.get(),
        }
    }

    /// Returns the task as an error if its group may not queue more.
    pub(crate) fn push(&mut self, task: Task<J>) -> Result<(), Task<J>> {
        let free = self.capacity - self.len();
        let queued = self.light.group_len(task.group) + self.heavy.group_len(task.group);
        if queued >= free {
            return Err(task);
        }
        if let Some(kind) = task.batch {
            *self.batchable.entry(kind).or_default() += 1;
        }
        if task.heavy {
            self.heavy.push(task);
        } else {
            self.light.push(task);
        }
        Ok(())
    }

    /// Returns the next task for a free thread, and those that share its batch. The thread must
    /// then call [`Self::on_finished`].
    ///
    /// A batch takes longer than one signature, so it leaves a task to each of the `idle` threads.
    pub(crate) fn pop_batch(&mut self, idle: usize) -> Vec<Task<J>> {
        let mut tasks = Vec::from_iter(self.pop());
        let Some(kind) = tasks.first().and_then(|task| task.batch) else { return tasks };
        let others = self.batchable[&kind].saturating_sub(idle).min(MAX_LANES - 1);
        if 1 + others >= kind.min_len() {
            tasks.extend((0..others).map_while(|_| self.light.pop_for_batch(kind)));
            tasks[1..].iter().for_each(|task| self.uncount(task));
        }
        tasks
    }

    fn pop(&mut self) -> Option<Task<J>> {
        let heavy_allowed = self.heavy_running < self.heavy_limit && self.heavy.len() > 0;
        let take_heavy = heavy_allowed && (self.heavy_next || self.light.len() == 0);
        let task = if take_heavy { self.heavy.pop() } else { self.light.pop() }?;
        self.heavy_running += usize::from(task.heavy);
        self.heavy_next = !task.heavy;
        self.uncount(&task);
        Some(task)
    }

    fn uncount(&mut self, task: &Task<J>) {
        if let Some(kind) = task.batch {
            self.batchable.entry(kind).and_modify(|count| *count -= 1);
        }
    }

    /// Number of waiting tasks.
    pub(crate) fn len(&self) -> usize {
        self.light.len() + self.heavy.len()
    }

    /// Number of a group's waiting tasks that are not heavy.
    pub(super) fn light_len(&self, group: ClientGroup) -> usize {
        self.light.group_len(group)
    }

    /// Records that the tasks from [`Schedule::pop_batch`] have finished.
    pub(super) fn on_finished(&mut self, heavy: bool) {
        self.heavy_running -= usize::from(heavy);
    }

    /// Removes all tasks of one connection.
    pub(crate) fn remove(&mut self, connection: ConnectionId) -> Vec<Task<J>> {
        let mut removed = self.light.remove(connection);
        removed.iter().for_each(|task| self.uncount(task));
        removed.extend(self.heavy.remove(connection));
        removed
    }

    /// Removes all tasks.
    pub(super) fn clear(&mut self) -> [FairQueue<J>; 2] {
        self.batchable.clear();
        [&mut self.light, &mut self.heavy].map(std::mem::take)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn schedule(threads: usize, capacity: usize) -> Schedule<()> {
        Schedule::new(NonZeroUsize::new(threads).unwrap(), NonZeroUsize::new(capacity).unwrap())
    }

    fn task(request: u32, heavy: bool) -> Task<()> {
        task_for_uid(0, request, heavy)
    }

    /// Each task on a connection of its own.
    fn task_for_uid(uid: u32, request: u32, heavy: bool) -> Task<()> {
        Task {
            connection: ConnectionId { slot: request as usize, serial: u64::from(uid) },
            group: ClientGroup::Local(uid),
            request,
            heavy,
            is_short: !heavy,
            key: None,
            batch: None,
            job: (),
        }
    }

    #[test]
    fn heavy_jobs_leave_a_thread_to_the_light_ones() {
        let mut schedule = schedule(3, 10);
        for request in 0..3 {
            schedule.push(task(request, true)).unwrap();
        }
        assert_eq!(schedule.pop().unwrap().request, 0);
        assert_eq!(schedule.pop().unwrap().request, 1);
        assert!(schedule.pop().is_none(), "the third thread waits for a light job");
        schedule.push(task(9, false)).unwrap();
        assert_eq!(schedule.pop().unwrap().request, 9);
        schedule.on_finished(true);
        assert_eq!(schedule.pop().unwrap().request, 2);
    }

    #[test]
    fn a_single_thread_alternates() {
        let mut schedule = schedule(1, 12);
        for request in 0..3 {
            schedule.push(task(request, false)).unwrap();
            schedule.push(task(10 + request, true)).unwrap();
        }
        let order: Vec<_> = std::iter::from_fn(|| {
            let task = schedule.pop()?;
            schedule.on_finished(task.heavy);
            Some(task.request)
        })
        .collect();
        assert_eq!(order, [0, 10, 1, 11, 2, 12]);
    }

    fn push_signatures(schedule: &mut Schedule<()>, uid: u32, kind: BatchKind, count: u32) {
        for request in 100 * uid..100 * uid + count {
            let task = Task { batch: Some(kind), ..task_for_uid(uid, request, false) };
            schedule.push(task).unwrap();
        }
    }

    fn next_batch(schedule: &mut Schedule<()>, idle: usize) -> Vec<u32> {
        schedule.pop_batch(idle).iter().map(|task| task.request).collect()
    }

    #[test]
    fn a_batch_is_formed_from_the_size_at_which_it_pays() {
        for (waiting, idle, taken) in [(3, 0, 1), (4, 0, 4), (20, 0, 8), (4, 1, 1), (7, 2, 5)] {
            let mut schedule = schedule(3, 100);
            push_signatures(&mut schedule, 0, BatchKind::Rsa3072, waiting);
            assert_eq!(next_batch(&mut schedule, idle).len(), taken, "{waiting}, {idle}");
        }
    }

    #[test]
    fn groups_take_turns_in_a_batch_and_other_kinds_keep_their_place() {
        let mut schedule = schedule(1, 200);
        push_signatures(&mut schedule, 0, BatchKind::Rsa2048, 40);
        push_signatures(&mut schedule, 1, BatchKind::Rsa3072, 2);
        push_signatures(&mut schedule, 2, BatchKind::Rsa2048, 2);
        assert_eq!(next_batch(&mut schedule, 0), [0, 200, 1, 201, 2, 3, 4, 5]);
        assert_eq!(next_batch(&mut schedule, 0), [100]);
        assert_eq!(next_batch(&mut schedule, 0), Vec::from_iter(6..14));
        assert_eq!(next_batch(&mut schedule, 0), [101]);
    }

    #[test]
    fn the_tasks_of_a_closed_connection_do_not_count_for_a_batch() {
        let mut schedule = schedule(1, 100);
        push_signatures(&mut schedule, 0, BatchKind::Rsa2048, 3);
        assert_eq!(schedule.remove(ConnectionId { slot: 1, serial: 0 }).len(), 1);
        assert_eq!(next_batch(&mut schedule, 0), [0]);
    }

    #[test]
    fn a_full_queue_returns_the_task_until_a_slot_is_free() {
        let mut schedule = schedule(1, 2);
        schedule.push(task_for_uid(0, 0, true)).unwrap();
        schedule.push(task_for_uid(1, 1, false)).unwrap();
        assert_eq!(schedule.push(task_for_uid(2, 2, false)).unwrap_err().request, 2);
        assert_eq!(schedule.pop().unwrap().request, 1);
        schedule.push(task_for_uid(3, 3, false)).unwrap();
        assert!(schedule.push(task_for_uid(4, 4, false)).is_err());
    }

    #[test]
    fn floods_leave_a_slot_for_a_new_group() {
        let mut schedule = schedule(2, 100);
        for (uid, expected) in [(0, 50), (1, 25), (2, 13), (3, 6)] {
            let accepted = (0..1000)
                .filter(|&request| schedule.push(task_for_uid(uid, request, true)).is_ok());
            assert_eq!(accepted.count(), expected, "group {uid}");
        }
        schedule.push(task_for_uid(4, 0, false)).unwrap();
        // A client with many waiting tasks can't add any, not even of the other kind.
        assert!(schedule.push(task_for_uid(0, 0, false)).is_err());
    }
}
