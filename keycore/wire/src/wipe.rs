//! Zeroization at the speed of `memset`, for buffers that may hold a whole message.
//!
//! `Zeroize` writes one volatile byte at a time, which takes longer than encrypting that byte.

use core::mem::MaybeUninit;
use core::ops::{Deref, DerefMut};

use zeroize::optimization_barrier;

/// A faster `Zeroizing<Vec<u8>>`. It too leaves a copy behind if it grows beyond its capacity.
#[derive(Clone, Default)]
pub struct WipedVec(Vec<u8>);

impl From<Vec<u8>> for WipedVec {
    fn from(bytes: Vec<u8>) -> Self {
        Self(bytes)
    }
}

impl Deref for WipedVec {
    type Target = Vec<u8>;

    fn deref(&self) -> &Vec<u8> {
        &self.0
    }
}

impl DerefMut for WipedVec {
    fn deref_mut(&mut self) -> &mut Vec<u8> {
        &mut self.0
    }
}

impl Drop for WipedVec {
    fn drop(&mut self) {
        wipe_vec(&mut self.0);
    }
}

/// Zeroizes `bytes`, even if they are never read again.
pub fn wipe_slice(bytes: &mut [u8]) {
    bytes.fill(0);
    optimization_barrier(bytes);
}

/// Clears `bytes` and zeroizes its whole capacity, even if it is freed next.
pub fn wipe_vec(bytes: &mut Vec<u8>) {
    bytes.clear();
    let allocation = bytes.spare_capacity_mut();
    allocation.fill(MaybeUninit::new(0));
    optimization_barrier(allocation);
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use std::os::unix::fs::FileExt;

    use super::*;

    fn read(start: *const u8) -> [u8; 100] {
        let memory = std::fs::File::open("/proc/self/mem").unwrap();
        let mut content = [1; 100];
        memory.read_exact_at(&mut content, start.expose_provenance() as u64).unwrap();
        content
    }

    #[test]
    fn a_long_reply_wipes_the_buffer_that_it_outgrows() {
        let mut bytes = Vec::with_capacity(200);
        bytes.resize(100, 7);
        let outgrown = bytes.as_ptr();
        let plaintext = crate::Plaintext { bytes: crate::Secret::new(vec![8; 32_768]) };
        crate::Reply::encode(&Ok(plaintext.into()), &mut bytes);
        assert!(!read(outgrown).windows(16).any(|window| window == [7; 16]));
        assert!(bytes.starts_with(&[7; 100]) && bytes.ends_with(&[8; 32_768]));
    }

    #[test]
    fn wiping_a_vector_covers_its_spare_capacity() {
        let mut bytes = vec![7; 100];
        bytes.truncate(10);
        assert_eq!(read(bytes.as_ptr()), [7; 100]);
        wipe_vec(&mut bytes);
        assert_eq!(read(bytes.as_ptr()), [0; 100]);
        assert!(bytes.is_empty());
    }
}
