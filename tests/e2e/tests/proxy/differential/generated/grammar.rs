//! Expands `grammar.txt` to nginx configurations, and finds the directives that they lack.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use regex::Regex;

use crate::testbed::{Random, source_path};

/// The directives that a block may have more than once. Of the others, the first is kept.
const REPEATABLE: &str = "
    access_log add_header allow auth_request_set break deny error_page geo grpc_set_header if index
    limit_req_zone listen load_module map more_clear_headers more_set_headers proxy_cookie_flags
    proxy_cookie_path proxy_hide_header return rewrite server set set_real_ip_from
    upstream valid_referers";

/// Translated directives that nginx 1.22 lacks, or does not allow in this block.
const UNAVAILABLE: [&str; 5] = [
    "add_header_inherit",
    "http valid_referers",
    "stream server_name",
    "stream ssl_ocsp",
    "stream ssl_stapling_file",
];

/// The importer's lists of translated directives, each with the blocks that may have them.
const LISTS: [(&str, &[&str]); 7] = [
    ("INHERITED", &["http", "server", "location"]),
    ("SERVER_WIDE", &["http", "server"]),
    ("HTTP", &["http"]),
    ("SERVER", &["server"]),
    ("LOCATION", &["location"]),
    ("IF", &["if"]),
    ("LIMIT_EXCEPT", &["limit_except"]),
];

/// The alternatives of each rule, with their weights.
pub(super) struct Grammar(BTreeMap<String, Vec<(usize, String)>>);

impl Grammar {
    pub(super) fn load() -> Self {
        let text = std::fs::read_to_string(source_path("differential/generated/grammar.txt"));
        let mut rules = BTreeMap::<_, Vec<(usize, String)>>::new();
        let mut name = String::new();
        for line in text.unwrap().lines().filter(|it| !it.is_empty() && !it.starts_with('#')) {
            if let Some(rest) = line.strip_prefix("      ") {
                rules.get_mut(&name).unwrap().last_mut().unwrap().1 += &format!(" {rest}");
            } else if let Some((weight, text)) = line.trim_start().split_once(' ') {
                let alternative = (weight.parse().expect(line), text.to_owned());
                rules.entry(name.clone()).or_default().push(alternative);
            } else {
                line.strip_suffix(':').expect(line).clone_into(&mut name);
            }
        }
        Self(rules)
    }

    /// Returns a configuration with one directive in each line. The comments at its end have the
    /// material for [`Generator`](crate::differential::generator::Generator).
    pub(super) fn generate(&self, seed: u64) -> String {
        let mut hints = Vec::new();
        let mut text = format(&self.expand("file", &mut Random(Random(0).mix(seed)), &mut hints));
        let locations = text.lines().filter(|line| line.trim_start().starts_with("location "));
        let paths = locations.filter_map(|line| line.split(' ').find(|it| it.starts_with('/')));
        let paths = paths.filter(|path| !path.contains(['\\', '(', '$']));
        let paths: Vec<_> =
            paths.flat_map(|it| ["", "x", "page.html"].map(|end| it.to_owned() + end)).collect();
        let mut groups = BTreeMap::<&str, BTreeSet<&str>>::new();
        for hint in hints.iter().copied().chain(paths.iter().map(String::as_str)) {
            let group = if hint.starts_with(['/', '?']) { &hint[..1] } else { hint };
            groups.entry(group.split(':').next().unwrap()).or_default().insert(hint);
        }
        for (group, hints) in groups {
            let hints = Vec::from_iter(hints);
            text += &match group {
                "/" => format!("# paths: {}\n", hints.join(" ")),
                "?" => format!("# queries: {}\n", hints.join(" ")),
                _ => format!("# headers: {}\n", hints.join(" | ")),
            };
        }
        text
    }

    fn expand<'a>(&'a self, rule: &str, random: &mut Random, hints: &mut Vec<&'a str>) -> String {
        let alternatives = self.0.get(rule).expect(rule);
        let mut choice = random.below(alternatives.iter().map(|it| it.0).sum());
        let is_chosen = |(weight, _): &&(usize, String)| {
            let is_chosen = choice < *weight;
            choice = choice.saturating_sub(*weight);
            is_chosen
        };
        let mut parts = alternatives.iter().find(is_chosen).unwrap().1.split(" @ ");
        let mut references = parts.next().unwrap().split("[[");
        for hint in parts.map(str::trim) {
            match hint.starts_with(['/', '?']) {
                true => hints.extend(hint.split_whitespace()),
                false => hints.push(hint),
            }
        }
        let mut text = references.next().unwrap().to_owned();
        for (reference, rest) in references.map(|part| part.split_once("]]").expect(part)) {
            let (name, percent) = reference.split_once(' ').unwrap_or((reference, "100"));
            if random.below(100) < percent.parse().unwrap() {
                text += &self.expand(name, random, hints);
            }
            text += rest;
        }
        text
    }
}

