//! Moves the settings that most routes have to their site, and those of most sites to
//! `[site-defaults]`. The other routes or sites then override them, so no request is affected.

use std::collections::{BTreeMap, HashMap};

use toml::Value;

use super::action::{Action, Keys};
use super::budget::Budget;
use super::headers::{ON_SUCCESS, name_of};

/// The kinds of requests that a setting affects, and that a table has, as bits.
pub(super) type Uses = u16;

const ANY: Uses = 1;
/// Not refused by the importer.
const SERVED: Uses = 1 << 1;
/// From an upstream or files.
const CONTENT: Uses = 1 << 2;
pub(super) const UPSTREAM: Uses = 1 << 3;
pub(super) const FILES: Uses = 1 << 4;
const BODY: Uses = 1 << 5;
const COMPRESSED: Uses = 1 << 6;
const PASSWORD: Uses = 1 << 7;
const SERVICE: Uses = 1 << 8;
/// Not a fixed error.
const SUCCESS: Uses = 1 << 9;

/// A route, or a site.
#[derive(Clone)]
pub(super) struct Member {
    pub(super) keys: Keys,
    pub(super) uses: Uses,
}

/// The table that gets the shared settings.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Parent {
    /// A site. It gets all settings of the route `leader` that the others can override.
    Site {
        leader: Option<usize>,
    },
    Defaults,
}

/// The value by which a table overrides a setting that it does not have.
#[derive(Clone, Copy)]
enum Reset {
    Impossible,
    /// Like [`Self::Impossible`], and a table's own value adds to the inherited one.
    Merged,
    Text(&'static str),
    Flag(bool),
    List(&'static [&'static str]),
    /// The table's `stall`, which is the default of the setting.
    Stall,
}

/// Settings that stay with the site's own destination, and out of `[site-defaults]`. Of several
/// keys, a table replaces all together, and the last one has the reset.
const ACCESS: &[(&[&str], Uses, Reset)] = &[
    (&["plain"], ANY, Reset::Text("redirect")),
    (&["allow", "deny"], SERVED, Reset::List(&[])),
    (&["basic-auth"], SERVED, Reset::Text("off")),
    (&["basic-auth-realm"], PASSWORD, Reset::Text("Restricted")),
    (&["forward-auth"], SERVED, Reset::Text("off")),
    (&["forward-auth-headers"], SERVICE, Reset::List(&[])),
    (&["forward-auth-redirect"], SERVICE, Reset::Text("off")),
    (&["rate-limits"], SERVED, Reset::List(&[])),
];

const SETTINGS: &[(&[&str], Uses, Reset)] = &[
    (&["host-header"], UPSTREAM, Reset::Text("off")),
    (&["index"], FILES, Reset::List(&["index.html"])),
    (&["precompressed"], FILES, Reset::Flag(false)),
    (&["dotfiles"], FILES, Reset::Flag(false)),
    (&["media-types"], FILES, Reset::Merged),
    (&["body-bytes"], BODY, Reset::Impossible),
    (&["error-pages"], SERVED, Reset::Impossible),
    (&["intercept-errors"], UPSTREAM, Reset::List(&[])),
    (&["compress"], CONTENT, Reset::List(&[])),
    (&["compress-min-size"], COMPRESSED, Reset::Text("1KiB")),
    (&["upstream-response"], UPSTREAM, Reset::Stall),
    (&["tunnel-idle"], UPSTREAM, Reset::Stall),
    (&["stall"], UPSTREAM, Reset::Text("60s")),
    (&["buffer-requests"], UPSTREAM, Reset::Flag(false)),
    (&["buffer-responses"], UPSTREAM, Reset::Flag(false)),
    (&["rewrite-location"], UPSTREAM, Reset::Flag(true)),
    (&["forward-body"], UPSTREAM, Reset::Flag(true)),
    (&["upgrades"], UPSTREAM, Reset::List(&[])),
    (&["cookie-attributes"], UPSTREAM, Reset::List(&[])),
    (&["cookie-paths"], UPSTREAM, Reset::List(&[])),
];

/// The keys that append, set and remove headers. A table overrides them by name.
const RESPONSE_HEADERS: [&str; 3] = ["append-headers", "add-headers", "remove-headers"];
const REQUEST_HEADERS: [&str; 3] = ["", "add-request-headers", "remove-request-headers"];

