//! Selects the route of a request.
//!
//! Routes match the decoded and normalized path, but the upstream gets the path as the client sent
//! it. So a request is refused if an upstream could read its path as that of a route that would
//! treat it differently.
//!
//! Where several routes match, [`crate::config::Combination`] decides what each contributes.
//!
//! [`Routes::find`] is the only way to a route. It compares every kind of condition with the same
//! interpretations, and a [`Budget`] bounds that work.

mod caseless;
mod combiner;
mod conditions;
mod entry;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod fuzz;
mod internal;
mod listed;
mod own_urls;
mod patterns;
mod restricted;
mod rewrite_uri;
mod rivals;
mod selection;
#[cfg(test)]
mod tests;

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock};

use http::Method;
use http::header::UPGRADE;
use http::request::Parts;
use http::uri::PathAndQuery;

pub(crate) use combiner::HeldEntries;
pub(super) use combiner::{Combiner, SiteParts};
pub(crate) use conditions::Peer;
pub(super) use conditions::possible_values;
use conditions::{Acceptance, Conditions, Protection};
pub(crate) use entry::Route;
pub(crate) use entry::RouteEntry;
use listed::ListedRoutes;
use patterns::Patterns;
use restricted::RestrictedRoutes;
pub(super) use selection::is_same_route;
pub(crate) use selection::{OtherPath, PathAction, PathKind, Selection};

use crate::config::{Combination, Handling, Matches, PathMatch, Rank, Restrictions, SiteSettings};
use crate::http::path::{self, Budget, Interpretations, TooManyInterpretations};
use crate::http::respond::ForwardError;
use crate::prefix_map::PrefixMap;
use crate::script_name::is_script;
use crate::sites::Upstream;
use crate::throttle::SharedBucket;

pub(super) const INVALID: ForwardError = ForwardError::BadRequest("the path is not valid");

/// The length in bytes up to which [`Routes::find_cheaply`] looks at a path.
const MAX_CHEAP_PATH_LEN: usize = 256;

/// The restrictions of the routes that serve plain HTTP and of the others, in a [`Purpose::Plain`].
static PLAIN_RESTRICTIONS: LazyLock<[Restrictions; 2]> = LazyLock::new(|| {
    [false, true].map(|refuses| Restrictions { refuses, ..Restrictions::default() })
});

/// The routes of one site.
#[derive(Default)]
pub(crate) struct Routes {
    entries: Vec<RouteEntry>,
    /// Replaces `first`, `paths` and `patterns` with `route-order = "listed"`.
    listed: Option<Box<ListedRoutes>>,
    /// The indexes of the routes that are tried before all others.
    first: Vec<usize>,
    /// Whether requests must have a [`Peer`].
    needs_peer: bool,
    paths: PrefixMap<PathRoutes>,
    patterns: Patterns,
    /// `None` if no request can get anything from a second route.
    combiner: Option<Box<Combiner>>,
    /// Present only if some requests of the site are restricted or limited differently from others.
    restricted: Option<RestrictedRoutes>,
    /// Replaces `restricted` for the routes that raise the site's body limit. To them, a route that
    /// inherits that limit is restricted too.
    restricted_for_uploads: Option<RestrictedRoutes>,
    /// The routes that redirect plain HTTP. Present only if some differ from the site in that.
    redirecting: Option<RestrictedRoutes>,
    /// Whether requests that match no route are served without TLS.
    site_serves_plain: bool,
    /// The restrictions of requests that match no route.
    site_restrictions: Restrictions,
    /// The maximum length of their bodies in bytes.
    site_body_limit: u64,
    /// Their destination and handling, if the routes come from a configuration.
    site: Option<(Upstream, Arc<Handling>)>,
    /// The roots of the site and of the routes that serve files without rewriting.
    roots: HashSet<PathBuf>,
    /// The indexes of the routes with `internal = true`.
    internal: Vec<usize>,
}

