//! Generates scripts whose outcome does not depend on the speed of any process.

use super::endpoint::{Ending, Side, Transport};
use crate::testbed::Random;

/// Lengths around the size of a TLS record and of common buffers.
const LENGTHS: [usize; 10] = [1, 2, 100, 1460, 16_383, 16_384, 16_385, 65_536, 65_537, 300_000];

/// More than the kernel's largest send buffer, so the proxy has to wait for a paused reader.
const LARGE_LENGTH: usize = 5_000_000;

/// The steps of both sides of one stream.
#[derive(Debug)]
pub(super) struct Script {
    pub(super) client: Transport,
    pub(super) server: Transport,
    pub(super) steps: Vec<Step>,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Step {
    /// Queues this many bytes, and sends as many as the socket accepts.
    Write(Side, usize),
    /// Stops reading until the side's next `AwaitBytes` or `AwaitEnd`.
    Pause(Side),
    /// Lets bytes flow until there is a short silence.
    Settle,
    End(Side, Ending),
    /// Reads all bytes that the other side has written so far.
    AwaitBytes(Side),
    /// Waits until a paused side has something to read.
    AwaitUnread(Side),
    AwaitEnd(Side),
}

/// The fate of one direction of a stream.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum Outcome {
    /// The sender closed it cleanly.
    Complete,
    /// The sender closed TCP without `close_notify`. All its bytes must still arrive.
    Truncated,
    /// A side reset the stream, or the other direction broke. Bytes in flight may be lost.
    Aborted,
}

impl Script {
    pub(super) fn transport(&self, side: Side) -> Transport {
        match side {
            Side::Client => self.client,
            Side::Server => self.server,
        }
    }

    pub(super) fn bytes_sent_by(&self, sender: Side) -> usize {
        let length = |step: &Step| match *step {
            Step::Write(side, count) if side == sender => count,
            _ => 0,
        };
        self.steps.iter().map(length).sum()
    }

    /// Returns the outcome of the direction to `receiver`, or `None` if it doesn't wait for that.
    pub(super) fn outcome(&self, receiver: Side) -> Option<Outcome> {
        let mut outcome = None;
        for step in &self.steps {
            match *step {
                Step::End(side, ending) if side != receiver && outcome.is_none() => {
                    outcome = Some(self.outcome_of(side, ending));
                }
                Step::End(side, ending) if side == receiver && !self.is_clean(side, ending) => {
                    outcome = Some(Outcome::Aborted);
                }
                Step::AwaitEnd(side) if side == receiver => return outcome,
                _ => {}
            }
        }
        None
    }

    fn outcome_of(&self, side: Side, ending: Ending) -> Outcome {
        match ending {
            Ending::Reset => Outcome::Aborted,
            Ending::Fin if self.transport(side).is_tls() => Outcome::Truncated,
            _ => Outcome::Complete,
        }
    }

    fn is_clean(&self, side: Side, ending: Ending) -> bool {
        self.outcome_of(side, ending) == Outcome::Complete
    }

    /// Adds the steps of a stream that `first` ends first. `reply` is the other side's ending.
    fn fill(&mut self, random: &mut Random, first: Side, ending: Ending, reply: Option<Ending>) {
        let second = first.other();
        // HAProxy cancels its connection attempt if a client closes without having sent anything.
        let greeter = *random.pick(&Side::BOTH);
        self.steps.extend([Step::Write(greeter, 1), Step::AwaitBytes(greeter.other())]);
        self.add_traffic(random, &Side::BOTH);
        if ending == Ending::Reset && self.transport(first) == Transport::Unix {
            // Closing a Unix socket is only an error for its peer if there are unread bytes.
            self.steps.extend([Step::AwaitBytes(first), Step::Pause(first)]);
            self.steps.extend([Step::Write(second, 1), Step::AwaitUnread(first)]);
        }
        self.add_end(random, first, ending);
        let Some(reply) = reply else {
            self.steps.push(Step::AwaitEnd(second));
            // Without unread bytes, a Unix socket has no reset.
            if ending != Ending::Reset && self.transport(second) != Transport::Unix {
                // HAProxy would keep the other direction open.
                self.steps.extend([Step::End(second, Ending::Reset), Step::AwaitEnd(first)]);
            }
            return;
        };
        if random.one_in(2) {
            self.steps.push(Step::AwaitEnd(second));
        }
        self.add_traffic(random, &[second]);
        self.add_end(random, second, reply);
        self.steps.push(Step::AwaitEnd(first));
        if self.is_clean(second, reply) {
            self.steps.push(Step::AwaitEnd(second));
        }
    }

    fn add_traffic(&mut self, random: &mut Random, senders: &[Side]) {
        for _ in 0..random.below(7) {
            let sender = *random.pick(senders);
            match random.below(8) {
                0 => self.steps.push(Step::Pause(sender.other())),
                1 => self.steps.push(Step::AwaitBytes(sender.other())),
                2 => self.steps.push(Step::Settle),
                3 if random.one_in(4) => self.steps.extend([
                    Step::Pause(sender.other()),
                    Step::Write(sender, LARGE_LENGTH),
                    Step::Settle,
                ]),
                _ => self.steps.push(Step::Write(sender, *random.pick(&LENGTHS))),
            }
        }
    }

    /// The proxy may get an end while the receiver is paused, or together with the next step.
    fn add_end(&mut self, random: &mut Random, side: Side, ending: Ending) {
        self.steps.push(Step::End(side, ending));
        if random.one_in(2) {
            self.steps.push(Step::Settle);
        }
    }
}

/// Returns `count` scripts for each combination of transports and endings.
pub(super) fn generate(random: &mut Random, count: usize) -> Vec<Script> {
    let mut scripts = Vec::new();
    for client in [Transport::Tls12, Transport::Tls13] {
        for server in Transport::ALL {
            let empty = || Script { client, server, steps: Vec::new() };
            for (first, ending, reply) in endings(&empty()) {
                for _ in 0..count {
                    let mut script = empty();
                    script.fill(random, first, ending, reply);
                    scripts.push(script);
                }
            }
        }
    }
    scripts
}

/// Returns each way for a side to end first, with each reply if that leaves the stream half-open.
fn endings(script: &Script) -> Vec<(Side, Ending, Option<Ending>)> {
    let mut found = Vec::new();
    for first in Side::BOTH {
        let other = script.transport(first.other());
        for &ending in script.transport(first).endings() {
            if !script.is_clean(first, ending) {
                found.push((first, ending, None));
                continue;
            }
            // After a half-close, a Unix server can't be sent the unread byte that a reset needs.
            let is_possible =
                |reply: &&Ending| (other, **reply) != (Transport::Unix, Ending::Reset);
            let replies = other.endings().iter().filter(is_possible);
            found.extend(replies.map(|&reply| (first, ending, Some(reply))));
        }
    }
    found
}
