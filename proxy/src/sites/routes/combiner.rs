//! Builds the entry for a request to which several routes apply.
//!
//! With patterns and conditions, the possible combinations are too many to build in advance. So
//! they are built on demand, from the parts of the routes' own entries, and without any I/O.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::num::NonZeroUsize;
use std::sync::{Arc, Mutex};

use keycore_sync::lock;
use lru::LruCache;

use super::{Route, RouteEntry};
use crate::access::AccessControl;
use crate::config::{
    Addition, Combination, Destination, Fallback, Matches, Network, Plain, RemovedField,
    Restriction, Restrictions, Role, RouteRule, SiteSettings,
};
use crate::header_name::FoldedName;
use crate::http::policy::{ErrorPages, HttpPolicy};
use crate::sites::Upstream;
use crate::sites::rate_limits::RateLimiter;
use crate::upstream::ServerGroup;

/// The capacity of the cache, for each route of the site. Clients can choose among combinations, so
/// the cache needs a limit. A miss only costs time.
const CACHED_PER_ROUTE: usize = 4;

/// The capacity of the cache in a site with few routes.
const MIN_CACHED: NonZeroUsize = NonZeroUsize::new(64).expect("it is not zero");

/// Combines the routes of one site.
pub(in crate::sites) struct Combiner {
    site: SiteParts,
    rules: Vec<RouteRule>,
    roles: Vec<Role>,
    cache: Mutex<LruCache<Matches, Combined>>,
}

/// The parts of a site that its routes inherit.
pub(in crate::sites) struct SiteParts {
    pub(in crate::sites) settings: SiteSettings,
    pub(in crate::sites) upstream: Upstream,
    pub(in crate::sites) error_pages: ErrorPages,
    pub(in crate::sites) rate_limits: Box<[RateLimiter]>,
    /// The limit in bytes for bodies where no table sets one.
    pub(in crate::sites) default_body_limit: u64,
    /// The upstream of each `fallback` of the site and its routes.
    pub(in crate::sites) fallbacks: Vec<(Destination, Arc<ServerGroup>)>,
    /// Whether all load balancers are known. Otherwise `auth-exempt` is off.
    pub(in crate::sites) trusts_addresses: bool,
}

#[derive(Clone)]
enum Combined {
    /// Only the route at this index contributes something.
    One(usize),
    Several(Arc<RouteEntry>),
}

/// Keeps the combined entries of one request alive, even if the cache evicts them.
#[derive(Default)]
pub(crate) struct HeldEntries(OnceCell<Box<(Arc<RouteEntry>, Self)>>);

/// The access control that another route adds to the winner's.
pub(crate) struct AddedAccess {
    /// The index of that route.
    pub(crate) route: usize,
    pub(crate) access: AccessControl,
}

impl Combiner {
    pub(in crate::sites) fn new(site: SiteParts, rules: &[&RouteRule], roles: Vec<Role>) -> Self {
        let capacity = MIN_CACHED.saturating_add(CACHED_PER_ROUTE * rules.len());
        Self {
            site,
            rules: rules.iter().copied().cloned().collect(),
            roles,
            cache: Mutex::new(LruCache::sparse(capacity)),
        }
    }

