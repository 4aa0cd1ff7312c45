//! Fuzzes the path readings: no model of an upstream may read a forwarded path as that of a
//! restricted route, unless the request has passed that route's checks.

use std::collections::BTreeSet;
use std::sync::LazyLock;

use http::{Request, Uri};
use percent_encoding::percent_decode;

use super::{HeldEntries, PathAction, Routes, Selection, main_route};
use crate::fuzz_target::Target;
use crate::http::path;
use crate::sites::build::routes_of;

/// The input is a request target.
pub const PATH: Target = Target {
    check,
    seeds: &[
        b"/secrets/../a//b/./%63?d=/secret",
        b"/a/secret;b%3Bc/%2e%2E/status/x",
        b"/staff/a%2Fb%5Cc\\d",
        b"/api/v1/../users/admin%00",
        b"/CRON/7/a.bak.txt/%C5%BF%20/%252F",
        b"/user/a/b%2Fc;d%3F&e",
        b"/moved/x/a/../staff/open",
    ],
};

/// The first five routes are those of [`restricted_routes`]. Then come [`STRIPPED_ROUTE`] and
/// [`CAPTURING_ROUTE`].
const CONFIG: &str = "
    site = [{ host = 'a.example', cert = '/c', to = 'http://b' }]
    route = [
        { site = 'a.example', path = '/secret', to = 'respond:403' },
        { site = 'a.example', path = '/status', match = 'exact', to = 'respond:403' },
        { site = 'a.example', suffix = ['.bak'], to = 'respond:403' },
        { site = 'a.example', pattern = '^/cron/[a-z]+$', allow = ['::1'], to = 'http://d' },
        { site = 'a.example', path = '/staff', except-pattern = '^/staff/open$', allow = [],
          to = 'http://e' },
        { site = 'a.example', path = '/api', strip-prefix = true, to = 'http://c' },
        { site = 'a.example', pattern = '^/user/([^/]+)/(.*)', rewrite-uri = '/u/$1/p/$2?a=$2?',
          to = 'http://f' },
        { site = 'a.example', path = '/api/admin', to = 'respond:403' },
        { site = 'a.example', pattern = '^/moved/x(.*)', rewrite-uri = '$1', reroute = true },
    ]";

const STRIPPED_ROUTE: usize = 5;
const CAPTURING_ROUTE: usize = 6;

static ROUTES: LazyLock<Routes> = LazyLock::new(|| routes_of(CONFIG));

fn check(bytes: &[u8], _: usize) -> bool {
    let Some(uri) = Uri::try_from(bytes).ok().filter(|_| bytes.starts_with(b"/")) else {
        return false;
    };
    let (mut request, ()) = Request::new(()).into_parts();
    request.uri = uri;
    let raw = request.uri.path();
    let normalized = path::normalize(raw);
    assert_eq!(path::normalize(&normalized), normalized);
    assert!(!normalized.contains("//"));
    assert!(!normalized.split('/').any(|segment| matches!(segment, "." | "..")));
    if path::is_plain(raw) {
        assert_eq!(readings(raw), BTreeSet::from([raw.as_bytes().to_vec()]));
    }

    let held = HeldEntries::default();
    let Ok(Selection { entry, path, .. }) = ROUTES.find(&request, &held) else {
        let is_ordinary = raw.bytes().all(|byte| byte == b'/' || byte.is_ascii_lowercase());
        let may_loop = raw.matches("moved/x").count() > 5;
        assert!(!is_ordinary || raw.contains("//") || raw.ends_with('/') || may_loop, "{raw}");
        return false;
    };
    let selected = main_route(entry);
    let (uri, path) = match path {
        PathAction::Reroute(rerouted) => *rerouted,
        path => (request.uri.clone(), path),
    };
    if let (Some(CAPTURING_ROUTE), PathAction::Rewrite(target)) = (selected, &path) {
        assert!(!target.query().unwrap_or_default().contains(['&', ';', '+']), "{raw}: {target}");
    }
    let forwarded = match &path {
        _ if ROUTES.restrictions_of(entry).refuses => return false,
        PathAction::Redirect(_) => return false,
        PathAction::Reroute(_) => unreachable!("{raw} has nested actions"),
        PathAction::Keep => uri.path(),
        PathAction::Rewrite(target) => target.path(),
    };
    for reading in readings(forwarded) {
        // The upstream ignores case and a trailing slash.
        let reading = String::from_utf8_lossy(&reading).to_ascii_lowercase();
        let reading = reading.strip_suffix('/').unwrap_or(&reading);
        if selected == Some(STRIPPED_ROUTE) {
            assert!(!is_below(reading, "/admin"), "{raw} is read as /api{reading}");
        } else if selected == Some(CAPTURING_ROUTE) {
            let segments: Vec<_> = reading.split('/').filter(|name| !name.is_empty()).collect();
            assert!(matches!(segments[..], ["u", _, "p", ..]), "{raw} is read as {reading}");
        } else {
            let bypassed = restricted_routes(reading).find(|&route| Some(route) != selected);
            assert_eq!(bypassed, None, "{raw} is read as {reading}");
        }
    }
    true
}

