//! Selects the route of an index, tried or fallback page, which the request did not name.

use std::ptr;

use http::Uri;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

use super::{Lookup, RouteEntry, Routes, Stage};
use crate::config::Restrictions;
use crate::files::Page;
use crate::http::headers::RequestHead;
use crate::http::respond::ForwardError;

/// All but the slash and the unreserved characters (RFC 3986, section 2.3).
const ENCODED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// The route of a page, if it differs from that of the request.
pub(crate) struct PageRoute<'a> {
    pub(crate) entry: Option<&'a RouteEntry>,
    /// The request, as if it had named the page.
    pub(crate) request: RequestHead,
    /// The route's restrictions, unless the request has already passed the same ones.
    pub(crate) restrictions: Option<&'a Restrictions>,
}

impl PageRoute<'_> {
    fn is_restricted(&self) -> bool {
        self.restrictions.is_some_and(|restrictions| *restrictions != Restrictions::default())
    }
}

impl Routes {
    pub(crate) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the route of the page that answers a request for the route `origin`.
    /// `has_same_root` reports whether a route, or the site for `None`, serves files from the
    /// page's root.
    ///
    /// # Errors
    ///
    /// Those of [`Self::find`] for the page's path.
    pub(crate) fn find_page(
        &self,
        origin: Option<&RouteEntry>,
        page: &Page,
        request: &RequestHead,
        has_same_root: impl Fn(Option<&RouteEntry>) -> bool,
    ) -> Result<Option<PageRoute<'_>>, ForwardError> {
        if self.are_listed() {
            // All routes have the same restrictions, and a second lookup would draw shares again.
            return Ok(None);
        }
        // Clients choose tried and rewritten paths, so any route that restricts them applies.
        let is_chosen = page.is_tried || origin.is_some_and(RouteEntry::rewrites_uri);
        let route_of = |path: &[u8]| {
            let request = with_path(request, path)
                .map_err(|_| ForwardError::BadRequest("the path is not valid"))?;
            let entry = Lookup::at_stage(self, &request, Stage::Check).select()?.entry;
            if entry.map(ptr::from_ref) == origin.map(ptr::from_ref) {
                return Ok(None);
            }
            let restrictions = Some(self.restrictions_of(entry))
                .filter(|&restrictions| restrictions != self.restrictions_of(origin));
            let route = PageRoute { entry, request, restrictions };
            // A route with a root of its own may fall back to a page that has no public path.
            let is_public = has_same_root(None)
                || has_same_root(entry)
                || origin.is_some_and(|origin| self.covers(origin, path))
                || (is_chosen && entry.is_some() && route.is_restricted());
            Ok::<_, ForwardError>(is_public.then_some(route))
        };
        let path = &*page.path;
        if let Some(public) = origin.and_then(|it| it.undo_rewrite_uri(path, request.uri.path()))
            && let Some(route) = route_of(&public)?.filter(PageRoute::is_restricted)
        {
            return Ok(Some(route));
        }
        let public = origin
            .and_then(|origin| origin.undo_rewrite(path).filter(|path| origin.matches_path(path)));
        route_of(public.as_deref().unwrap_or(path))
    }

    /// Whether a decoded path matches the path and the pattern of a route, whichever route wins.
    fn covers(&self, entry: &RouteEntry, path: &[u8]) -> bool {
        let is_entry = |index: usize| ptr::eq(&self.entries[index], entry);
        entry.matches_path(path)
            && (entry.selector.regex.is_none()
                || self.patterns.matching(path).into_iter().any(is_entry))
    }

    fn restrictions_of<'a>(&'a self, entry: Option<&'a RouteEntry>) -> &'a Restrictions {
        entry.map_or(&self.site_restrictions, |entry| &entry.restrictions)
    }
}

/// Returns a copy of a request with another decoded path.
fn with_path(request: &RequestHead, path: &[u8]) -> Result<RequestHead, http::Error> {
    let mut target = percent_encode(path, ENCODED).to_string();
    if let Some(query) = request.uri.query() {
        target.extend(["?", query]);
    }
    let mut uri = request.uri.clone().into_parts();
    uri.path_and_query = Some(target.try_into()?);
    Ok(request.with_uri(Uri::from_parts(uri)?))
}
