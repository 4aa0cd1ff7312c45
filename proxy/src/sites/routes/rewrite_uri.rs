//! Applies `rewrite-uri` and `reroute`.

use http::Uri;
use http::request::Parts;
use http::uri::PathAndQuery;
use percent_encoding::percent_decode_str;

use super::{
    INVALID, Lookup, OtherPath, PathAction, PathKind, RouteEntry, Selection, Stage, unsafe_rewrite,
};
use crate::http::respond::ForwardError;
use crate::http::{captures, path, variables};

/// How often the route of one request may be selected again.
const MAX_REROUTES: u8 = 5;

impl RouteEntry {
    /// Returns the path and query that `rewrite-uri` gives a request. As in nginx, the request's
    /// query is appended unless the template ends with `?`.
    pub(super) fn new_target(&self, request: &Parts) -> Result<PathAndQuery, ForwardError> {
        let template = self.rewrite_uri.as_ref().ok_or(INVALID)?;
        let requested = request.uri.path();
        let (mut target, added) = captures::target(template, requested, requested)
            .filter(|(path, _)| captures::keeps_structure(template, requested, path))
            .ok_or_else(unsafe_rewrite)?;
        let added = added.as_deref().map(|query| query.strip_suffix('?').unwrap_or(query));
        let kept = request.uri.query().filter(|_| !template.as_str().ends_with('?'));
        let queries = added.into_iter().chain(kept).filter(|query| !query.is_empty());
        for (separator, query) in ["?", "&"].into_iter().zip(queries) {
            target.extend([separator, query]);
        }
        target.try_into().map_err(|_| INVALID)
    }

    /// Returns the public path of a page that extends the result of `rewrite-uri`, as an index file
    /// does: the requested path with the same ending. Both paths are decoded.
    pub(super) fn undo_rewrite_uri(&self, page: &[u8], requested: &str) -> Option<Vec<u8>> {
        let (rewritten, _) = captures::target(self.rewrite_uri.as_ref()?, requested, requested)?;
        let rewritten: Vec<_> = percent_decode_str(&rewritten).collect();
        let ending = page.strip_prefix(&*rewritten)?.iter().copied();
        Some(percent_decode_str(&path::normalize(requested)).chain(ending).collect())
    }
}

impl<'a> Lookup<'a, '_> {
    /// Selects the route for the target that `entry` gives the request.
    #[cold]
    pub(super) fn reroute(&self, entry: &'a RouteEntry) -> Result<Selection<'a>, ForwardError> {
        let count = match self.stage {
            Stage::Rerouted(MAX_REROUTES) => {
                return Err(ForwardError::BadRequest("the path is rerouted more than 5 times"));
            }
            Stage::Rerouted(count) => count + 1,
            Stage::Client | Stage::Check => 1,
        };
        let mut uri = self.request.uri.clone().into_parts();
        uri.path_and_query = Some(entry.new_target(self.request)?);
        let mut request = self.request.clone();
        variables::replace_uri(&mut request, Uri::from_parts(uri).map_err(|_| INVALID)?);
        let mut selection = self.at_stage(&request, Stage::Rerouted(count)).select()?;
        if !matches!(selection.path, PathAction::Reroute(_)) {
            selection.path = PathAction::Reroute(Box::new((request.uri, selection.path)));
        }
        let kind = PathKind::Rerouted(self.request.uri.clone());
        selection.others.insert(0, OtherPath { entry: Some(entry), kind });
        Ok(selection)
    }
}
