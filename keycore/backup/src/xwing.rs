//! The hybrid KEM MLKEM768-X25519, also called X-Wing (draft-ietf-hpke-pq). Its shared secret is
//! safe as long as either ML-KEM-768 or X25519 is. AWS-LC has both parts, but not the combination.

use aws_lc_rs::agreement::{self, UnparsedPublicKey, X25519};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::kem::{DecapsulationKey, EncapsulationKey, ML_KEM_768};
use keycore_evp::MlKemKeyPair;
use keycore_wire::{HashAlgorithm, KeyAlgorithm};
use zeroize::Zeroizing;

pub(crate) const ML_KEM_PUBLIC_LEN: usize = 1184;
const ML_KEM_CIPHERTEXT_LEN: usize = 1088;
const ML_KEM_SEED_LEN: usize = MlKemKeyPair::SEED_LEN;
const X25519_LEN: usize = 32;

/// Length of a ciphertext: that of ML-KEM, followed by an ephemeral X25519 public key.
pub(crate) const CIPHERTEXT_LEN: usize = ML_KEM_CIPHERTEXT_LEN + X25519_LEN;

/// The KEM's domain separator.
const LABEL: &[u8] = br"\.//^\";

/// A private key. AWS-LC wipes both parts when they are dropped.
pub(crate) struct PrivateKey {
    ml_kem: DecapsulationKey,
    x25519: agreement::PrivateKey,
    pub(crate) ml_kem_public: [u8; ML_KEM_PUBLIC_LEN],
    pub(crate) x25519_public: [u8; X25519_LEN],
}

impl PrivateKey {
    pub(crate) fn from_seed(seed: &[u8; 32]) -> Result<Self, Unspecified> {
        let mut expanded = Zeroizing::new(vec![0; ML_KEM_SEED_LEN + X25519_LEN]);
        keycore_evp::shake256(seed, &mut expanded).map_err(|_| Unspecified)?;
        let (ml_kem_seed, x25519) =
            expanded.split_first_chunk::<ML_KEM_SEED_LEN>().ok_or(Unspecified)?;
        let pair = MlKemKeyPair::from_seed(KeyAlgorithm::MlKem768, ml_kem_seed)
            .map_err(|_| Unspecified)?;
        let ml_kem = DecapsulationKey::new(&ML_KEM_768, &pair.private)?;
        let x25519 = agreement::PrivateKey::from_private_key(&X25519, x25519)?;
        let x25519_public = x25519.compute_public_key()?.as_ref().try_into()?;
        let ml_kem_public = pair.public.as_slice().try_into()?;
        Ok(Self { ml_kem, x25519, ml_kem_public, x25519_public })
    }

    /// Returns the shared secret. A ciphertext for another key gives a different secret, and no
    /// error. A wrong length or a low-order X25519 point is an error.
    pub(crate) fn decapsulate(&self, ciphertext: &[u8]) -> Result<Zeroizing<Vec<u8>>, Unspecified> {
        if ciphertext.len() != CIPHERTEXT_LEN {
            return Err(Unspecified);
        }
        let (ml_kem, share) = ciphertext.split_at(ML_KEM_CIPHERTEXT_LEN);
        let ml_kem_secret = self.ml_kem.decapsulate(ml_kem.into())?;
        let peer = UnparsedPublicKey::new(&X25519, share);
        agreement::agree(&self.x25519, peer, Unspecified, |x25519_secret| {
            combine(ml_kem_secret.as_ref(), x25519_secret, share, &self.x25519_public)
        })
    }
}

/// Returns a ciphertext for the public key with these two parts, and its new shared secret.
pub(crate) fn encapsulate(
    ml_kem: &[u8; ML_KEM_PUBLIC_LEN],
    x25519: &[u8; X25519_LEN],
) -> Result<(Vec<u8>, Zeroizing<Vec<u8>>), Unspecified> {
    let (ciphertext, ml_kem_secret) = EncapsulationKey::new(&ML_KEM_768, ml_kem)?.encapsulate()?;
    let ephemeral = agreement::PrivateKey::generate(&X25519)?;
    let share = ephemeral.compute_public_key()?;
    let peer = UnparsedPublicKey::new(&X25519, x25519);
    let secret = agreement::agree(&ephemeral, peer, Unspecified, |x25519_secret| {
        combine(ml_kem_secret.as_ref(), x25519_secret, share.as_ref(), x25519)
    })?;
    Ok(([ciphertext.as_ref(), share.as_ref()].concat(), secret))
}

fn combine(
    ml_kem_secret: &[u8],
    x25519_secret: &[u8],
    share: &[u8],
    x25519_public: &[u8],
) -> Result<Zeroizing<Vec<u8>>, Unspecified> {
    let input =
        Zeroizing::new([ml_kem_secret, x25519_secret, share, x25519_public, LABEL].concat());
    // A digest of aws-lc-rs can't be wiped.
    keycore_evp::digest(HashAlgorithm::Sha3_256, &input)
        .map(Zeroizing::new)
        .map_err(|_| Unspecified)
}
