//! Compares the proxy's CPU time for costly requests with that for ordinary ones of the same size.
//!
//! Requests come in batches over HTTP/2, with indexed headers where they fit, and most get fixed
//! responses. That makes the ordinary ones as cheap as they can be. `HSM_TEST_SITE` selects sites.

mod connection;

use std::cmp::Reverse;
use std::io::{BufRead, BufReader, Write};
use std::net::{SocketAddr, TcpListener};
use std::thread;

use self::connection::{Connection, Head};
use super::site;
use crate::testbed::{self, Testbed};

const MAX_RATIO: f64 = 20.0;

/// The sizes of the part that varies, as HTTP/1 would send it. The limit for a head is 64 KiB.
const SIZES: [usize; 6] = [64, 256, 1000, 3900, 16_000, 60_000];

/// The size after which only the costliest shapes so far are tried, and their number.
const FULL_SEARCH_SIZE: usize = 3900;
const SHORTLIST: usize = 8;

/// The number of requests that a quick search picks for a precise measurement.
const FINALISTS: usize = 2;

/// Paths consist of one filler, repeated, and one ending. Each ending adds interpretations.
const FILLERS: [&str; 8] = ["/a", "/A.", "/%C4.", "/Ж", "/.a", "/%25", "/a.php", "/ΐΐΐΐΐΐΐ"];
const ENDINGS: [&str; 9] = [
    "",
    "/a.php/a.php/a.php/a.php/a.php/a.php/a.php/a.php/a.php/a",
    "//a",
    "//a/../b",
    "/a%2Fb;c",
    "//a/./b/%2e%2e/c",
    "/a%2Fb\\c%5Cd;e",
    "/a%2Fb\\c//d/../e",
    "/x%2Fb\\c%5Cd%3Be;f/g/../h/%2e%2e//i%00",
];

/// Headers whose values the proxy parses, each with a costly element to repeat.
const LISTS: [(&str, &str); 8] = [
    ("accept-encoding", "a,"),
    ("accept-encoding", "a;q=1,"),
    ("cache-control", ","),
    ("if-none-match", "W/\";z\""),
    ("x-forwarded-for", "::1,"),
    ("x-forwarded-for", ","),
    ("cookie", ";"),
    ("cookie", "a=b;"),
];

const PREFIX_ROUTES: &[&str] = &["path = '/admin', allow = []"];
const PATTERN_ROUTES: &[&str] = &[
    "path = '/admin', allow = []",
    "pattern = '/[a-z]+/Secret[0-9]*/', allow = []",
    r"pattern = '/\.(git|env)', to = 'respond:403'",
    "pattern = '/$', max-requests = '1000000/s'",
    "pattern = '.', hsts = 'off'",
];
const REWRITING_ROUTES: &[&str] = &["path = '/admin', allow = []", "path = '/', rewrite = '/app/'"];
const UPLOAD_ROUTES: &[&str] = &["path = '/admin', hsts = 'off'", "path = '/', body-bytes = '2B'"];

const FIXED: &str = "to = 'respond:200'";
const LIMITED: &str = "[limits]\nrequests-per-ip = '1/h'\n";
const BALANCED: &str = "[proxy]\naccept-forwarded-from = ['127.0.0.0/8', '::1']\n";
const FORWARDING: &[&str] = &[
    "to = '{upstream}'",
    "compress = ['br', 'gzip']",
    "remove-request-headers = ['Remote-User', 'X-Debug']",
    "add-request-headers = ['X-A: $cookie_id $arg_id', 'X-B: $proxy_add_x_forwarded_for']",
];

/// A kind of input: an ordinary request, and costly ones of the same size with their descriptions.
type Input = fn(usize) -> (Head, Vec<(String, Head)>);

