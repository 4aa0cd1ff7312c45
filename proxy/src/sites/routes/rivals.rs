//! Finds the *rivals* of a request's route: the other routes that the request matches as some
//! upstream reads it. Their restrictions and limits must not be bypassed.

use http::Uri;
use percent_encoding::percent_encode;

use super::conditions::Acceptance;
use super::own_urls::ENCODED;
use super::restricted::RestrictedRoutes;
use super::{
    Lookup, OtherPath, PathAction, PathKind, Purpose, Reading, RouteEntry, Selection,
    is_same_route, main_route,
};
use crate::config::{Handling, Restrictions};
use crate::http::path::{self, Budget, Interpretations, TooManyInterpretations};
use crate::http::respond::ForwardError;

impl<'a> Lookup<'a, '_> {
    /// Adds the checks of all rivals of the route `selected`, or returns the one that refuses.
    ///
    /// A path that `is_rerouted` needs this too, because the new URI hands it to the upstream. Like
    /// the rerouting route, it does not have the site's checks.
    pub(super) fn add_rivals(
        &self,
        mut selection: Selection<'a>,
        selected: Option<&'a RouteEntry>,
        is_rerouted: bool,
        normalized: &Reading<'_>,
        budget: &Budget,
    ) -> Result<Selection<'a>, ForwardError> {
        let routes = self.routes;
        let is_upload =
            selection.entry.is_some_and(|entry| entry.body_limit > routes.site_body_limit);
        let restricted = match self.purpose {
            Purpose::Plain => &routes.redirecting,
            Purpose::Serve if is_upload => &routes.restricted_for_uploads,
            Purpose::Serve => &routes.restricted,
        };
        let Some(restricted) = restricted else { return Ok(selection) };

        let mut interpretations = Interpretations::unnormalized(self.request.uri.path(), budget)?;
        if let (Some(entry), PathAction::Rewrite(target)) = (selection.entry, &selection.path) {
            // The upstream reads the rewritten path, which may be ambiguous in new ways.
            let rewritten = Interpretations::unnormalized(target.path(), budget)?;
            interpretations.extend(
                rewritten.iter().filter_map(|interpretation| entry.undo_rewrite(interpretation)),
            );
        }
        for interpretation in interpretations.iter() {
            for rival in self.rivals(restricted, selected, normalized, interpretation, budget)? {
                if is_same_route(rival, selected) {
                    continue;
                }
                if is_rerouted && !rival.is_some_and(RouteEntry::has_winner) {
                    if rival.is_some_and(|entry| entry.has_limits) {
                        selection.add_reading(rival);
                    }
                    continue;
                }
                if self.restrictions(rival).refuses {
                    return Ok(Selection::new(rival, PathAction::Keep));
                }
                self.add_rival(
                    &mut selection,
                    (selected, normalized.path),
                    (rival, interpretation),
                )?;
            }
        }
        Ok(selection)
    }

    /// Adds the limits and the access control of a rival. Each route comes with its reading.
    ///
    /// # Errors
    ///
    /// If it has further access control, and differs in more than that. Its request headers, for
    /// example, may tell the upstream who the user is.
    pub(super) fn add_rival(
        &self,
        selection: &mut Selection<'a>,
        (selected, normalized): (Option<&'a RouteEntry>, &[u8]),
        (entry, path): (Option<&'a RouteEntry>, &[u8]),
    ) -> Result<(), ForwardError> {
        let routes = self.routes;
        let restrictions = self.restrictions(entry);
        let is_enforced = |entry| {
            let enforced = self.restrictions(entry);
            enforced == restrictions || enforced.refuses
        };
        if *restrictions == Restrictions::default() || selection.enforced().any(is_enforced) {
            selection.add_reading(entry);
            return Ok(());
        }
        let has_other_identity = |other: &OtherPath<'_>| {
            let both = routes.handling_of(other.entry).zip(routes.handling_of(entry));
            both.is_some_and(|(one, other)| one.has_other_identity(other))
        };
        let is_alike = !matches!(selection.path, PathAction::Reroute(_))
            && self.agree(selected, entry, path)
            && !selection.others.iter().any(has_other_identity);
        let uri = if !is_alike {
            None
        } else if entry.map_or(restrictions.access.service.is_some(), RouteEntry::asks_service) {
            self.literal_uri(entry.and_then(|entry| entry.combination.winner), path)
        } else {
            Some(self.request.uri.clone())
        };
        let Some(uri) = uri else {
            let reason = "an upstream that ignores case, parameters or encoding could bypass the \
                          second route's access control";
            return Err(ForwardError::ambiguous(reason)
                .with_reading(normalized, main_route(selected))
                .with_reading(path, main_route(entry)));
        };
        let is_known = |other: &OtherPath<'_>| {
            is_same_route(other.entry, entry)
                && matches!(&other.kind, PathKind::Rival(known) if *known == uri)
        };
        if !selection.others.iter().any(is_known) {
            selection.others.push(OtherPath { entry, kind: PathKind::Rival(uri) });
        }
        Ok(())
    }

    /// Like [`super::Routes::agree`]. If `other` only serves files, `selected` must be the next
    /// route for `path`: `/api/..;/a.js` must not reach the upstream through a route for `/api`.
    pub(super) fn agree(
        &self,
        selected: Option<&'a RouteEntry>,
        other: Option<&'a RouteEntry>,
        path: &[u8],
    ) -> bool {
        let routes = self.routes;
        let has_only_files =
            |entry| routes.handling_of(entry).is_some_and(Handling::has_only_files);
        if !routes.agree(selected, other, path) {
            return false;
        }
        if has_only_files(selected) || !has_only_files(other) {
            return true;
        }
        let remains = |index| {
            let entry = routes.entry(index);
            (entry.inherits_destination || !has_only_files(Some(entry)))
                && self.acceptance(index).is_accepted
        };
        let next = self.route_among(&Reading::new(path), &remains);
        let winner = |entry: Option<&RouteEntry>| entry?.combination.winner;
        is_same_route(next, selected)
            || (winner(next) == winner(selected) && routes.agree(selected, next, path))
    }

    /// Returns a URI that spells `path` as `route` does, since the rules of an authentication
    /// service for `/admin` may not cover `/Admin`.
    fn literal_uri(&self, route: Option<usize>, path: &[u8]) -> Option<Uri> {
        let own = route.map_or("/", |index| &self.routes.entry(index).route.path).as_bytes();
        let parts = path.split_at_checked(own.len()).filter(|it| it.0.eq_ignore_ascii_case(own));
        let (_, rest) = parts?;
        let mut spellings =
            [[own, rest].concat(), [own, &rest.to_ascii_lowercase()].concat()].into_iter();
        let path = spellings
            .find(|it| route.is_none_or(|index| self.routes.matches(index, &Reading::new(it))))?;
        let query = self.request.uri.query().map(|query| format!("?{query}")).unwrap_or_default();
        format!("{}{query}", percent_encode(&path, ENCODED)).parse().ok()
    }

    /// Returns the rivals on an upstream that reads the path as `interpretation`. The request has
    /// the path `normalized`, and the route `selected`.
    fn rivals(
        &self,
        restricted: &RestrictedRoutes,
        selected: Option<&'a RouteEntry>,
        normalized: &Reading<'_>,
        interpretation: &[u8],
        budget: &Budget,
    ) -> Result<Vec<Option<&'a RouteEntry>>, TooManyInterpretations> {
        let routes = self.routes;
        let mut rivals = Vec::new();
        // Adds the winner for a reading, and the routes that match it leniently. A route that
        // matches both it and `decided` literally has already lost on precedence.
        let mut add = |reading: &Reading<'_>, owner, decided: &Reading<'_>| {
            if !is_same_route(owner, selected) {
                rivals.push(owner);
            }
            let members = || owner.into_iter().flat_map(|it: &RouteEntry| it.combination.members());
            if members().any(|index| self.acceptance(index).is_ambiguous) {
                let is_certain = |index| self.acceptance(index) == Acceptance::certain(true);
                rivals.push(self.route_among(reading, &self.owning(selected, is_certain)));
            }
            if members().any(|index| routes.entries[index].selector.except.is_some()) {
                let excepted = restricted.excepting(reading.path, budget)?;
                if members().any(|index| excepted.contains(&index)) {
                    let remains = |it| !excepted.contains(&it) && self.acceptance(it).is_accepted;
                    rivals.push(self.route_among(reading, &self.owning(selected, remains)));
                }
            }
            if reading.path == decided.path && self.is_named_by(owner, reading) {
                return Ok(());
            }
            for index in restricted.matching(reading.path, budget)? {
                if routes.entries[index].excepts(reading.path) {
                    continue;
                }
                let Acceptance { is_accepted, is_ambiguous } = self.acceptance(index);
                let has_lost = || routes.matches(index, decided) && routes.matches(index, reading);
                let is_rival = if is_accepted { !has_lost() } else { is_ambiguous };
                if is_rival {
                    let others = self.owning(selected, |it| self.acceptance(it).is_accepted);
                    rivals.push(Some(self.route_with(index, reading, &others)));
                }
            }
            Ok::<_, TooManyInterpretations>(())
        };
        budget.charge_comparison(interpretation)?;
        if interpretation == normalized.path {
            add(normalized, selected, normalized)?;
        } else {
            let reading = &Reading::new(interpretation);
            add(reading, self.owner_of(reading, selected), normalized)?;
        }
        for script in path::scripts(interpretation) {
            budget.charge_comparison(script)?;
            let script = &Reading::new(script);
            if !self.exceptions(selected).any(|entry| self.is_below_script(entry, script)) {
                add(script, self.owner_of(script, selected), script)?;
            }
        }
        Ok(rivals)
    }

    /// Returns the route whose restrictions protect a path on the upstream. A route that would have
    /// diverted the request has none to offer.
    pub(super) fn owner_of(
        &self,
        reading: &Reading<'_>,
        selected: Option<&'a RouteEntry>,
    ) -> Option<&'a RouteEntry> {
        self.route_among(reading, &self.owning(selected, |it| self.acceptance(it).is_accepted))
    }

    /// Limits `is_candidate` to the routes that [`Self::owner_of`] considers.
    fn owning(
        &self,
        selected: Option<&'a RouteEntry>,
        is_candidate: impl Fn(usize) -> bool,
    ) -> impl Fn(usize) -> bool {
        let destination = selected.and_then(|entry| entry.combination.destination);
        move |index| {
            (Some(index) == destination || !self.routes.entries[index].diverts())
                && is_candidate(index)
        }
    }

    /// Returns the winner and the destination's route, if they are meant as exceptions. Other routes
    /// must not spare a request any check.
    fn exceptions(&self, route: Option<&'a RouteEntry>) -> impl Iterator<Item = &'a RouteEntry> {
        let routes = self.routes;
        let indexes = route.map(|it| [it.combination.winner, it.combination.destination]);
        let entries = indexes.into_iter().flatten().flatten().map(|index| routes.entry(index));
        entries.filter(|entry| entry.is_exception)
    }

    /// Whether a route is configured for exactly this spelling of a path, and is certain to win.
    fn is_named_by(&self, route: Option<&'a RouteEntry>, reading: &Reading<'_>) -> bool {
        self.exceptions(route).any(|entry| entry.route.path.as_bytes() == reading.path)
            && !self.acceptances.borrow().values().any(|acceptance| acceptance.is_ambiguous)
    }

    /// Whether a route is meant for a part of a script, as `/index.php/public` is. A route for
    /// `.css` is not, and so does not open `/admin.php/a.css`.
    fn is_below_script(&self, entry: &RouteEntry, script: &Reading<'_>) -> bool {
        let conditions = [Some(&*entry.route.path), entry.selector.regex.as_deref()];
        let names_script = |text: &str| path::scripts(text.as_bytes()).next().is_some();
        conditions.into_iter().flatten().any(names_script)
            && !self.routes.matches(entry.index, script)
    }
}
