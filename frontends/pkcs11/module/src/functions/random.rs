//! Random numbers.

use cryptoki_sys::{CK_SESSION_HANDLE, CKR_GENERAL_ERROR, CKR_RANDOM_SEED_NOT_SUPPORTED};
use hsm_pkcs11_core::Fault;

use crate::MODULE;
use crate::arguments::{Bytes, OutSlice};
use crate::export::exported;

/// Maximum number of random bytes that are held in memory at once.
const CHUNK_LEN: usize = 1 << 16;

exported! {
    /// Not supported: the engines need no seed.
    fn C_SeedRandom(session: CK_SESSION_HANDLE, _seed[length]: Bytes) {
        MODULE.session_info(session)?;
        let reason = "the engines do not support seeding the random number generator";
        Err::<(), _>(Fault::new(CKR_RANDOM_SEED_NOT_SUPPORTED, reason))
    }

    /// Returns random bytes.
    fn C_GenerateRandom(session: CK_SESSION_HANDLE, bytes[length]: OutSlice<u8>) {
        let length = bytes.len()?;
        if length == 0 {
            return MODULE.session_info(session).map(drop);
        }
        for offset in (0..length).step_by(CHUNK_LEN) {
            let part = CHUNK_LEN.min(length - offset);
            let random = MODULE.random(session, part)?;
            if random.len() != part {
                return Err(Fault::new(CKR_GENERAL_ERROR, "too few random bytes"));
            }
            bytes.write(offset, &random)?;
        }
        Ok(())
    }
}
