//! A sequential model of one label, which at most one key can have.

use hsm_history::{Event, Model, Verdict};
use keycore_wire::KeyId;

/// A request with its answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// A key with the label was made. Its id is unknown if the answer was lost.
    Made(Option<KeyId>),
    /// None was made, because the label is taken.
    Taken,
    /// The key was deleted.
    Deleted(KeyId),
    /// The key was not deleted, because it does not exist.
    Gone(KeyId),
    /// The label was looked up.
    Found(Option<KeyId>),
}

/// Checks whether the history of one label is linearizable.
pub(super) fn check(history: &[Event<Step>]) -> Verdict {
    hsm_history::check(&Label { history }, Holder::Nobody, history, 5_000_000)
}

struct Label<'a> {
    history: &'a [Event<Step>],
}

#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Holder {
    Nobody,
    Key(KeyId),
    /// A key whose id nobody has learned yet.
    Unknown,
}

impl Model for Label<'_> {
    type State = Holder;
    type Operation = Step;

    fn apply(&self, &holder: &Holder, &step: &Step) -> Option<Holder> {
        let is_free = holder == Holder::Nobody;
        let was_acknowledged =
            |key| self.history.iter().any(|it| it.operation == Step::Made(Some(key)));
        let holds =
            |key| holder == Holder::Key(key) || holder == Holder::Unknown && !was_acknowledged(key);
        match step {
            Step::Made(key) => is_free.then_some(key.map_or(Holder::Unknown, Holder::Key)),
            Step::Taken => (!is_free).then_some(holder),
            Step::Deleted(key) => holds(key).then_some(Holder::Nobody),
            Step::Gone(key) => (holder != Holder::Key(key)).then_some(holder),
            Step::Found(None) => is_free.then_some(holder),
            Step::Found(Some(key)) => holds(key).then_some(Holder::Key(key)),
        }
    }
}

#[test]
fn non_linearizable_histories_are_detected() {
    use Step::{Deleted, Found, Gone, Made, Taken};

    let one = KeyId([1; 16]);
    let other = KeyId([2; 16]);
    let after_making_one = |steps: &[Step]| {
        let event = |(&operation, began)| Event {
            began,
            ended: (operation != Made(None)).then_some(began),
            operation,
        };
        check(&[Made(Some(one))].iter().chain(steps).zip(0..).map(event).collect::<Vec<_>>())
    };
    let right = [Taken, Deleted(one), Gone(one), Made(None), Found(None), Found(Some(other))];
    assert_eq!(after_making_one(&right), Verdict::Linearizable);
    for wrong in [
        &[Made(Some(other))][..],
        &[Found(None)],
        &[Gone(one)],
        &[Deleted(one), Deleted(one)],
        &[Deleted(one), Taken],
        &[Deleted(one), Made(None), Found(Some(one))],
    ] {
        assert_eq!(after_making_one(wrong), Verdict::Not, "{wrong:?}");
    }
}
