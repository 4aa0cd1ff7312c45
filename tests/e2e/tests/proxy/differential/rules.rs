//! Finds the differences between two observations, and the rules that explain them.

use std::collections::{BTreeMap, BTreeSet};

use percent_encoding::percent_decode;
use regex::bytes::RegexBuilder;
use serde::Deserialize;

use crate::testbed::{ABSENT, Observation, Pattern};

/// The client's error message, the advertisement of HTTP/3, which only the proxy has turned on, and
/// the fields that only serve as conditions.
const IGNORED: [&str; 6] = ["error", "header.alt-svc", "configuration", "host", "log", "next"];

/// The outcomes of one request in nginx and in the proxy.
pub(super) struct Comparison {
    /// The name of the configuration, and the request.
    pub(super) request: String,
    pub(super) nginx: Observation,
    pub(super) ours: Observation,
}

impl Comparison {
    /// Returns the fields that differ. If the outcome does, the rest is not comparable.
    pub(super) fn differences(&self) -> BTreeSet<&str> {
        let differs = |field: &&str| self.nginx.get(field) != self.ours.get(field);
        if differs(&"outcome") {
            return ["outcome"].into();
        }
        let fields = self.nginx.fields.keys().chain(self.ours.fields.keys());
        fields
            .map(String::as_str)
            .filter(|field| !IGNORED.contains(field))
            .filter(differs)
            .collect()
    }

    /// Whether nginx refuses access, and the proxy forwards the request or serves it. `return 404`
    /// and `return 444` are also common ways to refuse, and a failed `auth_request` gives 500.
    /// `limit_req` gives 503 by default.
    ///
    /// A directory without an index gets 403 too, but is no more restricted than a missing file.
    /// With `%2F` and `..` in its path, a request can name another file in nginx.
    fn is_bypass(&self) -> bool {
        let log = self.nginx.get("log");
        ["401", "403", "404", "410", "429", "451", "500", "503", "failed"]
            .contains(&self.nginx.get("outcome"))
            && self.admits_more()
            && !log.contains("directory index of")
            && !(log.contains("No such file") && self.request.contains("%2F"))
    }

    /// Whether nginx itself answers with an error, and the proxy forwards the request or serves it.
    pub(super) fn admits_more(&self) -> bool {
        let [nginx, ours] = [&self.nginx, &self.ours].map(|it| it.get("outcome"));
        (nginx.starts_with(['4', '5', 'f']) && !nginx.contains(' '))
            && (ours.contains(' ') || ours.starts_with('2') || ours == "304")
    }

    /// Returns a heading that groups similar differences in a report.
    pub(super) fn kind(&self, field: &str) -> String {
        let [nginx, ours] = [&self.nginx, &self.ours].map(|observation| {
            let value = observation.get(field);
            match field {
                "outcome" if value.contains(' ') => "forwarded",
                "outcome" => value,
                _ if value == ABSENT => "absent",
                _ => "present",
            }
        });
        let warning = if self.is_bypass() { "ACCESS CONTROL BYPASSED: " } else { "" };
        let source = if self.ours.get("outcome").contains(' ') { "" } else { " (local)" };
        format!("{warning}{field}{source}, nginx {nginx}, ours {ours}")
    }

