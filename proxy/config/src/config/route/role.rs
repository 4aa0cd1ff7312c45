//! The part that a route plays among the other routes that match a request.

use super::{PathMatch, RouteOrder, RouteRule};
use crate::config::{AddressFilter, Destination, Restrictions, SiteSettings};

/// A kind of restriction. Routes add up, replace and lift each kind separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Restriction {
    Allow,
    Deny,
    Password,
    Service,
    Internal,
    RateLimits,
    /// `plain = "redirect"`.
    Tls,
}

/// The properties of a route that decide how it combines with others.
pub struct Role {
    pub(super) path: Box<str>,
    pub(super) path_match: PathMatch,
    has_path: bool,
    pub(super) is_pattern: bool,
    pub(super) is_first: bool,
    pub(super) skip_patterns: Option<bool>,
    pub(super) target: Option<Target>,
    /// Whether it only changes settings, and so never wins.
    pub(super) adjusts: bool,
    pub(super) rewrites: bool,
    /// Indexed by [`Restriction`].
    stances: [Stance; 7],
    pub(super) states_exemption: bool,
    /// Its refusal and access control, unless it has none or only the site's.
    pub(super) own_access: Option<Box<Restrictions>>,
}

/// The kind of a route's own destination.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Target {
    Refusal,
    Upstream,
    Reroute,
    Files,
    /// A redirect, or a fixed response that is no error.
    Response,
}

/// The relation of a route to one kind of restriction.
#[derive(Clone, Copy)]
pub(super) struct Stance {
    /// Whether the route replaces or lifts the site's.
    pub(super) is_stated: bool,
    /// Whether it has one that the site does not have.
    pub(super) is_own: bool,
    /// Whether it has one at all, including the site's.
    pub(super) is_in_effect: bool,
}

impl Restriction {
    pub(super) const ALL: [Self; 7] = [
        Self::Allow,
        Self::Deny,
        Self::Password,
        Self::Service,
        Self::Internal,
        Self::RateLimits,
        Self::Tls,
    ];
    pub(super) const ACCESS: [Self; 5] =
        [Self::Allow, Self::Deny, Self::Password, Self::Service, Self::Internal];
}

impl Role {
    /// `settings` are those of `rule`, applied to `site`.
    pub fn new(rule: &RouteRule, settings: &SiteSettings, site: &SiteSettings) -> Self {
        let own = settings.restrictions();
        let inherited = site.restrictions();
        let lifts_addresses = rule.lists().lifts_outer();
        let mut stances = [
            Stance::new(
                lifts_addresses || rule.lists().has_allow(),
                own.access.addresses.iter().find(|it| it.has_allow_list()),
                inherited.access.addresses.iter().find(|it| it.has_allow_list()),
            ),
            Stance {
                is_stated: lifts_addresses,
                is_own: rule.lists().filter().is_some_and(|it| it.has_deny_list()),
                is_in_effect: own.access.addresses.iter().any(AddressFilter::has_deny_list),
            },
            Stance::new(
                rule.basic_auth.is_some(),
                settings.basic_auth.as_ref(),
                site.basic_auth.as_ref(),
            ),
            Stance::new(
                rule.forward_auth.is_some(),
                settings.forward_auth.as_ref(),
                site.forward_auth.as_ref(),
            ),
            Stance {
                is_stated: rule.internal.is_some(),
                is_own: settings.is_internal,
                is_in_effect: settings.is_internal,
            },
            // Equal limits of a route and its site still have separate counters.
            Stance {
                is_stated: rule.rate_limits.is_some(),
                is_own: rule.rate_limits.as_ref().is_some_and(|limits| !limits.is_empty()),
                is_in_effect: !settings.rate_limits.is_empty(),
            },
            Stance {
                is_stated: rule.plain.is_some(),
                is_own: site.serves_plain() && !settings.serves_plain(),
                is_in_effect: !settings.serves_plain(),
            },
        ];
        if rule.reroute {
            // The routes of the new path decide.
            stances.iter_mut().for_each(|stance| stance.is_in_effect = false);
        }
        let target = match &rule.to {
            _ if rule.reroute => Some(Target::Reroute),
            None => None,
            Some(_) if own.refuses => Some(Target::Refusal),
            Some(Destination::Server(_) | Destination::Upstream(_)) => Some(Target::Upstream),
            Some(Destination::Files(_)) => Some(Target::Files),
            Some(Destination::Redirect(_) | Destination::Respond(_)) => Some(Target::Response),
        };
        let states_restriction = rule.auth_exempt.is_some()
            || stances.iter().any(|stance| stance.is_stated || stance.is_own);
        let has_own_access = !rule.reroute && own != inherited && own != Restrictions::default();
        Self {
            path: rule.path().into(),
            path_match: rule.path_match,
            has_path: rule.has_path(),
            is_pattern: rule.has_pattern(),
            is_first: rule.first,
            skip_patterns: rule.skip_patterns,
            target,
            adjusts: site.route_order == RouteOrder::Nginx
                && target.is_none()
                && !states_restriction
                && rule.skip_patterns.is_none(),
            rewrites: rule.rewrite().is_some() || rule.rewrite_uri.is_some(),
            stances,
            states_exemption: rule.auth_exempt.is_some(),
            own_access: has_own_access.then(|| Box::new(own)),
        }
    }

