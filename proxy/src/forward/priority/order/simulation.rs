//! Compares generated mixes of responses with the same mixes without priorities.
//!
//! The clock stands still, so only the limits in bytes can end a wait.

use proptest::prelude::*;
use proptest::sample::select;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use super::*;

const KIB: usize = 1024;
const ENDLESS: usize = usize::MAX;

/// The manual states these two: the length of a small response, and its delay for each competitor.
/// It loses rounds for [`MAX_YIELDED`] and two turns. A lone competitor sends twice in each.
const MAX_SMALL_LEN: usize = 64 * KIB;
const MAX_DELAY: usize = 1024 * KIB;

/// A response that the client requests again whenever it is complete.
#[derive(Debug, Clone, Copy)]
struct Competitor {
    class: Class,
    len: usize,
}

#[derive(Debug, Clone)]
struct Mix {
    competitors: Vec<Competitor>,
    /// The bytes that are sent before the small response starts.
    start: usize,
    small: (Class, usize),
    quantum: usize,
}

/// A connection whose responses always have data.
struct Link {
    order: SendOrder,
    quantum: usize,
    /// Each response, and the bytes that are left of it.
    responses: Vec<(Sender, usize)>,
    next_id: u64,
    sent: usize,
}

impl Mix {
    fn without_priorities(&self) -> Self {
        let mut control = self.clone();
        control.small.0 = Class::Unordered;
        for competitor in &mut control.competitors {
            competitor.class = Class::Unordered;
        }
        control
    }

    /// Returns the bytes that are sent from the start of the small response to its end, or a number
    /// above `limit`.
    fn duration(&self, limit: usize) -> usize {
        let mut link = Link {
            order: SendOrder::default(),
            quantum: self.quantum,
            responses: Vec::new(),
            next_id: 0,
            sent: 0,
        };
        for competitor in &self.competitors {
            let response = link.request(competitor.class, competitor.len);
            link.responses.push(response);
        }
        while link.sent < self.start {
            link.send(&self.competitors);
        }
        link.sent = 0;
        let small = link.request(self.small.0, self.small.1);
        link.responses.push(small);
        while link.responses[self.competitors.len()].1 > 0 && link.sent <= limit {
            link.send(&self.competitors);
        }
        link.sent
    }

    fn assert_delay(&self, per_competitor: usize) {
        let control = self.without_priorities().duration(usize::MAX);
        let limit = control + per_competitor * self.competitors.len();
        assert!(self.duration(limit) <= limit, "{control} bytes without priorities: {self:?}");
    }
}

impl Link {
    fn request(&mut self, class: Class, len: usize) -> (Sender, usize) {
        let mut sender = Sender::new(self.order.clone(), self.next_id, class);
        self.next_id += 1;
        sender.wait(&Context::from_waker(Waker::noop()));
        (sender, len)
    }

    /// Lets the response that has the turn send.
    fn send(&mut self, competitors: &[Competitor]) {
        if self.order.needs_turn(&Context::from_waker(Waker::noop())) {
            self.order.start_turn(self.quantum);
        }
        let index = self.responses.iter().position(|(sender, _)| sender.credit() > 0).unwrap();
        let (sender, left) = &mut self.responses[index];
        let len = sender.take(*left);
        *left -= len;
        self.sent += len;
        if *left == 0
            && let Some(competitor) = competitors.get(index)
        {
            self.responses[index] = self.request(competitor.class, competitor.len);
        }
    }
}

fn classes() -> impl Strategy<Value = Class> {
    let priorities = || {
        (0..8_u8, any::<bool>())
            .prop_map(|(urgency, is_incremental)| Priority { urgency, is_incremental })
    };
    prop_oneof![
        12 => priorities().prop_map(Class::Ordered),
        1 => priorities().prop_map(Class::TimeCritical),
        1 => Just(Class::Unordered),
    ]
}

fn mixes() -> impl Iterator<Item = Mix> {
    let lengths = prop_oneof![KIB..MAX_SMALL_LEN, KIB..2048 * KIB, Just(ENDLESS)];
    let competitor = (classes(), lengths).prop_map(|(class, len)| Competitor { class, len });
    let strategy = (
        prop::collection::vec(competitor, 1..12),
        prop_oneof![Just(0), 0..2048 * KIB],
        (classes(), 1..=MAX_SMALL_LEN),
        select(vec![MIN_QUANTUM, 3 * MIN_QUANTUM, 8 * MIN_QUANTUM, LARGE_CHUNK]),
    );
    let mut runner = TestRunner::deterministic();
    std::iter::repeat_with(move || {
        let (competitors, start, small, quantum) =
            strategy.new_tree(&mut runner).unwrap().current();
        Mix { competitors, start, small, quantum }
    })
}

#[tokio::test(start_paused = true)]
async fn priorities_delay_a_small_response_by_a_bounded_number_of_bytes() {
    for mix in mixes().take(1000) {
        mix.assert_delay(MAX_DELAY);
    }
}

#[tokio::test(start_paused = true)]
async fn responses_that_have_run_for_long_delay_a_small_one_by_one_turn() {
    for mut mix in mixes().take(200) {
        for competitor in &mut mix.competitors {
            competitor.len = ENDLESS;
        }
        mix.start = 2 * MAX_LEAD * mix.competitors.len();
        mix.assert_delay(mix.quantum);
    }
}
