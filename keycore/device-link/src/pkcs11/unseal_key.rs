//! Chooses the key that wraps unseal files: the strongest that the token offers.
//!
//! Each type has its own label, so a stronger key is added beside an old one, whose files still
//! open.

use aws_lc_rs::digest::{SHA256, digest};
use keycore_link::device::KeyReference;

use super::{TokenSession, aes_wrapping, generation, objects};
use crate::failure::Fault;
use crate::protocol::{KeyDescription, UNSEAL_KEY_LABEL};
use crate::uri::key_uri;

const AES_SUFFIX: &str = "-aes";

/// The sizes to try after AES, with the suffixes of their labels.
const LARGE_RSA: [(usize, &str); 2] = [(4096, "-rsa4096"), (3072, "-rsa3072")];

/// The only size that every TPM supports. Its label has no suffix, as in release 0.7.0.
const MIN_RSA_BITS: usize = 2048;

/// Finds or generates the key, and returns its URI. Only a refusal leads to a weaker type.
pub(super) fn ensure(session: &TokenSession, label: &str) -> Result<String, Fault> {
    let key = reference(label, AES_SUFFIX);
    match aes_wrapping::ensure_key(session, &key) {
        Err(Fault::Request(_)) => {}
        outcome => return outcome.map(|()| key_uri(&key)),
    }
    for (bits, suffix) in LARGE_RSA {
        let key = reference(label, suffix);
        match generation::ensure_decryption_key(session, &key, bits) {
            Err(Fault::Request(_)) => {}
            outcome => return outcome.map(|()| key_uri(&key)),
        }
    }
    let key = reference(label, "");
    generation::ensure_decryption_key(session, &key, MIN_RSA_BITS).map(|()| key_uri(&key))
}

/// Keeps the link's own unseal keys from being adopted, even if the token lets them sign.
pub(super) fn refuse_adoption(found: KeyDescription) -> Result<KeyDescription, Fault> {
    if is_own(&found.key) {
        return Err(Fault::refused("a key that unseals can't be adopted"));
    }
    Ok(found)
}

/// NetHSM lets every RSA key sign, and replaces its label, so only the id tells the purpose.
pub(super) fn is_own(key: &KeyReference) -> bool {
    let mut suffixes = LARGE_RSA.into_iter().map(|(_, suffix)| suffix).chain([""]);
    suffixes.any(|suffix| key.id == reference(UNSEAL_KEY_LABEL, suffix).id)
}

/// Derives the `CKA_ID` from the label, so that every machine uses the same one.
fn reference(label: &str, suffix: &str) -> KeyReference {
    let label = format!("{label}{suffix}");
    let id = digest(&SHA256, label.as_bytes()).as_ref()[..objects::ID_LEN].to_vec();
    KeyReference { id, label }
}
