//! Requests, their encoding, and the macro that expands the table of operations.

use core::convert::Infallible;

use postcard::ser_flavors::Flavor;
use serde::Serialize;

use crate::message::operations::{Effect, Health, Recorded, Request, Row};
use crate::message::ops::tls_sign::TlsSignTimed;
use crate::message::reply::{ReplyContent, ReplyError};
use crate::refusal::{Refusal, RefusalCode};

/// Whether a request can be retried when its reply was lost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Repeat {
    /// Read-only or idempotent: it can be retried at any engine.
    Safe,
    /// It may have taken effect: the caller must check before retrying.
    Unsafe,
}

/// An engine operation: the request's content, and its reply type.
///
/// An implementation defines either `ROW`, or all of `OPCODE`, `NAME` and `REPEAT`.
pub trait Operation: Serialize {
    /// The operation's static properties. The default describes a change that contains secrets, so
    /// clients wipe its buffers and never hedge it.
    const ROW: &'static Row = &Row {
        opcode: Self::OPCODE,
        name: Self::NAME,
        repeat: Self::REPEAT,
        secret: true,
        quick: false,
        effect: Effect::Change,
        recorded: Recorded::Twice,
        health: Health::Healthy,
        actions: &[],
    };
    /// First byte of the request's body.
    const OPCODE: u8 = Self::ROW.opcode;
    /// The name in logs and audit records.
    const NAME: &'static str = Self::ROW.name;
    /// Whether it can be retried.
    const REPEAT: Repeat = Self::ROW.repeat;
    /// Whether the request or its reply contains a secret, so that buffers holding them must be
    /// wiped.
    const SECRET: bool = Self::ROW.secret;
    /// The content of a successful reply.
    type Reply: ReplyContent;
}

/// An operation succeeded and has nothing to return.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, serde::Deserialize)]
pub struct Done;

impl From<()> for Done {
    fn from((): ()) -> Self {
        Self
    }
}

