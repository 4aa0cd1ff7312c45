//! Returns the memory of a buffer that can't be freed.

use rustix::mm::{Advice, madvise};

/// Gives the whole pages within `buffer` back to the kernel. They lose their contents, and take no
/// memory until they are written again.
pub fn release_pages(buffer: &mut [u8]) {
    let page = rustix::param::page_size();
    let start = buffer.as_ptr().addr().wrapping_neg() % page;
    let len = buffer.len().saturating_sub(start) / page * page;
    if len > 0 {
        let pages = buffer[start..start + len].as_mut_ptr();
        // SAFETY: the pages are borrowed exclusively and stay mapped. Only their bytes change.
        let _kept = unsafe { madvise(pages.cast(), len, Advice::LinuxDontNeed) };
    }
}