/// The indexes of the routes for one path. Conditional routes come first.
#[derive(Default)]
struct PathRoutes {
    exact: Vec<usize>,
    prefix: Vec<usize>,
    /// The routes to an upstream whose path is this one with a trailing slash.
    directory: Vec<usize>,
}

/// The search for the route of one request. The rest of the site is the route `None`.
struct Lookup<'a, 'r> {
    routes: &'a Routes,
    held: &'a HeldEntries,
    request: &'r Parts,
    stage: Stage,
    purpose: Purpose,
    /// Whether the request meets the conditions of a route. Each interpretation of the path needs
    /// this.
    acceptances: RefCell<BTreeMap<usize, Acceptance>>,
}

/// The origin of the path in a [`Lookup`].
#[derive(Clone, Copy, PartialEq)]
enum Stage {
    Client,
    /// This many routes have replaced it.
    Rerouted(u8),
    /// The path is only checked for its restrictions, so no route may divert it.
    Check,
}

/// The restrictions that a [`Lookup`] enforces.
#[derive(Clone, Copy, PartialEq)]
enum Purpose {
    Serve,
    /// The routes that redirect plain HTTP count as refusing. This finds the other spellings of
    /// their paths without affecting the routing of TLS requests.
    Plain,
}

/// One interpretation of a path.
struct Reading<'p> {
    path: &'p [u8],
    /// The routes whose pattern matches, so that the path is scanned at most once.
    patterns: OnceCell<Vec<usize>>,
}

impl Routes {
    /// Creates routes that match by prefix. The longest one wins.
    #[cfg(test)]
    pub(crate) fn new(routes: Vec<Route>) -> Self {
        let mut entries: Vec<_> = routes.into_iter().map(RouteEntry::new).collect();
        for (index, entry) in entries.iter_mut().enumerate() {
            entry.index = index;
        }
        Self { paths: index_paths(&entries), entries, site_body_limit: u64::MAX, ..Self::default() }
    }

    /// Indexes the routes of a site, given in the order of the configuration.
    pub(super) fn from_entries(
        entries: Vec<RouteEntry>,
        combiner: impl FnOnce() -> Combiner,
        site: &SiteSettings,
        site_body_limit: u64,
    ) -> Result<Self, regex::Error> {
        let site_restrictions = site.restrictions();
        let site_serves_plain = site.serves_plain();
        let has_plain_exceptions = entries.iter().any(|it| it.serves_plain != site_serves_plain);
        let may_combine = entries.len() > 1 && !entries.iter().all(|entry| entry.only_sends);
        let regexes = entries
            .iter()
            .enumerate()
            .filter_map(|(index, entry)| Some((index, entry.selector.regex.clone()?)));
        let is_uniform = entries
            .iter()
            .all(|entry| entry.restrictions == site_restrictions && !entry.has_limits);
        let highest = entries.iter().map(|entry| entry.body_limit).max().unwrap_or(0);
        let restricts_uploads =
            |entry: &RouteEntry| entry.is_guarded() || entry.body_limit < highest;
        let mut conditions = entries.iter().filter_map(|it| it.selector.conditions.as_deref());
        Ok(Self {
            listed: None,
            first: (0..entries.len()).filter(|&index| entries[index].selector.is_first).collect(),
            internal: (0..entries.len())
                .filter(|&it| entries[it].restrictions.access.is_internal)
                .collect(),
            needs_peer: conditions.any(Conditions::needs_peer),
            paths: index_paths(&entries),
            patterns: Patterns::new(regexes.collect())?,
            combiner: may_combine.then(|| Box::new(combiner())),
            redirecting: has_plain_exceptions
                .then(|| RestrictedRoutes::new(&entries, RouteEntry::needs_tls))
                .transpose()?,
            restricted: (!is_uniform)
                .then(|| RestrictedRoutes::new(&entries, RouteEntry::is_guarded))
                .transpose()?,
            restricted_for_uploads: (highest > site_body_limit)
                .then(|| RestrictedRoutes::new(&entries, restricts_uploads))
                .transpose()?,
            entries,
            site_restrictions,
            site_body_limit,
            ..Self::default()
        })
    }

