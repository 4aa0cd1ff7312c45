//! The condition keys, their types, and their values in a request.

use std::borrow::Cow;

use super::{Defects, MalformedPolicy, PolicyRequest, malformed};

/// A condition key whose value the gateway takes from the request, the key or its clock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RequestKey {
    /// `aws:CurrentTime` and `aws:EpochTime`, in seconds since the Unix epoch.
    CurrentTime,
    /// `aws:RequestedRegion`
    RequestedRegion,
    /// `aws:RequestTag/NAME`
    RequestTag(String),
    /// `aws:SecureTransport`
    SecureTransport,
    /// `aws:TagKeys`, which has one value per tag.
    TagKeys,
    /// `kms:BypassPolicyLockoutSafetyCheck`
    BypassPolicyLockoutSafetyCheck,
    /// `kms:DataKeyPairSpec`
    DataKeyPairSpec,
    /// `kms:EncapsulationAlgorithm`
    EncapsulationAlgorithm,
    /// `kms:EncryptionAlgorithm`
    EncryptionAlgorithm,
    /// `kms:ExpirationModel`
    ExpirationModel,
    /// `kms:KeyOrigin`
    KeyOrigin,
    /// `kms:KeySpec`
    KeySpec,
    /// `kms:KeyUsage`
    KeyUsage,
    /// `kms:MacAlgorithm`
    MacAlgorithm,
    /// `kms:MessageType`
    MessageType,
    /// `kms:ReEncryptOnSameKey`
    ReEncryptOnSameKey,
    /// `kms:RequestAlias`
    RequestAlias,
    /// `kms:RotationPeriodInDays`
    RotationPeriodInDays,
    /// `kms:ScheduleKeyDeletionPendingWindowInDays`
    PendingWindowInDays,
    /// `kms:SigningAlgorithm`
    SigningAlgorithm,
    /// `kms:ValidTo`, in seconds since the Unix epoch.
    ValidTo,
    /// `kms:WrappingAlgorithm`
    WrappingAlgorithm,
    /// `kms:WrappingKeySpec`
    WrappingKeySpec,
}

/// A condition key. Their names are case-insensitive.
#[derive(Debug, Clone)]
pub(super) enum ConditionKey {
    /// The name is in [`lowercase`].
    Context(String),
    ContextKeys,
    Account,
    PrincipalArn,
    UserName,
    /// A key with the same value in every request.
    Constant(ValueType, &'static str),
    /// A key that AWS sets only for services, grants, multi-region keys, temporary credentials or
    /// enclaves. None of those exist here.
    Absent(ValueType),
    Request(RequestKey),
}

/// The type of a condition key, which determines the operators that apply to it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ValueType {
    Text,
    /// Text that the client chooses, and that may be an ARN.
    FreeText,
    Arn,
    Boolean,
    Number,
    Time,
}

impl ConditionKey {
    pub(super) fn parse(name: &str, defects: &mut Defects) -> Result<Self, MalformedPolicy> {
        let lower = name.to_ascii_lowercase();
        let mut suffix = |prefix| {
            let key = lower.strip_prefix(prefix)?;
            if key.is_empty() || key.contains("${") {
                defects.report(format!("{name:?} must end in a name, without policy variables"));
            }
            Some(lowercase(key).collect())
        };
        if let Some(key) = suffix("kms:encryptioncontext:") {
            return Ok(Self::Context(key));
        }
        if let Some(tag) = suffix("aws:requesttag/") {
            return Ok(Self::Request(RequestKey::RequestTag(tag)));
        }
        if lower == "kms:resourcealiases" || lower.starts_with("aws:resourcetag/") {
            return Err(malformed(format!(
                "the condition key {name:?} is only for IAM policies; use kms:RequestAlias, or the \
                 principal's --keys"
            )));
        }
        Self::from_name(&lower)
            .or_else(|| RequestKey::from_name(&lower).map(Self::Request))
            .ok_or_else(|| malformed(format!("the condition key {name:?} is not offered")))
    }

    fn from_name(name: &str) -> Option<Self> {
        Some(match name {
            "kms:encryptioncontextkeys" => Self::ContextKeys,
            "kms:calleraccount" | "aws:principalaccount" | "aws:resourceaccount" => Self::Account,
            "aws:principalarn" => Self::PrincipalArn,
            "aws:username" => Self::UserName,
            "aws:principaltype" => Self::Constant(ValueType::Text, "User"),
            "kms:multiregion" | "aws:principalisawsservice" | "aws:viaawsservice" => {
                Self::Constant(ValueType::Boolean, "false")
            }
            "kms:grantisforawsresource" | "aws:multifactorauthpresent" => {
                Self::Absent(ValueType::Boolean)
            }
            "aws:multifactorauthage" => Self::Absent(ValueType::Number),
            "aws:sourcearn" | "kms:granteeprincipal" | "kms:retiringprincipal" => {
                Self::Absent(ValueType::Arn)
            }
            "aws:sourceaccount" => Self::Absent(ValueType::FreeText),
            "kms:viaservice"
            | "kms:grantconstrainttype"
            | "kms:grantoperations"
            | "kms:keyagreementalgorithm"
            | "kms:multiregionkeytype"
            | "kms:primaryregion"
            | "kms:replicaregion"
            | "kms:recipientattestation:imagesha384" => Self::Absent(ValueType::Text),
            _ if name.strip_prefix("kms:recipientattestation:pcr")?.parse::<u8>().is_ok() => {
                Self::Absent(ValueType::Text)
            }
            _ => return None,
        })
    }