    /// Whether it has `to` or `reroute`.
    pub fn has_destination(&self) -> bool {
        self.target.is_some()
    }

    /// Whether it only sends its requests somewhere. Of several such routes, the first in nginx's
    /// order applies alone.
    pub fn only_sends(&self) -> bool {
        self.target.is_some_and(|target| target != Target::Refusal)
            && self.skip_patterns.is_none()
            && self.own_access.is_none()
            && !self.states_exemption
            && !self.stances.iter().any(|stance| stance.is_stated || stance.is_own)
    }

    /// Whether it is meant as an exception for its paths: it has a destination, or admits clients
    /// whom other routes may refuse.
    pub fn is_exception(&self) -> bool {
        let lifts = |kind| self.stance(kind).is_stated && !self.stance(kind).is_in_effect;
        self.has_destination() || Restriction::ACCESS.into_iter().any(lifts)
    }

    /// Whether it refuses requests, or states a restriction.
    pub(super) fn protects(&self) -> bool {
        self.refuses() || self.restricts_access() || self.stances.iter().any(|it| it.is_own)
    }

    pub(super) fn refuses(&self) -> bool {
        self.target == Some(Target::Refusal)
    }

    pub(super) fn stance(&self, kind: Restriction) -> Stance {
        self.stances[kind as usize]
    }

    /// Whether it sets, repeats or lifts some access control.
    pub(super) fn states_access(&self) -> bool {
        self.own_access.is_some()
            || Restriction::ACCESS.into_iter().any(|kind| self.stance(kind).is_stated)
    }

    /// Whether it sets or repeats some access control.
    pub(super) fn restricts_access(&self) -> bool {
        let restricts = |it: Stance| it.is_own || (it.is_stated && it.is_in_effect);
        Restriction::ACCESS.into_iter().any(|kind| restricts(self.stance(kind)))
    }

    pub(super) fn has_login(&self) -> bool {
        self.stance(Restriction::Password).is_in_effect
            || self.stance(Restriction::Service).is_in_effect
    }

    /// Whether it is a pattern with a `path` within a prefix, and so is written for that prefix.
    pub(super) fn is_within(&self, prefix: &Self) -> bool {
        self.is_pattern
            && self.has_path
            && prefix.path_match.matches(prefix.path.as_bytes(), self.path.as_bytes())
    }
}

impl Stance {
    fn new<T: PartialEq>(is_stated: bool, of_route: Option<&T>, of_site: Option<&T>) -> Self {
        let is_in_effect = of_route.is_some();
        Self { is_stated, is_own: is_in_effect && of_route != of_site, is_in_effect }
    }
}
