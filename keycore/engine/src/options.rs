//! The engine's settings, and the current time: the daemon passes both in.

pub(crate) mod backup_plan;

use core::num::NonZeroUsize;
use core::time::Duration;

use keycore_audit::Retention;
use keycore_link::REPLICAS_OF_A_MACHINE;
use keycore_wire::frame::MAX_FRAME;
use keycore_wire::{MAX_SHARES, UnixMillis, ZoneName};

/// The current time by the caller's clocks: the engine reads no clock itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Now {
    /// Wall clock. It decides when sessions end on every replica, and dates audit records.
    pub wall: UnixMillis,
    /// Monotonic clock: the time since some fixed point of this process. It ends a session even if
    /// the wall clock is set back, and shows when the wall clock jumps: `clock.rs` has the rules.
    pub mono: Duration,
}

/// The engine's settings, from the daemon's configuration.
///
/// Gains fields over time: construct it with `..Options::new(…)`.
#[derive(Debug, Clone)]
pub struct Options {
    /// This replica's number in the cluster: 0, 1, 2… on machine 0, 64, 65… on machine 1
    /// ([`keycore_link::replica_number`]).
    pub replica: u16,
    /// The zone that it runs in, for cluster information.
    pub zone: Option<ZoneName>,
    /// The process id that cluster information names.
    pub pid: u32,
    /// Most requests in flight on a connection, as announced in the hello; the daemon enforces it.
    pub max_in_flight: u16,
    /// Longest frame in bytes, as announced in the hello; the daemon enforces it. At most
    /// [`MAX_FRAME`].
    pub max_frame: u32,
    /// Most unsealed private keys in memory; the least recently used makes room.
    pub key_cache: NonZeroUsize,
    /// How long a login lasts.
    pub session_lifetime: Duration,
    /// How long a login lasts without being used. It has no effect if it is not shorter than the
    /// lifetime, which is the default.
    pub session_idle: Duration,
    /// The cost of hashing a password.
    pub password_cost: PasswordCost,
    /// The cost of stretching an unseal passphrase that is set from now on.
    pub unseal_cost: PasswordCost,
    /// Most users in the cluster.
    pub max_users: u64,
    /// Most keys in the cluster.
    pub max_keys: u64,
    /// Most keys of one user, including its session keys.
    pub max_user_keys: u64,
    /// Most objects in the cluster: certificates, data and public keys of users.
    pub max_objects: u64,
    /// Most objects of one user.
    pub max_user_objects: u64,
    /// Most users that a key is shared with; at most [`MAX_SHARES`].
    pub max_key_shares: usize,
    /// Whether RSA keys may be made that both sign and decrypt. Keys that were made with both keep
    /// them.
    pub rsa_sign_and_decrypt: bool,
    /// Most sessions of one user with connections to this replica. A login that would open one more
    /// is refused.
    pub max_user_sessions: usize,
    /// Losses of audit records that the operator accepted, so that the engine starts all the same:
    /// replica, and last record that its anchor covers.
    pub accepted_audit_losses: Vec<(u16, u64)>,
    /// How long this engine goes on signing when it learns nothing of changes on other machines.
    pub stale_for: Duration,
    /// How much of this replica's audit log is kept; all by default.
    pub audit_retention: Retention,
}

// Clients tell by it which audit logs belong to a machine.
const _: () = assert!(keycore_wire::ENGINES_OF_A_MACHINE == REPLICAS_OF_A_MACHINE);

impl Options {
    /// The number of this machine in the cluster.
    pub(crate) fn machine(&self) -> u16 {
        self.replica / REPLICAS_OF_A_MACHINE
    }

    /// How long a login lasts, with and without being used.
    pub(crate) fn session_limits(&self) -> SessionLimits {
        SessionLimits { lifetime: self.session_lifetime, idle: self.session_idle }
    }

    /// What a new RSA key may be for.
    pub(crate) fn rsa_purposes(&self) -> RsaPurposes {
        if self.rsa_sign_and_decrypt { RsaPurposes::SignAndDecrypt } else { RsaPurposes::One }
    }

    /// The defaults, for a replica.
    pub fn new(replica: u16, pid: u32) -> Self {
        Self {
            replica,
            zone: None,
            pid,
            max_in_flight: 1024,
            max_frame: u32::try_from(MAX_FRAME).unwrap_or(u32::MAX),
            key_cache: NonZeroUsize::new(10_000).unwrap_or(NonZeroUsize::MIN),
            session_lifetime: Duration::from_hours(12),
            session_idle: Duration::from_hours(30 * 24),
            password_cost: PasswordCost::default(),
            unseal_cost: PasswordCost::new(64 * 1024, 3),
            max_users: 1024,
            max_keys: 1_000_000,
            max_user_keys: 1_000_000,
            max_objects: 100_000,
            max_user_objects: 100_000,
            max_key_shares: MAX_SHARES,
            rsa_sign_and_decrypt: false,
            max_user_sessions: 4_000,
            accepted_audit_losses: Vec::new(),
            stale_for: Duration::from_hours(1),
            audit_retention: Retention::default(),
        }
    }
}

/// What one RSA key may be for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RsaPurposes {
    /// One purpose, as all other keys.
    One,
    /// One purpose, or signing together with decrypting.
    SignAndDecrypt,
}

/// How long sessions last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SessionLimits {
    pub(crate) lifetime: Duration,
    /// How long they last without being used.
    pub(crate) idle: Duration,
}

impl SessionLimits {
    /// Whether unused sessions end before their lifetime does. If not, a token is not renewed when
    /// it is resumed.
    pub(crate) fn has_idle_timeout(self) -> bool {
        self.idle < self.lifetime
    }
}

/// Argon2id's parameters (RFC 9106) for passwords set from now on; a stored hash keeps those that
/// it was made with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PasswordCost {
    memory_kib: u32,
    passes: u32,
}

impl PasswordCost {
    /// Least memory that [`PasswordCost::new`] takes, in KiB: OWASP's recommendation for two
    /// passes.
    pub const MIN_MEMORY_KIB: u32 = 19 * 1024;

    /// Least number of passes that [`PasswordCost::new`] takes.
    pub const MIN_PASSES: u32 = 2;

    /// A cost of `memory_kib` KiB and `passes` passes, raised to the floor if it is below. One
    /// lane.
    #[must_use]
    pub fn new(memory_kib: u32, passes: u32) -> Self {
        Self {
            memory_kib: memory_kib.max(Self::MIN_MEMORY_KIB),
            passes: passes.max(Self::MIN_PASSES),
        }
    }

    /// The cheapest that Argon2 allows: for tests, which hash hundreds of passwords that protect
    /// nothing.
    #[must_use]
    pub const fn insecure_for_tests() -> Self {
        Self { memory_kib: 8, passes: 1 }
    }

    pub(crate) fn memory_kib(self) -> u32 {
        self.memory_kib
    }

    pub(crate) fn passes(self) -> u32 {
        self.passes
    }
}

impl Default for PasswordCost {
    fn default() -> Self {
        Self::new(Self::MIN_MEMORY_KIB, Self::MIN_PASSES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_configured_cost_is_raised_to_the_minimum() {
        assert_eq!(PasswordCost::new(1, 1), PasswordCost::default());
        let dear = PasswordCost::new(64 * 1024, 3);
        assert_eq!((dear.memory_kib(), dear.passes()), (64 * 1024, 3));
    }
}
