//! SHA-256 without a heap allocation.

use core::mem::{MaybeUninit, size_of};

use aws_lc_sys as sys;

/// An incremental SHA-256 computation whose state is stored inline, so it is cheap to clone. The
/// state is zeroized on drop.
#[derive(Clone)]
pub struct Sha256(sys::SHA256_CTX);

impl Sha256 {
    /// Adds data.
    #[inline]
    pub fn update(&mut self, data: &[u8]) {
        // SAFETY: the context is initialized, and the length is that of the slice.
        let status =
            unsafe { sys::SHA256_Update(&raw mut self.0, data.as_ptr().cast(), data.len()) };
        assert_eq!(status, 1, "SHA256_Update can't fail");
    }

    /// Writes the digest. The state must not be used afterwards; it is borrowed because a move
    /// would leave a copy that is not zeroized.
    #[inline]
    pub fn finish(&mut self, digest: &mut [u8; 32]) {
        // SAFETY: the context is initialized, and the buffer has the length of its digest.
        let status = unsafe { sys::SHA256_Final(digest.as_mut_ptr(), &raw mut self.0) };
        assert_eq!(status, 1, "SHA256_Final can't fail");
    }
}

impl Default for Sha256 {
    #[inline]
    fn default() -> Self {
        sys::init();
        let mut context = MaybeUninit::uninit();
        // SAFETY: the function writes the whole context, and can't fail.
        Self(unsafe {
            sys::SHA256_Init(context.as_mut_ptr());
            context.assume_init()
        })
    }
}

impl Drop for Sha256 {
    #[inline]
    fn drop(&mut self) {
        // SAFETY: the length is that of the context, which contains only integers.
        unsafe { sys::OPENSSL_cleanse((&raw mut self.0).cast(), size_of::<sys::SHA256_CTX>()) }
    }
}
