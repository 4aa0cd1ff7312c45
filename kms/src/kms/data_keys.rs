//! Keys and random bytes for the client's own use.

use aws_lc_rs::encoding::{AsDer, Pkcs8V1Der, PublicKeyX509Der};
use aws_lc_rs::rsa::{self, KeySize};
use aws_lc_rs::signature::{self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair};
use data_encoding::BASE64;
use hsm_kms_records::Action;
use keycore_wire::{Random, Secret};
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::cipher::Cipher;
use super::parameters::end_dry_run;
use crate::call::Call;
use crate::error::{Kind, Result};
use crate::fields::{Fields, missing};

/// Key pairs that are being made or waiting to be. RSA-4096 takes a thread for seconds.
static PAIRS: Semaphore = Semaphore::const_new(16);

static PAIR_SPECS: [(&str, Pair); 8] = [
    ("RSA_2048", Pair::Rsa(KeySize::Rsa2048)),
    ("RSA_3072", Pair::Rsa(KeySize::Rsa3072)),
    ("RSA_4096", Pair::Rsa(KeySize::Rsa4096)),
    ("ECC_NIST_P256", Pair::Ec(&signature::ECDSA_P256_SHA256_ASN1_SIGNING)),
    ("ECC_NIST_P384", Pair::Ec(&signature::ECDSA_P384_SHA384_ASN1_SIGNING)),
    ("ECC_NIST_P521", Pair::Ec(&signature::ECDSA_P521_SHA512_ASN1_SIGNING)),
    ("ECC_SECG_P256K1", Pair::Ec(&signature::ECDSA_P256K1_SHA256_ASN1_SIGNING)),
    ("ECC_NIST_EDWARDS25519", Pair::Ed25519),
];

pub(super) async fn key<const WITH_PLAINTEXT: bool>(
    call: &Call<'_>,
    fields: Fields<'_>,
) -> Result<Value> {
    let length = match (fields.number("NumberOfBytes", 1..=1024)?, fields.value("KeySpec")) {
        (Some(length), None) => length as u16,
        (None, Some(_)) => fields.choice("KeySpec", &[("AES_256", 32), ("AES_128", 16)])?,
        _ => return Err(Kind::Invalid.because("Send either NumberOfBytes or KeySpec.")),
    };
    let action = match WITH_PLAINTEXT {
        true => Action::GenerateDataKey,
        false => Action::GenerateDataKeyWithoutPlaintext,
    };
    let to = Cipher::for_encryption(call, action, fields).await?;
    end_dry_run(fields)?;
    let made = call.data_key(to.version, &to.aad, length, WITH_PLAINTEXT).await?;
    Ok(json!({
        "CiphertextBlob": to.blob(&made.ciphertext),
        "Plaintext": made.plaintext.map(|key| BASE64.encode(key.expose())),
        "KeyId": to.key.arn(),
        "KeyMaterialId": to.material_id(),
    }))
}

/// The gateway makes the pair, because no private key leaves an engine in plain.
pub(super) async fn pair<const WITH_PLAINTEXT: bool>(
    call: &Call<'_>,
    fields: Fields<'_>,
) -> Result<Value> {
    let (name, spec) = (fields.text("KeyPairSpec")?, fields.choice("KeyPairSpec", &PAIR_SPECS)?);
    let action = match WITH_PLAINTEXT {
        true => Action::GenerateDataKeyPair,
        false => Action::GenerateDataKeyPairWithoutPlaintext,
    };
    let to = Cipher::for_encryption(call, action, fields).await?;
    end_dry_run(fields)?;
    let busy = |_| Kind::Throttled.because("Too many key pairs are being generated; try again.");
    let _place = PAIRS.try_acquire().map_err(busy)?;
    let making = tokio::task::spawn_blocking(move || {
        let made = spec.generate();
        zeroize::zeroize_stack::<{ 1 << 18 }>();
        made
    });
    let failed = |_| Kind::Internal.because("Key pair generation failed.");
    let (private, public) = making.await.map_err(failed)??;
    let sealed = call.encrypt(to.version, to.mechanism(), private.expose()).await?;
    Ok(json!({
        "PrivateKeyCiphertextBlob": to.blob(&sealed),
        "PrivateKeyPlaintext": WITH_PLAINTEXT.then(|| BASE64.encode(private.expose())),
        "PublicKey": BASE64.encode(&public),
        "KeyId": to.key.arn(),
        "KeyPairSpec": name,
        "KeyMaterialId": to.material_id(),
    }))
}

pub(super) async fn random(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let length = fields.number("NumberOfBytes", 1..=1024)?;
    let length = length.ok_or_else(|| missing("NumberOfBytes"))? as u16;
    call.permit(Action::GenerateRandom)?;
    Ok(json!({ "Plaintext": BASE64.encode(&call.cluster.ask(&Random { length }).await?.bytes) }))
}

#[derive(Clone, Copy)]
enum Pair {
    Rsa(KeySize),
    Ec(&'static EcdsaSigningAlgorithm),
    Ed25519,
}

impl Pair {
    /// PKCS#8 and SubjectPublicKeyInfo. Not inlined, so that its caller can wipe its stack.
    #[inline(never)]
    fn generate(self) -> Result<(Secret, Vec<u8>)> {
        let both = |private: &[u8], public: PublicKeyX509Der<'_>| {
            Ok((Secret::new(private.to_vec()), public.as_ref().to_vec()))
        };
        match self {
            Self::Rsa(size) => {
                let pair = rsa::KeyPair::generate(size)?;
                let private: Pkcs8V1Der<'_> = pair.as_der()?;
                both(private.as_ref(), pair.public_key().as_der()?)
            }
            Self::Ec(curve) => {
                let pair = EcdsaKeyPair::generate(curve)?;
                both(pair.to_pkcs8v1()?.as_ref(), pair.public_key().as_der()?)
            }
            Self::Ed25519 => {
                let pair = Ed25519KeyPair::generate()?;
                both(pair.to_pkcs8v1()?.as_ref(), pair.public_key().as_der()?)
            }
        }
    }
}
