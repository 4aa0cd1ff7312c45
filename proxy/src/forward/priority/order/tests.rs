use super::*;

fn ordered(urgency: u8, is_incremental: bool) -> Class {
    Class::Ordered(Priority { urgency, is_incremental })
}

fn queued(order: &SendOrder, id: u64, class: Class) -> Sender {
    let mut sender = Sender::new(order.clone(), id, class);
    sender.wait(&Context::from_waker(Waker::noop()));
    sender
}

fn connection(classes: &[Class]) -> (SendOrder, Vec<Sender>) {
    let order = SendOrder::default();
    let senders = (0..).zip(classes).map(|(id, &class)| queued(&order, id, class)).collect();
    (order, senders)
}

/// Returns how many of 60 turns each sender gets.
fn shares(order: &SendOrder, senders: &mut [Sender]) -> Vec<usize> {
    let mut shares = vec![0; senders.len()];
    for _ in 0..60 {
        assert!(order.needs_turn(&Context::from_waker(Waker::noop())));
        order.start_turn(1);
        for (share, sender) in shares.iter_mut().zip(&mut *senders) {
            *share += sender.take(9);
        }
    }
    shares
}

#[tokio::test(start_paused = true)]
async fn turns_go_to_the_most_urgent_response() {
    let events = Class::TimeCritical(Priority::DEFAULT);
    for (classes, expected) in [
        ([ordered(3, true), ordered(0, true), ordered(1, false)], [0, 60, 0]),
        ([ordered(3, true), ordered(3, false), ordered(3, false)], [0, 60, 0]),
        ([ordered(1, true), ordered(1, true), ordered(1, true)], [20, 20, 20]),
        ([Class::Unordered, ordered(7, true), ordered(0, false)], [20, 0, 40]),
        ([events, ordered(7, true), ordered(0, false)], [20, 0, 40]),
        ([events, ordered(7, true), Class::Unordered], [40, 0, 20]),
    ] {
        let (order, mut senders) = connection(&classes);
        assert_eq!(shares(&order, &mut senders), expected, "{classes:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn long_transfers_share_equally_and_give_half_to_a_new_urgent_one() {
    let (order, mut senders) = connection(&[ordered(1, false), ordered(7, false)]);
    tokio::time::advance(PRIORITY_PERIOD).await;
    assert_eq!(shares(&order, &mut senders), [30, 30]);
    senders.push(queued(&order, 2, ordered(0, false)));
    assert_eq!(shares(&order, &mut senders), [10, 10, 40]);
}

#[tokio::test(start_paused = true)]
async fn a_response_shares_equally_after_its_lead_even_if_it_pauses() {
    for (is_incremental, lead) in [(false, MAX_LEAD), (true, MAX_INCREMENTAL_LEAD)] {
        let (order, mut senders) = connection(&[ordered(0, is_incremental)]);
        order.start_turn(lead - 60);
        assert_eq!(senders[0].take(lead), lead - 60);
        senders.push(queued(&order, 1, ordered(7, true)));
        assert_eq!(shares(&order, &mut senders), [60, 0]);
        assert_eq!(shares(&order, &mut senders), [30, 30]);
        senders[0].leave();
        senders[0].wait(&Context::from_waker(Waker::noop()));
        assert_eq!(shares(&order, &mut senders), [30, 30]);
    }
}

#[tokio::test(start_paused = true)]
async fn a_response_that_has_yielded_enough_keeps_half_of_its_turns() {
    let (order, mut senders) = connection(&[ordered(7, true), ordered(0, false)]);
    order.start_turn(MAX_YIELDED);
    assert_eq!(senders[1].take(MAX_YIELDED), MAX_YIELDED);
    assert_eq!(shares(&order, &mut senders), [15, 45]);
    senders[0].leave();
    senders[0].wait(&Context::from_waker(Waker::noop()));
    assert_eq!(shares(&order, &mut senders), [15, 45]);
}

#[tokio::test(start_paused = true)]
async fn a_response_that_pauses_or_ends_passes_on_its_turn() {
    let (order, mut senders) = connection(&[0, 1, 2].map(|urgency| ordered(urgency, false)));
    order.start_turn(100);
    assert_eq!(senders[0].take(30), 30);
    senders[0].leave();
    assert_eq!(senders.iter().map(Sender::credit).collect::<Vec<_>>(), [0, 70, 0]);
    senders.remove(1);
    assert_eq!(senders[1].credit(), 70);
}

#[test]
fn messages_are_limited_in_each_turn() {
    let (order, senders) = connection(&[ordered(7, true)]);
    for _ in 0..2 {
        order.start_turn(1);
        assert!(senders[0].take_message(MESSAGE_CREDIT));
        assert!(!senders[0].take_message(1));
    }
}

#[test]
fn in_quinn_old_data_goes_before_urgent_data() {
    let (order, mut senders) = connection(&[ordered(0, false), ordered(7, true)]);
    let old = senders[1].quic_priority();
    assert!(senders[0].quic_priority() > old);
    shares(&order, &mut senders);
    assert!(senders[0].quic_priority() < old);
}

#[test]
fn a_response_without_a_priority_waits_for_one_frame_of_each_other() {
    let (order, mut senders) = connection(&[ordered(5, true), ordered(5, true), Class::Unordered]);
    order.start_turn(60_000);
    let sent = (0..5).map(|index| senders[index % 3].take(LARGE_CHUNK));
    assert_eq!(sent.collect::<Vec<_>>(), [15_000, 15_000, 15_000, 15_000, 0]);
}
