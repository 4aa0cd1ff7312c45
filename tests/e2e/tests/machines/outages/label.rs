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
    hsm_history::check(&Label { history }, LabelState::Free, history, 5_000_000)
}

struct Label<'a> {
    history: &'a [Event<Step>],
}

/// The key that has the label, if any.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum LabelState {
    Free,
    Key(KeyId),
    /// The label belongs to a key whose id no client has seen yet.
    Unknown,
}

impl Model for Label<'_> {
    type State = LabelState;
    type Operation = Step;

    fn apply(&self, &state: &LabelState, &step: &Step) -> Option<LabelState> {
        let is_free = state == LabelState::Free;
        let was_acknowledged =
            |key| self.history.iter().any(|event| event.operation == Step::Created(Some(key)));
        let holds = |key| {
            state == LabelState::Key(key) || state == LabelState::Unknown && !was_acknowledged(key)
        };
        match step {
            Step::Created(key) => {
                is_free.then_some(key.map_or(LabelState::Unknown, LabelState::Key))
            }
            Step::LabelTaken => (!is_free).then_some(state),
            Step::Deleted(key) => holds(key).then_some(LabelState::Free),
            Step::NotFound(key) => (state != LabelState::Key(key)).then_some(state),
            Step::Found(None) => is_free.then_some(state),
            Step::Found(Some(key)) => holds(key).then_some(LabelState::Key(key)),
        }
    }
}

#[test]
fn non_linearizable_histories_are_detected() {
    use Step::{Created, Deleted, Found, LabelTaken, NotFound};

    let key_1 = KeyId([1; 16]);
    let key_2 = KeyId([2; 16]);
    let check_after_create = |steps: &[Step]| {
        let event = |(&operation, invoked_at)| Event {
            invoked_at,
            completed_at: (operation != Created(None)).then_some(invoked_at),
            operation,
        };
        check(&[Created(Some(key_1))].iter().chain(steps).zip(0..).map(event).collect::<Vec<_>>())
    };
    let valid = [
        LabelTaken,
        Deleted(key_1),
        NotFound(key_1),
        Created(None),
        Found(None),
        Found(Some(key_2)),
    ];
    assert_eq!(check_after_create(&valid), Verdict::Linearizable);
    for invalid in [
        &[Created(Some(key_2))][..],
        &[Found(None)],
        &[NotFound(key_1)],
        &[Deleted(key_1), Deleted(key_1)],
        &[Deleted(key_1), LabelTaken],
        &[Deleted(key_1), Created(None), Found(Some(key_1))],
    ] {
        assert_eq!(check_after_create(invalid), Verdict::NotLinearizable, "{invalid:?}");
    }
}
