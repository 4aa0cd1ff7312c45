//! The properties of an operation that the pool and the blocking client need.

use keycore_wire::{Effect, Operation, RefusalCode, Repeat};

/// The properties of an operation, without its content.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Traits {
    /// Its name, for errors.
    pub(crate) name: &'static str,
    /// Whether it may be sent again if its answer was lost.
    pub(crate) repeatable: bool,
    /// Whether a healthy engine answers it within milliseconds. Then silence means that something
    /// is wrong, and a second request is cheap, so a late one is hedged. Key generation, logins and
    /// changes are not quick.
    pub(crate) quick: bool,
    /// Whether it changes something in the store.
    pub(crate) changes: bool,
    /// Whether the request or its reply holds a secret. If so, their buffers are wiped.
    pub(crate) secret: bool,
}

impl Traits {
    /// The properties of `T`.
    pub(crate) const fn of<T: Operation>() -> Self {
        Self {
            name: T::NAME,
            repeatable: matches!(T::REPEAT, Repeat::Safe),
            quick: T::ROW.quick,
            changes: matches!(T::ROW.effect, Effect::Change),
            secret: T::SECRET,
        }
    }

    /// Whether the request may be sent again after this refusal, without carrying it out twice.
    pub(crate) fn may_retry_after(self, code: RefusalCode) -> bool {
        let surely_not_done = matches!(
            code,
            RefusalCode::TooManyInFlight
                | RefusalCode::NotLoggedIn
                | RefusalCode::SessionEnded
                | RefusalCode::Overloaded
                | RefusalCode::ShuttingDown
                | RefusalCode::Sealed
                | RefusalCode::CutOff
                | RefusalCode::ClockOff
                | RefusalCode::ReadOnly
        );
        code.is_worth_retrying() && (self.repeatable || surely_not_done)
    }
}

/// Whether the engine does no work for anybody until somebody has mended something. Another one
/// may.
pub(crate) fn stops_the_engine(code: RefusalCode) -> bool {
    matches!(code, RefusalCode::SelfTestFailed | RefusalCode::Sealed | RefusalCode::CutOff)
}

/// Whether the next requests should go to other engines, because this one will refuse them as well.
pub(crate) fn speaks_for_others(code: RefusalCode) -> bool {
    stops_the_engine(code) || matches!(code, RefusalCode::StoreUnavailable | RefusalCode::ReadOnly)
}

/// Whether the connection has to log in again before it can send other requests.
pub(crate) fn ends_the_session(code: RefusalCode) -> bool {
    matches!(code, RefusalCode::NotLoggedIn | RefusalCode::SessionEnded)
}
