//! Headers that a site or route removes and adds.

use http::header::{HeaderMap, HeaderName, HeaderValue, SET_COOKIE};
use http::request::Parts;

use crate::config::{AddedField, RemovedField, Template};
use crate::http::headers::{IdentityHeaders, RequestHead, remove_all_spellings};
use crate::http::variables::RequestInfo;
use crate::per_worker::{PerWorker, copy_value};

/// Headers to remove, followed by headers to add.
#[derive(Default)]
pub(super) struct HeaderRules {
    removed: Vec<HeaderName>,
    added: Vec<(HeaderName, Value)>,
    copies: PerWorker<LocalRules>,
}

/// A worker's copy of the names and values that requests clone.
struct LocalRules {
    removed: Option<IdentityHeaders>,
    added: Vec<(HeaderName, Value)>,
}

enum Value {
    Fixed(HeaderValue),
    /// The index of a template in [`Templates`].
    Expanded(usize),
}

/// The header values of a policy that contain variables, and whether each is a `Set-Cookie`.
#[derive(Default)]
pub(super) struct Templates(Vec<(Template, bool)>);

/// The values of [`Templates`] for one request. An empty value is `None`.
#[derive(Default)]
pub(crate) struct ExpandedValues(Vec<Option<HeaderValue>>);

impl HeaderRules {
    /// Creates rules in which an added header replaces any existing one, unless its name is in
    /// `appended`.
    pub(super) fn new(
        removed: &[RemovedField],
        added: &[AddedField],
        appended: &[HeaderName],
        templates: &mut Templates,
    ) -> Self {
        let mut rules = Self::default();
        let replaced =
            added.iter().map(|field| &field.name).filter(|name| !appended.contains(name));
        for name in removed.iter().map(|field| &field.0).chain(replaced) {
            if !rules.removed.contains(name) {
                rules.removed.push(name.clone());
            }
        }
        for field in added {
            rules.append(field, templates);
        }
        rules
    }

    /// Adds a rule that appends a header, unless its value is empty.
    pub(super) fn append(&mut self, field: &AddedField, templates: &mut Templates) {
        if field.value.is_empty() {
            return;
        }
        let template = field.template();
        let constant = template.constant().map(|it| HeaderValue::from_bytes(it.as_bytes()));
        let value = if let Some(Ok(value)) = constant {
            Value::Fixed(value)
        } else {
            templates.0.push((template, field.name == SET_COOKIE));
            Value::Expanded(templates.0.len() - 1)
        };
        self.added.push((field.name.clone(), value));
    }

    /// Adds a rule that sets a header, in place of any other rule for it.
    pub(super) fn set(&mut self, name: HeaderName, value: HeaderValue) {
        self.added.retain(|(other, _)| *other != name);
        self.removed.push(name.clone());
        self.added.push((name, Value::Fixed(value)));
    }

    #[inline]
    pub(super) fn apply(&self, headers: &mut HeaderMap, expanded: &ExpandedValues) {
        for name in &self.removed {
            remove_all_spellings(headers, name);
        }
        for (name, value) in self.added(expanded) {
            headers.append(name, value.clone());
        }
    }

    #[inline]
    pub(super) fn apply_to_request(&self, head: &mut RequestHead, expanded: &ExpandedValues) {
        for name in &self.removed {
            head.remove(name);
        }
        for (name, value) in self.added(expanded) {
            head.append(name, value.clone());
        }
    }

    #[inline]
    pub(super) fn removed_names(&self) -> Option<&IdentityHeaders> {
        if self.removed.is_empty() { None } else { self.local().removed.as_ref() }
    }

    #[inline]
    fn local(&self) -> &LocalRules {
        self.copies.local(&|| {
            let copy = |(name, value): &(HeaderName, Value)| {
                let name = HeaderName::from_bytes(name.as_ref()).unwrap_or_else(|_| name.clone());
                match value {
                    Value::Fixed(value) => (name, Value::Fixed(copy_value(value))),
                    Value::Expanded(index) => (name, Value::Expanded(*index)),
                }
            };
            let removed = IdentityHeaders::new(self.removed.iter().cloned());
            LocalRules { removed, added: self.added.iter().map(copy).collect() }
        })
    }

    #[inline]
    fn added<'a>(
        &'a self,
        expanded: &'a ExpandedValues,
    ) -> impl Iterator<Item = (&'a HeaderName, &'a HeaderValue)> {
        let added = if self.added.is_empty() { &[][..] } else { &self.local().added };
        added.iter().filter_map(|(name, value)| match value {
            Value::Fixed(value) => Some((name, value)),
            Value::Expanded(index) => Some((name, expanded.get(*index)?)),
        })
    }
}

impl ExpandedValues {
    #[inline]
    pub(super) fn get(&self, index: usize) -> Option<&HeaderValue> {
        self.0.get(index)?.as_ref()
    }
}

impl Templates {
    /// Adds a template, and returns the index of its value.
    pub(super) fn add(&mut self, template: Template) -> usize {
        self.0.push((template, false));
        self.0.len() - 1
    }

    #[inline]
    pub(super) fn expand(&self, info: &RequestInfo<'_>, request: &Parts) -> ExpandedValues {
        if self.0.is_empty() {
            return ExpandedValues::default();
        }
        let values = self.0.iter().map(|(template, is_cookie)| match is_cookie {
            true => info.cookie_value(template, request),
            false => info.header_value(template, request),
        });
        ExpandedValues(values.collect())
    }
}
