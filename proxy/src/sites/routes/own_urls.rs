//! Finds the routes of a file's own URLs, and decides whether the file may be sent.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use http::Uri;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};

use super::conditions::Acceptance;
use super::{
    HeldEntries, INVALID, Lookup, OtherPath, PathAction, PathKind, Reading, RouteEntry, Routes,
    Stage,
};
use crate::config::Restrictions;
use crate::files::Candidate;
use crate::http::headers::RequestHead;
use crate::http::respond::ForwardError;
use crate::script_name::is_script;
use crate::sites::Upstream;

/// All but the slash and the unreserved characters (RFC 3986, section 2.3).
pub(super) const ENCODED: &AsciiSet =
    &NON_ALPHANUMERIC.remove(b'/').remove(b'-').remove(b'.').remove(b'_').remove(b'~');

/// A file that would answer a request for the route `origin`.
struct FileRequest<'a, 'r> {
    routes: &'a Routes,
    held: &'a HeldEntries,
    origin: Option<&'a RouteEntry>,
    file: Candidate<'r>,
    request: &'r RequestHead,
}

/// A decoded path that may be an own URL.
struct Url<'r> {
    path: Vec<u8>,
    /// The root below which `path` leads to the file. `None` if the path extends the requested one.
    root: Option<&'r Path>,
}

impl Routes {
    pub(in crate::sites) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns the own URLs of a file that would answer a request for the route `origin`, unless
    /// the request has named it. The file must not be sent if one of them is
    /// [`PathKind::Withheld`].
    ///
    /// # Errors
    ///
    /// Those of [`Self::find`] for one of the URLs.
    pub(in crate::sites) fn own_urls<'a>(
        &'a self,
        origin: Option<&'a RouteEntry>,
        file: Candidate<'_>,
        request: &RequestHead,
        held: &'a HeldEntries,
    ) -> Result<Vec<OtherPath<'a>>, ForwardError> {
        FileRequest { routes: self, held, origin, file, request }.own_urls()
    }

    /// Whether a decoded path matches the path and the pattern of a route, whichever route wins.
    pub(super) fn covers(&self, entry: &RouteEntry, path: &[u8]) -> bool {
        entry.matches_path(path)
            && (entry.selector.regex.is_none()
                || self.are_listed()
                || self.patterns.matching(path).contains(&entry.index))
    }
}

