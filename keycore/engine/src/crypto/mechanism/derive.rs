//! Derivation of secret keys.

use aws_lc_rs::agreement::{self, UnparsedPublicKey, agree};
use aws_lc_rs::hkdf::{KeyType, Salt};
use aws_lc_rs::kdf::{get_kbkdf_ctr_hmac_algorithm, kbkdf_ctr_hmac};
use keycore_wire::der::SEQUENCE;
use keycore_wire::{
    DeriveAlgorithm, DeriveMechanism, HashAlgorithm, KeyAlgorithm, SignAlgorithm, SignMechanism,
};
use zeroize::Zeroizing;

use super::{
    bad_input, check_not_fips, evp_failed, hash, mac, not_supported, unsupported_mechanism,
};
use crate::crypto::material::{Material, SecretKey};
use crate::crypto::private_key::{Pair, PrivateKey};
use crate::crypto::public_key::{PublicKey, PublicKeyKind};
use crate::denial::Denial;

/// Derives `length` bytes.
pub(crate) fn derive<'a>(
    key: &Material,
    algorithm: impl Into<DeriveAlgorithm<'a>>,
    length: usize,
) -> Result<Zeroizing<Vec<u8>>, Denial> {
    let algorithm = algorithm.into();
    match algorithm.basic() {
        Some(mechanism) => derive_basic(key, mechanism, length),
        None => derive_extended(key, algorithm, length),
    }
}

fn derive_basic(
    key: &Material,
    mechanism: DeriveMechanism<'_>,
    length: usize,
) -> Result<Zeroizing<Vec<u8>>, Denial> {
    match (key, mechanism) {
        (Material::Private(private), DeriveMechanism::Ecdh { peer }) => {
            ecdh(private, peer, |shared| leftmost(shared, length))
        }
        (Material::Private(private), DeriveMechanism::EcdhX963 { peer, hash, info }) => {
            ecdh(private, peer, |shared| hash_kdf(hash.into(), false, shared, info, length))
        }
        (Material::Secret(secret), DeriveMechanism::CounterKdf { hash, fixed_input }) => {
            let Some(id) = hash::algorithms(hash).counter_kdf else {
                let algorithm = DeriveAlgorithm::CounterKdf {
                    prf: SignAlgorithm::Hmac(hash.into()),
                    before: &[],
                    counter_len: 4,
                    little_endian: false,
                    after: fixed_input,
                };
                return derive_extended(key, algorithm, length);
            };
            let algorithm = get_kbkdf_ctr_hmac_algorithm(id)
                .ok_or_else(|| Denial::internal("aws-lc does not support this counter KDF"))?;
            let mut out = Zeroizing::new(vec![0; length]);
            kbkdf_ctr_hmac(algorithm, secret.expose(), fixed_input, &mut out)?;
            Ok(out)
        }
        (Material::Secret(secret), DeriveMechanism::Hkdf { hash, salt, info }) => {
            let Some(algorithm) = hash::algorithms(hash).hkdf else {
                let algorithm =
                    DeriveAlgorithm::Hkdf { hash: hash.into(), extract: true, salt, info };
                return derive_extended(key, algorithm, length);
            };
            let mut out = Zeroizing::new(vec![0; length]);
            let info = [info];
            let prk = Salt::new(algorithm, salt).extract(secret.expose());
            prk.expand(&info, Length(length))
                .and_then(|okm| okm.fill(&mut out))
                .map_err(|_| bad_input("HKDF output is limited to 255 times the hash length"))?;
            Ok(out)
        }
        (
            _,
            DeriveMechanism::Ecdh { .. }
            | DeriveMechanism::EcdhX963 { .. }
            | DeriveMechanism::CounterKdf { .. }
            | DeriveMechanism::Hkdf { .. },
        ) => Err(unsupported_mechanism(key.algorithm(), mechanism)),
    }
}

