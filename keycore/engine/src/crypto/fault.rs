//! Lets a unit test make one self-test fail, to check that the engine then stops.

/// Whether a unit test made this self-test fail. Always false in a shipped engine.
#[cfg(not(test))]
pub(crate) const fn is_fault_injected(_name: &str) -> bool {
    false
}

#[cfg(test)]
pub(crate) use injection::{break_test, is_fault_injected};

#[cfg(test)]
mod injection {
    use core::cell::Cell;

    thread_local! {
        static BROKEN: Cell<Option<&'static str>> = const { Cell::new(None) };
    }

    /// Makes the self-test of this name fail on this thread from now on.
    pub(crate) fn break_test(name: Option<&'static str>) {
        BROKEN.set(name);
    }

    pub(crate) fn is_fault_injected(name: &str) -> bool {
        BROKEN.get() == Some(name)
    }
}
