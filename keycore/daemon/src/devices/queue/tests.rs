//! Tests of a device's queue, with a simulated clock.

use super::*;

const WEB: ClientGroup = ClientGroup::Local(1);
const MAIL: ClientGroup = ClientGroup::Local(2);
const SECOND: Duration = Duration::from_secs(1);

fn millis(count: u64) -> Duration {
    Duration::from_millis(count)
}

/// Returns a queue whose device has needed `time` for one signature.
fn queue(sessions: usize, time: Duration) -> Queue<u8> {
    let mut queue = Queue::new(4096);
    queue.set_limits(sessions, SECOND);
    assert!(offer(&mut queue, WEB, 0, Duration::ZERO));
    queue.pop(Duration::ZERO).unwrap();
    queue.on_finished(1, 1, time);
    queue
}

/// Queues a job for a key if it is admitted. The job is the key's number.
fn offer(queue: &mut Queue<u8>, group: ClientGroup, key: u8, now: Duration) -> bool {
    let is_admitted = queue.admits(group, KeyId([key; 16]), now);
    if is_admitted {
        let connection = ConnectionId { slot: key.into(), serial: 0 };
        let entry = Entry { connection, request: 0, queued_at: now, job: key };
        queue.push(group, KeyId([key; 16]), entry);
    }
    is_admitted
}

/// Offers a job every `period` for 24 s to a device that serves one at a time. Returns the number
/// of signatures and the longest wait.
fn overload(time: Duration, period: u64) -> (u32, Duration) {
    let mut queue = queue(1, time);
    let mut busy_until = None;
    let mut signatures = 0;
    let mut longest = Duration::ZERO;
    for tick in 0..=24_000 {
        let now = time + millis(tick);
        if busy_until.take_if(|until| now >= *until).is_some() {
            queue.on_finished(1, 1, now);
            signatures += 1;
        }
        if tick % period == 0 {
            offer(&mut queue, WEB, 1, now);
        }
        assert!(queue.expire(now).is_empty(), "an admitted job was dropped");
        if let Some(entry) = queue.pop(now) {
            longest = longest.max(now.saturating_sub(entry.queued_at));
            busy_until = Some(now + time);
        }
    }
    (signatures, longest)
}

#[test]
fn an_overloaded_device_keeps_its_full_rate_and_a_bounded_wait() {
    for (time, period, expected) in [(SECOND, 333, 24), (millis(100), 33, 240)] {
        let (signatures, longest) = overload(time, period);
        assert_eq!(signatures, expected);
        assert!(longest <= SECOND, "{longest:?}");
    }
}

#[test]
fn results_that_arrive_together_give_the_true_rate() {
    for sessions in [4, 16, 32] {
        let mut queue = queue(sessions, millis(1));
        let mut now = SECOND;
        for _ in 0..40 {
            for _ in 0..sessions {
                assert!(offer(&mut queue, WEB, 1, now));
                queue.pop(now).unwrap();
            }
            now += millis(100);
            queue.on_finished(sessions, sessions, now);
        }
        let admitted = (0..2000).filter(|_| offer(&mut queue, WEB, 1, now)).count();
        assert_eq!(admitted, 10 * sessions + 1, "a second of work for {sessions} sessions");
    }
}

#[test]
fn a_flood_for_one_key_leaves_room_for_other_keys_and_users() {
    let mut queue = queue(1, millis(100));
    let flood = (0..100).filter(|_| offer(&mut queue, WEB, 1, SECOND)).count();
    assert_eq!(flood, 11);
    assert!(offer(&mut queue, WEB, 2, SECOND));
    assert!(offer(&mut queue, MAIL, 3, SECOND));
    assert!(offer(&mut queue, MAIL, 3, SECOND));
    let order = [(); 5].map(|()| {
        let entry = queue.pop(SECOND).unwrap();
        assert!(queue.pop(SECOND).is_none(), "the only session is in use");
        queue.on_finished(1, 0, SECOND);
        entry.job
    });
    assert_eq!(order, [1, 3, 2, 3, 1]);
}

#[test]
fn one_pause_does_not_make_a_fast_device_refuse_a_burst() {
    let mut queue = queue(8, millis(1));
    assert!(offer(&mut queue, WEB, 1, SECOND));
    queue.pop(SECOND).unwrap();
    queue.on_finished(1, 1, 4 * SECOND);
    assert!((0..400).all(|_| offer(&mut queue, WEB, 1, 4 * SECOND)));
}

#[test]
fn a_device_that_has_become_slow_is_noticed_after_two_signatures() {
    let mut queue = queue(1, millis(1));
    for start in [SECOND, 2 * SECOND] {
        assert!(offer(&mut queue, WEB, 1, start));
        queue.pop(start).unwrap();
        queue.on_finished(1, 1, start + SECOND);
    }
    assert_eq!((0..10).filter(|_| offer(&mut queue, WEB, 1, 3 * SECOND)).count(), 2);
}

#[test]
fn jobs_that_were_admitted_at_a_higher_rate_are_refused_early() {
    let mut queue = queue(1, millis(1));
    assert!((0..50).all(|_| offer(&mut queue, WEB, 1, SECOND)));
    for start in [1000, 1100] {
        queue.pop(millis(start)).unwrap();
        queue.on_finished(1, 1, millis(start + 100));
    }
    assert_eq!((queue.expire(millis(1200)).len(), queue.load()), (19, 29));
}

#[test]
fn admitted_jobs_are_served_when_another_replica_takes_half_of_the_device() {
    let mut queue = queue(1, millis(100));
    assert!((0..11).all(|_| offer(&mut queue, WEB, 1, SECOND)));
    for start in (0..11).map(|turn| SECOND + millis(200) * turn) {
        queue.pop(start).unwrap();
        assert!(queue.expire(start + millis(199)).is_empty());
        queue.on_finished(1, 1, start + millis(200));
    }
}

#[test]
fn jobs_behind_a_hung_call_expire() {
    let mut queue = queue(1, millis(1));
    for key in 1..=3 {
        assert!(offer(&mut queue, WEB, key, SECOND * key.into()));
    }
    queue.pop(SECOND).unwrap();
    let expired: Vec<_> = queue.expire(4 * SECOND).iter().map(|entry| entry.job).collect();
    assert_eq!((expired, queue.load()), (vec![2], 2));
    assert_eq!(queue.remove(|entry, _| entry.connection.slot == 3).len(), 1);
    assert_eq!((queue.load(), queue.users.len()), (1, 0));
}

#[test]
fn the_queue_is_bounded_before_the_rate_is_known() {
    let mut queue = Queue::new(100);
    assert_eq!((0..100).filter(|&key| offer(&mut queue, WEB, key, SECOND)).count(), 50);
    assert!(offer(&mut queue, MAIL, 0, SECOND));
}
