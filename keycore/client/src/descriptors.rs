//! Tracks the file descriptors of open connections.

use core::ffi::c_int;
use core::sync::atomic::{AtomicU64, Ordering};
use std::sync::Arc;

/// The file descriptors of open connections.
///
/// A forked child inherits them, but the connections belong to its parent. The child must close
/// them before it uses any descriptor, or the engines keep unused connections open. Descriptors of
/// other threads have no owner in the child, so they can only be closed by number.
pub struct OpenDescriptors([AtomicU64; Self::WORDS]);

impl OpenDescriptors {
    /// The size of the bitmap. Descriptors above 65,535 are not tracked, so they stay open in a
    /// child.
    const WORDS: usize = 1024;

    /// Creates an empty set.
    pub const fn new() -> Self {
        Self([const { AtomicU64::new(0) }; Self::WORDS])
    }

    /// Removes and returns all descriptors. The caller must close them immediately, and their
    /// former owners must never close them.
    pub fn take(&self) -> impl Iterator<Item = c_int> {
        self.0.iter().zip(0..).flat_map(|(word, index)| {
            let bits = word.swap(0, Ordering::SeqCst);
            (0..64).filter(move |bit| bits >> bit & 1 == 1).map(move |bit| index * 64 + bit)
        })
    }

    /// Tracks a descriptor until the returned guard is dropped.
    pub(crate) fn register(self: &Arc<Self>, descriptor: c_int) -> Registration {
        if let Some((word, bit)) = self.slot(descriptor) {
            word.fetch_or(bit, Ordering::SeqCst);
        }
        Registration { descriptors: Arc::clone(self), descriptor }
    }

    fn slot(&self, descriptor: c_int) -> Option<(&AtomicU64, u64)> {
        let index = usize::try_from(descriptor).ok()?;
        Some((self.0.get(index / 64)?, 1 << (index % 64)))
    }
}

impl Default for OpenDescriptors {
    fn default() -> Self {
        Self::new()
    }
}

/// A guard that keeps a descriptor in [`OpenDescriptors`].
pub(crate) struct Registration {
    descriptors: Arc<OpenDescriptors>,
    descriptor: c_int,
}

impl Drop for Registration {
    fn drop(&mut self) {
        if let Some((word, bit)) = self.descriptors.slot(self.descriptor) {
            word.fetch_and(!bit, Ordering::SeqCst);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn open_descriptors_are_taken_once() {
        let descriptors = Arc::new(OpenDescriptors::new());
        let guards = [3, 63, 64, 65_535, 65_536].map(|number| descriptors.register(number));
        drop(descriptors.register(7));
        assert_eq!(descriptors.take().collect::<Vec<_>>(), [3, 63, 64, 65_535]);
        assert_eq!(descriptors.take().count(), 0);
        drop(guards);
    }
}
