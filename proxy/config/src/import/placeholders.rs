//! Locations like `/admin/*` and `/users/:id`, which nginx matches literally.
//!
//! The proxy rejects a restriction on such a `path`, because its author probably meant a wildcard.
//! So their routes spell the path as a pattern.

use super::action::Action;
use super::notes::{Note, Notes};
use super::pcre::Regex;
use super::route_table::Matcher;
use crate::config::RoutePath;
use crate::url_path;

/// The selection of the same requests without `path`.
pub(super) struct Spelling {
    pub(super) pattern: Regex,
    /// A further exception: the paths without the prefix, if `pattern` does not test that.
    pub(super) outside: Option<String>,
}

pub(super) fn has_placeholder(path: &str) -> bool {
    path.parse::<RoutePath>().is_ok_and(|path| path.has_foreign_syntax())
}

/// Returns the pattern for `path` and `matcher`, and adapts the action to it. If there is no exact
/// one, the action refuses all paths with this prefix.
pub(super) fn spell(
    path: &str,
    matcher: &Matcher,
    action: &mut Action<'_>,
    notes: &Notes,
) -> Spelling {
    if let Some(spelling) = spell_exactly(path, matcher, action, notes) {
        return spelling;
    }
    let reason = Note::refused(action.source, "a route can't have this path");
    *action = Action::refusal(action.source, reason, notes);
    Spelling { pattern: Regex::starting_with(path, &notes.budget), outside: None }
}

fn spell_exactly(
    path: &str,
    matcher: &Matcher,
    action: &mut Action<'_>,
    notes: &Notes,
) -> Option<Spelling> {
    let budget = &notes.budget;
    let mut except = None;
    if let Matcher::Pattern(regex) = matcher {
        let mut bare = regex.clone();
        except = bare.except.take();
        if action.pattern.is_some() || !bare.matches_all_with(path) {
            let mut outside = None;
            if !regex.common_prefix().starts_with(path) {
                let negation = Regex::new(&format!("^(?!{})", regex::escape(path)), false, budget);
                outside = Some(negation.is_lossless.then(|| negation.as_str().to_owned())?);
            }
            return action.rewrite.is_none().then(|| Spelling { pattern: regex.clone(), outside });
        }
    }
    let is_exact = matches!(matcher, Matcher::Exact);
    let mut pattern = match &action.rewrite {
        _ if is_exact => Regex::equal_to(path, budget),
        Some(_) => Regex::capturing_after(path, budget),
        None => Regex::starting_with(path, budget),
    };
    pattern.except = except;
    if let Some(rewrite) = action.rewrite.take() {
        let RoutePath(start) = rewrite.apply(path)?.parse().ok()?;
        let start = url_path::encode(&start).replace('$', "%24");
        action.keys.set("rewrite-uri", if is_exact { start } else { format!("{start}$1") });
        let reason = "its path looks like a placeholder, so redirects are not mapped back to it";
        notes.changed(action.source, reason);
    }
    pattern.is_lossless.then_some(Spelling { pattern, outside: None })
}
