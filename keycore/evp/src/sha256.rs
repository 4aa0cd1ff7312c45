//! The compression function of SHA-256.

#![allow(deprecated)]

use core::mem::MaybeUninit;

use aws_lc_sys as sys;
use zeroize::Zeroize;

/// The chaining value of a SHA-256 computation. It is cheaper to clone and to zeroize than AWS-LC's
/// context, because the caller buffers and pads the input. It is zeroized on drop.
#[deprecated(note = "use `Hasher`: AWS-LC reserves this function for derivatives of SHA-256")]
#[derive(Clone)]
pub struct Sha256State([u32; 8]);

impl Sha256State {
    /// Processes whole blocks.
    #[inline]
    pub fn compress(&mut self, blocks: &[[u8; 64]]) {
        if !blocks.is_empty() {
            // SAFETY: the state has eight words, and the count is that of the slice. The assembly
            // requires at least one block.
            unsafe {
                sys::SHA256_TransformBlocks(
                    self.0.as_mut_ptr(),
                    blocks.as_ptr().cast(),
                    blocks.len(),
                );
            }
        }
    }

    /// Writes the state, which is the digest once the padding has been processed.
    #[inline]
    pub fn write_to(&self, digest: &mut [u8; 32]) {
        for (bytes, word) in digest.as_chunks_mut().0.iter_mut().zip(&self.0) {
            *bytes = word.to_be_bytes();
        }
    }
}

impl Default for Sha256State {
    #[inline]
    fn default() -> Self {
        sys::init();
        let mut context = MaybeUninit::uninit();
        // SAFETY: the function writes the whole context, and can't fail.
        Self(unsafe {
            sys::SHA256_Init(context.as_mut_ptr());
            context.assume_init().h
        })
    }
}

impl Drop for Sha256State {
    #[inline]
    fn drop(&mut self) {
        self.0.zeroize();
    }
}
