//! The value of a variable or an argument, as far as it is known during the import.

use std::fmt;

use crate::config::Variable;

/// Text with the parts that differ between requests. Adjacent texts are joined.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Value(Vec<Part>);

#[derive(Clone, PartialEq)]
enum Part {
    Text(String),
    /// A variable of the proxy or a capture, with its name.
    Variable(Variable, String),
}

impl Value {
    pub(super) fn from_text(text: &str) -> Self {
        Self(Vec::from_iter((!text.is_empty()).then(|| Part::Text(text.to_owned()))))
    }

    /// Returns `None` unless both nginx and the proxy have a variable of this name.
    pub(super) fn from_variable(name: &str) -> Option<Self> {
        let variable = Variable::from_name(name).filter(|_| name.chars().all(is_name));
        let variable = variable.filter(|it| *it != Variable::EscapedRequestUri)?;
        Some(Self(vec![Part::Variable(variable, name.to_owned())]))
    }

    pub(super) fn from_capture(index: usize) -> Self {
        Self(vec![Part::Variable(Variable::Capture(index), index.to_string())])
    }

    /// Parses the output of [`fmt::Display`].
    pub(super) fn from_template(template: &str) -> Option<Self> {
        let mut parts = template.split("${");
        let mut value = Self::from_text(parts.next()?);
        for part in parts {
            let (name, rest) = part.split_once('}')?;
            value.append(match name.parse() {
                Ok(index) => Self::from_capture(index),
                Err(_) if name == "dollar" => Self::from_text("$"),
                Err(_) => Self::from_variable(name)?,
            });
            value.append(Self::from_text(rest));
        }
        Some(value)
    }

    pub(super) fn append(&mut self, other: Self) {
        for part in other.0 {
            match (self.0.last_mut(), part) {
                (Some(Part::Text(last)), Part::Text(text)) => *last += &text,
                (_, part) => self.0.push(part),
            }
        }
    }

    /// Returns the text, if it is the same for all requests.
    pub(super) fn as_text(&self) -> Option<&str> {
        match &self.0[..] {
            [] => Some(""),
            [Part::Text(text)] => Some(text),
            _ => None,
        }
    }

    /// Returns the variable, if there is nothing else.
    pub(super) fn as_variable(&self) -> Option<&Variable> {
        match &self.0[..] {
            [Part::Variable(variable, _)] => Some(variable),
            _ => None,
        }
    }

    pub(super) fn has(&self, is_wanted: impl Fn(&Variable) -> bool) -> bool {
        self.0.iter().any(|part| matches!(part, Part::Variable(it, _) if is_wanted(it)))
    }

    pub(super) fn has_captures(&self) -> bool {
        self.has(|variable| matches!(variable, Variable::Capture(_)))
    }

    /// Whether its texts alone keep it from being empty or "0".
    pub(super) fn is_always_set(&self) -> bool {
        self.0.iter().any(|part| matches!(part, Part::Text(text) if text != "0"))
    }

    /// Replaces a variable by its known value.
    pub(super) fn with(self, variable: &Variable, text: &str) -> Self {
        let mut value = Self::default();
        for part in self.0 {
            value.append(match part {
                Part::Variable(own, _) if own == *variable => Self::from_text(text),
                part => Self(vec![part]),
            });
        }
        value
    }

    /// Estimates its memory in bytes.
    pub(super) fn size(&self) -> usize {
        let size = |part: &Part| match part {
            Part::Text(text) => text.len(),
            Part::Variable(_, name) => 64 + name.len(),
        };
        self.0.iter().map(size).sum()
    }
}

/// Writes a template of the proxy with all variables in braces, as in `${host}` and `${1}`.
impl fmt::Display for Value {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|part| match part {
            Part::Text(text) => f.write_str(&text.replace('$', "${dollar}")),
            Part::Variable(_, name) => write!(f, "${{{name}}}"),
        })
    }
}

pub(super) fn is_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}