/// The entries of those three keys for one header.
type Rules = [Vec<String>; 3];

impl Reset {
    /// Returns the value, if it is the same for all tables.
    fn constant(self) -> Option<Value> {
        match self {
            Self::Text(text) => Some(text.into()),
            Self::Flag(flag) => Some(flag.into()),
            Self::List(list) => Some(list.to_vec().into()),
            Self::Stall | Self::Impossible | Self::Merged => None,
        }
    }
}

impl Member {
    pub(super) fn new(action: &Action<'_>) -> Self {
        let has = |key| action.keys.get(key).is_some();
        let is_content = !action.is_fixed();
        let uses = [
            (SERVED, true),
            (CONTENT, is_content),
            (SUCCESS, action.status().is_none_or(|status| status < 400)),
            (UPSTREAM, action.forwards()),
            (FILES, action.serves_files()),
            (BODY, is_content || has("body-bytes")),
            (COMPRESSED, is_content && has("compress")),
            (PASSWORD, has("basic-auth")),
            (SERVICE, has("forward-auth")),
        ];
        let uses = match (has("reroute"), &action.refusal) {
            (true, _) => 0,
            (false, Some(_)) => ANY,
            (false, None) => ANY + uses.iter().filter(|it| it.1).map(|it| it.0).sum::<Uses>(),
        };
        Self { keys: action.keys.clone(), uses }
    }

    fn is(&self, uses: Uses) -> bool {
        self.uses & uses != 0
    }
}

/// Removes the restrictions that the routes of a site can share, and returns them. `root` is the
/// route whose destination the site has.
pub(super) fn share_access(members: &mut [Member], root: Option<usize>, budget: &Budget) -> Keys {
    let mut shared = Keys::default();
    if budget.step(members.iter().map(|member| 20 + member.keys.size() / 16).sum()) {
        for setting in ACCESS {
            shared.extend(share_setting(members, setting, root, Parent::Site { leader: root }));
        }
    }
    shared
}

/// Removes the other settings that `members` can share, and returns them.
pub(super) fn share(members: &mut [Member], parent: Parent, budget: &Budget) -> Keys {
    let mut shared = Keys::default();
    if !budget.step(members.iter().map(|member| 40 + member.keys.size() / 8).sum()) {
        return shared;
    }
    let leader = match parent {
        Parent::Site { leader } => leader,
        Parent::Defaults => None,
    };
    for setting in SETTINGS {
        shared.extend(share_setting(members, setting, leader, parent));
    }
    shared.extend(share_headers(members, REQUEST_HEADERS, UPSTREAM, leader, budget));
    shared.extend(share_headers(members, RESPONSE_HEADERS, SERVED, leader, budget));
    shared
}

