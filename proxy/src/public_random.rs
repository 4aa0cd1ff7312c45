//! Random bytes for values that are sent to the client, such as hello randoms and connection ids.
//!
//! A call to AWS-LC's generator costs about as much as 500 bytes of its output, so each thread
//! buffers them. A virtual machine that is cloned repeats its buffers, so keys and AEAD nonces must
//! not come from here.

use std::cell::RefCell;

use rustls::crypto::{GetRandomFailed, SecureRandom};

const BUFFER_LEN: usize = 1024;

thread_local! {
    /// The buffer, and the number of bytes at its start that are unused.
    static BUFFER: RefCell<([u8; BUFFER_LEN], usize)> =
        const { RefCell::new(([0; BUFFER_LEN], 0)) };
}

/// AWS-LC's generator behind a buffer. A rustls server uses it for hello randoms, session ids and
/// the values that accompany a ticket, but not for key shares.
#[derive(Debug)]
pub(crate) struct PublicRandom;

impl SecureRandom for PublicRandom {
    fn fill(&self, output: &mut [u8]) -> Result<(), GetRandomFailed> {
        BUFFER.with_borrow_mut(|(buffer, unused)| {
            for part in output.chunks_mut(BUFFER_LEN) {
                if *unused < part.len() {
                    aws_lc_rs::rand::fill(buffer).map_err(|_| GetRandomFailed)?;
                    *unused = BUFFER_LEN;
                }
                *unused -= part.len();
                part.copy_from_slice(&buffer[*unused..][..part.len()]);
            }
            Ok(())
        })
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn no_bytes_are_returned_twice() {
        let mut all = Vec::new();
        for length in [32, 4, 0, 1000, 32, 1024, 3000, 12].repeat(4) {
            let mut output = vec![0; length];
            PublicRandom.fill(&mut output).unwrap();
            all.extend(output);
        }
        let distinct: HashSet<_> = all.windows(12).collect();
        assert_eq!(distinct.len(), all.len() - 11);
    }
}