    /// Describes the requests that match no route.
    pub(super) fn with_site(
        mut self,
        settings: &SiteSettings,
        upstream: Upstream,
        handling: Arc<Handling>,
    ) -> Self {
        self.site = Some((upstream, handling));
        self.site_serves_plain = settings.serves_plain();
        let of_routes = self.entries.iter().filter_map(RouteEntry::unmapped_root);
        self.roots = of_routes.chain(self.root_of(None)).map(Path::to_owned).collect();
        self
    }

    /// Whether [`Self::find`] needs a [`Peer`] among the request's extensions.
    #[inline]
    pub(crate) fn needs_peer(&self) -> bool {
        self.needs_peer
    }

    /// Returns the route of a request.
    ///
    /// # Errors
    ///
    /// [`ForwardError::Ambiguous`] if servers could read the path differently, and the
    /// interpretations belong to routes that treat it differently.
    #[inline]
    pub(crate) fn find<'a>(
        &'a self,
        request: &Parts,
        held: &'a HeldEntries,
    ) -> Result<Selection<'a>, ForwardError> {
        if self.entries.is_empty() {
            return Ok(Selection::new(None, PathAction::Keep));
        }
        Lookup::new(self, held, request).select()
    }

    /// Whether some routes differ from the site in `plain`.
    pub(super) fn has_plain_exceptions(&self) -> bool {
        self.redirecting.is_some()
    }

    /// Whether a route, or the site for `None`, serves plain HTTP.
    pub(crate) fn serves_plain(&self, route: Option<&RouteEntry>) -> bool {
        route.map_or(self.site_serves_plain, |route| route.serves_plain)
    }

    /// Whether a request belongs to a route that serves plain HTTP, however an upstream reads it.
    pub(super) fn serves_all_readings_plain(&self, request: &Parts, held: &HeldEntries) -> bool {
        if !self.has_plain_exceptions() {
            return self.site_serves_plain;
        }
        let lookup = Lookup { purpose: Purpose::Plain, ..Lookup::new(self, held, request) };
        lookup.select().is_ok_and(|selection| self.serves_plain(selection.entry))
    }

    /// Returns the route whose headers and error pages suit the response to a request that is
    /// already refused. `None` unless the path is short and plain.
    #[cold]
    pub(crate) fn find_cheaply<'a>(
        &'a self,
        request: &Parts,
        held: &'a HeldEntries,
    ) -> Option<&'a RouteEntry> {
        let raw = request.uri.path();
        let raw = Some(raw).filter(|raw| raw.len() <= MAX_CHEAP_PATH_LEN && path::is_plain(raw))?;
        Lookup::new(self, held, request).route_of(&Reading::new(raw.as_bytes()))
    }

    /// Returns the rate limiter of the route that matches the same requests as `entry`.
    #[allow(clippy::mutable_key_type, reason = "patterns are hashed by their text")]
    pub(super) fn rate_limiters(&self) -> impl Fn(&RouteEntry) -> Option<Arc<SharedBucket>> {
        let limited = self.entries.iter().rev().filter_map(|entry| {
            Some(((&*entry.route.path, &entry.selector), entry.max_requests.as_ref()?))
        });
        let limiters: std::collections::HashMap<_, _> = limited.collect();
        move |entry: &RouteEntry| {
            limiters.get(&(&*entry.route.path, &entry.selector)).copied().cloned()
        }
    }

    /// Whether a reading matches the path and the pattern of a route, whichever route wins.
    fn matches(&self, index: usize, reading: &Reading<'_>) -> bool {
        let entry = &self.entries[index];
        entry.matches_path(reading.path)
            && !entry.excepts(reading.path)
            && (entry.selector.regex.is_none() || self.patterns_of(reading).contains(&index))
    }

    fn patterns_of<'p>(&self, reading: &'p Reading<'_>) -> &'p [usize] {
        reading.patterns.get_or_init(|| self.patterns.matching(reading.path))
    }

    /// Returns the entry of the route at this position in the configuration.
    #[inline]
    pub(crate) fn entry(&self, index: usize) -> &RouteEntry {
        &self.entries[index]
    }

    pub(super) fn restrictions_of<'a>(&'a self, entry: Option<&'a RouteEntry>) -> &'a Restrictions {
        entry.map_or(&self.site_restrictions, |entry| &entry.restrictions)
    }

    fn upstream_of<'a>(&'a self, entry: Option<&'a RouteEntry>) -> Option<&'a Upstream> {
        entry.map(|entry| &entry.route.upstream).or(self.site.as_ref().map(|site| &site.0))
    }

    /// Returns the root of a `files:` destination.
    pub(super) fn root_of<'a>(&'a self, entry: Option<&'a RouteEntry>) -> Option<&'a Path> {
        self.upstream_of(entry)?.root()
    }

    fn forwards(&self, entry: Option<&RouteEntry>) -> bool {
        matches!(self.upstream_of(entry), Some(Upstream::Http(_)))
    }

    fn handling_of<'a>(&'a self, entry: Option<&'a RouteEntry>) -> Option<&'a Handling> {
        entry.map_or(self.site.as_ref().map(|site| &*site.1), |entry| entry.handling.as_deref())
    }

    /// Whether the route `selected` may answer a request that is for `other` if it is read as
    /// `path`. They may differ in access control, limits and the response.
    fn agree(
        &self,
        selected: Option<&RouteEntry>,
        other: Option<&RouteEntry>,
        path: &[u8],
    ) -> bool {
        let entries = [selected, other];
        let [Some(ours), Some(theirs)] = entries.map(|entry| self.handling_of(entry)) else {
            return false;
        };
        if self.restrictions_of(selected).refuses != self.restrictions_of(other).refuses
            || ours.has_other_identity(theirs)
        {
            return false;
        }
        if self.forwards(selected) && self.root_of(other).is_some() {
            // Such a route may be there to keep the upstream from running uploaded files.
            if path.split(|&byte| byte == b'/').any(is_script)
                || other.is_some_and(|it| it.skips_patterns)
            {
                return false;
            }
            if theirs.has_only_files() {
                return true;
            }
        }
        let [one, two] =
            entries.map(|entry| entry.filter(|it| it.rewrites()).map(RouteEntry::rewriting));
        ours.is_like(theirs) && one == two
    }
}

