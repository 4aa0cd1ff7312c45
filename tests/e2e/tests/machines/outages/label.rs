//! A sequential model of one label, which at most one key can have.

use hsm_history::{Event, Model, Verdict};
use keycore_wire::KeyId;

/// A request with its result.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    /// A key with the label was created. Its id is unknown if the reply was lost.
    Created(Option<KeyId>),
    /// No key was created, because the label is taken.
    LabelTaken,
    /// The key was deleted.
    Deleted(KeyId),
    /// The key was not deleted, because it does not exist.
    NotFound(KeyId),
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
            |key| self.history.iter().any(|event| event.operation == Step::Created(Some(key)));
        let holds =
            |key| holder == Holder::Key(key) || holder == Holder::Unknown && !was_acknowledged(key);
        match step {
            Step::Created(key) => is_free.then_some(key.map_or(Holder::Unknown, Holder::Key)),
            Step::LabelTaken => (!is_free).then_some(holder),
            Step::Deleted(key) => holds(key).then_some(Holder::Nobody),
            Step::NotFound(key) => (holder != Holder::Key(key)).then_some(holder),
            Step::Found(None) => is_free.then_some(holder),
            Step::Found(Some(key)) => holds(key).then_some(Holder::Key(key)),
        }
    }
}

#[test]
fn non_linearizable_histories_are_detected() {
    use Step::{Created, Deleted, Found, LabelTaken, NotFound};

    let one = KeyId([1; 16]);
    let other = KeyId([2; 16]);
    let check_after_create = |steps: &[Step]| {
        let event = |(&operation, began)| Event {
            began,
            ended: (operation != Created(None)).then_some(began),
            operation,
        };
        check(&[Created(Some(one))].iter().chain(steps).zip(0..).map(event).collect::<Vec<_>>())
    };
    let valid =
        [LabelTaken, Deleted(one), NotFound(one), Created(None), Found(None), Found(Some(other))];
    assert_eq!(check_after_create(&valid), Verdict::Linearizable);
    for invalid in [
        &[Created(Some(other))][..],
        &[Found(None)],
        &[NotFound(one)],
        &[Deleted(one), Deleted(one)],
        &[Deleted(one), LabelTaken],
        &[Deleted(one), Created(None), Found(Some(one))],
    ] {
        assert_eq!(check_after_create(invalid), Verdict::Not, "{invalid:?}");
    }
}
