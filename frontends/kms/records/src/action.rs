//! The actions that principals and key policies allow.

macro_rules! action_enum {
    ($(#[$attribute:meta])* $name:ident { $($action:ident)* }) => {
        $(#[$attribute])*
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub enum $name {
            $(#[doc = concat!("`kms:", stringify!($action), "`")] $action,)*
        }

        impl $name {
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

macro_rules! actions {
    (released { $($released:ident)* } added { $($added:ident)* }) => {
        action_enum! {
            /// An action that requires permission. The names are those of AWS KMS.
            #[non_exhaustive]
            KmsAction { $($released)* $($added)* }
        }

        action_enum! {
            /// The actions of release 0.1.0. This enum is exhaustive, so only [`KmsAction`] grows.
            Action { $($released)* }
        }

        impl From<Action> for KmsAction {
            fn from(action: Action) -> Self {
                match action {
                    $(Action::$released => Self::$released,)*
                }
            }
        }
    };
}

actions! {
    released {
        Encrypt Decrypt ReEncryptFrom ReEncryptTo GenerateRandom
        GenerateDataKey GenerateDataKeyWithoutPlaintext
        GenerateDataKeyPair GenerateDataKeyPairWithoutPlaintext
        Sign Verify GetPublicKey GenerateMac VerifyMac
        CreateKey DescribeKey ListKeys UpdateKeyDescription
        EnableKey DisableKey ScheduleKeyDeletion CancelKeyDeletion
        EnableKeyRotation DisableKeyRotation GetKeyRotationStatus RotateKeyOnDemand ListKeyRotations
        CreateAlias UpdateAlias DeleteAlias ListAliases
        TagResource UntagResource ListResourceTags
        GetKeyPolicy PutKeyPolicy ListKeyPolicies
    }
    added {
        GetParametersForImport ImportKeyMaterial DeleteImportedKeyMaterial
        ListGrants ListRetirableGrants DescribeCustomKeyStores
    }
}

impl KmsAction {
    /// The AWS KMS actions that are not supported. Policies may name them, without effect.
    pub const UNSUPPORTED: &[&str] = &[
        "ConnectCustomKeyStore",
        "CreateCustomKeyStore",
        "CreateGrant",
        "Decapsulate",
        "DeleteCustomKeyStore",
        "DeriveSharedSecret",
        "DisconnectCustomKeyStore",
        "Encapsulate",
        "GetKeyLastUsage",
        "ReplicateKey",
        "RetireGrant",
        "RevokeGrant",
        "SynchronizeMultiRegionKey",
        "UpdateCustomKeyStore",
        "UpdatePrimaryRegion",
    ];
}

impl Action {
    /// The same as [`KmsAction::UNSUPPORTED`].
    pub const UNSUPPORTED: &[&str] = KmsAction::UNSUPPORTED;

    /// The former name of [`Self::UNSUPPORTED`].
    #[deprecated(note = "renamed to `UNSUPPORTED`")]
    pub const NOT_OFFERED: &[&str] = Self::UNSUPPORTED;
}