/// Derives with the parameters that aws-lc-rs lacks.
fn derive_extended(
    key: &Material,
    algorithm: DeriveAlgorithm<'_>,
    length: usize,
) -> Result<Zeroizing<Vec<u8>>, Denial> {
    match (key, algorithm) {
        (Material::Private(private), DeriveAlgorithm::EcdhRightmost { peer }) => {
            ecdh(private, peer, |shared| {
                Ok(Zeroizing::new(shared[excess(shared, length)?..].to_vec()))
            })
        }
        (
            Material::Private(private),
            DeriveAlgorithm::EcdhKdf { peer, counter_first, hash, info },
        ) => ecdh(private, peer, |shared| hash_kdf(hash, counter_first, shared, info, length)),
        (
            Material::Secret(secret),
            DeriveAlgorithm::CounterKdf { prf, before, counter_len, little_endian, after },
        ) => {
            check_not_fips(format_args!("{algorithm} with these parameters"))?;
            let counter_len = usize::from(counter_len);
            if !(1..=4).contains(&counter_len) {
                return Err(bad_input("the counter has 1 to 4 bytes"));
            }
            // A key has at most 32 blocks, so no counter overflows.
            concatenate(length, |counter| {
                let counter = match little_endian {
                    true => &counter.to_le_bytes()[..counter_len],
                    false => &counter.to_be_bytes()[4 - counter_len..],
                };
                pseudorandom(secret, prf, &[before, counter, after].concat())
            })
        }
        (Material::Secret(secret), DeriveAlgorithm::Hkdf { hash, extract, salt, info }) => {
            check_not_fips(algorithm)?;
            let mut out = Zeroizing::new(vec![0; length]);
            keycore_evp::hkdf(hash, secret.expose(), extract.then_some(salt), info, &mut out)
                .map_err(evp_failed)?;
            Ok(out)
        }
        (Material::Private(private), DeriveAlgorithm::MlKem { ciphertext })
            if let Pair::MlKem(pair) = private.pair() =>
        {
            leftmost(&pair.decapsulate(ciphertext)?, length)
        }
        _ => Err(unsupported_mechanism(key.algorithm(), algorithm)),
    }
}

/// Computes a block of the counter KDF. Unlike a MAC, it may use HMAC with an AES key.
fn pseudorandom(key: &SecretKey, prf: SignAlgorithm, input: &[u8]) -> Result<Vec<u8>, Denial> {
    match prf {
        SignAlgorithm::Hmac(hash) => {
            keycore_evp::hmac(hash, key.expose(), input).map_err(evp_failed)
        }
        SignAlgorithm::AesCmac => mac::compute(key, SignMechanism::AesCmac, false, input),
        _ => Err(bad_input("the pseudorandom function must be HMAC or AES-CMAC")),
    }
}

/// Returns the first `length` bytes of a shared secret.
pub(crate) fn leftmost(shared: &[u8], length: usize) -> Result<Zeroizing<Vec<u8>>, Denial> {
    Ok(Zeroizing::new(shared[..shared.len() - excess(shared, length)?].to_vec()))
}

/// Returns the number of bytes by which a shared secret is longer than `length`.
fn excess(shared: &[u8], length: usize) -> Result<usize, Denial> {
    shared.len().checked_sub(length).ok_or_else(|| {
        bad_input(format!("the shared secret of this key has {} bytes", shared.len()))
    })
}

/// The output length of HKDF.
struct Length(usize);

impl KeyType for Length {
    fn len(&self) -> usize {
        self.0
    }
}

fn ecdh<T>(
    key: &PrivateKey,
    peer: &[u8],
    kdf: impl FnOnce(&[u8]) -> Result<T, Denial>,
) -> Result<T, Denial> {
    let algorithm = match key.algorithm() {
        KeyAlgorithm::P256 => &agreement::ECDH_P256,
        KeyAlgorithm::P384 => &agreement::ECDH_P384,
        KeyAlgorithm::P521 => &agreement::ECDH_P521,
        other => return Err(not_supported(format!("a key of type {other} has no ECDH"))),
    };
    let invalid_peer_key = || bad_input("the peer's public key is not on this curve");
    let point = match peer {
        // Only named curves are accepted: explicit parameters could describe any curve.
        [SEQUENCE, ..] => match PublicKey::from_spki(peer).map_err(|_| invalid_peer_key())? {
            PublicKey { kind: PublicKeyKind::Ec(curve), bits } if Some(curve) == key.curve() => {
                bits
            }
            _ => return Err(invalid_peer_key()),
        },
        point => point,
    };
    let private = agreement::PrivateKey::from_private_key_der(algorithm, &key.to_pkcs8()?)
        .map_err(|_| Denial::internal("key agreement failed with a stored key"))?;
    agree(&private, UnparsedPublicKey::new(algorithm, point), invalid_peer_key(), kdf)
}

