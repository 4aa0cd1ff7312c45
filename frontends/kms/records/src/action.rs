//! The actions that principals and key policies allow.

macro_rules! actions {
    ($($action:ident)*) => {
        /// An action that requires permission. The names are those of AWS KMS.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum KmsAction {
            $(#[doc = concat!("`kms:", stringify!($action), "`")] $action,)*
        }

        impl KmsAction {
            /// All actions.
            pub const ALL: &[Self] = &[$(Self::$action),*];

            /// Returns the name, without `kms:`.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$action => stringify!($action),)*
                }
            }
        }
    };
}

actions! {
    Encrypt Decrypt ReEncryptFrom ReEncryptTo GenerateRandom
    GenerateDataKey GenerateDataKeyWithoutPlaintext
    GenerateDataKeyPair GenerateDataKeyPairWithoutPlaintext
    Sign Verify GetPublicKey GenerateMac VerifyMac Encapsulate Decapsulate
    CreateKey DescribeKey ListKeys UpdateKeyDescription
    EnableKey DisableKey ScheduleKeyDeletion CancelKeyDeletion
    EnableKeyRotation DisableKeyRotation GetKeyRotationStatus RotateKeyOnDemand ListKeyRotations
    CreateAlias UpdateAlias DeleteAlias ListAliases
    TagResource UntagResource ListResourceTags
    GetKeyPolicy PutKeyPolicy ListKeyPolicies
    GetParametersForImport ImportKeyMaterial DeleteImportedKeyMaterial
    ListGrants ListRetirableGrants DescribeCustomKeyStores
}

impl KmsAction {
    /// The AWS KMS actions that are not supported. Policies may name them, without effect.
    pub const UNSUPPORTED: &[&str] = &[
        "ConnectCustomKeyStore",
        "CreateCustomKeyStore",
        "CreateGrant",
        "DeleteCustomKeyStore",
        "DeriveSharedSecret",
        "DisconnectCustomKeyStore",
        "GetKeyLastUsage",
        "ReplicateKey",
        "RetireGrant",
        "RevokeGrant",
        "SynchronizeMultiRegionKey",
        "UpdateCustomKeyStore",
        "UpdatePrimaryRegion",
    ];
}