/// Shares the value of `leader`, or else the value that saves the most lines.
fn share_setting(
    members: &mut [Member],
    &(keys, uses, reset): &(&[&'static str], Uses, Reset),
    leader: Option<usize>,
    parent: Parent,
) -> Keys {
    let last = keys[keys.len() - 1];
    let reset_for = |member: &Member| match reset {
        Reset::Stall if parent != Parent::Defaults => {
            Some(member.keys.get("stall").cloned().unwrap_or_else(|| "60s".into()))
        }
        _ => reset.constant(),
    };
    let mut values = Vec::new();
    let mut counts = HashMap::<String, (usize, usize)>::new();
    let mut unset = 0;
    let mut can_reset = true;
    for (index, member) in members.iter_mut().enumerate() {
        let mut value = member.keys.select(keys);
        let is_default =
            !matches!(reset, Reset::Stall) && value.get(last) == reset_for(member).as_ref();
        if !member.is(uses) || (is_default && keys.len() == 1) {
            member.keys.remove(keys);
            value = Keys::default();
        }
        if !value.is_empty() {
            counts.entry(format!("{value:?}")).or_insert((0, index)).0 += 1;
        } else if member.is(uses) {
            unset += 1;
            can_reset &= reset_for(member).is_some();
        }
        values.push(value);
    }
    can_reset &= !matches!(reset, Reset::Merged) || counts.len() == 1;
    let most = counts.into_values().max_by_key(|&(count, index)| (count, usize::MAX - index));
    let most = most.filter(|&(count, _)| count > unset + 1).map(|(_, index)| index);
    let chosen = leader.filter(|&leader| members[leader].is(uses)).or(most);
    let shared =
        chosen.filter(|_| can_reset).map(|index| values[index].clone()).unwrap_or_default();
    for (member, value) in members.iter_mut().zip(values).filter(|_| !shared.is_empty()) {
        if value == shared {
            member.keys.remove(keys);
        } else if let Some(reset) =
            reset_for(member).filter(|_| value.is_empty() && member.is(uses))
        {
            member.keys.set(last, reset);
        }
    }
    shared
}

/// Shares the rules for each header in the same way.
fn share_headers(
    members: &mut [Member],
    keys: [&'static str; 3],
    uses: Uses,
    leader: Option<usize>,
    budget: &Budget,
) -> Keys {
    // The names in the order of their first use, each with the rules of the members that have any.
    let mut headers: Vec<(String, BTreeMap<usize, Rules>)> = Vec::new();
    let mut positions = HashMap::new();
    let users: Vec<_> = (0..members.len()).filter(|&index| members[index].is(uses)).collect();
    for &index in &users {
        for (kind, key) in keys.into_iter().enumerate() {
            for entry in members[index].keys.list(key) {
                let name = name_of(&entry).to_owned();
                let position = *positions.entry(name.to_ascii_lowercase()).or_insert(headers.len());
                if position == headers.len() {
                    headers.push((name, BTreeMap::new()));
                }
                headers[position].1.entry(index).or_default()[kind].push(entry);
            }
        }
    }
    let mut shared = Rules::default();
    let mut remaining = vec![Rules::default(); members.len()];
    let leader = leader.filter(|&leader| members[leader].is(uses));
    for (name, mut by_member) in headers {
        let chosen = match leader {
            Some(leader) => by_member.get(&leader).cloned(),
            None => most_common(&by_member, users.len()),
        };
        // A fixed error does not get these headers anyway.
        let is_exempt = |index: usize, entries: &[String]| {
            !members[index].is(SUCCESS) && entries.iter().all(|it| it.starts_with(ON_SUCCESS))
        };
        let can_override = |rules: &Rules| {
            users.iter().all(|index| {
                let own = by_member.get(index);
                let has = |kind: usize| own.is_some_and(|own| !own[kind].is_empty());
                // Nothing cancels a removal, but only upstreams send such headers.
                let is_foreign = !members[*index].is(UPSTREAM) && name.starts_with(['X', 'x']);
                budget.step(2)
                    && (rules[1].is_empty() || has(1) || is_exempt(*index, &rules[1]))
                    && (rules[2].is_empty() || has(2) || is_foreign)
            })
        };
        if let Some(chosen) = chosen.filter(can_override) {
            for &index in &users {
                match by_member.get(&index) {
                    Some(own) if *own == chosen => drop(by_member.remove(&index)),
                    None if is_exempt(index, &chosen[0]) => {}
                    None if !chosen[0].is_empty() && budget.hold(128 + name.len()) => {
                        remaining[index][0].push(format!("{name}:"));
                    }
                    _ => {}
                }
            }
            append(&mut shared, chosen);
        }
        for (index, rules) in by_member {
            append(&mut remaining[index], rules);
        }
    }
    let to_keys = |rules: Rules| {
        let mut all = Keys::default();
        keys.into_iter().zip(rules).for_each(|(key, entries)| all.set_list(key, entries));
        all
    };
    for (member, rules) in members.iter_mut().zip(remaining) {
        member.keys.remove(&keys);
        member.keys.extend(to_keys(rules));
    }
    to_keys(shared)
}

/// Returns the rules that save the most lines, if any do, among `total` members.
fn most_common(by_member: &BTreeMap<usize, Rules>, total: usize) -> Option<Rules> {
    let mut counts = BTreeMap::<&Rules, usize>::new();
    for rules in by_member.values() {
        *counts.entry(rules).or_default() += 1;
    }
    let (rules, count) = counts.into_iter().max_by_key(|&(_, count)| count)?;
    (count > total - by_member.len() + 1).then(|| rules.clone())
}

fn append(all: &mut Rules, rules: Rules) {
    all.iter_mut().zip(rules).for_each(|(all, entries)| all.extend(entries));
}
