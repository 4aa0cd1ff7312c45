//! Random trees of locations, compared with a model of `ngx_http_core_find_location`.

use proptest::collection::vec;
use proptest::prelude::{Just, ProptestConfig, Strategy, any, prop_assert, prop_oneof, proptest};
use proptest::sample::select;

use super::*;
use crate::config::Restriction;

/// Directives that may restrict requests, and have no equivalent.
const RESTRICTIONS: [&str; 12] = [
    "internal;",
    "satisfy any; auth_request /c; auth_basic a; auth_basic_user_file /b;",
    "access_by_lua_block { if x then ngx.exit(403) end }",
    "modsecurity on;",
    "auth_jwt a;",
    "auth_basic $realm; auth_basic_user_file /b;",
    "auth_request /auth/$host;",
    "allow a.example; deny all;",
    "if ($blocked) { return 451; }",
    "if (-x /maintenance) { rewrite ^ /a last; }",
    "if ($time_iso8601 !~ T0) { return 451; }",
    "fastcgi_pass a:1;",
];

const CLIENTS: [&str; 4] = ["10.0.0.1", "10.1.0.1", "192.0.2.1", "2001:db8::1"];

/// Address rules, and whether they admit each of the [`CLIENTS`].
const ADDRESS_RULES: [(&str, [bool; 4]); 7] = [
    ("allow all;", [true; 4]),
    ("allow 10.0.0.0/8; deny all;", [true, true, false, false]),
    ("deny 10.1.0.0/16; allow 10.0.0.0/8; deny all;", [true, false, false, false]),
    ("deny 10.0.0.0/8;", [false, false, true, true]),
    ("deny 10.0.0.0/8; deny 2001:db8::/32;", [false, false, true, false]),
    ("allow 10.1.0.0/16; deny 10.0.0.0/8;", [false, true, true, true]),
    ("deny 192.0.2.0/24;", [true, true, false, true]),
];

const PREFIXES: [&str; 7] = ["/", "/a", "/a/", "/a/b", "/a/b/", "/b/", "/."];

const SEGMENTS: [&str; 7] = ["", "a", "b", "ab", "c.php", "c.js", ".b"];

