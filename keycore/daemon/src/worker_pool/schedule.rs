//! Decides which job a free thread takes.

use std::num::NonZeroUsize;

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
        if task.heavy {
            self.heavy.push(task);
        } else {
            self.light.push(task);
        }
        Ok(())
    }

    /// Returns the next task for a free thread, which must then call [`Self::on_finished`].
    pub(crate) fn pop(&mut self) -> Option<Task<J>> {
        let heavy_allowed = self.heavy_running < self.heavy_limit && self.heavy.len() > 0;
        let take_heavy = heavy_allowed && (self.heavy_next || self.light.len() == 0);
        let task = if take_heavy { self.heavy.pop() } else { self.light.pop() }?;
        self.heavy_running += usize::from(task.heavy);
        self.heavy_next = !task.heavy;
        Some(task)
    }

    /// Number of waiting tasks.
    pub(crate) fn len(&self) -> usize {
        self.light.len() + self.heavy.len()
    }

    /// Number of a group's waiting tasks that are not heavy.
    pub(super) fn light_len(&self, group: ClientGroup) -> usize {
        self.light.group_len(group)
    }

    /// Records that a task from [`Schedule::pop`] has finished.
    pub(super) fn on_finished(&mut self, heavy: bool) {
        self.heavy_running -= usize::from(heavy);
    }

    /// Removes all tasks of one connection.
    pub(crate) fn remove(&mut self, connection: ConnectionId) -> Vec<Task<J>> {
        self.light.remove(connection).into_iter().chain(self.heavy.remove(connection)).collect()
    }

    /// Removes all tasks.
    pub(super) fn clear(&mut self) -> [FairQueue<J>; 2] {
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
