//! Status conditions, and the problems that they report.

use serde_json::{Value, json};

/// Messages quote text from objects, and the API server refuses a status with a very long one.
const MAX_MESSAGE_BYTES: usize = 2000;

/// The CRDs' limit on a list of conditions.
const MAX_CONDITIONS: usize = 8;

/// The types that this controller writes. Stored conditions of other types are kept.
const OWN_TYPES: [&str; 6] = [
    "Accepted",
    "Conflicted",
    "OverlappingTLSConfig",
    "PartiallyInvalid",
    "Programmed",
    "ResolvedRefs",
];

/// A condition without its time and generation.
#[derive(Clone)]
pub(super) struct Condition {
    kind: &'static str,
    status: &'static str,
    reason: &'static str,
    message: String,
}

impl Condition {
    /// Creates a condition that is true, with its type as the reason, unless there is a problem.
    pub(super) fn new(kind: &'static str, problem: Option<&Problem>) -> Self {
        match problem {
            Some(problem) => Self::with_status(kind, "False", problem),
            None => Self::with_status(kind, "True", &Problem::new(kind, "")),
        }
    }

    pub(super) fn with_status(kind: &'static str, status: &'static str, cause: &Problem) -> Self {
        Self { kind, status, reason: cause.reason, message: cause.message.clone() }
    }
}

/// Returns the list that replaces `stored`. A condition keeps its time until its status changes.
pub(super) fn merge<'a>(
    conditions: impl IntoIterator<Item = &'a Condition>,
    stored: &Value,
    generation: i64,
    now: &str,
) -> Value {
    let stored = items(stored);
    let own = conditions.into_iter().map(|new| {
        let old = stored.iter().find(|old| old["type"] == new.kind && old["status"] == new.status);
        let time = old.and_then(|old| old["lastTransitionTime"].as_str()).unwrap_or(now);
        json!({
            "type": new.kind,
            "status": new.status,
            "reason": new.reason,
            "message": new.message,
            "observedGeneration": generation,
            "lastTransitionTime": time,
        })
    });
    let others = stored.iter().filter(|old| !OWN_TYPES.iter().any(|kind| old["type"] == *kind));
    own.chain(others.cloned()).take(MAX_CONDITIONS).collect()
}

/// Returns the items of an array, and nothing for any other value.
pub(super) fn items(list: &Value) -> &[Value] {
    list.as_array().map(Vec::as_slice).unwrap_or_default()
}

/// Why a part of an object does not work.
#[derive(Clone, Debug)]
pub(super) struct Problem {
    /// One of the reasons that the Gateway API defines.
    pub(super) reason: &'static str,
    pub(super) message: String,
}

impl Problem {
    pub(super) fn new(reason: &'static str, message: impl Into<String>) -> Self {
        let mut message = message.into();
        message.truncate(message.floor_char_boundary(MAX_MESSAGE_BYTES));
        message.shrink_to_fit();
        Self { reason, message }
    }

    pub(super) fn unsupported(message: impl Into<String>) -> Self {
        Self::new("UnsupportedValue", message)
    }
}
