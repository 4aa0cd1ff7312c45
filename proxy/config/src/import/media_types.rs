//! `types`, `default_type` and `charset`.
//!
//! The types of `http` go to `[site-defaults]`, and each route lists its differences from them.

use std::collections::BTreeMap;

use super::directives::Context;
use super::notes::Notes;
use super::scope::Scope;
use super::syntax::Directive;
use crate::config::MediaType;

/// The types without any `types` block.
const DEFAULTS: [(&str, &str); 3] =
    [("html", "text/html"), ("gif", "image/gif"), ("jpg", "image/jpeg")];

/// The default of `charset_types`.
const CHARSET_TYPES: [&str; 5] =
    ["text/xml", "text/plain", "text/vnd.wap.wml", "application/javascript", "application/rss+xml"];

/// The key of the default type.
const OTHERS: &str = "*";

/// The `Content-Type` for each extension.
pub(super) struct MediaTypes(BTreeMap<String, String>);

impl MediaTypes {
    pub(super) fn new(scope: &Scope<'_>) -> Self {
        let mut types = BTreeMap::new();
        if scope.get("types").is_none() {
            types.extend(DEFAULTS.map(|(extension, name)| (extension.to_owned(), name)));
        }
        for entry in scope.all("types").iter().flat_map(|types| types.children()) {
            // No request has the other extensions.
            let usable = entry.arguments().into_iter().filter(|it| !it.contains(['.', '/', '*']));
            types.extend(usable.map(|extension| (extension.to_ascii_lowercase(), &*entry.name)));
        }
        let default = scope.get("default_type").map_or("text/plain", Directive::value);
        if resembles_stock(&types) {
            // The entry "nginx" must not give a type to an extension that this table lacks.
            for (extension, _) in MediaType::nginx_types() {
                types.entry(extension.to_owned()).or_insert(default);
            }
        }
        types.insert(OTHERS.to_owned(), default);
        let charset = scope.get("charset").map(Directive::value);
        let charset = charset.filter(|it| *it != "off" && !it.contains('$'));
        let textual = scope.get("charset_types").map_or(CHARSET_TYPES.into(), Directive::arguments);
        let with_charset = |name: &str| match charset {
            Some(charset) if name == "text/html" || textual.contains(&name) || textual == ["*"] => {
                format!("{name}; charset={charset}")
            }
            _ => name.to_owned(),
        };
        Self(types.into_iter().map(|(extension, name)| (extension, with_charset(name))).collect())
    }

    /// Returns the entries that a block adds to a missing `mime.types`.
    pub(super) fn additions(scope: &Scope<'_>) -> Vec<String> {
        let mut types = Self::new(scope);
        types.0.remove(OTHERS);
        types.entries(None)
    }

    /// Returns the type for a path.
    pub(super) fn of(&self, path: &str) -> &str {
        self.get(&extension(path).unwrap_or(OTHERS).to_ascii_lowercase())
    }

    /// Returns the entries of `media-types` that turn the `inherited` types into these.
    pub(super) fn entries(&self, inherited: Option<&Self>) -> Vec<String> {
        let mut by_type = BTreeMap::<&str, Vec<&str>>::new();
        let others = inherited.iter().flat_map(|it| it.0.keys());
        for extension in self.0.keys().chain(others.filter(|it| !self.0.contains_key(*it))) {
            let name = self.get(extension);
            if inherited.and_then(|it| it.0.get(extension)).is_none_or(|other| other != name) {
                by_type.entry(name).or_default().push(extension);
            }
        }
        by_type.into_iter().map(|(name, all)| format!("{}: {name}", all.join(" "))).collect()
    }

    /// Returns the entries for `[site-defaults]`, if these are the types of `http`.
    pub(super) fn defaults(&self, http: &Scope<'_>, notes: &Notes) -> Vec<String> {
        let stock =
            MediaType::nginx_types().map(|(extension, name)| (extension.into(), name.into()));
        let stock = resembles_stock(&self.0).then(|| Self(stock.collect()));
        let mut entries = self.entries(stock.as_ref());
        entries.splice(..0, stock.map(|_| "nginx".to_owned()));
        entries.retain(|entry| {
            let error = entry.parse::<MediaType>().err();
            let source = http.get("types").or_else(|| http.get("default_type"));
            if let Some((error, directive)) = error.as_ref().zip(source) {
                notes.needed(directive, error.to_string());
            }
            error.is_none()
        });
        entries
    }

    fn get(&self, extension: &str) -> &str {
        self.0.get(extension).or_else(|| self.0.get(OTHERS)).map_or("", String::as_str)
    }
}

/// Whether a table has most extensions of nginx's stock table.
fn resembles_stock<T>(types: &BTreeMap<String, T>) -> bool {
    let mut missing =
        MediaType::nginx_types().filter(|(extension, _)| !types.contains_key(*extension));
    missing.nth(20).is_none()
}

/// Whether a block has the same types as `http`.
pub(super) fn are_inherited(scope: &Scope<'_>) -> bool {
    let owner = scope.innermost(&["charset", "charset_types", "default_type", "types"]);
    owner.is_none_or(|owner| owner.context() == Context::Http)
}

/// Returns the extension of the last segment of a path.
pub(super) fn extension(path: &str) -> Option<&str> {
    let (name, extension) = path.rsplit('/').next()?.rsplit_once('.')?;
    (!name.is_empty()).then_some(extension)
}
