//! The pool of stacks for fibers.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;
use std::{ptr, slice};

use corosensei::stack::{DefaultStack, Stack};

use crate::wipe::wipe_stack;

/// Reusable stacks for the fibers of one thread.
///
/// Each stack has [`StackPool::STACK_SIZE`] of address space; the kernel uses memory only for the
/// touched part. Below it is a guard page: code that needs more stack is killed by SIGSEGV instead
/// of overwriting the neighbouring memory. Clones share the pool.
#[derive(Clone)]
pub struct StackPool {
    shared: Rc<Shared>,
}

struct Shared {
    idle: RefCell<Vec<DefaultStack>>,
    max_idle: usize,
}

impl StackPool {
    /// Usable bytes of each stack. A TLS handshake with X25519MLKEM768 uses 60 KiB of it in a debug
    /// build, and verifying an ML-DSA-87 certificate about 70 KiB more.
    pub const STACK_SIZE: usize = 256 * 1024;

    /// Creates an empty pool. It keeps at most `max_idle` unused stacks.
    pub fn new(max_idle: usize) -> Self {
        Self { shared: Rc::new(Shared { idle: RefCell::new(Vec::new()), max_idle }) }
    }

    /// The number of unused stacks.
    pub fn idle(&self) -> usize {
        self.shared.idle.borrow().len()
    }

    /// Unmaps half of the unused stacks, but not the last one.
    pub fn shrink(&self) {
        let kept = self.idle().div_ceil(2);
        self.shared.idle.borrow_mut().truncate(kept);
    }

    /// Returns an unused stack, or a new one.
    pub(crate) fn take(&self) -> io::Result<DefaultStack> {
        let idle = self.shared.idle.borrow_mut().pop();
        idle.map_or_else(|| DefaultStack::new(Self::STACK_SIZE), Ok)
    }

    /// Wipes a fully unwound stack and returns it to the pool, or unmaps it if the pool is full.
    pub(crate) fn put(&self, stack: DefaultStack) {
        let mut idle = self.shared.idle.borrow_mut();
        if idle.len() < self.shared.max_idle {
            let start = ptr::with_exposed_provenance_mut(stack.base().get() - Self::STACK_SIZE);
            // SAFETY: `take` created the stack with this many writable bytes below its base.
            // Nothing runs on it or points into it any more.
            wipe_stack(unsafe { slice::from_raw_parts_mut(start, Self::STACK_SIZE) });
            idle.push(stack);
        }
    }
}
