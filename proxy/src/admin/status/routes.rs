//! The content of `/routes.json`: one page of the sites and their routes.

use serde::Serialize;

use crate::generation::Generation;
use crate::generation::route_list::{Checks, ListedSite, RouteRow, SiteRow};

/// The number of sites and routes on a page.
const PAGE_SIZE: usize = 50;

#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct Page<'a> {
    generation: u64,
    /// The number of sites and routes that the search found, on all pages.
    count: usize,
    offset: usize,
    page_size: usize,
    sites: Vec<Site<'a>>,
}

/// A site, with those of its routes that are on the page.
#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
struct Site<'a> {
    #[serde(flatten)]
    row: &'a SiteRow,
    route_count: usize,
    routes: Vec<&'a RouteRow>,
}

/// Returns the rows that contain `search`, without the first `offset`. A site whose name or host
/// contains it is listed with all its routes.
pub(in crate::admin) fn json(generation: &Generation, search: &str, offset: usize) -> String {
    let shown = offset..offset.saturating_add(PAGE_SIZE);
    let mut sites = Vec::new();
    let mut count = 0;
    for site in &generation.route_list {
        let is_named = has_name(site, search);
        let routes = site.routes.iter().filter(|route| is_named || route_contains(route, search));
        let routes: Vec<_> = routes.collect();
        if routes.is_empty() && !is_named && !site_contains(&site.row, search) {
            continue;
        }
        let has_own_row = shown.contains(&count);
        let first_route = count + 1;
        count = first_route + routes.len();
        let numbered = (first_route..).zip(routes);
        let routes: Vec<_> =
            numbered.filter(|(number, _)| shown.contains(number)).map(|(_, route)| route).collect();
        // The site's row is repeated on each page, because its routes inherit from it.
        if has_own_row || !routes.is_empty() {
            sites.push(Site { row: &site.row, route_count: site.routes.len(), routes });
        }
    }
    let page = Page { generation: generation.number, count, offset, page_size: PAGE_SIZE, sites };
    // This can't fail: the page has only strings and numbers.
    serde_json::to_string(&page).unwrap_or_default()
}

fn has_name(site: &ListedSite, search: &str) -> bool {
    site.row.name.contains(search) || site.hosts.iter().any(|host| host.as_str().contains(search))
}

fn site_contains(site: &SiteRow, search: &str) -> bool {
    site.to.contains(search) || checks_contain(&site.checks, search)
}

fn route_contains(route: &RouteRow, search: &str) -> bool {
    let mut texts = [&route.path].into_iter().chain(&route.conditions).chain(&route.to);
    texts.any(|text| text.contains(search)) || checks_contain(&route.checks, search)
}

fn checks_contain(checks: &Checks, search: &str) -> bool {
    checks.restrictions.iter().chain(&checks.lifts).any(|text| text.contains(search))
}