    pub(super) fn value_type(&self) -> ValueType {
        use RequestKey as Key;
        match self {
            Self::Context(_) | Self::ContextKeys | Self::Request(Key::RequestTag(_)) => {
                ValueType::FreeText
            }
            Self::PrincipalArn => ValueType::Arn,
            Self::Constant(value_type, _) | Self::Absent(value_type) => *value_type,
            Self::Request(
                Key::SecureTransport
                | Key::BypassPolicyLockoutSafetyCheck
                | Key::ReEncryptOnSameKey,
            ) => ValueType::Boolean,
            Self::Request(Key::RotationPeriodInDays | Key::PendingWindowInDays) => {
                ValueType::Number
            }
            Self::Request(Key::CurrentTime | Key::ValidTo) => ValueType::Time,
            Self::Account | Self::UserName | Self::Request(_) => ValueType::Text,
        }
    }

    /// Returns the name of a key that can have several values in one request.
    pub(super) fn multivalued_name(&self) -> Option<&'static str> {
        match self {
            Self::ContextKeys => Some("kms:EncryptionContextKeys"),
            Self::Request(RequestKey::TagKeys) => Some("aws:TagKeys"),
            _ => None,
        }
    }

    /// Returns the form of a key whose name ends in a name that the client chooses.
    pub(super) fn family_name(&self) -> Option<&'static str> {
        match self {
            Self::Context(_) => Some("kms:EncryptionContext:NAME"),
            Self::Request(RequestKey::RequestTag(_)) => Some("aws:RequestTag/NAME"),
            _ => None,
        }
    }

    /// Returns whether the client can make the values long.
    pub(super) fn has_long_values(&self) -> bool {
        self.multivalued_name().or(self.family_name()).is_some()
            || matches!(self, Self::Request(RequestKey::RequestAlias))
    }

    pub(super) fn values<'a>(&self, request: &PolicyRequest<'a>) -> Vec<Cow<'a, str>> {
        let pairs = request.context.iter();
        match self {
            Self::Context(wanted) => pairs
                .filter(|(key, _)| lowercase(key).eq(wanted.chars()))
                .map(|(_, value)| Cow::from(*value))
                .collect(),
            Self::ContextKeys => pairs.map(|(key, _)| Cow::from(*key)).collect(),
            Self::Account => vec![request.account.as_str().into()],
            Self::PrincipalArn => vec![request.principal.arn(request.account).into()],
            Self::UserName => vec![request.principal.as_str().into()],
            Self::Constant(_, value) => vec![Cow::from(*value)],
            Self::Absent(_) => Vec::new(),
            Self::Request(wanted) => {
                let matching = request.values.iter().filter(|(key, _)| wanted.selects(key));
                matching.map(|(_, value)| Cow::from(value.as_str())).collect()
            }
        }
    }
}

impl RequestKey {
    fn from_name(name: &str) -> Option<Self> {
        Some(match name {
            "aws:currenttime" | "aws:epochtime" => Self::CurrentTime,
            "aws:requestedregion" => Self::RequestedRegion,
            "aws:securetransport" => Self::SecureTransport,
            "aws:tagkeys" => Self::TagKeys,
            "kms:bypasspolicylockoutsafetycheck" => Self::BypassPolicyLockoutSafetyCheck,
            "kms:datakeypairspec" => Self::DataKeyPairSpec,
            "kms:encapsulationalgorithm" => Self::EncapsulationAlgorithm,
            "kms:encryptionalgorithm" => Self::EncryptionAlgorithm,
            "kms:expirationmodel" => Self::ExpirationModel,
            "kms:keyorigin" => Self::KeyOrigin,
            "kms:keyspec" | "kms:customermasterkeyspec" => Self::KeySpec,
            "kms:keyusage" | "kms:customermasterkeyusage" => Self::KeyUsage,
            "kms:macalgorithm" => Self::MacAlgorithm,
            "kms:messagetype" => Self::MessageType,
            "kms:reencryptonsamekey" => Self::ReEncryptOnSameKey,
            "kms:requestalias" => Self::RequestAlias,
            "kms:rotationperiodindays" => Self::RotationPeriodInDays,
            "kms:schedulekeydeletionpendingwindowindays" => Self::PendingWindowInDays,
            "kms:signingalgorithm" => Self::SigningAlgorithm,
            "kms:validto" => Self::ValidTo,
            "kms:wrappingalgorithm" => Self::WrappingAlgorithm,
            "kms:wrappingkeyspec" => Self::WrappingKeySpec,
            _ => return None,
        })
    }

    /// Returns whether this key of a policy refers to the key `sent` of a request.
    fn selects(&self, sent: &Self) -> bool {
        match (self, sent) {
            (Self::RequestTag(wanted), Self::RequestTag(tag)) => lowercase(tag).eq(wanted.chars()),
            _ => self == sent,
        }
    }
}

pub(super) fn lowercase(text: &str) -> impl Iterator<Item = char> {
    text.chars().flat_map(char::to_lowercase)
}
