//! Finds the *rivals* of a request's route: the other routes that the request matches as some
//! upstream reads it. Their restrictions and limits must not be bypassed.

use super::conditions::Acceptance;
use super::restricted::RestrictedRoutes;
use super::{Lookup, PathAction, Reading, Selection};
use crate::config::Restrictions;
use crate::http::path::{self, Budget, Interpretations, TooManyInterpretations};
use crate::http::respond::ForwardError;

impl<'a> Lookup<'a, '_> {
    /// Adds the limits of all rivals of the route `selected`, or returns the one that refuses.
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
                let restrictions = routes.restrictions(rival);
                if restrictions.refuses {
                    return Ok(Selection::new(routes.entry(rival), PathAction::Keep));
                }
                let is_enforced = |entry| {
                    let enforced = routes.restrictions_of(entry);
                    enforced == restrictions || enforced.refuses
                };
                if *restrictions != Restrictions::default()
                    && !selection.enforced().any(is_enforced)
                {
                    let reason = "an upstream that ignores case, parameters or encoding could \
                                  bypass the second route's access control";
                    return Err(ForwardError::ambiguous(reason)
                        .with_reading(normalized.path, selected)
                        .with_reading(interpretation, rival));
                }
                selection.add_reading(routes.entry(rival));
            }
        }
        Ok(selection)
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