impl<'a, 'r> Lookup<'a, 'r> {
    fn new(routes: &'a Routes, held: &'a HeldEntries, request: &'r Parts) -> Self {
        let acceptances = RefCell::default();
        Self { routes, held, request, stage: Stage::Client, purpose: Purpose::Serve, acceptances }
    }

    /// Returns a lookup with the same purpose for another request.
    fn at_stage<'s>(&self, request: &'s Parts, stage: Stage) -> Lookup<'a, 's> {
        Lookup { stage, purpose: self.purpose, ..Lookup::new(self.routes, self.held, request) }
    }

    fn select(&self) -> Result<Selection<'a>, ForwardError> {
        let raw = self.request.uri.path();
        if !raw.starts_with('/') {
            return Ok(self.select_without_path());
        }
        let budget = &Budget::new(raw);
        let interpretations =
            (!path::is_plain(raw)).then(|| Interpretations::normalized(raw, budget)).transpose()?;
        let mut interpretations = interpretations.iter().flat_map(Interpretations::iter);
        let reading = Reading::new(interpretations.next().unwrap_or(raw.as_bytes()));
        let mut selected = self.route_of(&reading);
        let mut alternatives = Vec::new();
        for other in interpretations {
            budget.charge_pass(other)?;
            let route = self.route_of(&Reading::new(other));
            if !is_same_route(route, selected) {
                if !self.agree(selected, route, other) {
                    return Err(ForwardError::ambiguous(
                        "these routes treat the request differently",
                    )
                    .with_reading(reading.path, main_route(selected))
                    .with_reading(other, main_route(route)));
                }
                alternatives.push((route, other));
            }
        }
        let rerouting = selected.filter(|entry| entry.selector.reroutes);
        if rerouting.is_none() && self.restrictions(selected).refuses {
            return Ok(Selection::new(selected, PathAction::Keep));
        }
        let mut selection = self.follow(selected, &reading, budget)?;
        if rerouting.is_some_and(|entry| entry.selector.is_first) {
            selected = self.owner_of(&reading, None);
        }
        // The rerouting route itself has no checks, but the other routes of the old path may have.
        if let Some(entry) = selected.filter(|_| rerouting.is_some()) {
            if entry.has_winner() && !entry.only_reroutes() {
                if self.restrictions(selected).refuses {
                    return Ok(Selection::new(selected, PathAction::Keep));
                }
                let kind = PathKind::Protected(self.request.uri.clone());
                selection.others.insert(0, OtherPath { entry: selected, kind });
            } else if entry.has_limits {
                selection.add_reading(selected);
            }
        }
        // A prefix that leaves its scripts to a pattern keeps its limits.
        if let Some(Combination { winner: Some(winner), layers, .. }) =
            selected.map(|entry| &entry.combination)
            && !layers.contains(winner)
        {
            selection.add_reading(Some(self.routes.entry(*winner)));
        }
        for (other, path) in alternatives {
            self.add_rival(&mut selection, (selected, reading.path), (other, path))?;
        }
        self.add_rivals(selection, selected, rerouting.is_some(), &reading, budget)
    }

    /// Applies the rewriting of a route.
    fn follow(
        &self,
        entry: Option<&'a RouteEntry>,
        reading: &Reading<'_>,
        budget: &Budget,
    ) -> Result<Selection<'a>, ForwardError> {
        let add_reading = |error: ForwardError| error.with_reading(reading.path, main_route(entry));
        let path = match entry {
            None => PathAction::Keep,
            Some(entry) if entry.selector.reroutes => {
                return self.reroute(entry).map_err(add_reading);
            }
            Some(entry) => {
                path_action(entry, reading.path, self.request, budget).map_err(add_reading)?
            }
        };
        Ok(Selection::new(entry, path))
    }

    /// Selects the route of `OPTIONS *`. The request belongs to the site, but must not bypass the
    /// restrictions or limits of `/`.
    #[cold]
    fn select_without_path(&self) -> Selection<'a> {
        let root = self.at_stage(self.request, Stage::Check).route_of(&Reading::new(b"/"));
        let is_own =
            ![&Restrictions::default(), self.restrictions(None)].contains(&self.restrictions(root));
        let mut selection = Selection::new(root.filter(|_| is_own), PathAction::Keep);
        selection.add_reading(root);
        selection
    }

    /// Returns the restrictions of a route that this lookup enforces.
    fn restrictions(&self, route: Option<&'a RouteEntry>) -> &'a Restrictions {
        match self.purpose {
            Purpose::Serve => self.routes.restrictions_of(route),
            Purpose::Plain => {
                let needs_tls = route.map_or(!self.routes.site_serves_plain, RouteEntry::needs_tls);
                &PLAIN_RESTRICTIONS[usize::from(needs_tls)]
            }
        }
    }

    fn route_of(&self, reading: &Reading<'_>) -> Option<&'a RouteEntry> {
        self.route_among(reading, &|index| self.acceptance(index).is_accepted)
    }

    /// Returns the route for one interpretation of a path. Only the routes that `is_candidate`
    /// accepts take part.
    fn route_among(
        &self,
        reading: &Reading<'_>,
        is_candidate: &impl Fn(usize) -> bool,
    ) -> Option<&'a RouteEntry> {
        let Routes { entries, listed, combiner, .. } = self.routes;
        if let Some(listed) = listed {
            let index = listed.first_match(entries, self.request, reading.path, is_candidate)?;
            return Some(&entries[index]);
        }
        // Most requests need no combination, and so no list of their matches.
        let mut first = None::<&RouteEntry>;
        let mut needs_combination = false;
        self.find_matches(reading, is_candidate, |_, index| match first {
            None => first = Some(&entries[index]),
            Some(first) => needs_combination |= !(first.only_sends && entries[index].only_sends),
        });
        let Some(combiner) = combiner.as_ref().filter(|_| needs_combination) else { return first };
        let mut matches = Matches::default();
        self.find_matches(reading, is_candidate, |rank, index| matches.push(rank, index));
        Some(combiner.entry(entries, matches, self.held))
    }

    /// Returns the route for an upstream that takes the path of a reading for one of `assumed`.
    fn route_with(
        &self,
        assumed: usize,
        reading: &Reading<'_>,
        is_candidate: &impl Fn(usize) -> bool,
    ) -> &'a RouteEntry {
        let Routes { entries, combiner, .. } = self.routes;
        let Some(combiner) = combiner else { return &entries[assumed] };
        let mut matches = Matches::default();
        matches.push(Rank::Leading, assumed);
        let is_other = |index| index != assumed && is_candidate(index);
        self.find_matches(reading, &is_other, |rank, index| matches.push(rank, index));
        combiner.entry(entries, matches, self.held)
    }

    /// Reports the candidates that match a reading, in nginx's order: a route with `first`, exact
    /// paths, patterns, and prefixes from the longest.
    fn find_matches(
        &self,
        reading: &Reading<'_>,
        is_candidate: &impl Fn(usize) -> bool,
        mut found: impl FnMut(Rank, usize),
    ) {
        let routes @ Routes { entries, first, paths, .. } = self.routes;
        let path = reading.path;
        if let Some(&index) =
            first.iter().find(|&&it| routes.matches(it, reading) && is_candidate(it))
        {
            found(Rank::Leading, index);
        }
        let accepts = |index: usize| !entries[index].selector.is_first && is_candidate(index);
        let matches = |index: usize| {
            let entry = &entries[index];
            entry.matches_path(path) && !entry.excepts(path) && accepts(index)
        };
        let prefixes = paths.prefixes_of(path);
        if let Some((_, own)) = prefixes.clone().next().filter(|(key, _)| *key == path) {
            for &index in own.exact.iter().filter(|&&index| accepts(index)) {
                found(Rank::Leading, index);
            }
            let mut others = own.exact.iter().chain(&own.prefix);
            if let Some(&index) = own.directory.iter().find(|&&index| accepts(index))
                && !others.any(|&it| entries[it].claims_path() && accepts(it))
            {
                found(Rank::Leading, index);
            }
        }
        for &index in routes.patterns_of(reading).iter().filter(|&&index| matches(index)) {
            found(Rank::Pattern, index);
        }
        for (_, routes) in prefixes {
            for &index in routes.prefix.iter().filter(|&&index| matches(index)) {
                found(Rank::Prefix, index);
            }
        }
    }

    fn acceptance(&self, index: usize) -> Acceptance {
        let entry = &self.routes.entries[index];
        let is_skipped = match self.stage {
            Stage::Client => false,
            Stage::Rerouted(_) => entry.selector.is_first && entry.diverts(),
            Stage::Check => entry.diverts(),
        };
        let Some(conditions) = entry.selector.conditions.as_ref().filter(|_| !is_skipped) else {
            return Acceptance::certain(!is_skipped);
        };
        let evaluate = || match &self.routes.listed {
            None => conditions.acceptance(self.protection(entry), self.request),
            Some(listed) => Acceptance::certain(
                conditions.hold_literally(self.request)
                    && listed.draw(index, self.stage != Stage::Check),
            ),
        };
        *self.acceptances.borrow_mut().entry(index).or_insert_with(evaluate)
    }

    fn protection(&self, entry: &'a RouteEntry) -> Protection {
        if *self.restrictions(Some(entry)) != Restrictions::default() {
            Protection::Restricted
        } else if entry.is_guarded() {
            Protection::Limited
        } else {
            Protection::None
        }
    }
}

