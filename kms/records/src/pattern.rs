//! Patterns with `*` for any text and `?` for one character.

use core::fmt;
use core::str::FromStr;

use serde::{Deserialize, Serialize};
use wildmatch::WildMatch;

use crate::action::Action;
use crate::names::{Invalid, as_text};

/// A pattern for any text. Case counts.
#[derive(Debug, Clone)]
pub struct Pattern(WildMatch);

impl Pattern {
    /// Longest pattern in bytes. A match can cost the product of both lengths.
    const MAX: usize = 512;

    /// Whether the whole text matches.
    pub fn matches(&self, text: &str) -> bool {
        self.0.matches(text)
    }
}

impl FromStr for Pattern {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        if text.len() > Self::MAX {
            return Err(Invalid(format!("a pattern has at most {} bytes", Self::MAX)));
        }
        Ok(Self(WildMatch::new(text)))
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

as_text!(Pattern);

/// Actions such as `kms:GenerateDataKey*`. Case does not count, and `kms:` may be left out.
#[derive(Debug, Clone)]
pub struct ActionPattern {
    name: Box<str>,
    actions: Vec<Action>,
}

impl ActionPattern {
    /// Whether the action is among them.
    pub fn matches(&self, action: Action) -> bool {
        self.actions.contains(&action)
    }
}

impl FromStr for ActionPattern {
    type Err = Invalid;

    /// A pattern that matches no action is refused: a misspelled denial would deny nothing.
    fn from_str(text: &str) -> Result<Self, Invalid> {
        let name = match text.trim().split_once(':') {
            Some((service, name)) if service.eq_ignore_ascii_case("kms") => name,
            _ => text.trim(),
        };
        let pattern: Pattern = name.to_ascii_lowercase().parse()?;
        let matches = |name: &str| pattern.matches(&name.to_ascii_lowercase());
        let all = Action::ALL.iter().copied();
        let actions: Vec<_> = all.clone().filter(|action| matches(action.name())).collect();
        if actions.is_empty() && !Action::NOT_OFFERED.iter().copied().any(matches) {
            let meant = keycore_files::nearest(name, all.map(Action::name).chain(["ReEncrypt*"]));
            let advice = meant.map(|it| format!("; did you mean kms:{it}?")).unwrap_or_default();
            return Err(Invalid(format!("{text:?} is not a KMS action{advice}")));
        }
        Ok(Self { name: name.into(), actions })
    }
}

impl fmt::Display for ActionPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "kms:{}", self.name)
    }
}

as_text!(ActionPattern);

/// Keys that a principal may use.
#[derive(Debug, Clone)]
pub enum KeyPattern {
    /// Those that it has created.
    Own,
    /// Those with a matching name: `key/ID`, `alias/NAME` or `xks/LABEL`.
    Named(Pattern),
}

impl FromStr for KeyPattern {
    type Err = Invalid;

    fn from_str(text: &str) -> Result<Self, Invalid> {
        let text = text.trim();
        let fits_id = |letter| matches!(letter, '0'..='9' | 'a'..='f' | '-' | '*' | '?');
        match (text, text.split_once('/')) {
            ("own", _) => Ok(Self::Own),
            (_, Some(("key", id))) if !id.chars().all(fits_id) => Err(Invalid(format!(
                "{text:?} can't match a key id, which is a lowercase UUID; for a name, use \
                 alias/NAME"
            ))),
            ("*", _) | (_, Some(("key" | "alias" | "xks", _))) => text.parse().map(Self::Named),
            _ => Err(Invalid(format!(
                "{text:?} is not a key pattern; write *, own, alias/NAME, key/ID or xks/LABEL"
            ))),
        }
    }
}

impl fmt::Display for KeyPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Own => f.write_str("own"),
            Self::Named(pattern) => pattern.fmt(f),
        }
    }
}

as_text!(KeyPattern);
