//! The result of a route lookup.

use std::ptr;

use http::Uri;
use http::uri::PathAndQuery;

use super::RouteEntry;

/// The route of a request, and what to do with its path. A route is `None` for the rest of the
/// site.
pub(crate) struct Selection<'a> {
    pub(crate) entry: Option<&'a RouteEntry>,
    pub(crate) path: PathAction,
    /// The request's other paths. Those that were rerouted come in the order of their use.
    pub(in crate::sites) others: Vec<OtherPath<'a>>,
}

pub(crate) enum PathAction {
    Keep,
    /// The upstream gets this path and query.
    Rewrite(PathAndQuery),
    /// The client is redirected to this path and query.
    Redirect(PathAndQuery),
    /// The route was selected for this URI instead of the request's, and the action applies to it.
    Reroute(Box<(Uri, Self)>),
}

/// A path that a request stands for or passes through, besides the one that has its destination.
pub(crate) struct OtherPath<'a> {
    pub(crate) entry: Option<&'a RouteEntry>,
    pub(crate) kind: PathKind,
}

/// The relation between a request and an [`OtherPath`].
pub(crate) enum PathKind {
    /// Some server could read the path as one of this route. It has no access control that the
    /// request does not pass anyway.
    Reading,
    /// Like `Reading`, but the route's access control applies too. Its authentication service is
    /// asked about this URI.
    Rival(Uri),
    /// The route has rerouted this URI, and has no checks.
    Rerouted(Uri),
    /// The route would have won for this URI, but another one has taken the request.
    Protected(Uri),
    /// An own URL of the file that is sent. An alias is not just the requested URL with the name of
    /// a page.
    File { uri: Uri, is_alias: bool },
    /// An own URL of a file that counts as missing, because the route has another destination.
    /// Its checks still apply, since a fallback upstream may answer with that file.
    Withheld(Uri),
    /// A file counts as missing, because it belongs to this `internal` route. No check applies,
    /// since a refusal would show that the file exists.
    Internal,
}

impl<'a> Selection<'a> {
    pub(super) fn new(entry: Option<&'a RouteEntry>, path: PathAction) -> Self {
        Self { entry, path, others: Vec::new() }
    }

    /// Applies the limits of another route, or of the rest of the site.
    pub(super) fn add_reading(&mut self, entry: Option<&'a RouteEntry>) {
        let mut limited = self.others.iter().filter(|other| other.has_limits());
        if !is_same_route(self.entry, entry) && !limited.any(|it| is_same_route(it.entry, entry)) {
            self.others.push(OtherPath { entry, kind: PathKind::Reading });
        }
    }

    /// Returns the routes whose access control applies.
    pub(super) fn enforced(&self) -> impl Iterator<Item = Option<&'a RouteEntry>> {
        let others = self.others.iter().filter(|other| other.protected_uri().is_some());
        others.map(|other| other.entry).chain([self.entry])
    }
}

impl OtherPath<'_> {
    /// Whether the limits of the route apply.
    pub(crate) fn has_limits(&self) -> bool {
        !matches!(self.kind, PathKind::Rerouted(_) | PathKind::Internal)
    }

    /// Returns the URI if the route's refusal, access control and TLS requirement apply.
    pub(crate) fn protected_uri(&self) -> Option<&Uri> {
        match &self.kind {
            PathKind::Protected(uri) | PathKind::File { uri, .. } | PathKind::Withheld(uri) => {
                Some(uri)
            }
            PathKind::Reading | PathKind::Rival(_) | PathKind::Rerouted(_) | PathKind::Internal => {
                None
            }
        }
    }
}

pub(in crate::sites) fn is_same_route(
    one: Option<&RouteEntry>,
    other: Option<&RouteEntry>,
) -> bool {
    match (one, other) {
        // Different matches can lead to the same combination.
        (Some(one), Some(other)) => {
            ptr::eq(one, other)
                || (one.index == other.index && one.combination == other.combination)
        }
        (one, other) => one.is_none() && other.is_none(),
    }
}
