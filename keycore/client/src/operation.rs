//! The properties of an operation that the pool and the blocking client need.

use keycore_wire::{
    BackupList, Effect, ListMachines, Operation, QuorumPolicy, Recorded, RefusalCode, Repeat,
    SessionList, TlsSign, TlsSignTimed,
};

use crate::last_seen::Order;

/// The static properties of an operation.
#[derive(Debug, Clone, Copy)]
pub(crate) struct OperationInfo {
    /// The operation's name, for error messages.
    pub(crate) name: &'static str,
    /// Whether the request can be repeated if its reply is lost.
    pub(crate) repeatable: bool,
    /// Whether a healthy engine replies within milliseconds. For such operations a late reply
    /// indicates a problem and a second request is cheap, so they are hedged. Key generation,
    /// logins and store changes are not quick.
    pub(crate) quick: bool,
    /// Whether the operation modifies the store.
    pub(crate) is_write: bool,
    /// Whether the reply describes the cluster's store, and should come from an engine in contact.
    pub(crate) reads_store: bool,
    /// How the request depends on what the client has seen.
    pub(crate) order: Order,
    /// Whether the request or its reply contains a secret, so that their buffers must be zeroized.
    pub(crate) secret: bool,
}

impl OperationInfo {
    /// Returns the properties of `T`.
    pub(crate) const fn of<T: Operation>() -> Self {
        // Unrecorded reads, sessions and backups describe the engine that answers.
        let reads_store = matches!(T::ROW.effect, Effect::Read)
            && !matches!(T::ROW.recorded, Recorded::Never)
            && T::ROW.opcode != SessionList::ROW.opcode
            && T::ROW.opcode != BackupList::ROW.opcode;
        let order = match T::ROW.effect {
            _ if T::OPCODE == TlsSign::OPCODE || T::OPCODE == TlsSignTimed::OPCODE => Order::Any,
            Effect::Read if reads_store || T::OPCODE == QuorumPolicy::OPCODE => Order::Read,
            Effect::Read if T::OPCODE == ListMachines::OPCODE => Order::History,
            Effect::Read => Order::Any,
            Effect::Login | Effect::Session => Order::History,
            Effect::Use => Order::Read,
            Effect::Change => Order::Change,
        };
        Self {
            name: T::NAME,
            repeatable: matches!(T::REPEAT, Repeat::Safe),
            quick: T::ROW.quick,
            is_write: matches!(T::ROW.effect, Effect::Change),
            reads_store,
            order,
            secret: T::SECRET,
        }
    }

    /// Returns whether the request can be retried after this refusal without executing it twice.
    pub(crate) fn may_retry_after(self, code: RefusalCode) -> bool {
        code.is_retryable() && (self.repeatable || was_not_executed(code))
    }
}

/// Returns whether a retryable refusal guarantees that the request had no effect. An engine that
/// can't audit a change answers `ReadOnly` if another machine may make it.
pub(crate) fn was_not_executed(code: RefusalCode) -> bool {
    matches!(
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
            | RefusalCode::Superseded
    )
}

/// Returns whether an unavailable engine also counts as down, and gets no call until it accepts a
/// login. One with a failing disk or hanging workers remains the last resort instead: it may sign
/// again at any moment.
pub(crate) fn is_engine_down(code: RefusalCode) -> bool {
    code.is_engine_unavailable()
        && !matches!(code, RefusalCode::AuditUnavailable | RefusalCode::ShuttingDown)
}

/// Returns whether the engine will refuse later requests too, so that others should get them.
pub(crate) fn should_avoid_engine(code: RefusalCode) -> bool {
    code.is_engine_unavailable() || is_store_outage(code) || code == RefusalCode::Superseded
}

/// Returns whether the engine can't commit to its store, and so can't check a password.
pub(crate) fn is_store_outage(code: RefusalCode) -> bool {
    matches!(code, RefusalCode::StoreUnavailable | RefusalCode::ReadOnly)
}

/// Returns whether the connection must log in again before it can send other requests.
pub(crate) fn requires_login(code: RefusalCode) -> bool {
    matches!(code, RefusalCode::NotLoggedIn | RefusalCode::SessionEnded)
}