/// Returns the indexes of the routes that restrict a path of the site's own upstream.
fn restricted_routes(path: &str) -> impl Iterator<Item = usize> {
    let is_job = |name: &str| !name.is_empty() && name.bytes().all(|b| b.is_ascii_lowercase());
    let matches = [
        is_below(path, "/secret"),
        path == "/status",
        path.ends_with(".bak"),
        path.strip_prefix("/cron/").is_some_and(is_job),
        is_below(path, "/staff") && path != "/staff/open",
    ];
    (0..matches.len()).filter(move |&index| matches[index])
}

fn is_below(path: &str, prefix: &str) -> bool {
    path.strip_prefix(prefix).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Returns the path as each combination of optional steps would leave it.
fn readings(path: &str) -> BTreeSet<Vec<u8>> {
    let mut paths = BTreeSet::from([path.as_bytes().to_vec()]);
    branch(&mut paths, remove_parameters);
    let decoded = |path: &Vec<u8>| [percent_decode(path).collect(), decode_segments(path)];
    paths = paths.iter().flat_map(decoded).collect();
    branch(&mut paths, |path| path.iter().map(|&b| if b == b'\\' { b'/' } else { b }).collect());
    branch(&mut paths, remove_parameters);
    branch(&mut paths, |path| path.iter().copied().take_while(|&byte| byte != 0).collect());
    branch(&mut paths, merge_slashes);
    branch(&mut paths, remove_dots);
    branch(&mut paths, merge_slashes);
    paths
}

fn branch(paths: &mut BTreeSet<Vec<u8>>, step: fn(&[u8]) -> Vec<u8>) {
    let changed: Vec<_> = paths.iter().map(|path| step(path)).collect();
    paths.extend(changed);
}

fn remove_parameters(path: &[u8]) -> Vec<u8> {
    let name = |segment: &[u8]| segment.iter().copied().take_while(|&byte| byte != b';').collect();
    path.split(|&byte| byte == b'/').map(name).collect::<Vec<Vec<u8>>>().join(&b'/')
}

/// Decodes all but slashes.
fn decode_segments(path: &[u8]) -> Vec<u8> {
    let decode = |segment: &[u8]| {
        let decoded: Vec<u8> = percent_decode(segment).collect();
        decoded.split(|&byte| byte == b'/').collect::<Vec<_>>().join(&b"%2F"[..])
    };
    path.split(|&byte| byte == b'/').map(decode).collect::<Vec<_>>().join(&b'/')
}

fn merge_slashes(path: &[u8]) -> Vec<u8> {
    path.chunk_by(|a, b| [*a, *b] == *b"//").map(|run| run[0]).collect()
}

fn remove_dots(path: &[u8]) -> Vec<u8> {
    let mut segments = Vec::new();
    for segment in path.split(|&byte| byte == b'/').skip(1) {
        match segment {
            b"." => {}
            b".." => drop(segments.pop()),
            _ => segments.push(segment),
        }
    }
    [b"/", &segments.join(&b'/')[..]].concat()
}

#[test]
fn slashes_may_be_merged_after_dot_segments_are_resolved() {
    for target in [r"/status//\..", "/status//%2F..", r"//secret/\..\x"] {
        assert!(!check(target.as_bytes(), 0), "{target} is forwarded");
    }
}
