//! Limits the memory and the time of an import.
//!
//! Small input can have a huge translation: a variable can double repeatedly, and each location
//! gets a copy of everything that it inherits. So all code that multiplies its input charges a
//! [`Budget`]. Once that is exhausted, lookups find nothing and loops end early. The result is then
//! meaningless, and [`Budget::check`] keeps it from being printed.

use std::cell::Cell;
use std::rc::Rc;

/// The limit for the estimated memory of the input and of one server's translation, in bytes.
const MAX_WORKING_SIZE: usize = 512 << 20;

/// The limit for the estimated memory that printing and validating the result takes, in bytes.
const MAX_OUTPUT_SIZE: usize = 512 << 20;

/// The limit for all work. A step takes roughly 50 ns.
pub(super) const MAX_STEPS: usize = 200_000_000;

/// The resources that an import has used. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Budget(Rc<Usage>);

#[derive(Default)]
struct Usage {
    working_size: Cell<usize>,
    output_size: Cell<usize>,
    steps: Cell<usize>,
    exceeded: Cell<Option<Exceeded>>,
}

/// The first limit that an import has exceeded.
#[derive(Debug, Clone, Copy, thiserror::Error)]
pub(super) enum Exceeded {
    #[error("the translation needs too much memory: import fewer servers or locations at a time")]
    Memory,
    #[error("the translation takes too long: import fewer servers or locations at a time")]
    Time,
}

impl Budget {
    /// Charges work. Like the other methods that charge, it returns whether to continue.
    pub(super) fn step(&self, steps: usize) -> bool {
        self.charge(&self.0.steps, steps, MAX_STEPS, Exceeded::Time)
    }

    /// Charges memory that is in use until the end of the enclosing [`Self::scoped`].
    pub(super) fn hold(&self, size: usize) -> bool {
        self.charge(&self.0.working_size, size, MAX_WORKING_SIZE, Exceeded::Memory)
            && self.step(size / 64)
    }

    /// Charges memory for a part of the result.
    pub(super) fn output(&self, size: usize) -> bool {
        self.charge(&self.0.output_size, size, MAX_OUTPUT_SIZE, Exceeded::Memory)
    }

    /// Runs `work`, and then releases the memory that it has held.
    pub(super) fn scoped<T>(&self, work: impl FnOnce() -> T) -> T {
        let before = self.0.working_size.get();
        let result = work();
        self.0.working_size.set(before);
        result
    }

    pub(super) fn check(&self) -> Result<(), Exceeded> {
        self.0.exceeded.get().map_or(Ok(()), Err)
    }

    #[cfg(test)]
    pub(super) fn steps(&self) -> usize {
        self.0.steps.get()
    }

    fn charge(&self, used: &Cell<usize>, amount: usize, limit: usize, kind: Exceeded) -> bool {
        used.set(used.get().saturating_add(amount));
        let exceeded = self.0.exceeded.get().or((used.get() > limit).then_some(kind));
        self.0.exceeded.set(exceeded);
        exceeded.is_none()
    }
}