#[test]
#[ignore = "manual: a measurement, which needs optimized programs in HSM_E2E_BIN_DIR"]
fn no_request_costs_twenty_times_as_much_as_an_ordinary_one() {
    let testbed = Testbed::start();
    let upstream = format!("http://{}", start_upstream());
    let mut highest = 0.0_f64;
    println!("| site | size | ordinary, µs | worst, µs | ratio | worst request |");
    println!("|---|---|---|---|---|---|");
    let filter = std::env::var("HSM_TEST_SITE").unwrap_or_default();
    for (name, config, inputs) in sites().into_iter().filter(|(name, ..)| name.contains(&filter)) {
        let directory = tempfile::tempdir().unwrap();
        let users = directory.path().join("users");
        std::fs::write(&users, testbed::USERS).unwrap();
        let config =
            config.replace("{upstream}", &upstream).replace("{users}", users.to_str().unwrap());
        let mut proxy = testbed.proxy(directory.path(), config.parse().unwrap());
        let pid = proxy.program().pid();
        let mut connection = Connection::new(proxy.address, &testbed.certificate, pid);
        for input in inputs {
            let mut shapes: Vec<_> = (0..input(SIZES[0]).1.len()).collect();
            for size in SIZES {
                let (ratio, row) = compare(&mut connection, input, size, &mut shapes);
                if size == FULL_SEARCH_SIZE {
                    shapes.truncate(SHORTLIST);
                }
                println!("| {name} | {row} |");
                highest = highest.max(ratio);
            }
        }
    }
    assert!(highest > 0.0, "no site is named {filter}");
    assert!(highest <= MAX_RATIO, "a request costs {highest:.1} times as much as an ordinary one");
}

/// Returns the name and the configuration of each site, and the inputs that it is tried with.
fn sites() -> Vec<(&'static str, String, Vec<Input>)> {
    let with = |keys: &[&str], routes: &[&str]| {
        site("a", keys, &routes.iter().map(|&route| route.to_owned()).collect::<Vec<_>>())
    };
    let prefixes = (0..2000).map(|n| format!("path = '/a/{n}', allow = []"));
    let patterns = (0..50).map(|n| format!("pattern = '^/[a-z/.]+/{n}$', allow = []"));
    let many = site("a", &[FIXED], &prefixes.chain(patterns).collect::<Vec<_>>());
    let conditions = (0..30).map(|n| {
        let condition = ["User-Agent: bot", "Cookie: id=", "X-Mode: ^"][n % 3];
        format!("path = '/', match-headers = ['{condition}{n}'], allow = []")
    });
    let conditions = site("a", &[FIXED], &conditions.collect::<Vec<_>>());
    let all: Vec<Input> = vec![paths, headers, cookies, user_agents];
    vec![
        ("prefixes", with(&[FIXED], PREFIX_ROUTES), vec![paths]),
        ("patterns", with(&[FIXED], PATTERN_ROUTES), vec![paths]),
        ("rewriting", with(&[FIXED], REWRITING_ROUTES), vec![paths]),
        ("uploads", with(&[FIXED, "body-bytes = '1B'"], UPLOAD_ROUTES), vec![paths]),
        ("many routes", many, vec![paths]),
        ("conditions", conditions.clone(), all.clone()),
        ("forwarding", with(FORWARDING, &[]), vec![queries, headers, cookies, http1_headers]),
        ("load balancer", BALANCED.to_owned() + &with(&[FIXED], &[]), vec![headers]),
        ("denied", with(&[FIXED, "allow = []"], &["path = '/b', deny = []"]), vec![paths]),
        ("password", with(&[FIXED, "basic-auth = '{users}'"], &[]), vec![headers]),
        ("service", with(&[FIXED, "forward-auth = '{upstream}/'"], &[]), vec![paths, headers]),
        ("limited", LIMITED.to_owned() + &with(&[FIXED], PATTERN_ROUTES), vec![paths]),
        ("limited conditions", LIMITED.to_owned() + &conditions, all),
    ]
}

/// Returns the ratio for the worst request of an input, and a row that describes it. `shapes` has
/// the indexes of the requests to try, and gets sorted by descending cost.
fn compare(
    connection: &mut Connection,
    input: Input,
    size: usize,
    shapes: &mut [usize],
) -> (f64, String) {
    let (ordinary, costly) = input(size);
    shapes.sort_by_cached_key(|&index| Reverse(connection.cost(&costly[index].1, 2) as u64));
    let mut measure = |head: &Head| {
        // The median, because the time of a running thread is accounted late.
        let mut costs = [(); 3].map(|()| connection.cost(head, (50_000 / size).clamp(3, 30)));
        costs.sort_by(f64::total_cmp);
        costs[1]
    };
    let ordinary = measure(&ordinary);
    let finalists = shapes.iter().take(FINALISTS).map(|&index| &costly[index]);
    let finalists = finalists.map(|(name, head)| (measure(head), name));
    let (worst, name) = finalists.max_by(|a, b| a.0.total_cmp(&b.0)).unwrap();
    let ratio = worst / ordinary;
    (ratio, format!("{size} | {ordinary:.1} | {worst:.1} | {ratio:.1} | {name}"))
}

