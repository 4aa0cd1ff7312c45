//! Environment variables, which a privileged process ignores.

use std::ffi::OsString;
use std::path::PathBuf;

/// Returns the value of a variable.
type Lookup = dyn Fn(&str) -> Option<OsString>;

/// A source of environment variables.
pub(super) struct Environment(Box<Lookup>);

impl Environment {
    /// Returns the variables of this process, or none if they are untrusted. The caller of a
    /// set-uid program, for example, could otherwise choose the log file or the engine.
    pub(super) fn from_process(are_trusted: bool) -> Self {
        Self(if are_trusted { Box::new(|name| std::env::var_os(name)) } else { Box::new(|_| None) })
    }

    /// Returns an environment with only these variables.
    #[cfg(test)]
    pub(super) fn with(variables: &[(&'static str, &str)]) -> Self {
        let variables: Vec<_> =
            variables.iter().map(|(name, value)| (*name, OsString::from(value))).collect();
        Self(Box::new(move |name| {
            variables.iter().find(|(known, _)| *known == name).map(|(_, value)| value.clone())
        }))
    }

    /// Returns the value of a variable, unless it is unset or empty.
    pub(super) fn variable(&self, name: &str) -> Option<OsString> {
        (self.0)(name).filter(|value| !value.is_empty())
    }

    /// Like [`Self::variable`], but returns a path.
    pub(super) fn path(&self, name: &str) -> Option<PathBuf> {
        self.variable(name).map(PathBuf::from)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn variables_are_ignored_unless_trusted() {
        let path = || std::env::var_os("PATH").map(PathBuf::from);
        assert_eq!(Environment::from_process(true).path("PATH"), path());
        assert_eq!(Environment::from_process(false).path("PATH"), None);
    }
}
