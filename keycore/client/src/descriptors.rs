//! The descriptors of a process that belong to connections.

use core::ffi::c_int;
use core::sync::atomic::{AtomicU64, Ordering};
use std::sync::Arc;

/// The descriptors of open connections.
///
/// A forked process inherits them, but the connections are its parent's. It has to close them
/// before it uses any descriptor, or else the engines keep connections that nobody uses. Those of
/// threads that were not forked are owned by nobody in the child, so they can only be closed by
/// number.
pub struct OpenDescriptors([AtomicU64; Self::WORDS]);

impl OpenDescriptors {
    /// Descriptors above 65,535 are not noted: a child keeps them open.
    const WORDS: usize = 1024;

    /// None is open.
    pub const fn new() -> Self {
        Self([const { AtomicU64::new(0) }; Self::WORDS])
    }

    /// Takes the numbers of all that are open. They must be closed at once, and whoever owns one of
    /// them must never close it.
    pub fn take(&self) -> impl Iterator<Item = c_int> {
        self.0.iter().zip(0..).flat_map(|(word, at)| {
            let bits = word.swap(0, Ordering::SeqCst);
            (0..64).filter(move |bit| bits >> bit & 1 == 1).map(move |bit| at * 64 + bit)
        })
    }

    /// Notes a descriptor until the returned value is dropped.
    pub(crate) fn register(self: &Arc<Self>, descriptor: c_int) -> Registered {
        if let Some((word, bit)) = self.place(descriptor) {
            word.fetch_or(bit, Ordering::SeqCst);
        }
        Registered { all: Arc::clone(self), descriptor }
    }

    fn place(&self, descriptor: c_int) -> Option<(&AtomicU64, u64)> {
        let at = usize::try_from(descriptor).ok()?;
        Some((self.0.get(at / 64)?, 1 << (at % 64)))
    }
}

impl Default for OpenDescriptors {
    fn default() -> Self {
        Self::new()
    }
}

/// Notes that a descriptor is open.
pub(crate) struct Registered {
    all: Arc<OpenDescriptors>,
    descriptor: c_int,
}

impl Drop for Registered {
    fn drop(&mut self) {
        if let Some((word, bit)) = self.all.place(self.descriptor) {
            word.fetch_and(!bit, Ordering::SeqCst);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_open_ones_are_taken_once() {
        let all = Arc::new(OpenDescriptors::new());
        let noted = [3, 63, 64, 65_535, 65_536].map(|number| all.register(number));
        drop(all.register(7));
        assert_eq!(all.take().collect::<Vec<_>>(), [3, 63, 64, 65_535]);
        assert_eq!(all.take().count(), 0);
        drop(noted);
    }
}
