//! Decides what each route that matches a request contributes to it. This is the implementation of
//! "How routes combine" in docs/routes-reference.md. Routes are identified by their indexes.

use super::role::{Restriction, Role, Target};

/// The routes that match a request, in nginx's order.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct Matches {
    leading: Vec<usize>,
    patterns: Vec<usize>,
    /// The longest comes first.
    prefixes: Vec<usize>,
}

/// The way in which a route matches.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Rank {
    /// It precedes all patterns, as an exact path does.
    Leading,
    Pattern,
    Prefix,
}

/// The routes that apply to a request. The site provides whatever they don't.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Combination {
    /// The route whose restrictions replace the site's.
    pub winner: Option<usize>,
    pub destination: Option<usize>,
    pub rewriter: Option<usize>,
    /// The routes whose settings apply. A later one overrides an earlier one.
    pub layers: Vec<usize>,
    /// The layers whose access control the winner lifts or replaces. The credentials that they add
    /// are only for those who pass it.
    pub bypassed: Vec<usize>,
    pub additions: Additions,
}

/// The restrictions that a request must pass besides the winner's.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Additions {
    pub restrictions: Vec<Addition>,
    /// The route whose `auth-exempt` a client must be in to skip any login.
    pub exemption: Option<usize>,
}

/// One restriction of a route, which that may have inherited from the site.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Addition {
    pub kind: Restriction,
    pub route: usize,
    /// Whether [`Additions::exemption`] replaces the route's own, instead of narrowing it.
    pub is_exempted: bool,
}

/// The matching routes that can win, in the order of their precedence.
struct Contest<'a> {
    roles: &'a [Role],
    /// Those whose destination and settings can apply.
    order: Vec<usize>,
    /// The patterns that an outer prefix skips. Only their restrictions apply.
    covered: Vec<usize>,
    /// All of both lists, in nginx's order.
    matches: Matches,
}

impl Matches {
    /// Adds a route after the others of its rank.
    #[inline]
    pub fn push(&mut self, rank: Rank, index: usize) {
        match rank {
            Rank::Leading => self.leading.push(index),
            Rank::Pattern => self.patterns.push(index),
            Rank::Prefix => self.prefixes.push(index),
        }
    }

    #[inline]
    pub fn is_empty(&self) -> bool {
        self.leading.is_empty() && self.patterns.is_empty() && self.prefixes.is_empty()
    }

    fn iter(&self) -> impl DoubleEndedIterator<Item = usize> {
        self.leading.iter().chain(&self.patterns).chain(&self.prefixes).copied()
    }

    fn filtered(&self, keep: impl Fn(usize) -> bool) -> Self {
        let filter = |all: &[usize]| all.iter().copied().filter(|&index| keep(index)).collect();
        Self {
            leading: filter(&self.leading),
            patterns: filter(&self.patterns),
            prefixes: filter(&self.prefixes),
        }
    }

    /// Whether `one` comes before `other`.
    fn precedes(&self, one: usize, other: usize) -> bool {
        self.iter().find(|&index| index == one || index == other) == Some(one)
    }
}

impl Combination {
    /// Returns the combination for a request that matches only this route.
    pub fn of_one(index: usize, role: &Role) -> Self {
        Self {
            winner: (!role.adjusts).then_some(index),
            destination: role.has_destination().then_some(index),
            rewriter: role.rewrites.then_some(index),
            layers: vec![index],
            bypassed: Vec::new(),
            additions: Additions::default(),
        }
    }

    pub fn new(roles: &[Role], matches: &Matches) -> Self {
        let contest = Contest::new(roles, matches);
        let winner = contest.order.first().copied();
        let destination = contest.destination();
        let additions = winner.map(|it| contest.additions(it, destination)).unwrap_or_default();
        let skips_patterns = skipping_prefix(roles, &contest.matches.prefixes).is_some();
        let applying = matches.filtered(|index| {
            let role = &roles[index];
            let is_skipped = skips_patterns && matches.patterns.contains(&index);
            if role.has_destination() {
                Some(index) == destination
            } else {
                Some(index) == winner || !is_skipped
            }
        });

        let contenders = contest.order.iter().rev().copied();
        let mut layers: Vec<_> =
            contenders.filter(|&index| applying.iter().any(|other| other == index)).collect();
        for index in applying.iter().rev().filter(|&index| roles[index].adjusts) {
            layers.insert(layer_position(roles, matches, &layers, index), index);
        }
        let rewriter = rewriter(roles, &applying, destination);
        let is_bypassed = |&index: &usize| {
            let mut own =
                Restriction::ACCESS.into_iter().filter(|&it| roles[index].stance(it).is_own);
            Some(index) != winner
                && Some(index) != destination
                && own.any(|kind| !additions.contains(kind, index))
        };
        let bypassed = layers.iter().copied().filter(is_bypassed).collect();
        Self { winner, destination, rewriter, layers, bypassed, additions }
    }

