//! Translates text with nginx's variables to the proxy's templates.

use std::collections::HashMap;
use std::rc::Rc;

use super::budget::Budget;
use super::notes::Note;
use super::syntax::Directive;
use crate::config::Variable;

/// The maximum length of a variable's value, and of all values that are inserted into one text.
const MAX_VALUE_LEN: usize = 64 * 1024;

/// Variables whose values are known before a request arrives.
#[derive(Clone)]
pub(super) struct Variables {
    /// Templates in which all variables have braces. `None` if the value depends on a condition.
    /// Clones share these maps, and set their own values in a further one.
    layers: Vec<Rc<HashMap<String, Option<String>>>>,
    pub(super) budget: Budget,
    /// The port of all imported addresses, for conditions. The proxy's `$server_port` is the one in
    /// the Host header.
    pub(super) port: Option<u16>,
}

/// A variable that can't be inserted.
#[derive(Debug, thiserror::Error)]
pub(super) enum VariableError {
    #[error("the variable ${0} is not available")]
    Unknown(String),
    #[error("its variables are longer than {} KiB", MAX_VALUE_LEN / 1024)]
    TooLong,
}

impl Variables {
    pub(super) fn new(port: Option<u16>, budget: &Budget) -> Self {
        Self { layers: Vec::new(), budget: budget.clone(), port }
    }

    /// Gives a variable the value of `text`, or an unknown value if that can't be translated.
    pub(super) fn set(&mut self, name: &str, text: &str) {
        let value = self.substitute(text).ok().filter(|value| value.len() <= MAX_VALUE_LEN);
        self.insert(name, value);
    }

    pub(super) fn set_unknown(&mut self, name: &str) {
        self.insert(name, None);
    }

    fn insert(&mut self, name: &str, value: Option<String>) {
        let name = name.to_ascii_lowercase();
        match self.layers.last_mut().and_then(Rc::get_mut) {
            Some(own) => drop(own.insert(name, value)),
            None => self.layers.push(Rc::new(HashMap::from([(name, value)]))),
        }
    }

    /// Returns the template for `text`, with known values filled in. It contains `$` only if it has
    /// variables.
    pub(super) fn expand(&self, text: &str) -> Result<String, VariableError> {
        let braced = self.substitute(text)?;
        let mut parts = braced.split("${");
        let mut template = parts.next().unwrap_or_default().to_owned();
        for part in parts {
            match part.split_once('}') {
                Some((name, rest)) if !rest.starts_with(is_name) => {
                    template.extend(["$", name, rest]);
                }
                _ => template.extend(["${", part]),
            }
        }
        Ok(template)
    }

    /// Like [`Self::expand`], for an argument of a directive that can't be left out.
    pub(super) fn template(&self, directive: &Directive, text: &str) -> Result<String, Note> {
        self.expand(text).map_err(|error| Note::refused(directive, error.to_string()))
    }

    /// Like [`Self::template`], for an argument that must be the same for all requests.
    pub(super) fn constant(&self, directive: &Directive, text: &str) -> Result<String, Note> {
        Some(self.template(directive, text)?)
            .filter(|template| !template.contains('$'))
            .ok_or_else(|| Note::refused(directive, "its value depends on the request"))
    }

    fn substitute(&self, text: &str) -> Result<String, VariableError> {
        let mut parts = text.split('$');
        let mut result = parts.next().unwrap_or_default().to_owned();
        let mut inserted = 0;
        for part in parts {
            let braced = part.strip_prefix('{').and_then(|part| part.split_once('}'));
            let plain = || part.split_at(part.find(|c| !is_name(c)).unwrap_or(part.len()));
            let (name, rest) = braced.unwrap_or_else(plain);
            let name = name.to_ascii_lowercase();
            match self.layers.iter().rev().find_map(|layer| layer.get(&name)) {
                Some(Some(value)) => {
                    inserted += value.len();
                    if inserted > MAX_VALUE_LEN || !self.budget.hold(2 * value.len()) {
                        return Err(VariableError::TooLong);
                    }
                    result += value;
                }
                None if name == "document_uri" => result += "${uri}",
                None if is_built_in(&name) => result.extend(["${", &name, "}"]),
                _ => return Err(VariableError::Unknown(name)),
            }
            result += rest;
        }
        Ok(result)
    }
}

/// Whether both nginx and the proxy have a variable of this name.
pub(super) fn is_built_in(name: &str) -> bool {
    name != "escaped_request_uri"
        && name.chars().all(is_name)
        && Variable::from_name(name).is_some()
}

fn is_name(c: char) -> bool {
    c.is_ascii_alphanumeric() || c == '_'
}
