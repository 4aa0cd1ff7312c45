//! Finds the *rivals* of a request's route: the other routes that the request matches as some
//! upstream reads it. Their restrictions and limits must not be bypassed.

use http::Uri;
use percent_encoding::percent_encode;

use super::conditions::Acceptance;
use super::own_urls::ENCODED;
use super::restricted::RestrictedRoutes;
use super::{Lookup, OtherPath, PathAction, PathKind, Reading, Selection, is_same_route};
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
        selected: Option<usize>,
        is_rerouted: bool,
        normalized: &Reading<'_>,
        budget: &Budget,
    ) -> Result<Selection<'a>, ForwardError> {
        let routes = self.routes;
        let is_upload =
            selection.entry.is_some_and(|entry| entry.body_limit > routes.site_body_limit);
        let restricted =
            if is_upload { &routes.restricted_for_uploads } else { &routes.restricted };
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
                if rival == selected || (is_rerouted && rival.is_none()) {
                    continue;
                }
                if routes.restrictions(rival).refuses {
                    return Ok(Selection::new(routes.entry(rival), PathAction::Keep));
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
        (selected, normalized): (Option<usize>, &[u8]),
        (rival, path): (Option<usize>, &[u8]),
    ) -> Result<(), ForwardError> {
        let routes = self.routes;
        let entry = routes.entry(rival);
        let restrictions = routes.restrictions(rival);
        let is_enforced = |entry| {
            let enforced = routes.restrictions_of(entry);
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
            && self.agree(selected, rival, path)
            && !selection.others.iter().any(has_other_identity);
        let uri = match restrictions.access.service {
            _ if !is_alike => None,
            Some(_) => self.literal_uri(rival, path),
            None => Some(self.request.uri.clone()),
        };
        let Some(uri) = uri else {
            let reason = "an upstream that ignores case, parameters or encoding could bypass the \
                          second route's access control";
            return Err(ForwardError::ambiguous(reason)
                .with_reading(normalized, selected)
                .with_reading(path, rival));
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
    pub(super) fn agree(&self, selected: Option<usize>, other: Option<usize>, path: &[u8]) -> bool {
        let routes = self.routes;
        let has_only_files =
            |index| routes.handling_of(routes.entry(index)).is_some_and(Handling::has_only_files);
        if !routes.agree(selected, other, path) {
            return false;
        }
        if has_only_files(selected) || !has_only_files(other) {
            return true;
        }
        let remains = |index| !has_only_files(Some(index)) && self.acceptance(index).is_accepted;
        self.route_among(&Reading::new(path), remains) == selected
    }

    /// Returns a URI that spells `path` as `route` does, since the rules of an authentication
    /// service for `/admin` may not cover `/Admin`.
    fn literal_uri(&self, route: Option<usize>, path: &[u8]) -> Option<Uri> {
        let own = self.routes.entry(route).map_or("/", |entry| &entry.route.path).as_bytes();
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
        selected: Option<usize>,
        normalized: &Reading<'_>,
        interpretation: &[u8],
        budget: &Budget,
    ) -> Result<Vec<Option<usize>>, TooManyInterpretations> {
        let routes = self.routes;
        let mut rivals = Vec::new();
        // Adds the winner for a reading, and the routes that match it leniently. A route that
        // matches both it and `decided` literally has already lost on precedence.
        let mut add = |reading: &Reading<'_>, winner: Option<usize>, decided: &Reading<'_>| {
            rivals.extend(Some(winner).filter(|&winner| winner != selected));
            if winner.is_some_and(|winner| self.acceptance(winner).is_ambiguous) {
                let is_certain = |index| self.acceptance(index) == Acceptance::certain(true);
                rivals.push(self.owner_among(reading, selected, is_certain));
            }
            if let Some(winner) = winner.filter(|&it| routes.entries[it].selector.except.is_some())
            {
                let excepted = restricted.excepting(reading.path, budget)?;
                if excepted.contains(&winner) {
                    let remains = |it| !excepted.contains(&it) && self.acceptance(it).is_accepted;
                    rivals.push(self.owner_among(reading, selected, remains));
                }
            }
            if reading.path == decided.path && self.is_named_by(winner, reading) {
                return Ok(());
            }
            for index in restricted.matching(reading.path, budget)? {
                if routes.entries[index].excepts(reading.path) {
                    continue;
                }
                let Acceptance { is_accepted, is_ambiguous } = self.acceptance(index);
                let has_lost = || routes.matches(index, decided) && routes.matches(index, reading);
                let is_rival = if is_accepted { !has_lost() } else { is_ambiguous };
                rivals.extend(is_rival.then_some(Some(index)));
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
            if !selected.is_some_and(|selected| self.is_below_script(selected, script)) {
                add(script, self.owner_of(script, selected), script)?;
            }
        }
        Ok(rivals)
    }

    /// Returns the route whose restrictions protect a path on the upstream. A route that would have
    /// diverted the request has none to offer.
    pub(super) fn owner_of(&self, reading: &Reading<'_>, selected: Option<usize>) -> Option<usize> {
        self.owner_among(reading, selected, |index| self.acceptance(index).is_accepted)
    }

    /// Like [`Self::owner_of`], among the routes that `is_candidate` accepts.
    fn owner_among(
        &self,
        reading: &Reading<'_>,
        selected: Option<usize>,
        is_candidate: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        self.route_among(reading, |index| {
            (Some(index) == selected || !self.routes.entries[index].diverts())
                && is_candidate(index)
        })
    }

    /// Whether a route is configured for exactly this spelling of a path, and is certain to win.
    fn is_named_by(&self, route: Option<usize>, reading: &Reading<'_>) -> bool {
        route.is_some_and(|index| self.routes.entries[index].route.path.as_bytes() == reading.path)
            && !self.acceptances.borrow().values().any(|acceptance| acceptance.is_ambiguous)
    }

    /// Whether a route is meant for a part of a script, as `/index.php/public` is. A route for
    /// `.css` is not, and so does not open `/admin.php/a.css`.
    fn is_below_script(&self, index: usize, script: &Reading<'_>) -> bool {
        let entry = &self.routes.entries[index];
        let conditions = [Some(&*entry.route.path), entry.selector.regex.as_deref()];
        let names_script = |text: &str| path::scripts(text.as_bytes()).next().is_some();
        conditions.into_iter().flatten().any(names_script) && !self.routes.matches(index, script)
    }
}
