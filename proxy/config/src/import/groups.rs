//! Translates `ssl_ecdh_curve` to `tls.groups`, which applies to all sites.

use std::collections::BTreeSet;

use super::notes::Notes;
use super::server::Server;
use super::syntax::Directive;
use crate::config::KeyExchangeGroup;

/// Returns the groups of these TLS servers; `None` if the proxy's default applies.
pub(super) fn translate<'a, 'b: 'a>(
    servers: impl Iterator<Item = &'a Server<'b>>,
    notes: &Notes,
) -> Option<Vec<&'static str>> {
    let mut lists = BTreeSet::new();
    let mut directives: Vec<&Directive> = Vec::new();
    for server in servers {
        let directive = server.scope.get("ssl_ecdh_curve");
        lists.insert(directive.and_then(|directive| parse(directive.value())));
        directives.extend(directive);
    }
    let is_common = lists.len() == 1;
    let groups = lists.pop_first().flatten().filter(|_| is_common);
    for directive in directives {
        match &groups {
            Some(groups) if groups.iter().any(|group| group.contains("mlkem")) => {}
            Some(_) => notes.changed(
                directive,
                "it allows no post-quantum key exchange: add \"x25519mlkem768\" to tls.groups",
            ),
            None if directive.value() == "auto" => {}
            None if is_common => notes.ignored(directive, "the proxy's default groups apply"),
            None => notes.ignored(directive, "tls.groups applies to all sites, but theirs differ"),
        }
    }
    groups
}

/// Returns the supported groups of a list in OpenSSL's syntax. Returns `None` if there are none, or
/// if the list refers to OpenSSL's defaults.
fn parse(list: &str) -> Option<Vec<&'static str>> {
    let mut names = BTreeSet::new();
    for entry in list.split([':', '/']) {
        // These prefixes mark optional groups, and those for which clients send a key share.
        let name = entry.trim_start_matches(['?', '*']).to_ascii_lowercase();
        if name == "default" || name.starts_with('-') {
            return None;
        }
        names.insert(name);
    }
    let mut groups = Vec::new();
    for (_, spellings) in KeyExchangeGroup::NAMES {
        if spellings.iter().any(|spelling| names.contains(*spelling)) {
            groups.push(spellings[0]);
        }
    }
    if groups.is_empty() { None } else { Some(groups) }
}
