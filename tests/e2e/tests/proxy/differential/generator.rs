//! Generates reproducible requests from `requests.toml` and the comments of a configuration.
//!
//! A configuration lists the paths that matter to it in `# paths:` comments. It may also list
//! `# hosts:`, `# queries:`, and groups of alternative headers as `# headers: A: one | A: two`.
//!
//! Where the order or an exact request matters, it has a script: `# request: 200 a | /path` is a
//! GET with the outcome that nginx must have. A method and a host may precede the path, and headers
//! may follow, as in `| Name: value`.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::testbed::{Random, Request, Version, filler};

/// The contents of `requests.toml`, which describes the fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) struct Vocabulary {
    pub(super) files: Vec<String>,
    pub(super) links: BTreeMap<String, String>,
    hosts: Vec<String>,
    versions: Vec<Version>,
    methods: Vec<String>,
    prefixes: Vec<String>,
    separators: Vec<String>,
    suffixes: Vec<String>,
    queries: Vec<String>,
    headers: Vec<Vec<String>>,
    http1_headers: Vec<Vec<String>>,
    body_lengths: Vec<usize>,
    statuses: Vec<u16>,
    response_bodies: Vec<String>,
    response_headers: Vec<Vec<String>>,
}

pub(super) struct Generator<'a> {
    vocabulary: &'a Vocabulary,
    paths: Vec<&'a str>,
    queries: Vec<&'a str>,
    hosts: Vec<&'a str>,
    header_groups: Vec<Vec<&'a str>>,
    random: Random,
}

impl<'a> Generator<'a> {
    pub(super) fn new(vocabulary: &'a Vocabulary, configuration: &'a str, seed: u64) -> Self {
        let comments = |prefix: &'static str| {
            configuration.lines().filter_map(move |line| line.strip_prefix(prefix))
        };
        let paths: Vec<_> = comments("# paths:").flat_map(str::split_whitespace).collect();
        let hosts = comments("# hosts:").flat_map(str::split_whitespace);
        let header_groups = comments("# headers: ").map(|line| line.split(" | ").collect());
        // Each configuration gets its own sequence.
        let state = paths.concat().bytes().fold(seed, |state, byte| Random(state).mix(byte.into()));
        Self {
            vocabulary,
            paths,
            queries: comments("# queries:").flat_map(str::split_whitespace).collect(),
            hosts: hosts.chain(vocabulary.hosts.iter().map(String::as_str)).collect(),
            header_groups: header_groups.collect(),
            random: Random(state),
        }
    }

    /// Returns one of the configuration's paths with up to two changes, and perhaps a query.
    fn target(&mut self) -> String {
        let Self { vocabulary, random, .. } = self;
        let mut path = (*random.pick(&self.paths)).to_owned();
        for _ in 0..*random.pick(&[0, 0, 1, 1, 2]) {
            // Positions of `[a-z]` that are not part of a percent-encoded byte.
            let letters: Vec<_> = path
                .match_indices(|character: char| character.is_ascii_lowercase())
                .map(|(index, _)| index)
                .filter(|&index| !path.as_bytes()[index.saturating_sub(2)..index].contains(&b'%'))
                .collect();
            let slashes: Vec<_> = path.match_indices('/').map(|(index, _)| index).skip(1).collect();
            match random.below(7) {
                0 => path.insert_str(0, random.pick(&vocabulary.prefixes).as_str()),
                1 if !slashes.is_empty() => {
                    let index = *random.pick(&slashes);
                    path.replace_range(index..=index, random.pick(&vocabulary.separators).as_str());
                }
                2 if !letters.is_empty() => {
                    let index = *random.pick(&letters);
                    path.replace_range(index..=index, &format!("%{:02x}", path.as_bytes()[index]));
                }
                3 if !letters.is_empty() => {
                    let index = *random.pick(&letters);
                    path[index..=index].make_ascii_uppercase();
                }
                4 => {
                    let parent = *random.pick(&["/..", "/%2e%2e", "%2F..", "/..;"]);
                    path = format!("{}{parent}{path}", random.pick(&self.paths));
                }
                _ => path.push_str(random.pick(&vocabulary.suffixes).as_str()),
            }
        }
        if !self.queries.is_empty() && random.one_in(2) {
            path.push_str(random.pick::<&str>(&self.queries));
        } else if random.one_in(3) {
            path.push_str(random.pick(&vocabulary.queries).as_str());
        }
        path
    }

    /// Returns the headers that describe the response of the echo server.
    fn reply(&mut self) -> Vec<String> {
        let Self { vocabulary, random, .. } = self;
        let status = random.pick(&vocabulary.statuses);
        let body = random.pick(&vocabulary.response_bodies);
        let headers = random.sample(&vocabulary.response_headers, 4);
        let headers = headers.iter().map(|header| format!("X-Reply-Header: {header}"));
        headers.chain([format!("X-Reply: {status} {body}")]).collect()
    }
}

impl Iterator for Generator<'_> {
    type Item = Request;

    fn next(&mut self) -> Option<Request> {
        if self.paths.is_empty() {
            return None;
        }
        let target = self.target();
        let reply = self.reply();
        let Self { vocabulary, random, .. } = self;
        let method = random.pick(&vocabulary.methods).as_str();
        let mut request = Request::new(method, random.pick::<&str>(&self.hosts), &target);
        request.version = *random.pick(&vocabulary.versions);
        // The clients for HTTP/2 and HTTP/3 can only send what the `http` crate accepts.
        if !target.parse::<http::uri::PathAndQuery>().is_ok_and(|parsed| parsed == *target) {
            request.version = Version::Http11;
        }
        request.headers = random.sample(&vocabulary.headers, 8);
        if request.version == Version::Http11 {
            request.headers.extend(random.sample(&vocabulary.http1_headers, 8));
        }
        for group in &self.header_groups {
            if !random.one_in(4) {
                request.headers.extend(random.pick(group).split(" & ").map(str::to_owned));
            }
        }
        request.headers.extend(reply);
        let is_upload = matches!(method, "POST" | "PUT" | "PATCH");
        if is_upload != random.one_in(12) {
            request.body = Some(filler(*random.pick(&vocabulary.body_lengths)));
            request.is_chunked = request.version != Version::Http10 && random.one_in(2);
            if request.version == Version::Http11 && random.one_in(4) {
                request.headers.push("Expect: 100-continue".into());
            }
        }
        Some(request)
    }
}

impl Random {
    /// Picks an entry from about one in `count` groups, and splits it into its headers.
    fn sample(&mut self, groups: &[Vec<String>], count: usize) -> Vec<String> {
        let mut headers = Vec::new();
        for group in groups {
            if self.one_in(count) {
                headers.extend(self.pick(group).split(" & ").map(str::to_owned));
            }
        }
        headers
    }
}

/// Returns the requests of a configuration's script, each with its outcome in nginx.
pub(super) fn scripted_requests(
    configuration: &str,
) -> impl Iterator<Item = (Request, Option<&str>)> {
    configuration.lines().filter_map(|line| line.strip_prefix("# request: ")).map(|line| {
        let mut parts = line.split(" | ");
        let outcome = parts.next();
        let url = parts.next().unwrap();
        let (method, url) = url.split_once(' ').unwrap_or(("GET", url));
        let (host, target) = url.split_at(url.find('/').unwrap());
        let host = if host.is_empty() { "localhost" } else { host };
        let mut request = Request::new(method, host, target);
        request.headers = parts.map(str::to_owned).collect();
        (request, outcome)
    })
}