impl<'p> Reading<'p> {
    fn new(path: &'p [u8]) -> Self {
        Self { path, patterns: OnceCell::new() }
    }
}

impl From<TooManyInterpretations> for ForwardError {
    fn from(_: TooManyInterpretations) -> Self {
        Self::ambiguous("the path has too many possible readings")
    }
}

/// Returns the index of the route by which messages name a combination.
pub(crate) fn main_route(entry: Option<&RouteEntry>) -> Option<usize> {
    entry.map(|entry| entry.combination.winner.unwrap_or(entry.index))
}

#[cold]
fn unsafe_rewrite() -> ForwardError {
    ForwardError::ambiguous("the rewritten path could lead outside the route's target")
}

/// Indexes the routes without a pattern by their paths.
fn index_paths(entries: &[RouteEntry]) -> PrefixMap<PathRoutes> {
    let mut indexes: Vec<_> =
        (0..entries.len()).filter(|&index| entries[index].selector.regex.is_none()).collect();
    indexes.sort_by_key(|&index| !entries[index].selector.is_conditional());
    let mut paths = BTreeMap::<_, PathRoutes>::new();
    for index in indexes {
        let entry @ RouteEntry { route, selector, .. } = &entries[index];
        let key = route.path.as_bytes().to_vec();
        if let (Some(directory), Upstream::Http(_)) = (key.strip_suffix(b"/"), &route.upstream)
            && !selector.reroutes
            && entry.claims_path()
        {
            paths.entry(directory.to_vec()).or_default().directory.push(index);
        }
        let routes = paths.entry(key).or_default();
        match selector.path_match {
            PathMatch::Exact => routes.exact.push(index),
            PathMatch::Segments | PathMatch::Prefix => routes.prefix.push(index),
        }
    }
    PrefixMap::new(paths)
}

