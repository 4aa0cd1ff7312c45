//! The `SetAttribute` operation.

use serde::{Deserialize, Serialize};

use crate::attribute::Attribute;
use crate::ids::KeyId;
use crate::message::description::{Approved, AuditDescription, Described, TextBuilder};
use crate::message::ops::generate_key::KeyInfo;
use crate::names::KeyLabel;
use crate::names::UserName;

/// Changes an attribute or the label of a key. Users change their own keys. An admin turns
/// `trusted` on or off for anybody's.
///
/// Refused with `AttributeFixed` if the key is not modifiable, or if the attribute can't change in
/// this direction.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SetAttribute {
    /// The key.
    pub key: KeyId,
    /// The change.
    pub change: AttributeChange,
}

impl SetAttribute {
    /// Whether it changes `trusted`, which only an admin can do.
    pub(crate) fn sets_trusted(&self, _user: Option<&UserName>) -> bool {
        matches!(self.change, AttributeChange::Set(Attribute::Trusted, _))
    }
}

impl Described for SetAttribute {
    type Reply = KeyInfo;

    fn about<'a>(&'a self, _reply: Option<&Self::Reply>) -> AuditDescription<'a> {
        let description = AuditDescription::key(self.key);
        match &self.change {
            AttributeChange::Set(attribute, on) => {
                description.with_details(format_args!("{attribute} {}", on_or_off(*on)))
            }
            AttributeChange::Label(label) => {
                description.with_details(format_args!("label {label}"))
            }
        }
    }
}

impl Approved for SetAttribute {
    fn approval<'a>(&'a self, builder: TextBuilder<'a>) -> TextBuilder<'a> {
        let builder = builder.line("key", self.key);
        match &self.change {
            AttributeChange::Set(attribute, on) => {
                builder.line("attribute", attribute).line("value", on_or_off(*on))
            }
            AttributeChange::Label(label) => builder.line("label", label),
        }
    }
}

/// A change of a key.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AttributeChange {
    /// One attribute, on or off.
    Set(Attribute, bool),
    /// The label.
    Label(KeyLabel),
}

fn on_or_off(on: bool) -> &'static str {
    if on { "on" } else { "off" }
}