/// ANSI X9.63's KDF (SEC 1, section 3.6.1): the concatenated digests of secret, counter and info.
/// With `counter_first`, it is the one-step KDF of SP 800-56C.
fn hash_kdf(
    hash: HashAlgorithm,
    counter_first: bool,
    shared: &[u8],
    info: &[u8],
    length: usize,
) -> Result<Zeroizing<Vec<u8>>, Denial> {
    concatenate(length, |counter| {
        let counter = &counter.to_be_bytes()[..];
        let parts = if counter_first { [counter, shared, info] } else { [shared, counter, info] };
        let input = Zeroizing::new(parts.concat());
        match hash.basic() {
            Some(hash) => Ok(hash::digest(hash, &input).as_ref().to_vec()),
            None => {
                check_not_fips(hash)?;
                keycore_evp::digest(hash, &input).map_err(evp_failed)
            }
        }
    })
}

/// Returns the first `length` bytes of the blocks 1, 2 and so on.
fn concatenate(
    length: usize,
    block: impl Fn(u32) -> Result<Vec<u8>, Denial>,
) -> Result<Zeroizing<Vec<u8>>, Denial> {
    let mut out = Zeroizing::new(Vec::with_capacity(length));
    let mut counter = 1;
    while out.len() < length {
        let block = Zeroizing::new(block(counter)?);
        let missing = length - out.len();
        out.extend_from_slice(&block[..block.len().min(missing)]);
        counter += 1;
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use data_encoding::HEXLOWER;
    use keycore_wire::Hash;

    use super::*;

    /// NIST's CAVP, "ANS X9.63-2001": the first vector of each hash, and the first with SharedInfo.
    #[test]
    #[rustfmt::skip]
    fn x963_gives_the_known_answers() {
        for (hash, shared, info, key) in [
            (Hash::Sha1, "1c7d7b5f0597b03d06a018466ed1a93e30ed4b04dc64ccdd", "", "bf71dffd8f4d99223936beb46fee8ccc"),
            (Hash::Sha224, "9ba3226ba0fca6bd5ddaef5b8d763a4d3303bc258d90468c", "", "15ccbd7d6b8f918335799b3920e69c1f"),
            (Hash::Sha256, "96c05619d56c328ab95fe84b18264b08725b85e33fd34f08", "", "443024c3dae66b95e6f5670601558f71"),
            (Hash::Sha256, "22518b10e70f2a3f243810ae3254139efbee04aa57c7af7d", "75eef81aa3041e33b80971203d2c0c52", "c498af77161cc59f2962b9a713e2b215152d139766ce34a776df11866a69bf2e52a13d9c7c6fc878c50c5ea0bc7b00e0da2447cfd874f6cf92f30d0097111485500c90c3af8b487872d04685d14c8d1dc8d7fa08beb0ce0ababc11f0bd496269142d43525a78e5bc79a17f59676a5706dc54d54d4d1f0bd7e386128ec26afc21"),
            (Hash::Sha384, "d8554db1b392cd55c3fe957bed76af09c13ac2a9392f88f6", "", "671a46aada145162f8ddf1ca586a1cda"),
            (Hash::Sha512, "87fc0d8c4477485bb574f5fcea264b30885dc8d90ad82782", "", "947665fbb9152153ef460238506a0245"),
        ] {
            let hex = |text: &str| HEXLOWER.decode(text.as_bytes()).unwrap();
            let derived = hash_kdf(hash.into(), false, &hex(shared), &hex(info), key.len() / 2);
            assert_eq!(*derived.ok().unwrap(), hex(key), "{hash}");
        }
    }
}