/// Generates [`Request`], `Action` and the rules from the table in `operations.rs`. A missing or
/// invalid cell is a compile error.
macro_rules! operations {
    ($(
        $opcode:literal $name:ident $(<$life:lifetime>)?
        $repeat:ident $secret:tt $quick:tt $effect:ident $recorded:tt $health:tt
        $cost:ident $n:tt $p:tt $a:tt $c:tt $u:tt $approvals:tt
        $(or $case:ident if $is_case:ident
            $case_cost:ident $cn:tt $cp:tt $ca:tt $cc:tt $cu:tt $case_approvals:tt)*
    ;)*) => {
        $(impl $(<$life>)? Operation for $crate::$name $(<$life>)? {
            const ROW: &'static Row = &Row {
                opcode: $opcode,
                name: stringify!($name),
                repeat: operations!(@repeat $repeat),
                secret: operations!(@secret $secret),
                quick: operations!(@quick $quick),
                effect: operations!(@effect $effect),
                recorded: operations!(@recorded $recorded),
                health: operations!(@health $health),
                actions: &[Action::$name, $(Action::$case),*],
            };
            type Reply = <Self as Described>::Reply;
        })*

        /// The unit of permission checks: an operation, or a special case of one.
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        #[expect(missing_docs, reason = "each is an operation, or a case of one")]
        pub enum Action {
            $($name, $($case,)*)*
        }

        impl Action {
            /// Returns the action's permissions, required approvals and cost.
            pub const fn rule(self) -> Rule {
                match self {
                    $(Self::$name => operations!(@rule $cost $n $p $a $c $u $approvals),
                    $(Self::$case => {
                        operations!(@rule $case_cost $cn $cp $ca $cc $cu $case_approvals)
                    })*)*
                }
            }
        }

        /// A request as an engine sees it, borrowed from its frame.
        #[derive(Debug)]
        pub enum Request<'a> {
            $(#[doc = concat!("See [`", stringify!($name), "`](crate::", stringify!($name), ").")]
              $name($crate::$name $(<$life>)?),)*
        }

        impl<'a> Request<'a> {
            /// The table of operations.
            pub const ROWS: &'static [&'static Row] =
                &[$(<$crate::$name as Operation>::ROW),*];

            /// Opcode and name of every operation.
            pub const TABLE: &'static [(u8, &'static str)] = &[$(($opcode, stringify!($name))),*];

            /// Reads the body of a request.
            ///
            /// # Errors
            ///
            /// [`RefusalCode::UnknownOperation`] or [`RefusalCode::Malformed`]. The connection
            /// remains usable.
            pub fn decode(body: &'a [u8]) -> Result<Self, Refusal> {
                let Some((&opcode, content)) = body.split_first() else {
                    return Err(Refusal::new(RefusalCode::Malformed, "empty request"));
                };
                match opcode {
                    $($opcode => decode_content(content, stringify!($name)).map(Self::$name),)*
                    unknown => Err(Refusal::new(
                        RefusalCode::UnknownOperation,
                        format!("no operation has opcode {unknown:#04x} in this version"),
                    )),
                }
            }

            /// Whether `body` is the body of a reply, success or refusal, to the operation with
            /// this opcode.
            pub fn is_reply(opcode: u8, body: &[u8]) -> bool {
                match opcode {
                    $($opcode => !matches!(
                        decode_reply::<$crate::$name $(<$life>)?>(body),
                        Err(ReplyError::Undecodable { .. })
                    ),)*
                    _ => false,
                }
            }

            /// The operation's row in the table.
            pub fn row(&self) -> &'static Row {
                match self {
                    $(Self::$name(_) => <$crate::$name as Operation>::ROW,)*
                }
            }

            /// Returns the action to authorize. `user` is the caller, or `None` before login.
            pub fn action(&self, user: Option<&UserName>) -> Action {
                match self {
                    $(Self::$name(_operation) => {
                        $(if _operation.$is_case(user) {
                            return Action::$case;
                        })*
                        Action::$name
                    })*
                }
            }

            /// Returns the target and details for the audit record. Pass `reply` once the operation
            /// has succeeded.
            pub fn about(&self, reply: Option<&Reply>) -> AuditDescription<'_> {
                match self {
                    $(Self::$name(operation) => {
                        operation.about(reply.and_then(ReplyContent::of))
                    })*
                }
            }

            /// Returns the text that approvers read and sign: the operation and, if it can require
            /// approvals, its arguments.
            pub fn approval(&self) -> TextBuilder<'_> {
                let builder = TextBuilder::default().line("operation", self.row().name);
                match self {
                    $(Self::$name(_operation) => {
                        operations!(@approval _operation builder $approvals $($case_approvals)*)
                    })*
                }
            }
        }
    };

    (@repeat safe) => { Repeat::Safe };
    (@repeat unsafe) => { Repeat::Unsafe };
    (@secret secret) => { true };
    (@secret -) => { false };
    (@quick quick) => { true };
    (@quick -) => { false };
    (@effect read) => { Effect::Read };
    (@effect use) => { Effect::Use };
    (@effect change) => { Effect::Change };
    (@effect login) => { Effect::Login };
    (@effect session) => { Effect::Session };
    (@recorded -) => { Recorded::Never };
    (@recorded soon) => { Recorded::Soon };
    (@recorded synced) => { Recorded::Synced };
    (@recorded twice) => { Recorded::Twice };
    (@health -) => { Health::Healthy };
    (@health failed) => { Health::FailedSelfTest };
    (@health sealed) => { Health::Sealed };
    (@health either) => { Health::FailedOrSealed };
    (@health behind) => { Health::LeftBehind };
    (@health always) => { Health::Destroyed };

    (@rule $cost:ident $n:tt $p:tt $a:tt $c:tt $u:tt $approvals:tt) => {
        Rule {
            cost: operations!(@cost $cost),
            nobody: operations!(@nobody $n),
            pre_officer: operations!(@pre_officer $p),
            admin: operations!(@admin $a),
            crypto_user: operations!(@crypto_user $c),
            appliance_user: operations!(@appliance_user $u),
            approvals: operations!(@approvals $approvals),
        }
    };
    (@cost now) => { None };
    (@cost lookup) => { Some(Cost::Lookup) };
    (@cost change) => { Some(Cost::Change) };
    (@cost heavy) => { Some(Cost::Heavy) };
    (@nobody N) => { true };
    (@pre_officer P) => { true };
    (@admin A) => { true };
    (@crypto_user C) => { true };
    (@appliance_user U) => { true };
    (@approvals -) => { None };
    (@approvals user) => { Some(QuorumService::User) };
    (@approvals cluster) => { Some(QuorumService::Cluster) };
    (@approvals quorum) => { Some(QuorumService::Quorum) };
    (@approvals manage) => { Some(QuorumService::KeyManagement) };
    (@approvals use) => { Some(QuorumService::KeyUsage) };

    // An operation implements `Approved` if one of its cases can require approvals.
    (@approval $operation:ident $builder:ident) => { $builder };
    (@approval $operation:ident $builder:ident - $($more:tt)*) => {
        operations!(@approval $operation $builder $($more)*)
    };
    (@approval $operation:ident $builder:ident $service:tt $($more:tt)*) => {
        Approved::approval($operation, $builder)
    };

    // Must come last: a dash in a role column.
    (@$role:ident -) => { false };
}

