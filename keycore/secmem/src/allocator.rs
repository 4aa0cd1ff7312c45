//! Keeps the C allocator from holding on to locked memory.

/// Makes large buffers return to the kernel when they are freed, and turns off huge pages. Call it
/// before spawning a thread.
///
/// By default, glibc raises its threshold for `mmap` to the size of the largest freed buffer. The
/// arena of each thread then keeps such a buffer, for example Argon2's 19 MiB.
pub fn limit_retained_memory() {
    let _unsupported = rustix::thread::disable_transparent_huge_pages(true);
    #[cfg(target_env = "gnu")]
    {
        use core::ffi::c_int;

        const M_TRIM_THRESHOLD: c_int = -1;
        const M_MMAP_THRESHOLD: c_int = -3;
        unsafe extern "C" {
            fn mallopt(parameter: c_int, value: c_int) -> c_int;
        }
        // SAFETY: these calls only set two numbers, under the allocator's lock.
        unsafe {
            mallopt(M_MMAP_THRESHOLD, 256 << 10);
            mallopt(M_TRIM_THRESHOLD, 2 << 20);
        }
    }
}