/// Decides what happens to the path of a request for `entry`. `path` is its normalized form.
fn path_action(
    entry: &RouteEntry,
    path: &[u8],
    request: &Parts,
    budget: &Budget,
) -> Result<PathAction, ForwardError> {
    let route = &entry.route;
    let raw = request.uri.path();
    let with_query = |path: String| {
        let target = match request.uri.query() {
            Some(query) => format!("{path}?{query}"),
            None => path,
        };
        PathAndQuery::try_from(target).map_err(|_| INVALID)
    };
    // Without the slash, the relative links of an application's start page would leave the route.
    let is_start_page = entry.forwarded_prefix.is_some()
        && entry.selector.path_match == PathMatch::Segments
        && matches!(route.upstream, Upstream::Http(_))
        && (request.method == Method::GET || request.method == Method::HEAD)
        && !request.headers.contains_key(UPGRADE)
        && path == route.path.trim_end_matches('/').as_bytes();
    if is_start_page || path.len() < route.path.len() {
        let directory = format!("{}/", path::encode(route.path.trim_end_matches('/')));
        return with_query(directory).map(PathAction::Redirect);
    }
    match &route.rewrite {
        Some(rewrite) => {
            with_query(entry.rewritten(rewrite, raw, budget).ok_or_else(unsafe_rewrite)?)
                .map(PathAction::Rewrite)
        }
        None if entry.rewrites_uri() => entry.new_target(request).map(PathAction::Rewrite),
        None => Ok(PathAction::Keep),
    }
}