    /// Returns the entry for a request that matches these of the site's `entries`.
    pub(super) fn entry<'a>(
        &self,
        entries: &'a [RouteEntry],
        matches: Matches,
        held: &'a HeldEntries,
    ) -> &'a RouteEntry {
        let cached = lock(&self.cache).get(&matches).cloned();
        let combined = cached.unwrap_or_else(|| {
            let combined = self.combine(entries, &matches);
            lock(&self.cache).put(matches, combined.clone());
            combined
        });
        match combined {
            Combined::One(index) => &entries[index],
            Combined::Several(entry) => held.hold(entry),
        }
    }

    #[cold]
    fn combine(&self, entries: &[RouteEntry], matches: &Matches) -> Combined {
        let combination = Combination::new(&self.roles, matches);
        let Combination { winner, destination, rewriter, .. } = combination;
        let last = combination.layers.last().copied();
        // The entry has the path and the selector of this route.
        let base = rewriter.or(destination).or(winner).or(last).unwrap_or_default();
        if combination == entries[base].combination {
            return Combined::One(base);
        }

        let layer = |index: &usize| match combination.bypassed.contains(index) {
            true => Cow::Owned(self.rules[*index].without_credentials()),
            false => Cow::Borrowed(&self.rules[*index]),
        };
        let layers: Vec<_> = combination.layers.iter().map(layer).collect();
        let mut settings = self.site.settings.with_routes(layers.iter().map(|rule| &**rule));
        for &index in &combination.bypassed {
            // The client must not send a credential itself. Headers of other tables are added later.
            let names = self.rules[index].add_request_headers.iter().map(|it| it.name.clone());
            let forgeable = names.filter(|name| !FoldedName::new(name).is_forwarding_header());
            settings.remove_request_headers.extend(forgeable.map(RemovedField));
        }
        let own = &entries[winner.unwrap_or(base)];
        let added = &combination.additions.restrictions;
        let upstream = self.upstream(destination.map(|index| &entries[index]), &settings);
        let mut entry = entries[base].for_combination(Route {
            path: entries[base].route.path.clone(),
            upstream,
            rewrite: entries[base].route.rewrite.clone(),
        });
        let reroutes = entry.selector.reroutes;
        entry.inherits_destination = destination.is_none();
        entry.restrictions = Restrictions {
            refuses: !reroutes && settings.restrictions().refuses,
            access: own.restrictions.access.clone(),
            additions: combination.additions.access_control(),
        };
        (entry.access, entry.added_access) = self.access(entries, own, &combination);
        entry.serves_plain = own.serves_plain && added.iter().all(|it| it.kind != Restriction::Tls);
        entry.rate_limits = self.rate_limits(entries, own, added);
        entry.body_limit = self.body_limit(&settings);
        entry.has_limits = entry.rate_limits.is_some()
            || entry.body_limit < self.body_limit(&self.site.settings)
            || combination.layers.iter().any(|&index| entries[index].max_requests.is_some());
        entry.skips_patterns = combination.layers.iter().any(|&it| entries[it].skips_patterns);

        // The upstream gets the headers of the last service that is asked.
        let services = entry.added_access.iter().filter(|it| it.access.forward_auth.is_some());
        let asking = services.last().map(|added| added.route).or(winner);
        let login = self.login_settings(&combination, asking, Restriction::Service);
        settings.forward_auth = login.forward_auth;
        settings.forward_auth_headers = login.forward_auth_headers;
        settings.plain = if entry.serves_plain { Plain::Serve } else { Plain::Redirect };
        entry.handling = (!reroutes).then(|| Arc::new(settings.handling()));

        let mut layers = combination.layers.iter().rev().copied();
        let with_pages = layers.find(|&index| self.rules[index].error_pages.is_some());
        let pages = with_pages.and_then(|index| entries[index].policy.as_ref());
        let pages = pages.map_or(&self.site.error_pages, HttpPolicy::error_pages);
        let policy = entry.policy.insert(HttpPolicy::new(&settings, Arc::clone(pages)));
        policy.restores_prefix = self.rules[base].restore_prefix;
        entry.combination = combination;
        Combined::Several(Arc::new(entry))
    }

    /// Returns the settings for the login of one route, or of the site. Those of the other logins
    /// of that kind are left out.
    fn login_settings(
        &self,
        combination: &Combination,
        owner: Option<usize>,
        kind: Restriction,
    ) -> SiteSettings {
        let has_other_login = |index: usize| match kind {
            Restriction::Password => self.rules[index].basic_auth.is_some(),
            _ => self.rules[index].forward_auth.is_some(),
        };
        let mut layers = combination.layers.clone();
        if let Some(owner) = owner.filter(|owner| !layers.contains(owner)) {
            let position = layers.iter().position(|&it| Some(it) == combination.destination);
            layers.insert(position.unwrap_or(0), owner);
        }
        layers.retain(|&index| Some(index) == owner || !has_other_login(index));
        self.site.settings.with_routes(layers.iter().map(|&index| &self.rules[index]))
    }

    /// Returns the access control of `own`, which is the winner if there is one, and the additions.
    fn access(
        &self,
        entries: &[RouteEntry],
        own: &RouteEntry,
        combination: &Combination,
    ) -> (Option<Box<AccessControl>>, Box<[AddedAccess]>) {
        if combination.members().any(|index| entries[index].matches_unknown_clients) {
            return (Some(AccessControl::without_address()), Box::default());
        }
        let exemption = combination.additions.exemption.map(|index| self.exemption(index));
        let configure = |access: &mut AccessControl, owner: Option<usize>, is_exempted: bool| {
            access.configure_logins(|kind| self.login_settings(combination, owner, kind));
            match &exemption {
                Some(networks) if is_exempted => access.exempt.clone_from(networks),
                Some(networks) => access.narrow_exemption(networks),
                None => {}
            }
        };
        let mut of_winner = own.access.clone();
        if let Some(access) = &mut of_winner {
            configure(access, combination.winner, false);
        }
        let mut added = Vec::<AddedAccess>::new();
        for &Addition { kind, route, is_exempted } in &combination.additions.restrictions {
            let Some(mut access) = entries[route].access.as_ref().and_then(|it| it.only(kind))
            else {
                continue;
            };
            // Each route also has the deny lists of the site.
            for other in added.iter().map(|it| &it.access).chain(of_winner.as_deref()) {
                access.addresses.retain(|list| !other.addresses.iter().any(|it| it.implies(list)));
            }
            configure(&mut access, Some(route), is_exempted);
            added.push(AddedAccess { route, access });
        }
        (of_winner, added.into())
    }

    fn exemption(&self, index: usize) -> Vec<Network> {
        let networks = self.rules[index].auth_exempt.iter().flatten();
        networks.filter(|_| self.site.trusts_addresses).map(Network::canonical).collect()
    }

    /// Returns `None` if only the site's apply.
    fn rate_limits(
        &self,
        entries: &[RouteEntry],
        own: &RouteEntry,
        added: &[Addition],
    ) -> Option<Box<[RateLimiter]>> {
        let added = added.iter().filter(|addition| addition.kind == Restriction::RateLimits);
        let routes = [own].into_iter().chain(added.map(|addition| &entries[addition.route]));
        routes.clone().find(|route| route.rate_limits.is_some())?;
        let limits =
            routes.flat_map(|it| it.rate_limits.as_ref().unwrap_or(&self.site.rate_limits));
        Some(limits.cloned().collect())
    }

    fn body_limit(&self, settings: &SiteSettings) -> u64 {
        settings.body_bytes.map_or(self.site.default_body_limit, |size| size as u64)
    }

    /// Returns the destination of a route, or else of the site, with the combined settings.
    fn upstream(&self, route: Option<&RouteEntry>, settings: &SiteSettings) -> Upstream {
        let upstream = route.map_or(&self.site.upstream, |entry| &entry.route.upstream);
        let Upstream::Handler(handler) = upstream else { return upstream.clone() };
        let fallback = settings.fallback.as_ref().and_then(Fallback::upstream);
        let fallback = self.site.fallbacks.iter().find(|(to, _)| Some(to) == fallback);
        let fallback = fallback.map(|(_, group)| Arc::clone(group));
        Upstream::Handler(handler.with_settings(settings, fallback))
    }
}

impl HeldEntries {
    fn hold(&self, entry: Arc<RouteEntry>) -> &RouteEntry {
        let mut list = self;
        while let Some((held, rest)) = list.0.get().map(Box::as_ref) {
            if Arc::ptr_eq(held, &entry) {
                return held;
            }
            list = rest;
        }
        &list.0.get_or_init(|| Box::new((entry, Self::default()))).0
    }
}
