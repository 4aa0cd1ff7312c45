//! The protocol between clients and HSM engines: its types, and how they are encoded.
//!
//! Every message between a client and an engine is a type of this crate. The engine's rules use the
//! same types. The crate does no I/O and no cryptography. `docs/internals/wire-protocol.md`
//! describes the bytes, and this crate's tests decode the samples in
//! `docs/internals/wire-samples.md`.
//!
//! * [`der`]: public and private keys in messages
//! * [`frame`]: length-prefixed frames, bounded before anything is allocated
//! * [`Request`], [`Reply`], [`Operation`]: the table of operations
//! * [`Position`]: how a client reads its own writes, whichever engine answers
//! * [`Refusal`]: why an engine rejected a request, and which party has to act

mod algorithm;
mod attribute;
pub mod der;
mod derive_algorithm;
pub mod frame;
mod given_name;
mod hex;
mod ids;
mod list;
mod mechanism;
mod message;
mod names;
mod position;
mod refusal;
mod restrictions;
mod secret;
mod session;
mod sign_algorithm;
mod usage_option;
mod wipe;
mod wrap_algorithm;

pub use algorithm::{
    KeyAlgorithm, KeyClass, MAX_GENERIC_SECRET, ML_KEM_SECRET_LEN, SignatureScheme, UnknownCode,
};
pub use attribute::{Attribute, AttributeTemplate, Attributes, UnknownAttribute};
pub use derive_algorithm::{DeriveAlgorithm, ML_KEM_MECHANISM};
pub use given_name::{GivenId, GivenLabel, GivenNameTooLong, MAX_GIVEN_NAME};
pub use ids::{
    CertificateSha256, ClientProcess, ClusterId, IdempotencyKey, KeyId, ObjectId, QuorumTokenId,
    SessionHandle, SpkiSha256, UserId,
};
pub use mechanism::{
    CipherMechanism, DeriveMechanism, EcdsaEncoding, Hash, SignMechanism, WrapMechanism,
};
pub use message::description::{Approved, AuditDescription, Described, Target, TextBuilder};
pub use message::operations::{Action, Cost, Effect, Health, Recorded, Request, Row, Rule};
pub use message::ops::*;
pub use message::reply::{Reply, ReplyContent, ReplyError, decode_reply};
pub use message::request::{Done, Operation, Repeat, encode_request, request_len};
pub use names::{
    AcmeName, AcmeText, ClientName, DeviceKeyUri, DeviceName, InvalidName, KeyLabel, UserName,
    ZoneName,
};
pub use position::{History, Position};
pub use refusal::{Blame, Refusal, RefusalCode};
pub use restrictions::{KeyRestrictions, KeyType, MAX_ALLOWED_MECHANISMS};
pub use secret::Secret;
pub use session::{Role, UnixMillis};
pub use sign_algorithm::{HashAlgorithm, ML_DSA_MU_LEN, SignAlgorithm};
pub use usage_option::UsageOption;
pub use wipe::{WipedVec, wipe_slice, wipe_vec};
pub use wrap_algorithm::{AES_KW_PKCS5, Oaep, WrapAlgorithm};