    /// Returns the routes that contribute something. Some may be repeated.
    pub fn members(&self) -> impl Iterator<Item = usize> {
        let added = self.additions.restrictions.iter().map(|addition| addition.route);
        let layers = self.layers.iter().copied();
        layers.chain(self.winner).chain(added).chain(self.additions.exemption)
    }
}

impl Additions {
    fn contains(&self, kind: Restriction, route: usize) -> bool {
        self.restrictions.iter().any(|it| (it.kind, it.route) == (kind, route))
    }

    /// Returns only those that concern access control.
    pub fn access_control(&self) -> Self {
        let mut additions = self.clone();
        additions.restrictions.retain(|it| Restriction::ACCESS.contains(&it.kind));
        additions
    }
}

impl<'a> Contest<'a> {
    fn new(roles: &'a [Role], all: &Matches) -> Self {
        let mut matches = all.filtered(|index| !roles[index].adjusts);
        let mut patterns = matches.patterns.clone();
        let mut covered = Vec::new();
        match skipping_prefix(roles, &matches.prefixes) {
            Some(0) => {
                patterns.clear();
                matches.patterns.clear();
            }
            Some(_) => (patterns, covered) = patterns.iter().partition(|&&it| roles[it].refuses()),
            None => {}
        }
        let mut order = matches.leading.clone();
        let mut prefixes = &matches.prefixes[..];
        while let [longest, shorter @ ..] = prefixes {
            match patterns.iter().position(|&it| overrides(roles, &roles[it], prefixes)) {
                Some(position) => order.push(patterns.remove(position)),
                None => {
                    order.push(*longest);
                    prefixes = shorter;
                }
            }
        }
        order.append(&mut patterns);
        Self { roles, order, covered, matches }
    }

    fn destination(&self) -> Option<usize> {
        let roles = self.roles;
        let mut candidates = self.order.iter().copied().filter(|&it| roles[it].has_destination());
        let first = candidates.next()?;
        // Protecting a directory must not send the source of the scripts that a pattern forwards.
        // In an internal directory, such a name is that of a download.
        if roles[first].target == Some(Target::Files)
            && !roles[first].stance(Restriction::Internal).is_own
            && self.matches.prefixes.contains(&first)
            && let Some(pattern) = candidates.find(|it| self.matches.patterns.contains(it))
            && matches!(roles[pattern].target, Some(Target::Upstream | Target::Reroute))
        {
            return Some(pattern);
        }
        Some(first)
    }

    fn additions(&self, winner: usize, destination: Option<usize>) -> Additions {
        let roles = self.roles;
        let role = &roles[winner];
        // Such a route serves no content itself.
        if role.is_first || matches!(role.target, Some(Target::Refusal | Target::Reroute)) {
            return Additions::default();
        }
        let mut restrictions = Vec::<Addition>::new();
        for kind in Restriction::ALL {
            let peers = self.peers(winner, destination, kind);
            let mut add = |route: usize, is_for_winner: bool| {
                let is_known = restrictions.iter().any(|it| (it.kind, it.route) == (kind, route));
                if route != winner && !is_known {
                    let is_exempted =
                        role.states_exemption && is_for_winner && !peers.contains(&route);
                    restrictions.push(Addition { kind, route, is_exempted });
                }
            };
            self.next_with(kind, winner).into_iter().for_each(|route| add(route, true));
            let has_sites = role.stance(kind).is_in_effect && !role.stance(kind).is_own;
            for &peer in &peers {
                let stance = roles[peer].stance(kind);
                let is_exempted = role.states_exemption && Some(peer) == destination;
                if stance.is_own || (stance.is_in_effect && (!has_sites || is_exempted)) {
                    add(peer, false);
                }
                self.next_with(kind, peer).into_iter().for_each(|route| add(route, false));
            }
        }
        let is_login =
            |it: &Addition| [Restriction::Password, Restriction::Service].contains(&it.kind);
        let adds_login = restrictions.iter().any(is_login);
        let exemption = self.all().find(|&index| roles[index].states_exemption);
        let matters = |&index: &usize| adds_login || (index != winner && role.has_login());
        Additions { exemption: exemption.filter(matters), restrictions }
    }

    /// Returns the routes whose restriction of one kind fills in for that of `route`.
    fn next_with(&self, kind: Restriction, route: usize) -> Vec<usize> {
        let count = match kind {
            _ if self.roles[route].stance(kind).is_stated => 0,
            Restriction::Deny => usize::MAX,
            _ => 1,
        };
        self.all().filter(|&it| self.roles[it].stance(kind).is_own).take(count).collect()
    }