/// Puts each directive on its own line, and drops those that nginx would reject as duplicates.
fn format(text: &str) -> String {
    let mut formatted = String::new();
    // For each open block, the directives that it has had, or `None` if it is dropped.
    let mut blocks = vec![Some(HashSet::new())];
    let mut words = Vec::new();
    for word in text.split_whitespace() {
        words.push(word);
        let line = words.join(" ");
        if line.matches('"').count() % 2 == 1
            || !(word.ends_with(';') || word == "{" || word == "}")
        {
            continue;
        }
        let key = match words[0].trim_end_matches(';') {
            "alias" => "root".to_owned(),
            "grpc_pass" => "proxy_pass".to_owned(),
            "proxy_set_header" => words[..2].join(" "),
            "location" => line.replace("^~ ", ""),
            name => name.to_owned(),
        };
        let is_kept = if word == "}" {
            blocks.pop().unwrap().is_some()
        } else {
            let is_repeatable = REPEATABLE.split_whitespace().any(|name| name == key);
            blocks
                .last_mut()
                .unwrap()
                .as_mut()
                .is_some_and(|seen| is_repeatable || seen.insert(key))
        };
        if is_kept {
            formatted += &format!("{}{line}\n", "  ".repeat(blocks.len() - 1));
        }
        if word == "{" {
            blocks.push(is_kept.then(HashSet::new));
        }
        words.clear();
    }
    formatted
}

/// Returns a configuration without the directives that start in these lines.
pub(super) fn without_lines(text: &str, numbers: &[usize]) -> String {
    let mut end = None;
    let lines = text.lines().zip(1..).filter(|(line, number)| {
        if end.is_some() {
            end.take_if(|end| *end == *line);
            return false;
        }
        let indentation = &line[..line.len() - line.trim_start().len()];
        end = (numbers.contains(number) && line.ends_with('{')).then(|| format!("{indentation}}}"));
        !numbers.contains(number)
    });
    // The variables must outlast the directives that declare them.
    let variables = ["both", "deny", "flag", "rest", "target", "user"];
    let maps = variables.map(|name| format!("map '' ${name} {{ }}\n")).concat();
    let text: String = lines.map(|(line, _)| format!("{line}\n")).collect();
    text.replacen("http {\n", &format!("http {{\n{maps}"), 1)
}

/// The variables, and the directives with their blocks, that the importer translates.
pub(super) struct Uncovered(pub(super) BTreeSet<String>);

impl Uncovered {
    /// Reads them from the importer's source.
    pub(super) fn all() -> Self {
        let read =
            |name| std::fs::read_to_string(source_path("../../../../proxy/config/src").join(name));
        let between = |text: &str, start: &str, end| {
            text.split_once(start).expect(start).1.split_once(end).unwrap().0.to_owned()
        };
        let mut all = BTreeSet::new();
        let mut add = |source: &str, list: &str, blocks: &[&str]| {
            for name in
                between(source, &format!("const {list}: &str = \""), "\"").split_whitespace()
            {
                all.extend(blocks.iter().map(|block| format!("{block} {name}")));
            }
        };
        let directives = read("import/directives.rs").unwrap();
        LISTS.iter().for_each(|(list, blocks)| add(&directives, list, blocks));
        add(&read("import/stream.rs").unwrap(), "TRANSLATED", &["stream"]);
        let names = between(&read("config/template.rs").unwrap(), "fn from_name", "\n    }")
            + &between(&read("import/variables.rs").unwrap(), "let value = match name", "};");
        let quoted = Regex::new(r#""(\w+)"( =>| \||,| if)"#).unwrap();
        all.extend(quoted.captures_iter(&names).map(|found| format!("${}", &found[1])));
        all.extend(["$1", "$invalid_referer", "$request_filename", "$proxy_host"].map(Into::into));
        // nginx does not have these.
        all.remove("$escaped_request_uri");
        all.remove("$ssl_ja4");
        all.retain(|it| !UNAVAILABLE.iter().any(|end| it.ends_with(end)));
        Self(all)
    }

    /// Removes those that a configuration has.
    pub(super) fn remove(&mut self, text: &str) {
        let mut blocks = Vec::new();
        for line in text.lines().map(str::trim).filter(|line| !line.starts_with('#')) {
            let name = line.split([' ', ';']).next().unwrap();
            let block = blocks.first().filter(|it| **it == "stream").or(blocks.last());
            self.0.remove(&format!("{} {name}", block.unwrap_or(&"")));
            for part in line.split('$').skip(1) {
                let name = part.split(|c: char| !c.is_ascii_alphanumeric() && c != '_').next();
                let name = name.unwrap();
                self.0.remove(&format!("${name}"));
                let family =
                    name.split('_').next().filter(|it| ["arg", "cookie", "http"].contains(it));
                self.0.remove(&format!("${}", family.unwrap_or(name)));
            }
            if line.ends_with('{') {
                blocks.push(name);
            } else if line == "}" {
                blocks.pop();
            }
        }
    }
}