fn paths(size: usize) -> (Head, Vec<(String, Head)>) {
    let head = |filler: &str, ending: &str| Head::new(fill(filler, ending, size));
    let shapes = FILLERS.iter().flat_map(|filler| ENDINGS.map(|ending| (filler, ending)));
    let costly =
        shapes.map(|(filler, ending)| (format!("{filler}…{ending}"), head(filler, ending)));
    (head("/segment", ""), costly.collect())
}

fn queries(size: usize) -> (Head, Vec<(String, Head)>) {
    let head = |filler: &str| Head::new(format!("/?{}", fill(filler, "", size)));
    (head("a"), ["&", "a=b&", "%2F"].map(|filler| (format!("?{filler}…"), head(filler))).into())
}

fn headers(size: usize) -> (Head, Vec<(String, Head)>) {
    let lists = LISTS.into_iter().filter(|(name, _)| *name != "cookie");
    let mut costly: Vec<_> = lists.map(|(name, element)| list(name, element, size)).collect();
    for name in ["x-{}", "x.forwarded.{}", "x-client-cert-{}", "x_mode", "x-forwarded-for"] {
        costly.push(many(name, 90, size));
    }
    costly.push(many(&format!("x-{{}}{}", ".".repeat(size / 100)), 90, size));
    // Without a colon, the credentials are decoded but not hashed. Hashing is costly by design.
    let (name, mut credentials) = list("authorization", "YWFh", size - 6);
    credentials.headers[0].1.insert_str(0, "Basic ");
    costly.push((name, credentials));
    (list("x-filler", "a", size).1, costly)
}

fn cookies(size: usize) -> (Head, Vec<(String, Head)>) {
    let lists = LISTS.into_iter().filter(|(name, _)| *name == "cookie");
    let lists = lists.map(|(name, element)| list(name, element, size));
    // HTTP/2 counts 32 more bytes for each header.
    let count = ((64_000 - size) / 32).min(1500);
    (list("cookie", "a", size).1, lists.chain([many("cookie", count, size)]).collect())
}

fn user_agents(size: usize) -> (Head, Vec<(String, Head)>) {
    let costly = vec![list("user-agent", "bot", size), many("user-agent", 90, size)];
    (list("user-agent", "a", size).1, costly)
}

fn http1_headers(size: usize) -> (Head, Vec<(String, Head)>) {
    let http1 = |(name, head): (String, Head)| (name, Head { is_http1: true, ..head });
    let costly = [
        list("connection", "a,", size),
        list("connection", ",", size),
        list("te", ",", size),
        many("x-{}", 90, size),
    ];
    (http1(list("x-filler", "a", size)).1, costly.map(http1).into())
}

/// Returns a request with one header, whose value repeats an element.
fn list(name: &str, element: &str, size: usize) -> (String, Head) {
    let headers = vec![(name.to_owned(), element.repeat((size - name.len() - 4) / element.len()))];
    (format!("{name}: {element}…"), Head { headers, ..Head::new("/".to_owned()) })
}

/// Returns a request with up to `count` headers. Their numbers replace `{}` in the name.
fn many(name: &str, count: usize, size: usize) -> (String, Head) {
    let count = count.min(size / (name.len() + 5));
    let value = "a".repeat(size / count - name.len() - 4);
    let headers = (0..count).map(|n| (name.replace("{}", &n.to_string()), value.clone())).collect();
    (format!("{count} × {name:.20}"), Head { headers, ..Head::new("/".to_owned()) })
}

fn fill(filler: &str, ending: &str, length: usize) -> String {
    let text = filler.repeat((length - ending.len()) / filler.len()) + ending;
    let padding = "a".repeat(length - text.len());
    text + &padding
}

/// Starts a server that answers all requests with 204. They must have no body.
fn start_upstream() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            thread::spawn(move || {
                let lines = BufReader::new(&stream).lines().map_while(Result::ok);
                let mut ends = lines.filter(String::is_empty);
                ends.try_for_each(|_| (&stream).write_all(b"HTTP/1.1 204 No Content\r\n\r\n"))
            });
        }
    });
    address
}