/// A pattern, and a function that matches the same paths.
type Pattern = (&'static str, fn(&str) -> bool);

/// The last two have no equivalent.
const PATTERNS: [Pattern; 7] = [
    (r"\.php$", |path| path.ends_with(".php")),
    (r"^/a/", |path| path.starts_with("/a/")),
    (r"/b", |path| path.contains("/b")),
    (r"c\.", |path| path.contains("c.")),
    (r"^/(?!a)", |path| !path.starts_with("/a")),
    (r"(?<!a)b$", |path| path.ends_with('b') && !path.ends_with("ab")),
    (r"(?x) js", |path| path.contains("js")),
];

#[derive(Debug, Clone)]
struct Node {
    selector: Selector,
    restriction: Option<&'static str>,
    children: Vec<Self>,
    /// The host of its upstream.
    id: String,
}

#[derive(Debug, Clone, Copy, PartialEq)]
enum Selector {
    Exact(&'static str),
    Prefix(&'static str, bool),
    Pattern(usize),
}

fn nodes(only_translatable: bool) -> impl Strategy<Value = Vec<Node>> {
    let prefixes = &PREFIXES[..if only_translatable { 6 } else { 7 }];
    let selector = prop_oneof![
        1 => select(prefixes).prop_map(Selector::Exact),
        3 => (select(prefixes), any::<bool>())
            .prop_map(|(path, skips)| Selector::Prefix(path, skips)),
        2 => (0..if only_translatable { 5 } else { PATTERNS.len() }).prop_map(Selector::Pattern),
    ];
    let restriction =
        select(&RESTRICTIONS[..]).prop_map(move |text| (!only_translatable).then_some(text));
    let node = (selector, prop_oneof![2 => Just(None), 1 => restriction]).boxed();
    let mut level = Just(Vec::new()).boxed();
    for width in [3, 4, 6] {
        let build = |((selector, restriction), children)| Node {
            selector,
            restriction,
            children,
            id: String::new(),
        };
        level = vec((node.clone(), level).prop_map(build), 0..width).boxed();
    }
    level.prop_map(move |mut nodes| {
        make_valid(&mut nodes, Selector::Prefix("/", false), "u", only_translatable);
        nodes
    })
}

/// Removes the locations that nginx would reject, and names the others.
fn make_valid(nodes: &mut Vec<Node>, parent: Selector, id: &str, only_translatable: bool) {
    let mut seen = Vec::new();
    nodes.retain(|node| {
        let key = match node.selector {
            Selector::Prefix(path, _) => Selector::Prefix(path, false),
            other => other,
        };
        let is_new = !seen.contains(&key);
        seen.push(key);
        is_new
            && match (parent, key) {
                (Selector::Prefix(..), Selector::Pattern(_)) => true,
                (Selector::Pattern(outer), Selector::Pattern(_)) => {
                    !only_translatable || outer == 1
                }
                (Selector::Prefix(outer, _), Selector::Exact(path) | Selector::Prefix(path, _)) => {
                    path.starts_with(outer)
                }
                _ => false,
            }
            && !(only_translatable
                && matches!(parent, Selector::Pattern(_))
                && !node.children.is_empty())
    });
    for (index, node) in nodes.iter_mut().enumerate() {
        node.id = format!("{id}{index}");
        make_valid(&mut node.children, node.selector, &node.id, only_translatable);
    }
}

fn format(nodes: &[Node]) -> String {
    let format_node = |Node { selector, restriction, children, id }: &Node| {
        let selector = match *selector {
            Selector::Exact(path) => format!("= {path}"),
            Selector::Prefix(path, skips) => format!("{}{path}", if skips { "^~ " } else { "" }),
            Selector::Pattern(index) => format!("~ '{}'", PATTERNS[index].0),
        };
        let restriction = restriction.unwrap_or_default();
        format!(
            "location {selector} {{ {restriction} proxy_pass http://{id};\n{}}}\n",
            format(children)
        )
    };
    nodes.iter().map(format_node).collect()
}

/// Appends the locations that nginx enters for `path` to `chain`. Returns whether the result is
/// final, and `None` for a redirect to the path with a slash.
fn find<'a>(nodes: &'a [Node], path: &str, chain: &mut Vec<&'a Node>) -> Option<bool> {
    let own_path = |node: &Node| match node.selector {
        Selector::Exact(path) | Selector::Prefix(path, _) => Some(path),
        Selector::Pattern(_) => None,
    };
    if let Some(exact) =
        nodes.iter().find(|node| matches!(node.selector, Selector::Exact(own) if own == path))
    {
        chain.push(exact);
        return Some(true);
    }
    let has = |wanted: &str| nodes.iter().any(|node| own_path(node) == Some(wanted));
    if !has(path) && has(&format!("{path}/")) {
        return None;
    }
    let depth = chain.len();
    let is_prefix =
        |node: &&Node| matches!(node.selector, Selector::Prefix(own, _) if path.starts_with(own));
    if let Some(prefix) = nodes.iter().filter(is_prefix).max_by_key(|node| own_path(node)) {
        chain.push(prefix);
        if find(&prefix.children, path, chain)? {
            return Some(true);
        }
        if matches!(prefix.selector, Selector::Prefix(_, true)) {
            return Some(false);
        }
    }
    let matches =
        |node: &&Node| matches!(node.selector, Selector::Pattern(index) if PATTERNS[index].1(path));
    let Some(pattern) = nodes.iter().find(matches) else { return Some(false) };
    chain.truncate(depth);
    chain.push(pattern);
    find(&pattern.children, path, chain).map(|_| true)
}

/// Returns the outcome in nginx, or `None` if the request is subject to a restriction.
fn expected(nodes: &[Node], path: &str) -> Option<String> {
    let mut chain = Vec::new();
    if find(nodes, path, &mut chain).is_none() {
        return Some(format!("301 {path}/"));
    }
    let Some((last, outer)) = chain.split_last() else { return Some("404".to_owned()) };
    // Scripts and handlers are the only restrictions that nested locations don't inherit.
    let is_inherited = |text: &str| !text.starts_with("if") && !text.starts_with("fastcgi");
    // An inner `allow` replaces the outer one, but is restricted itself.
    let is_restricted = last.restriction.is_some()
        || outer.iter().filter_map(|node| node.restriction).any(is_inherited);
    (!is_restricted).then(|| format!("http://{}", last.id))
}

fn paths() -> Vec<String> {
    let mut paths = vec![String::new()];
    for _ in 0..3 {
        let open = paths.iter().filter(|path| !path.ends_with('/'));
        let longer: Vec<_> =
            open.flat_map(|path| SEGMENTS.map(|end| format!("{path}/{end}"))).collect();
        paths.extend(longer);
        paths.sort();
        paths.dedup();
    }
    paths.split_off(1)
}

fn import_nodes(nodes: &[Node]) -> (Imported, Site) {
    let imported = Imported::server(&format!("proxy_set_header Host $host;\n{}", format(nodes)));
    let site = imported.site();
    (imported, site)
}

/// Gives the longest paths a placeholder.
fn add_placeholders(nodes: &mut [Node]) {
    for node in nodes {
        if let Selector::Exact(path) | Selector::Prefix(path, _) = &mut node.selector {
            *path = match *path {
                "/a/b" => "/a/*",
                "/a/b/" => "/a/*/",
                other => other,
            };
        }
        add_placeholders(&mut node.children);
    }
}

/// Returns the address rule of an upstream's location, and whether that has a password.
fn checks_of(upstream: &str, choices: &[(usize, bool)]) -> (usize, bool) {
    let hash = upstream.bytes().fold(0, |hash, byte| 7 * hash + usize::from(byte & 7));
    choices[hash % choices.len()]
}

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        ..ProptestConfig::with_cases(128)
    })]

    /// A request is refused, or reaches the upstream that it reaches in nginx without restriction.
    #[test]
    fn no_request_passes_a_restriction_or_reaches_another_location(nodes in nodes(false)) {
        let (imported, site) = import_nodes(&nodes);
        for path in paths() {
            let actual = outcome(&site, &path);
            prop_assert!(
                !actual.starts_with("http://") || Some(&actual) == expected(&nodes, &path).as_ref(),
                "{path}: {actual}\n{}\n{}", format(&nodes), imported.text
            );
        }
    }

    #[test]
    fn a_request_gets_the_checks_of_only_its_location(
        mut nodes in nodes(true),
        choices in vec((0..ADDRESS_RULES.len(), any::<bool>()), 1..12),
        has_placeholders in any::<bool>(),
    ) {
        if has_placeholders {
            add_placeholders(&mut nodes);
        }
        let text = format(&nodes);
        let lines = text.lines().map(|line| match line.split_once("http://") {
            Some((_, id)) => {
                let (rule, has_password) = checks_of(id.trim_end_matches(';'), &choices);
                let realm = if has_password { "Staff" } else { "off" };
                format!("{line} {} auth_basic {realm};\n", ADDRESS_RULES[rule].0)
            }
            None => format!("{line}\n"),
        });
        let text: String = lines.collect();
        let imported = Imported::server(&format!("auth_basic_user_file /users; {text}"));
        let site = imported.site();
        for path in paths() {
            let path = if has_placeholders { path.replace("/a/b", "/a/*") } else { path };
            let expected = expected(&nodes, &path).unwrap();
            let Some(id) = expected.strip_prefix("http://") else { continue };
            let actual = outcome(&site, &path);
            let request = http::Request::get(&path).body(()).unwrap().into_parts().0;
            let held = HeldEntries::default();
            let context = || format!("{path}: {actual}, {expected}\n{text}\n{}", imported.text);
            // Another reading of the path may be refused, or have other checks.
            if ["400", "404", &format!("301 {path}/")].contains(&&*actual) {
                continue;
            }
            prop_assert!(actual == expected, "{}", context());
            let entry = site.routes.find(&request, &held).ok().unwrap().entry;
            let own = entry.map_or(&site.access, |entry| &entry.access).as_deref();
            let added = entry.iter().flat_map(|entry| &entry.added_access).map(|it| &it.access);
            let admits = |client: &str| {
                added.clone().chain(own).all(|access| access.allows(client.parse().unwrap()))
            };
            let has_password = own.is_some_and(|access| access.basic_auth.is_some());
            let (rule, needs_password) = checks_of(id, &choices);
            prop_assert!(CLIENTS.map(admits) == ADDRESS_RULES[rule].1, "{}", context());
            prop_assert!(has_password == needs_password, "{}", context());
            let mut additions = entry.iter().flat_map(|it| &it.combination.additions.restrictions);
            prop_assert!(additions.all(|it| it.kind != Restriction::Password), "{}", context());
        }
    }

    #[test]
    fn translatable_locations_get_the_same_requests_as_in_nginx(nodes in nodes(true)) {
        let (imported, site) = import_nodes(&nodes);
        for path in paths() {
            let actual = outcome(&site, &path);
            let expected = expected(&nodes, &path).unwrap();
            // The proxy refuses `/c.php/a` if it refuses `/c.php`.
            let is_refused_script = actual == "404"
                && path
                    .match_indices(".php/")
                    .any(|(dot, _)| outcome(&site, &path[..dot + ".php".len()]) == "404");
            // The proxy also redirects to the slash of a nested location that another one hides.
            prop_assert!(
                actual == expected || actual == format!("301 {path}/") || is_refused_script,
                "{path}: {actual}, not {expected}\n{}\n{}", format(&nodes), imported.text
            );
        }
    }
}

#[test]
fn each_restriction_refuses_its_location_or_server_and_is_reported() {
    for restriction in RESTRICTIONS {
        let location = format!("location /a {{\n{restriction} proxy_pass http://a; }}");
        let imported = Imported::server(&format!("location / {{ return 200; }} {location}"));
        let status = if restriction == "internal;" { "404" } else { "403" };
        imported.assert_outcomes(&[("/a/b", status), ("/b", "200")]);
        if status == "403" {
            imported.assert_note("nginx.conf:2: refused: ");
        }

        let imported =
            Imported::server(&format!("{restriction} location / {{ proxy_pass http://a; }}"));
        imported.assert_outcomes(&[("/", "403")]);
    }
    let auth = "location ^~ /a { auth_request /b; proxy_pass http://a; }
                location ~ '(?=/c)' { proxy_pass http://c; } location /b { proxy_pass http://b; }";
    Imported::server(auth).assert_outcomes(&[("/a", "403")]);
    let inherited = Imported::new(&format!("waf on; {}", server("a.example", "return 200;")));
    inherited.assert_outcomes(&[("/", "403")]);
}