impl<'a> FileRequest<'a, '_> {
    fn own_urls(&self) -> Result<Vec<OtherPath<'a>>, ForwardError> {
        let Self { routes, origin, file, request, .. } = *self;
        let is_rewritten = file.is_tried || origin.is_some_and(RouteEntry::rewrites);
        let path = [b"/", file.path].concat();
        if !is_rewritten && !file.is_page {
            return Ok(Vec::from_iter(self.later_forwarding(origin, &path, request)));
        }

        let location = file.root.join(OsStr::from_bytes(file.path));
        let mut urls = Vec::new();
        let extended = origin.filter(|_| file.is_page).and_then(|origin| {
            let stripped = origin.undo_rewrite(&path).filter(|url| origin.matches_path(url));
            stripped.or_else(|| origin.undo_rewrite_uri(&path, request.uri.path()))
        });
        urls.extend(extended.map(|path| Url { path, root: None }));
        urls.push(Url { path, root: Some(file.root) });
        for root in location.ancestors().skip(1).filter(|_| is_rewritten) {
            if root != file.root
                && routes.roots.contains(root)
                && let Ok(below) = location.strip_prefix(root)
            {
                let path = [b"/", below.as_os_str().as_bytes()].concat();
                urls.push(Url { path, root: Some(root) });
            }
        }

        // Clients choose these pages, so any route that restricts their paths applies.
        let is_chosen =
            file.is_tried || (file.is_page && origin.is_some_and(RouteEntry::rewrites_uri));
        let mut found = Vec::new();
        for url in urls {
            let head = with_path(request, &url.path).map_err(|_| INVALID)?;
            let lookup = self.lookup(&url.path, &head);
            let is_served = self.is_served(&url, &lookup);
            if !is_served && !file.is_page {
                continue;
            }
            let selection = lookup.select()?;
            let entry = selection.entry;
            let restrictions = routes.restrictions_of(entry);
            let is_own = is_served || routes.root_of(entry) == Some(file.root);
            let is_restricted = entry.is_some_and(RouteEntry::has_winner)
                && *restrictions != Restrictions::default();
            let is_rerouted = matches!(selection.path, PathAction::Reroute(_));
            if is_own && !restrictions.refuses && (is_rerouted || !self.may_send(entry, &location))
            {
                found.push(OtherPath { entry, kind: PathKind::Withheld(head.uri.clone()) });
            } else if is_own || (is_chosen && is_restricted) {
                let is_alias = file.is_tried || (is_rewritten && url.root.is_some());
                let kind = PathKind::File { uri: head.uri.clone(), is_alias };
                found.push(OtherPath { entry, kind });
                found.extend(self.later_forwarding(entry, &url.path, &head).filter(|_| is_own));
            } else {
                continue;
            }
            found.extend(selection.others.into_iter().filter(OtherPath::has_limits));
        }
        Ok(found)
    }

    /// Returns a lookup for one of the file's URLs. Routes that divert requests are skipped, so
    /// that `/a.html` may redirect to `/a`, but not for a script, whose source would be sent.
    fn lookup<'h>(&self, path: &[u8], head: &'h RequestHead) -> Lookup<'a, 'h> {
        let Self { routes, held, origin, .. } = *self;
        let lookup = Lookup::new(routes, held, head);
        if !routes.are_listed() && is_script(path) {
            return lookup;
        }
        let lookup = Lookup { stage: Stage::Check, ..lookup };
        // The request has been drawn for this route's share, and for no earlier one.
        if let Some(origin) = origin.filter(|_| routes.are_listed()) {
            lookup.acceptances.borrow_mut().insert(origin.index, Acceptance::certain(true));
        }
        lookup
    }

    /// Whether the site or a route maps a URL to the file, even if another route wins.
    fn is_served(&self, url: &Url<'_>, lookup: &Lookup<'_, '_>) -> bool {
        let Self { routes, origin, .. } = *self;
        let is_covered = || origin.is_some_and(|origin| routes.covers(origin, &url.path));
        let Some(root) = url.root else { return is_covered() };
        let has_root = |index: usize| {
            routes.entries[index].unmapped_root() == Some(root)
                && lookup.acceptance(index).is_accepted
        };
        routes.root_of(None) == Some(root)
            || (origin.and_then(RouteEntry::unmapped_root) == Some(root) && is_covered())
            || lookup.route_among(&Reading::new(&url.path), &has_root).is_some()
    }

    /// Whether the route of an own URL has no other destination than the file at `location`.
    fn may_send(&self, entry: Option<&RouteEntry>, location: &Path) -> bool {
        let Some(Upstream::Handler(handler)) = self.routes.upstream_of(entry) else { return false };
        match handler.file_server() {
            Some(files) => {
                location.starts_with(files.root()) || entry.is_none_or(|it| it.inherits_destination)
            }
            None => handler.redirects() && self.file.is_page && !is_script(self.file.path),
        }
    }

    /// Returns the listed route that would forward a script, if `winner` comes first and only
    /// inherits the site's files. In other sites, that route provides the destination.
    fn later_forwarding(
        &self,
        winner: Option<&RouteEntry>,
        path: &[u8],
        head: &RequestHead,
    ) -> Option<OtherPath<'a>> {
        let routes = self.routes;
        let has_files = |entry: &RouteEntry| entry.route.upstream.root().is_some();
        let inherits_files =
            |it: &RouteEntry| it.inherits_destination && has_files(it) && !it.selector.reroutes;
        if !routes.are_listed() || !is_script(path) || !winner.is_some_and(inherits_files) {
            return None;
        }
        let forwards = |entry: &RouteEntry| entry.selector.reroutes || routes.forwards(Some(entry));
        let lookup = self.lookup(path, head);
        // A fixed response or a redirect does not make a forwarded script a static file.
        let remains = |index: usize| {
            let entry = routes.entry(index);
            (forwards(entry) || (has_files(entry) && !inherits_files(entry)))
                && lookup.acceptance(index).is_accepted
        };
        let entry = lookup.route_among(&Reading::new(path), &remains).filter(|it| forwards(it))?;
        Some(OtherPath { entry: Some(entry), kind: PathKind::Withheld(head.uri.clone()) })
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
