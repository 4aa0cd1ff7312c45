//! Signatures and MACs.

use data_encoding::BASE64;
use hsm_kms_records::{Action, KeyUsage};
use keycore_wire::{Attribute, SignData, SignMechanism};
use serde_json::{Value, json};

use super::{algorithms, parameters};
use crate::call::{Call, NO_CONTEXT};
use crate::cluster::Key;
use crate::error::{Kind, Result};
use crate::fields::{Fields, must_be};

pub(super) async fn sign(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    SIGNATURE.make(call, Action::Sign, fields).await
}

pub(super) async fn verify(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    SIGNATURE.check(call, Action::Verify, fields).await
}

pub(super) async fn generate_mac(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    MAC.make(call, Action::GenerateMac, fields).await
}

pub(super) async fn verify_mac(call: &Call<'_>, fields: Fields<'_>) -> Result<Value> {
    MAC.check(call, Action::VerifyMac, fields).await
}

/// Signatures and MACs differ only in these.
struct Proof {
    usage: KeyUsage,
    field: &'static str,
    algorithm_field: &'static str,
    mismatch: Kind,
}

const SIGNATURE: Proof = Proof {
    usage: KeyUsage::Sign,
    field: "Signature",
    algorithm_field: "SigningAlgorithm",
    mismatch: Kind::WrongSignature,
};

const MAC: Proof = Proof {
    usage: KeyUsage::Mac,
    field: "Mac",
    algorithm_field: "MacAlgorithm",
    mismatch: Kind::WrongMac,
};

impl Proof {
    async fn make(&self, call: &Call<'_>, action: Action, fields: Fields<'_>) -> Result<Value> {
        let message = fields.bytes("Message", 1..=4096)?;
        let (_, request, mut reply) = self.prepare(call, action, fields, &message).await?;
        reply[self.field] = BASE64.encode(&call.sign(request).await?).into();
        Ok(reply)
    }

    async fn check(&self, call: &Call<'_>, action: Action, fields: Fields<'_>) -> Result<Value> {
        let message = fields.bytes("Message", 1..=4096)?;
        let proof = fields.bytes(self.field, 1..=6144)?;
        let (key, request, mut reply) = self.prepare(call, action, fields, &message).await?;
        // The Transit API and `hsm` rotate such keys, and a proof of this API names no version.
        for version in key.readable_versions() {
            if call.verify(SignData { key: version, ..request }, &proof).await? {
                reply[format!("{}Valid", self.field)] = true.into();
                return Ok(reply);
            }
        }
        if call.may_be_cached() {
            // A newer version may have been made elsewhere.
            call.bypass_cache();
            return Box::pin(self.check(call, action, fields)).await;
        }
        Err(self.mismatch.because(format!("{} does not match Message.", self.field)))
    }

    /// The key, what is signed, and what each reply says.
    async fn prepare<'a>(
        &self,
        call: &Call<'_>,
        action: Action,
        fields: Fields<'_>,
        data: &'a [u8],
    ) -> Result<(Key, SignData<'a>, Value)> {
        let prehashed = fields.choice("MessageType", &[("RAW", false), ("DIGEST", true)])?;
        let algorithm = fields.text(self.algorithm_field)?;
        let key = parameters::key(call, action, fields.text("KeyId")?, NO_CONTEXT).await?;
        let version = match action {
            Action::Sign | Action::GenerateMac => key.ready(self.usage, Attribute::Sign)?,
            _ => key.ready(self.usage, Attribute::Verify)?,
        };
        let mechanism = algorithms::find(&key, algorithms::of_signing(&key), algorithm)?;
        if prehashed {
            use SignMechanism::{Ecdsa, RsaPkcs1, RsaPss};
            let (RsaPkcs1(hash) | RsaPss(hash) | Ecdsa(hash, _)) = mechanism else {
                return Err(must_be("MessageType", format_args!("RAW for {algorithm}")));
            };
            if data.len() != hash.digest_len() {
                let expected = format_args!("a digest of {} bytes", hash.digest_len());
                return Err(must_be("Message", expected));
            }
        }
        parameters::end_dry_run(fields)?;
        let reply = json!({ "KeyId": key.arn(), self.algorithm_field: algorithm });
        Ok((key, SignData { key: version, mechanism, prehashed, data }, reply))
    }
}