pub(crate) use operations;

impl Request<'_> {
    /// The operation's code, for audit records.
    pub fn opcode(&self) -> u8 {
        self.row().opcode
    }

    /// The operation's name, for logs and audit records.
    pub fn name(&self) -> &'static str {
        self.row().name
    }

    /// Converts a [`TlsSignTimed`] into the `TlsSign` that it wraps, because permissions, approvals
    /// and the audit log treat both alike. Other requests are unchanged.
    #[must_use]
    pub fn untimed(self) -> Self {
        match self {
            Self::TlsSignTimed(TlsSignTimed(sign)) => Self::TlsSign(sign),
            other => other,
        }
    }
}

pub(crate) fn decode_content<'a, T: serde::Deserialize<'a>>(
    content: &'a [u8],
    name: &str,
) -> Result<T, Refusal> {
    match postcard::take_from_bytes(content) {
        Ok((operation, [])) => Ok(operation),
        Ok((_, rest)) => Err(Refusal::new(
            RefusalCode::Malformed,
            format!("{name}: {} trailing bytes", rest.len()),
        )),
        Err(error) => Err(Refusal::new(RefusalCode::Malformed, format!("{name}: {error}"))),
    }
}

/// Appends the body of a request: the opcode and the operation.
pub fn encode_request<T: Operation>(operation: &T, out: &mut Vec<u8>) -> Result<(), ReplyError> {
    out.push(T::OPCODE);
    encode_content(operation, out).map_err(|_| ReplyError::Undecodable { operation: T::NAME })
}

/// Returns the number of bytes that [`encode_request`] appends, or `None` if it fails.
pub fn request_len<T: Operation>(operation: &T) -> Option<usize> {
    postcard::serialized_size(&(T::OPCODE, operation)).ok()
}

pub(crate) type EncodeError = postcard::SerializerError<Infallible, Infallible>;

pub(crate) fn encode_content<T: Serialize>(
    content: &T,
    out: &mut Vec<u8>,
) -> Result<(), EncodeError> {
    postcard::serialize_with_flavor(content, Appender(out))
}

/// Appends `bytes` to a buffer that may hold a secret.
pub(crate) fn append_wiping(out: &mut Vec<u8>, bytes: &[u8]) {
    let Ok(()) = Appender(out).try_extend(bytes);
}

/// Appends whole slices, where `postcard::to_extend` iterates over their bytes.
struct Appender<'a>(&'a mut Vec<u8>);

impl Appender<'_> {
    /// `Vec` would not wipe its old allocation, which may hold the secret of an earlier reply.
    #[cold]
    fn grow(&mut self, additional: usize) {
        let mut larger = Vec::with_capacity((self.0.len() + additional).max(2 * self.0.capacity()));
        larger.extend_from_slice(self.0);
        crate::wipe_vec(self.0);
        *self.0 = larger;
    }
}

impl Flavor for Appender<'_> {
    type Output = ();
    type PushError = Infallible;
    type FinalizeError = Infallible;

    #[inline]
    fn try_push(&mut self, byte: u8) -> Result<(), Infallible> {
        self.try_extend(&[byte])
    }

    #[inline]
    fn try_extend(&mut self, bytes: &[u8]) -> Result<(), Infallible> {
        if bytes.len() > self.0.capacity() - self.0.len() {
            self.grow(bytes.len());
        }
        self.0.extend_from_slice(bytes);
        Ok(())
    }

    fn finalize(self) -> Result<(), Infallible> {
        Ok(())
    }
}
