//! `proxy_cookie_flags`, `proxy_cookie_path` and `proxy_cookie_domain`.

use super::action::Keys;
use super::notes::Notes;
use super::scope::Scope;
use super::syntax::Directive;
use crate::config::{CookieAttributes, CookiePath};

pub(super) fn translate(scope: &Scope<'_>, notes: &Notes) -> Keys {
    let mut keys = Keys::default();
    let entries = |name, translate: fn(&Directive) -> Option<String>| {
        let mut entries = Vec::new();
        for directive in scope.all(name).iter().filter(|it| it.arguments() != ["off"]) {
            let is_neutral = matches!(directive.arguments()[..], [from, to] if from == to);
            match translate(directive).filter(|entry| !entry.contains('$')) {
                Some(entry) => entries.push(entry),
                None if is_neutral => {}
                None => notes.needed(directive, "it is left out: set this in the application"),
            }
        }
        entries
    };
    entries("proxy_cookie_domain", |_| None);
    keys.set_list("cookie-attributes", entries("proxy_cookie_flags", attributes));
    keys.set_list("cookie-paths", entries("proxy_cookie_path", path));
    keys
}

fn attributes(directive: &Directive) -> Option<String> {
    let arguments = directive.arguments();
    let (name, flags) = arguments.split_first()?;
    let name = match *name {
        "~" | "~." | "~.*" | "~.+" | "~^" => "*",
        _ if name.starts_with('~') || *name == "*" => return None,
        name => name,
    };
    if flags.iter().filter(|flag| flag.contains('=')).count() > 1 {
        return None;
    }
    let attributes = flags.iter().map(|flag| match &*flag.to_ascii_lowercase() {
        "secure" => Some("Secure"),
        "httponly" => Some("HttpOnly"),
        "samesite=strict" => Some("SameSite=Strict"),
        "samesite=lax" => Some("SameSite=Lax"),
        "samesite=none" => Some("SameSite=None"),
        _ => None,
    });
    let entry = format!("{name}: {}", attributes.collect::<Option<Vec<_>>>()?.join("; "));
    entry.parse::<CookieAttributes>().is_ok().then_some(entry)
}

fn path(directive: &Directive) -> Option<String> {
    let [from, to] = directive.arguments()[..] else { return None };
    let entry = format!("{from}: {to}");
    (!from.contains(':') && entry.parse::<CookiePath>().is_ok()).then_some(entry)
}
