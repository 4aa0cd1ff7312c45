//! Applies the header rules and the restrictions of its own route to an index or fallback page.

use http::Response;

use super::RequestContext;
use crate::files::{FileServer, Page};
use crate::forward::access::{self, AccessRequest, Decision};
use crate::forward::response_body::Source;
use crate::forward::{Role, redirect};
use crate::http::headers::RequestHead;
use crate::http::respond::ForwardError;
use crate::sites::Upstream;
use crate::sites::routes::{PageRoute, RouteEntry};

/// Returns `response`, which has the file `page` of `files`, if the client could also request that
/// file by its own path. Otherwise returns the refusal.
pub(super) async fn apply_route(
    context: &RequestContext<'_>,
    files: &FileServer,
    request: &RequestHead,
    page: &Page,
    mut response: Response<Source>,
) -> Result<Response<Source>, ForwardError> {
    let RequestContext { client, site, route, info, record, .. } = *context;
    let has_same_root = |entry: Option<&RouteEntry>| {
        matches!(
            entry.map_or(&site.upstream, |entry| &entry.route.upstream),
            Upstream::Handler(handler)
                if handler.file_server().is_some_and(|other| other.root() == files.root())
        )
    };
    let found = site.routes.find_page(route, page, request, has_same_root)?;
    let Some(PageRoute { entry, request: mut head, restrictions }) = found else {
        return Ok(response);
    };
    if let Role::Plain { port } = client.role
        && redirect::is_required(client, site, entry, Some(&*head))
    {
        return redirect::to_https(info.authority, port, request, false);
    }
    let policy = entry.and_then(|entry| entry.policy.as_ref()).unwrap_or(&site.http);
    context.page_rules.get_or_init(|| Box::new((policy, policy.expand(info, request))));
    let Some(restrictions) = restrictions else { return Ok(response) };
    if let Some(access) = entry.map_or(&site.access, |entry| &entry.access) {
        let request =
            AccessRequest { client, site, info, head: &head, record, merges_slashes: true };
        match Box::pin(access::authorize(access, request)).await? {
            Decision::Allow(grant) => grant.add_to_response(response.headers_mut()),
            Decision::Respond(refusal) => return Ok(refusal.map(Source::local)),
        }
    }
    if restrictions.refuses
        && let Upstream::Handler(handler) =
            entry.map_or(&site.upstream, |entry| &entry.route.upstream)
    {
        super::remove_identity(site, &mut head);
        return Ok(handler.respond(info, policy, &mut head.into_parts(), None).map(Source::local));
    }
    Ok(response)
}
