//! Attributes on the command line, which are attributes or usage options in the engines.

use core::str::FromStr;

use keycore_wire::{Attribute, UsageOption};

#[derive(Debug, Clone, Copy)]
pub(super) enum Flag {
    Attribute(Attribute),
    Option(UsageOption),
}

impl Flag {
    pub(super) fn attribute(self) -> Option<Attribute> {
        match self {
            Self::Attribute(attribute) => Some(attribute),
            Self::Option(_) => None,
        }
    }

    pub(super) fn option(self) -> Option<UsageOption> {
        match self {
            Self::Option(option) => Some(option),
            Self::Attribute(_) => None,
        }
    }
}

impl FromStr for Flag {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Ok(option) = text.parse() {
            return Ok(Self::Option(option));
        }
        text.parse().map(Self::Attribute).map_err(|known| {
            UsageOption::ALL.iter().fold(known, |known, option| format!("{known}, {option}"))
        })
    }
}
