//! Signatures and MACs.

use data_encoding::BASE64;
use hsm_kms_records::{KeyUsage, KmsAction};
use keycore_wire::{Attribute, ML_DSA_MU_LEN, SignAlgorithm};
use serde_json::{Value, json};

use super::{algorithms, parameters};
use crate::call::{Call, SignInput};
use crate::cluster::Key;
use crate::error::{Kind, Result};
use crate::fields::{Fields, must_be};

pub(super) async fn sign(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    SIGNATURE.generate(call, KmsAction::Sign, fields).await
}

pub(super) async fn verify(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    SIGNATURE.check(call, KmsAction::Verify, fields).await
}

pub(super) async fn generate_mac(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    MAC.generate(call, KmsAction::GenerateMac, fields).await
}

pub(super) async fn verify_mac(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    MAC.check(call, KmsAction::VerifyMac, fields).await
}

/// The differences between the signature and the MAC operations.
struct Scheme {
    usage: KeyUsage,
    field: &'static str,
    algorithm_field: &'static str,
    mismatch: Kind,
}

const SIGNATURE: Scheme = Scheme {
    usage: KeyUsage::Sign,
    field: "Signature",
    algorithm_field: "SigningAlgorithm",
    mismatch: Kind::WrongSignature,
};

const MAC: Scheme = Scheme {
    usage: KeyUsage::Mac,
    field: "Mac",
    algorithm_field: "MacAlgorithm",
    mismatch: Kind::WrongMac,
};

impl Scheme {
    async fn generate(
        &self,
        call: &Call<'_>,
        action: KmsAction,
        fields: Fields<'_>,
    ) -> Result<Value> {
        let message = fields.blob("Message")?;
        let (_, request, mut reply) = self.prepare(call, action, fields, &message).await?;
        reply[self.field] = BASE64.encode(&call.sign_with(request).await?).into();
        Ok(reply)
    }

    async fn check(&self, call: &Call<'_>, action: KmsAction, fields: Fields<'_>) -> Result<Value> {
        let message = fields.blob("Message")?;
        let signature = fields.blob(self.field)?;
        let (key, request, mut reply) = self.prepare(call, action, fields, &message).await?;
        // The Transit API and `hsm` can rotate these keys, and a KMS signature or MAC names no
        // version.
        for version in key.versions_to_decrypt_or_verify() {
            if call.verify_with(SignInput { key: version, ..request }, &signature).await? {
                reply[format!("{}Valid", self.field)] = true.into();
                return Ok(reply);
            }
        }
        if call.allow_cached() {
            // A newer version may have been created through another gateway.
            call.bypass_cache();
            return Box::pin(self.check(call, action, fields)).await;
        }
        Err(self.mismatch.error(format!("{} does not match Message.", self.field)))
    }

    /// Returns the key, the request for the engine, and the fields common to all replies.
    async fn prepare<'a>(
        &self,
        call: &Call<'_>,
        action: KmsAction,
        fields: Fields<'_>,
        data: &'a [u8],
    ) -> Result<(Key, SignInput<'a>, Value)> {
        let message_type = fields.choice("MessageType", &MESSAGE_TYPES)?;
        let algorithm = fields.string(self.algorithm_field)?;
        let key = parameters::key(call, action, fields).await?;
        let version = match action {
            KmsAction::Sign | KmsAction::GenerateMac => {
                key.usable_version(self.usage, Attribute::Sign)?
            }
            _ => key.usable_version(self.usage, Attribute::Verify)?,
        };
        let basic = algorithms::find(&key, algorithms::for_signing(&key), algorithm)?;
        let engine_algorithm = message_type.algorithm(basic, algorithm, data)?;
        parameters::stop_if_dry_run(fields)?;
        let reply = json!({ "KeyId": key.arn(), self.algorithm_field: algorithm });
        let prehashed = message_type != MessageType::Raw;
        Ok((key, SignInput { key: version, algorithm: engine_algorithm, prehashed, data }, reply))
    }
}

/// The meaning of `Message`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum MessageType {
    Raw,
    Digest,
    ExternalMu,
}

const MESSAGE_TYPES: [(&str, MessageType); 3] = [
    ("RAW", MessageType::Raw),
    ("DIGEST", MessageType::Digest),
    ("EXTERNAL_MU", MessageType::ExternalMu),
];

impl MessageType {
    /// Returns the engine's algorithm, if `data` is a valid input for the algorithm called `name`.
    fn algorithm(self, basic: SignAlgorithm, name: &str, data: &[u8]) -> Result<SignAlgorithm> {
        let (algorithm, length) = match (self, basic.prehash()) {
            (Self::Raw, _) => return Ok(basic),
            (Self::Digest, Some(hash)) => (basic, hash.digest_len()),
            (Self::ExternalMu, _) if basic == SignAlgorithm::MlDsa => {
                (SignAlgorithm::MlDsaMu, ML_DSA_MU_LEN)
            }
            (_, prehash) => {
                let valid = match prehash {
                    Some(_) => "RAW or DIGEST",
                    None if basic == SignAlgorithm::MlDsa => "RAW or EXTERNAL_MU",
                    None => "RAW",
                };
                return Err(must_be("MessageType", format_args!("{valid} for {name}")));
            }
        };
        if data.len() != length {
            return Err(must_be("Message", format_args!("a digest of {length} bytes")));
        }
        Ok(algorithm)
    }
}
