//! Runs a future on its own stack, so that synchronous code inside it can wait without blocking the
//! thread.
//!
//! rustls asks for a handshake's signature through a synchronous callback, `Signer::sign`. If
//! another process makes the signature, the callback has to wait, and blocking the thread would
//! stall all its connections. So the handshake's future runs in a [`Fiber`], which has its own
//! stack. The callback calls [`wait`], which switches back to the code that polled the fiber, and
//! the next poll switches to the callback again. The future, its caller and the executor need no
//! changes.
//!
//! A fiber costs one pooled stack ([`StackPool`]), two allocations and two stack switches (about
//! ten nanoseconds each). A [`wait`] costs another two switches each time that its future is not
//! ready.
//!
//! A handshake leaves copies of its secrets behind. So a stack is wiped when its fiber ends, and
//! [`WipingAllocator`] does the same for the heap.
//!
//! # What code inside a fiber must not do
//!
//! It must not hold anything that belongs to the thread rather than to the fiber across a [`wait`]:
//! a span guard of `tracing`, a `RefCell` borrow, or a closure of a thread-local. This is never
//! unsound, but another fiber of the thread may find it in use.

#![allow(unsafe_code)] // switching stacks requires it; see the SAFETY comments

mod fiber;
#[cfg(feature = "mimalloc")]
mod mimalloc;
mod pages;
mod stack;
mod wait;
mod wipe;

pub use fiber::Fiber;
#[cfg(feature = "mimalloc")]
pub use mimalloc::Mimalloc;
pub use pages::release_pages;
pub use stack::StackPool;
pub use wait::{NotInFiber, in_fiber, wait};
pub use wipe::WipingAllocator;
