//! mimalloc as a global allocator.

use std::alloc::{GlobalAlloc, Layout};

use libmimalloc_sys::{
    mi_free, mi_malloc, mi_malloc_aligned, mi_realloc_aligned, mi_zalloc_aligned,
};

/// Like the allocator of the `mimalloc` crate, but it requests an alignment only where necessary.
/// Such a request takes twice as long, and often gets a block of the next size class.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Mimalloc;

impl Mimalloc {
    /// Creates the allocator.
    pub const fn new() -> Self {
        Self
    }

    /// Gives up the calling thread's empty pages, and returns those to the kernel that have been
    /// unused for a second. mimalloc itself does that only while the thread allocates.
    pub fn release_unused() {
        // The binding in libmimalloc-sys needs another dependency.
        unsafe extern "C" {
            fn mi_collect(force: bool);
        }
        // An empty page of large blocks is given up only by the fourth collection.
        for _ in 0..4 {
            // SAFETY: any thread may call it at any time, and it frees no block that is in use.
            unsafe { mi_collect(false) }
        }
    }
}

// SAFETY: mimalloc returns null, or a block of at least the requested size and alignment.
unsafe impl GlobalAlloc for Mimalloc {
    #[inline]
    unsafe fn alloc(&self, layout: Layout) -> *mut u8 {
        // SAFETY: every block is aligned for a pointer, which links it while it is free.
        unsafe {
            if layout.align() <= align_of::<*const u8>() {
                mi_malloc(layout.size()).cast()
            } else {
                mi_malloc_aligned(layout.size(), layout.align()).cast()
            }
        }
    }

    #[inline]
    unsafe fn alloc_zeroed(&self, layout: Layout) -> *mut u8 {
        // SAFETY: a layout's alignment is a power of two.
        unsafe { mi_zalloc_aligned(layout.size(), layout.align()).cast() }
    }

    #[inline]
    unsafe fn dealloc(&self, start: *mut u8, _: Layout) {
        // SAFETY: the caller guarantees that the block is from this allocator.
        unsafe { mi_free(start.cast()) }
    }

    #[inline]
    unsafe fn realloc(&self, old: *mut u8, layout: Layout, new_size: usize) -> *mut u8 {
        // SAFETY: the caller guarantees that the block is from this allocator.
        unsafe { mi_realloc_aligned(old.cast(), new_size, layout.align()).cast() }
    }
}
