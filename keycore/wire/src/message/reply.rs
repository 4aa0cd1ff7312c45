//! Replies and their encoding.

use serde::de::DeserializeOwned;

use crate::message::ops::cluster::MonitoringReport;
use crate::message::ops::device::{
    DestroyedKeys, DeviceBindingPage, DeviceInspection, DeviceKeyPage, DeviceList,
};
use crate::message::ops::find_signature::SignatureLookup;
use crate::message::ops::old_keys::OldKeyList;
use crate::message::ops::unseal::UnsealIdentity;
use crate::message::request::{Done, EncodeError, Operation, encode_content};
use crate::refusal::{Refusal, RefusalCode};
use crate::{
    AnchorPage, AuditPublicKey, BackupContent, BackupInfo, BackupPage, CertificationRequest,
    Challenge, Ciphertext, ClientPage, ClusterStatus, DataKey, DigestValue, Encapsulation,
    EngineProblems, HelloReply, KeyDetails, KeyDetailsPage, KeyInfo, KeyPage, KeyShares,
    KeyVersions, LatestCertificate, MachineList, NamedKeyPage, NewUnseal, ObjectInfo, ObjectPage,
    Plaintext, PreparedCustodians, PublicKeyReply, PublicObjectPage, PublicReaders, QuorumRules,
    QuorumToken, QuorumTokens, RandomBytes, SelfTestReport, SessionGrant, SessionKeyList,
    SessionPage, Signature, StoreStatus, TimedSignature, TrustedPublicKeys, UnwrapFamilies,
    UserInfo, UserPage, WrappedKey, Zeroized,
};

/// The content of a successful reply: one of the types that a [`Reply`] can have.
pub trait ReplyContent: DeserializeOwned + Into<Reply> {
    /// Returns the content of a reply, if it is of this type.
    fn of(reply: &Reply) -> Option<&Self>;
}

macro_rules! replies {
    ($($name:ident($content:ty) $($boxed:ident)?;)*) => {
        /// A successful reply, before it is encoded.
        #[derive(Debug)]
        #[expect(missing_docs, reason = "each is named after its content")]
        pub enum Reply {
            $($name(replies!(@type $content $(, $boxed)?)),)*
        }

        $(impl From<$content> for Reply {
            fn from(content: $content) -> Self {
                Self::$name(replies!(@new content $(, $boxed)?))
            }
        }

        impl ReplyContent for $content {
            fn of(reply: &Reply) -> Option<&Self> {
                match reply {
                    Reply::$name(content) => Some(content),
                    _ => None,
                }
            }
        })*

        fn encode_success(reply: &Reply, out: &mut Vec<u8>) -> Result<(), EncodeError> {
            match reply {
                $(Reply::$name(content) => encode_content(content, out),)*
            }
        }
    };
    (@type $content:ty) => { $content };
    (@type $content:ty, boxed) => { Box<$content> };
    (@new $content:ident) => { $content };
    (@new $content:ident, boxed) => { Box::new($content) };
}

// Large contents are boxed, so that a signature's reply stays small.
replies! {
    Done(Done);
    Hello(HelloReply);
    ClusterStatus(ClusterStatus);
    EngineTroubles(EngineProblems);
    MonitoringReport(MonitoringReport);
    SignatureLookup(SignatureLookup);
    NewUnseal(NewUnseal);
    PreparedCustodians(PreparedCustodians);
    CertificationRequest(CertificationRequest);
    SessionGrant(SessionGrant);
    SessionPage(SessionPage);
    UserInfo(UserInfo);
    UserPage(UserPage);
    Challenge(Challenge);
    QuorumToken(QuorumToken);
    QuorumTokens(QuorumTokens);
    QuorumRules(QuorumRules);
    KeyInfo(KeyInfo) boxed;
    KeyPage(KeyPage);
    KeyShares(KeyShares);
    KeyVersions(KeyVersions) boxed;
    SessionKeyList(SessionKeyList);
    NamedKeyPage(NamedKeyPage);
    ObjectInfo(ObjectInfo) boxed;
    ObjectPage(ObjectPage);
    Zeroized(Zeroized);
    PublicKey(PublicKeyReply) boxed;
    Signature(Signature);
    TimedSignature(TimedSignature);
    RandomBytes(RandomBytes);
    Ciphertext(Ciphertext);
    Plaintext(Plaintext);
    DataKey(DataKey);
    Digest(DigestValue);
    WrappedKey(WrappedKey);
    MachineList(MachineList);
    StoreStatus(StoreStatus);
    ClientPage(ClientPage);
    SelfTestReport(SelfTestReport);
    OldKeyList(OldKeyList);
    AnchorPage(AnchorPage);
    AuditPublicKey(AuditPublicKey);
    BackupInfo(BackupInfo);
    BackupPage(BackupPage);
    BackupContent(BackupContent);
    DeviceList(DeviceList);
    DeviceKeyPage(DeviceKeyPage);
    DeviceBindingPage(DeviceBindingPage);
    UnsealIdentity(UnsealIdentity);
    KeyDetails(KeyDetails) boxed;
    KeyDetailsPage(KeyDetailsPage);
    PublicObjectPage(PublicObjectPage);
    PublicReaders(PublicReaders);
    TrustedPublicKeys(TrustedPublicKeys);
    DeviceInspection(DeviceInspection);
    DestroyedKeys(DestroyedKeys);
    UnwrapFamilies(UnwrapFamilies);
    Encapsulation(Encapsulation);
    LatestCertificate(LatestCertificate);
}

/// First byte of a reply's body.
const SUCCESS: u8 = 0;
const REFUSED: u8 = 1;

impl Reply {
    /// Returns whether the body of a reply has the status of a success.
    pub fn is_success(body: &[u8]) -> bool {
        body.first() == Some(&SUCCESS)
    }

    /// Appends the body of a reply: the status byte and the content.
    pub fn encode(result: &Result<Self, Refusal>, out: &mut Vec<u8>) {
        let start = out.len();
        let encoded = match result {
            Ok(reply) => {
                out.push(SUCCESS);
                encode_success(reply, out)
            }
            Err(refusal) => {
                out.push(REFUSED);
                encode_content(refusal, out)
            }
        };
        if encoded.is_err() {
            // Can't happen with the types above (no maps, no lengths unknown in advance); a refusal
            // always encodes.
            out.truncate(start);
            out.extend_from_slice(&[REFUSED, RefusalCode::Internal.code(), 0]);
        }
    }
}

/// Why a request got no successful reply.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ReplyError {
    /// The engine refused the request.
    #[error("{0}")]
    Refused(Refusal),
    /// The body is not a reply to this operation: the engine is broken or speaks another protocol.
    #[error("the engine's reply to {operation} can't be decoded")]
    Undecodable {
        /// The name of the operation.
        operation: &'static str,
    },
}

/// Reads the body of a reply to an operation of type `T`.
///
/// # Errors
///
/// [`ReplyError::Refused`] with the engine's refusal, or [`ReplyError::Undecodable`].
pub fn decode_reply<T: Operation>(body: &[u8]) -> Result<T::Reply, ReplyError> {
    let undecodable = ReplyError::Undecodable { operation: T::NAME };
    match body.split_first() {
        Some((&SUCCESS, content)) => match postcard::take_from_bytes(content) {
            Ok((reply, [])) => Ok(reply),
            _ => Err(undecodable),
        },
        Some((&REFUSED, content)) => match postcard::take_from_bytes(content) {
            Ok((refusal, [])) => Err(ReplyError::Refused(refusal)),
            _ => Err(undecodable),
        },
        _ => Err(undecodable),
    }
}
