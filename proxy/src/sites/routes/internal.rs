//! Finds the `internal` route that a file belongs to.
//!
//! Its directory is often below another root, which must not serve it under another path.

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use percent_encoding::percent_decode_str;

use super::{OtherPath, PathKind, RouteEntry, Routes};
use crate::config::PathMatch;
use crate::files::Candidate;
use crate::http::path;

impl Routes {
    #[inline]
    pub(crate) fn has_internal(&self) -> bool {
        !self.internal.is_empty()
    }

    /// Returns the internal route of a file, if the route `origin` must therefore not send it for
    /// the path `requested`.
    pub(in crate::sites) fn internal_owner(
        &self,
        origin: Option<&RouteEntry>,
        file: Candidate<'_>,
        requested: &str,
    ) -> Option<OtherPath<'_>> {
        let root = without_slash(file.root);
        let location = [&root, &b"/"[..], file.path].concat();
        let own_rest =
            origin.filter(|it| it.claims_path()).and_then(|it| it.rest_of_file(&location));
        let own_rest = own_rest.unwrap_or(&location[root.len()..]);
        let requested: Vec<_> = percent_decode_str(&path::normalize(requested)).collect();
        for &index in &self.internal {
            // Where the request matches the route, its combination has decided.
            if origin.is_some_and(|it| it.combination.members().any(|it| it == index)) {
                continue;
            }
            let entry = &self.entries[index];
            // A route whose directory is further inside was written for these files, as one for
            // `/srv/app/public` is beside an internal one for `/srv/app`.
            let is_outside = |rest_len: usize| rest_len <= own_rest.len();
            let is_owner = if entry.rewrites_uri() {
                // Captures can't be undone, so all of its directory is internal.
                entry.rest_of_file(&location).is_some_and(|rest| is_outside(rest.len()))
            } else {
                let prefix_len = entry.route.path.trim_end_matches('/').len();
                self.paths_of_file(entry, &location).iter().any(|path| {
                    *path != requested
                        && self.covers(entry, path)
                        && !entry.excepts(path)
                        && (entry.selector.regex.is_some() || is_outside(path.len() - prefix_len))
                })
            };
            if is_owner {
                return Some(OtherPath { entry: Some(entry), kind: PathKind::Internal });
            }
        }
        None
    }

    /// Returns the decoded paths that lead to a file by the destinations that a route can have.
    fn paths_of_file(&self, entry: &RouteEntry, location: &[u8]) -> Vec<Vec<u8>> {
        let path_of = |mapping: &RouteEntry| {
            let rest = mapping.rest_of_file(location).filter(|_| !mapping.rewrites_uri())?;
            let prefix = &*mapping.route.path;
            let prefix = if rest.starts_with(b"/") { prefix.trim_end_matches('/') } else { prefix };
            Some([prefix.as_bytes(), rest].concat())
        };
        let mut paths = Vec::from_iter(path_of(entry));
        if entry.inherits_destination {
            paths.extend(self.entries.iter().filter(|it| it.claims_path()).filter_map(path_of));
        }
        paths
    }
}

impl RouteEntry {
    /// Returns the end of a file's `location` that follows the route's directory, if it is in it.
    fn rest_of_file<'a>(&self, location: &'a [u8]) -> Option<&'a [u8]> {
        let root = self.route.upstream.root()?;
        let (prefix, path_match) = match (&self.rewrite_uri, &self.route.rewrite) {
            (Some(template), _) => match template.as_str().split_once('$') {
                Some((fixed, _)) => (fixed, PathMatch::Prefix),
                None => (template.as_str(), PathMatch::Exact),
            },
            (None, Some(rewrite)) => (&**rewrite, self.selector.path_match),
            (None, None) => (&*self.route.path, self.selector.path_match),
        };
        let below = location.strip_prefix(&*without_slash(root))?;
        let is_inside = path_match.matches(prefix.as_bytes(), below);
        is_inside.then(|| &below[prefix.trim_end_matches('/').len()..])
    }
}

/// Returns a root without repeated and final slashes.
fn without_slash(root: &Path) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(root.as_os_str().len());
    for name in root.iter().filter(|name| *name != "/") {
        bytes.push(b'/');
        bytes.extend_from_slice(name.as_bytes());
    }
    bytes
}