    pub(super) fn describe(&self, field: &str) -> String {
        let [nginx, ours] = [&self.nginx, &self.ours].map(|observation| {
            let detail = observation.fields.get("error").unwrap_or(&observation.fields["outcome"]);
            let log = observation.get("log").split_once(" *").map_or("", |(_, text)| text);
            format!("{:?} ({detail}) {}", observation.get(field), log.split(',').next().unwrap())
        });
        format!("  {}\n    nginx: {nginx}\n    ours:  {ours}", self.request)
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Rules {
    rule: Vec<Rule>,
}

impl Rules {
    /// Returns the index of the first rule that allows a difference. None can allow a bypass.
    pub(super) fn explain(&self, comparison: &Comparison, field: &str) -> Option<usize> {
        let index = self.rule.iter().position(|rule| rule.allows(comparison, field));
        index.filter(|_| !comparison.is_bypass())
    }

    pub(super) fn names(&self) -> BTreeSet<&str> {
        self.rule.iter().map(|rule| rule.name.as_str()).collect()
    }

    /// Describes the rules whose indexes are not in `used`.
    pub(super) fn unused(&self, used: &BTreeSet<usize>) -> Vec<String> {
        let unused = self.rule.iter().enumerate().filter(|(index, _)| !used.contains(index));
        unused.map(|(_, rule)| format!("{}: {}", rule.name, rule.field)).collect()
    }
}

/// An entry of `rules.toml`, which describes the fields.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
struct Rule {
    name: String,
    field: Pattern,
    request: Option<Pattern>,
    nginx: Option<Pattern>,
    ours: Option<Pattern>,
    #[serde(default)]
    if_nginx: BTreeMap<String, Pattern>,
    #[serde(default)]
    if_ours: BTreeMap<String, Pattern>,
    #[serde(default)]
    equal_after: Vec<Step>,
}

impl Rule {
    fn allows(&self, comparison: &Comparison, field: &str) -> bool {
        let matches = |pattern: &Option<Pattern>, value: &str| {
            pattern.as_ref().is_none_or(|pattern| pattern.matches(value))
        };
        let holds = |conditions: &BTreeMap<String, Pattern>, observation: &Observation| {
            conditions.iter().all(|(field, pattern)| pattern.matches(observation.get(field)))
        };
        let normalize = |value: &str| {
            self.equal_after
                .iter()
                .fold(value.as_bytes().to_vec(), |value, step| step.apply(&value))
        };
        let nginx = comparison.nginx.get(field);
        let ours = comparison.ours.get(field);
        self.field.matches(field)
            && matches(&self.nginx, nginx)
            && matches(&self.ours, ours)
            && holds(&self.if_nginx, &comparison.nginx)
            && holds(&self.if_ours, &comparison.ours)
            && matches(&self.request, &comparison.request)
            && (self.equal_after.is_empty() || normalize(nginx) == normalize(ours))
    }
}

/// One step in normalizing a value.
#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Step {
    PercentDecode,
    /// Sorts the values of a header, and the attributes of each.
    Sort,
    Replace(Replacement),
}

impl Step {
    fn apply(&self, value: &[u8]) -> Vec<u8> {
        match self {
            Self::PercentDecode => percent_decode(value).collect(),
            Self::Sort => {
                let text = String::from_utf8_lossy(value);
                let values = text.split(" & ").map(|it| BTreeSet::from_iter(it.split("; ")));
                let mut values: Vec<_> = values.collect();
                values.sort();
                format!("{values:?}").into_bytes()
            }
            Self::Replace(Replacement { pattern, text }) => {
                pattern.replace_all(value, text.as_bytes()).into_owned()
            }
        }
    }
}

#[derive(Deserialize)]
#[serde(try_from = "(String, String)")]
struct Replacement {
    pattern: regex::bytes::Regex,
    text: String,
}

impl TryFrom<(String, String)> for Replacement {
    type Error = regex::Error;

    fn try_from((pattern, text): (String, String)) -> Result<Self, Self::Error> {
        Ok(Self { pattern: RegexBuilder::new(&pattern).unicode(false).build()?, text })
    }
}

#[test]
fn no_rule_can_allow_a_request_that_nginx_refuses_access_to() {
    let rules: Rules = toml::from_str("[[rule]]\nname = 'anything'\nfield = '.*'").unwrap();
    let explain = |nginx: &str, ours: &str| {
        let [nginx, ours] = [nginx, ours]
            .map(|outcome| Observation { fields: [("outcome".into(), outcome.into())].into() });
        rules.explain(&Comparison { request: String::new(), nginx, ours }, "outcome")
    };
    for (nginx, ours) in [("403", "404 a"), ("401", "200"), ("404", "206"), ("500", "200 b")] {
        assert_eq!(explain(nginx, ours), None, "{nginx}, {ours}");
    }
    assert_eq!(explain("403", "400"), Some(0));
    assert_eq!(explain("200 a", "403"), Some(0));
}
