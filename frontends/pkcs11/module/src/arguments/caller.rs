//! A test caller that passes arbitrary valid and invalid arguments.

use core::ptr::null_mut;

use cryptoki_sys::CK_ULONG;

/// A pseudorandom generator, and the memory that its arguments point into.
pub(super) struct Caller {
    state: u64,
    memory: Vec<u8>,
    /// The allocations of `allocate`, which must outlive their use.
    allocations: Vec<Box<[u8]>>,
}

/// A pointer and a length, as a caller passes them.
pub(super) struct RawBytes {
    pub(super) pointer: *mut u8,
    pub(super) length: CK_ULONG,
    /// The expected bytes, or `None` if the argument must be refused.
    pub(super) value: Option<Vec<u8>>,
}

impl Caller {
    pub(super) fn new(seed: u64) -> Self {
        let mut caller = Self { state: seed, memory: Vec::new(), allocations: Vec::new() };
        caller.memory = (0..4096).map(|_| caller.number() as u8).collect();
        caller
    }

    /// SplitMix64.
    pub(super) fn number(&mut self) -> u64 {
        self.state = self.state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.state;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    pub(super) fn below(&mut self, limit: usize) -> usize {
        usize::try_from(self.number() % limit as u64).unwrap()
    }

    /// Returns bytes at a random address, sometimes with NULL or an implausible length.
    pub(super) fn bytes(&mut self) -> RawBytes {
        let from = self.below(self.memory.len());
        let length = self.below(self.memory.len() - from + 1).min(self.below(64));
        let pointer = self.memory.as_mut_ptr().wrapping_add(from);
        let value = self.memory[from..from + length].to_vec();
        let implausible = [u64::MAX, 1 << 63, 1 << 40, (1 << 20) + 1][self.below(4)];
        match self.below(16) {
            0 => RawBytes { pointer: null_mut(), length: 0, value: Some(Vec::new()) },
            1 => RawBytes { pointer: null_mut(), length: 1 + length as CK_ULONG, value: None },
            2 => RawBytes { pointer, length: implausible, value: None },
            _ => RawBytes { pointer, length: length as CK_ULONG, value: Some(value) },
        }
    }

    /// Copies structures to a random, usually unaligned, address.
    pub(super) fn allocate<T: Copy>(&mut self, structures: &[T]) -> *mut T {
        let shift = self.below(8);
        let size = size_of_val(structures);
        let mut bytes = vec![0; shift + size].into_boxed_slice();
        let pointer = bytes.as_mut_ptr().wrapping_add(shift);
        // SAFETY: `bytes` was just allocated with enough space.
        unsafe { structures.as_ptr().cast::<u8>().copy_to_nonoverlapping(pointer, size) };
        self.allocations.push(bytes);
        pointer.cast()
    }

    /// Frees the allocations of `allocate`.
    pub(super) fn free_allocations(&mut self) {
        self.allocations.clear();
    }
}
