//! Data keys, data key pairs and random bytes.

use aws_lc_rs::encoding::{AsDer, Pkcs8V1Der, PublicKeyX509Der};
use aws_lc_rs::rsa::{self, KeySize};
use aws_lc_rs::signature::{self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair};
use data_encoding::BASE64;
use hsm_kms_records::KmsAction;
use keycore_wire::Secret;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::cipher::Cipher;
use super::parameters::stop_if_dry_run;
use crate::call::Call;
use crate::error::{Kind, Result};
use crate::fields::Fields;

/// Limits the number of key pairs that are queued or being generated. RSA-4096 occupies the thread
/// for seconds.
static PENDING_PAIRS: Semaphore = Semaphore::const_new(16);

static PAIR_SPECS: [(&str, PairSpec); 8] = [
    ("RSA_2048", PairSpec::Rsa(KeySize::Rsa2048)),
    ("RSA_3072", PairSpec::Rsa(KeySize::Rsa3072)),
    ("RSA_4096", PairSpec::Rsa(KeySize::Rsa4096)),
    ("ECC_NIST_P256", PairSpec::Ec(&signature::ECDSA_P256_SHA256_ASN1_SIGNING)),
    ("ECC_NIST_P384", PairSpec::Ec(&signature::ECDSA_P384_SHA384_ASN1_SIGNING)),
    ("ECC_NIST_P521", PairSpec::Ec(&signature::ECDSA_P521_SHA512_ASN1_SIGNING)),
    ("ECC_SECG_P256K1", PairSpec::Ec(&signature::ECDSA_P256K1_SHA256_ASN1_SIGNING)),
    ("ECC_NIST_EDWARDS25519", PairSpec::Ed25519),
];

pub(super) async fn key<const WITH_PLAINTEXT: bool>(
    call: &Call<'_>,
    fields: Fields<'_>,
) -> Result<Value> {
    let length = match (fields.integer("NumberOfBytes")?, fields.value("KeySpec")) {
        (Some(length), None) => length as u16,
        (None, Some(_)) => fields.choice("KeySpec", &[("AES_256", 32), ("AES_128", 16)])?,
        _ => return Err(Kind::Invalid.error("Send either NumberOfBytes or KeySpec.")),
    };
    let action = match WITH_PLAINTEXT {
        true => KmsAction::GenerateDataKey,
        false => KmsAction::GenerateDataKeyWithoutPlaintext,
    };
    let to = Cipher::for_encryption(call, action, fields).await?;
    stop_if_dry_run(fields)?;
    let created = call.data_key(to.version, &to.aad, length, WITH_PLAINTEXT).await?;
    Ok(json!({
        "CiphertextBlob": to.blob(&created.ciphertext),
        "Plaintext": created.plaintext.map(|key| BASE64.encode(key.expose())),
        "KeyId": to.key.arn(),
        "KeyMaterialId": to.material_id(),
    }))
}

/// Generates a data key pair in the gateway, because the engines never export a plaintext private
/// key.
pub(super) async fn pair<const WITH_PLAINTEXT: bool>(
    call: &Call<'_>,
    fields: Fields<'_>,
) -> Result<Value> {
    let name = fields.string("KeyPairSpec")?;
    let spec = fields.choice("KeyPairSpec", &PAIR_SPECS)?;
    let action = match WITH_PLAINTEXT {
        true => KmsAction::GenerateDataKeyPair,
        false => KmsAction::GenerateDataKeyPairWithoutPlaintext,
    };
    let to = Cipher::for_encryption(call, action, fields).await?;
    stop_if_dry_run(fields)?;
    let busy = |_| Kind::Throttled.error("Too many key pairs are being generated; try again.");
    let _permit = PENDING_PAIRS.try_acquire().map_err(busy)?;
    let task = tokio::task::spawn_blocking(move || {
        let created = spec.generate();
        zeroize::zeroize_stack::<{ 1 << 18 }>();
        created
    });
    let failed = |_| Kind::Internal.error("Key pair generation failed.");
    let (private, public) = task.await.map_err(failed)??;
    let encrypted = call.encrypt(to.version, to.mechanism(), private.expose()).await?;
    Ok(json!({
        "PrivateKeyCiphertextBlob": to.blob(&encrypted),
        "PrivateKeyPlaintext": WITH_PLAINTEXT.then(|| BASE64.encode(private.expose())),
        "PublicKey": BASE64.encode(&public),
        "KeyId": to.key.arn(),
        "KeyPairSpec": name,
        "KeyMaterialId": to.material_id(),
    }))
}

pub(super) async fn random(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    let length = fields.integer("NumberOfBytes")?.unwrap_or_default() as usize;
    call.authorize(KmsAction::GenerateRandom)?;
    Ok(json!({ "Plaintext": BASE64.encode(&call.random(length).await?) }))
}

#[derive(Clone, Copy)]
enum PairSpec {
    Rsa(KeySize),
    Ec(&'static EcdsaSigningAlgorithm),
    Ed25519,
}

impl PairSpec {
    /// Returns the private key in PKCS#8 and the SubjectPublicKeyInfo. Never inlined, so that the
    /// caller can wipe the stack that it used.
    #[inline(never)]
    fn generate(self) -> Result<(Secret, Vec<u8>)> {
        let encode = |private: &[u8], public: PublicKeyX509Der<'_>| {
            Ok((Secret::new(private.to_vec()), public.as_ref().to_vec()))
        };
        match self {
            Self::Rsa(size) => {
                let pair = rsa::KeyPair::generate(size)?;
                let private: Pkcs8V1Der<'_> = pair.as_der()?;
                encode(private.as_ref(), pair.public_key().as_der()?)
            }
            Self::Ec(curve) => {
                let pair = EcdsaKeyPair::generate(curve)?;
                encode(pair.to_pkcs8v1()?.as_ref(), pair.public_key().as_der()?)
            }
            Self::Ed25519 => {
                let pair = Ed25519KeyPair::generate()?;
                encode(pair.to_pkcs8v1()?.as_ref(), pair.public_key().as_der()?)
            }
        }
    }
}
