//! The values that a validated request gives to the condition keys of a policy.

use hsm_kms_records::{KmsAction, RequestKey};
use serde_json::Value;

use super::algorithms::SYMMETRIC;
use crate::call::ConditionValues;
use crate::error::Result;
use crate::fields::Fields;

pub(super) const DEFAULT_PENDING_DAYS: u32 = 30;
pub(super) const DEFAULT_ROTATION_DAYS: u32 = 365;
pub(super) const EXPIRES: &str = "KEY_MATERIAL_EXPIRES";

/// Returns the values for one action of a request. As at AWS, a default counts as if it were sent.
pub(super) fn values(action: KmsAction, fields: Fields<'_>) -> Result<ConditionValues> {
    use {KmsAction as Action, RequestKey as Key};
    let mut values = Vec::new();
    let mut add = |key, name, default: Value| {
        let value = fields.value(name).unwrap_or(&default);
        if !value.is_null() {
            values.push((key, value.as_str().map_or_else(|| value.to_string(), str::to_owned)));
        }
    };
    add(Key::BypassPolicyLockoutSafetyCheck, "BypassPolicyLockoutSafetyCheck", Value::Null);
    add(Key::DataKeyPairSpec, "KeyPairSpec", Value::Null);
    add(Key::EncapsulationAlgorithm, "EncapsulationAlgorithm", Value::Null);
    add(Key::MacAlgorithm, "MacAlgorithm", Value::Null);
    add(Key::SigningAlgorithm, "SigningAlgorithm", Value::Null);
    add(Key::ValidTo, "ValidTo", Value::Null);
    add(Key::WrappingAlgorithm, "WrappingAlgorithm", Value::Null);
    add(Key::WrappingKeySpec, "WrappingKeySpec", Value::Null);
    match action {
        Action::Encrypt
        | Action::Decrypt
        | Action::ReEncryptFrom
        | Action::ReEncryptTo
        | Action::GenerateDataKey
        | Action::GenerateDataKeyWithoutPlaintext
        | Action::GenerateDataKeyPair
        | Action::GenerateDataKeyPairWithoutPlaintext => {
            add(Key::EncryptionAlgorithm, KeyFields::new(action).algorithm, SYMMETRIC.into());
        }
        Action::Sign | Action::Verify => add(Key::MessageType, "MessageType", "RAW".into()),
        Action::ImportKeyMaterial => add(Key::ExpirationModel, "ExpirationModel", EXPIRES.into()),
        Action::EnableKeyRotation => {
            add(Key::RotationPeriodInDays, "RotationPeriodInDays", DEFAULT_ROTATION_DAYS.into());
        }
        Action::ScheduleKeyDeletion => {
            add(Key::PendingWindowInDays, "PendingWindowInDays", DEFAULT_PENDING_DAYS.into());
        }
        _ => {}
    }
    for tag in fields.list("Tags")? {
        let tag = Fields::from_value("A tag", tag)?;
        let name = tag.string("TagKey")?.to_owned();
        values.push((Key::RequestTag(name.clone()), tag.string("TagValue")?.to_owned()));
        values.push((Key::TagKeys, name));
    }
    let removed = fields.list("TagKeys")?.iter().filter_map(Value::as_str);
    values.extend(removed.map(|name| (Key::TagKeys, name.to_owned())));
    Ok(values)
}

/// The names of the parameters that refer to the key of an action.
pub(super) struct KeyFields {
    pub(super) key: &'static str,
    pub(super) context: &'static str,
    pub(super) algorithm: &'static str,
}

impl KeyFields {
    pub(super) fn new(action: KmsAction) -> Self {
        let usual =
            Self { key: "KeyId", context: "EncryptionContext", algorithm: "EncryptionAlgorithm" };
        match action {
            KmsAction::ReEncryptFrom => Self {
                key: "SourceKeyId",
                context: "SourceEncryptionContext",
                algorithm: "SourceEncryptionAlgorithm",
            },
            KmsAction::ReEncryptTo => Self {
                key: "DestinationKeyId",
                context: "DestinationEncryptionContext",
                algorithm: "DestinationEncryptionAlgorithm",
            },
            KmsAction::CreateAlias | KmsAction::UpdateAlias => Self { key: "TargetKeyId", ..usual },
            _ => usual,
        }
    }
}
