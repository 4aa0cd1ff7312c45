//! Encoding of a client's audit context in a record.
//!
//! The context is a prefix of the record's detail, so versions that predate contexts can still read
//! and verify the log. Each field is encoded as its length in decimal, a colon, its text and a
//! space. The opcode determines whether a detail has this prefix, so client-supplied text can't be
//! mistaken for a context or a field.

use core::fmt::Write;

use aws_lc_rs::digest::{SHA256, digest};
use keycore_wire::AuditContext;

use crate::entry::{Entry, MAX_DETAIL, truncate};

/// A context is recorded in full if its fields and the error total at most this many bytes.
pub const MAX_RECORDED_CONTEXT: usize = 2048;

/// Length to which each field of a longer context is truncated, in bytes. The parameters get the
/// remaining space.
const FIELD_LIMITS: [usize; 6] = [64, 64, 1024, 128, 128, MAX_RECORDED_CONTEXT];

/// Maximum size of the hash plus the lengths and separators of all seven fields.
const MAX_FRAMING: usize = 64 + 7 * "2048: ".len();

/// Maximum length of a detail with a context, in bytes.
pub(crate) const MAX_DETAIL_IN_CONTEXT: usize = MAX_RECORDED_CONTEXT + MAX_FRAMING + MAX_DETAIL;

/// The context in a record.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RecordedContext<'a> {
    /// The context as supplied by the client. The engine does not verify it.
    pub said: AuditContext<'a>,
    /// The error of an event that the client reported; otherwise empty.
    pub error: &'a str,
    /// If the fields were truncated, the SHA-256 of their full encoding, in hexadecimal.
    pub whole_sha256: Option<&'a str>,
}

impl<'a> Entry<'a> {
    /// Splits the detail into the context and the engine's own text. The context is `None` if it is
    /// absent or empty.
    pub fn context_and_detail(&self) -> (Option<RecordedContext<'a>>, &'a str) {
        match AuditContext::applies_to_opcode(self.opcode).then(|| parse(self.detail)).flatten() {
            Some((context, rest)) => {
                ((context != RecordedContext::default()).then_some(context), rest)
            }
            None => (None, self.detail),
        }
    }
}

/// Returns the detail for the record of an operation that has a context.
pub fn detail_in_context(context: &AuditContext<'_>, error: &str, detail: &str) -> String {
    let AuditContext { service, action, principal, request_id, parameters } = *context;
    let fields = [service, action, principal, request_id, error, parameters];
    let size = context.size() + error.len();
    let mut text = String::with_capacity(size + MAX_FRAMING + detail.len());
    for field in fields {
        push(&mut text, field);
    }
    let mut hash = String::new();
    if size > MAX_RECORDED_CONTEXT {
        for byte in digest(&SHA256, text.as_bytes()).as_ref() {
            let _ = write!(hash, "{byte:02x}");
        }
        text.clear();
        let mut remaining = MAX_RECORDED_CONTEXT;
        for (field, limit) in fields.into_iter().zip(FIELD_LIMITS) {
            let field = truncate(field, limit.min(remaining));
            remaining -= field.len();
            push(&mut text, field);
        }
    }
    push(&mut text, &hash);
    text.push_str(truncate(detail, MAX_DETAIL));
    text
}

fn push(text: &mut String, field: &str) {
    // Writing to a string does not fail.
    let _ = write!(text, "{}:{field} ", field.len());
}

fn parse(mut text: &str) -> Option<(RecordedContext<'_>, &str)> {
    let mut fields = [""; 7];
    for field in &mut fields {
        let (length, rest) = text.split_once(':')?;
        let (content, rest) = rest.split_at_checked(length.parse().ok()?)?;
        *field = content;
        text = rest.strip_prefix(' ')?;
    }
    let [service, action, principal, request_id, error, parameters, hash] = fields;
    let said = AuditContext { service, action, principal, request_id, parameters };
    Some((RecordedContext { said, error, whole_sha256: (!hash.is_empty()).then_some(hash) }, text))
}