    /// Returns the routes whose restriction of one kind the winner can't replace or lift, because
    /// it was not written as an exception to them.
    fn peers(&self, winner: usize, destination: Option<usize>, kind: Restriction) -> Vec<usize> {
        let Self { roles, matches, order, .. } = self;
        let role = &roles[winner];
        let prefixes = matches.prefixes.iter().copied();
        if prefixes.clone().any(|it| role.is_within(&roles[it]) && roles[it].stance(kind).is_own) {
            return Vec::new();
        }
        let mut peers = Vec::new();
        let stating = self.all().map(|it| roles[it].stance(kind)).find(|it| it.is_stated);
        let is_lifted = stating.is_some_and(|it| kind == Restriction::Deny || !it.is_own);
        if is_lifted || role.states_exemption {
            peers.extend(matches.patterns.first());
        }
        // A pattern that a prefix has displaced may still provide the destination.
        let mut displaced = order.iter().skip_while(|it| !matches.prefixes.contains(it));
        if let Some(pattern) = destination.filter(|it| matches.patterns.contains(it))
            && displaced.any(|&index| index == pattern)
        {
            peers.push(pattern);
        }
        if role.stance(kind).is_stated || role.states_exemption {
            peers.retain(|&peer| !matches.precedes(winner, peer));
        }
        if is_lifted && matches.patterns.contains(&winner) {
            let is_explicit =
                |prefix: &Role| prefix.skip_patterns.is_some() || role.is_within(prefix);
            let mut prefixes = prefixes.take_while(|&it| !is_explicit(&roles[it]));
            if kind == Restriction::Tls {
                peers.extend(prefixes.next());
            } else if prefixes.clone().any(|it| roles[it].restricts_access()) {
                peers.extend(prefixes.find(|&it| roles[it].states_access()));
            }
        }
        peers
    }

    fn all(&self) -> impl Iterator<Item = usize> {
        self.order.iter().chain(&self.covered).copied()
    }
}

/// Returns the position of an adjusting route among the layers.
fn layer_position(roles: &[Role], matches: &Matches, layers: &[usize], adjusting: usize) -> usize {
    let keeps = |&layer: &usize| keeps_settings(roles, matches, layer, adjusting);
    // A prefix always overrides the prefixes around it, even if a pattern lies below them.
    let is_outer_prefix = |layer: &usize| {
        matches.prefixes.contains(&adjusting) && matches.prefixes.contains(layer) && !keeps(layer)
    };
    let start = layers.iter().rposition(is_outer_prefix).map_or(0, |position| position + 1);
    layers[start..].iter().position(keeps).map_or(layers.len(), |position| start + position)
}

/// Whether the keys that a route states hold against those of an adjusting route.
fn keeps_settings(roles: &[Role], matches: &Matches, route: usize, adjusting: usize) -> bool {
    let role = &roles[route];
    // A cache header for all images must not replace that of a protected route.
    let is_protected = role.own_access.is_some();
    if role.adjusts {
        false
    } else if matches.prefixes.contains(&route) && matches.patterns.contains(&adjusting) {
        is_protected && !roles[adjusting].is_within(role)
    } else if matches.patterns.contains(&route) && matches.prefixes.contains(&adjusting) {
        is_protected || roles[adjusting].path.len() <= role.path.len()
    } else {
        matches.precedes(route, adjusting)
    }
}

/// Returns the route whose rewriting applies. A path that is rewritten for one destination could
/// bypass the checks of another: `/en/admin/a.php` must not run `/admin/a.php`.
fn rewriter(roles: &[Role], applying: &Matches, destination: Option<usize>) -> Option<usize> {
    let is_destination = |index| Some(index) == destination;
    let mut candidates: Vec<_> = match destination.map(|index| &roles[index]) {
        Some(role) if role.target == Some(Target::Reroute) => return destination,
        Some(role) if role.is_pattern => {
            applying.leading.iter().copied().chain(destination).collect()
        }
        _ => applying.iter().collect(),
    };
    if let Some(position) = candidates.iter().copied().position(is_destination) {
        candidates.truncate(position + 1);
    }
    candidates.into_iter().find(|&index| roles[index].rewrites)
}

/// Returns the position of the longest prefix with `skip-patterns`, if that is `true`.
fn skipping_prefix(roles: &[Role], prefixes: &[usize]) -> Option<usize> {
    let position = prefixes.iter().position(|&index| roles[index].skip_patterns.is_some())?;
    (roles[prefixes[position]].skip_patterns == Some(true)).then_some(position)
}

/// Whether a pattern takes precedence over these prefixes, of which the longest comes first. By
/// default, a route for `.jpg` must not take the images below a restricted `/admin`.
fn overrides(roles: &[Role], pattern: &Role, prefixes: &[usize]) -> bool {
    let mut lifts_refusal = false;
    let mut replaces_access = false;
    for prefix in prefixes.iter().map(|&index| &roles[index]) {
        if prefix.skip_patterns.is_some() || pattern.refuses() || pattern.is_within(prefix) {
            break;
        }
        let is_protected = if prefix.refuses() {
            !lifts_refusal
        } else {
            !replaces_access
                && prefix.own_access.is_some()
                && prefix.own_access != pattern.own_access
        };
        if is_protected {
            return false;
        }
        lifts_refusal |= prefix.has_destination();
        replaces_access |= prefix.states_access();
    }
    true
}
