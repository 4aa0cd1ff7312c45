//! Finds all outcomes of a translation that depends on properties of the request.
//!
//! The translation is written like nginx's own code, for one request. Where it needs a property, it
//! calls [`Explorer::decide`]. It is run once for each combination of answers that it asks for, and
//! the results become a list of cases.

use std::cell::{Cell, RefCell};

use super::budget::Budget;
use super::pcre::Regex;

/// The most outcomes that one translation may have, before equal ones are merged.
pub(super) const MAX_OUTCOMES: usize = 2000;

/// Results, each for the requests that pass all of its tests. The first match applies.
pub(super) type Outcomes<T> = Vec<(Vec<Test>, T)>;

/// The answers for one run of a translation.
pub(super) struct Explorer {
    paths: Paths,
    assumed: RefCell<Vec<Test>>,
    /// The index of the assumption that this run will ask for next.
    next: Cell<usize>,
    runs: Cell<usize>,
    /// The pattern to which captures like `$1` refer.
    pub(super) captured: RefCell<Option<Regex>>,
    /// Whether a later pattern has replaced them: that of a `map`, or one that has not matched.
    pub(super) has_lost_captures: Cell<bool>,
    budget: Budget,
}

/// The paths of the requests that are explored.
#[derive(Clone)]
pub(super) struct Paths {
    pub(super) prefix: String,
    pub(super) is_exact: bool,
    pub(super) pattern: Option<Regex>,
}

/// A condition of a route.
#[derive(Clone, PartialEq)]
pub(super) struct Test {
    pub(super) check: Check,
    pub(super) is_negated: bool,
}

/// A property that a request may have.
#[derive(Clone, PartialEq)]
pub(super) enum Check {
    /// The method is one of these. A list with GET also has HEAD.
    Methods(Vec<String>),
    /// The normalized path starts with this text.
    Prefix(String),
    Path(Regex),
    /// An entry of a key like `match-headers`.
    Text {
        key: &'static str,
        name: String,
        regex: Regex,
        /// All values that match, or none if they are not known.
        values: Vec<String>,
    },
    /// The client is in one of these networks.
    Clients(Vec<String>),
}

impl Explorer {
    pub(super) fn new(mut paths: Paths, budget: &Budget) -> Self {
        let common = paths.pattern.as_ref().map(Regex::common_prefix).unwrap_or_default();
        if common.starts_with(&paths.prefix) {
            paths.prefix = common;
        }
        Self {
            paths,
            assumed: RefCell::default(),
            next: Cell::new(0),
            runs: Cell::new(0),
            captured: RefCell::default(),
            has_lost_captures: Cell::new(false),
            budget: budget.clone(),
        }
    }

    /// Returns the results of `run`, which must be deterministic. Requests for which it returns
    /// `None` match no case. Fails beyond [`MAX_OUTCOMES`].
    pub(super) fn explore<T: PartialEq>(&self, run: &dyn Fn() -> Option<T>) -> Option<Outcomes<T>> {
        self.runs.set(self.runs.get() + 1);
        if self.runs.get() > MAX_OUTCOMES || !self.budget.step(10) {
            return None;
        }
        let start = self.assumed.borrow().len();
        self.next.set(0);
        self.captured.take();
        self.has_lost_captures.set(false);
        let mut outcomes = Vec::from_iter(run().map(|result| (Vec::new(), result)));
        while self.assumed.borrow().len() > start {
            let test = self.assumed.borrow_mut().pop()?;
            self.assumed.borrow_mut().push(test.negated());
            let others = self.explore(run)?;
            self.assumed.borrow_mut().pop();
            self.budget.step(outcomes.len() + others.len());
            outcomes = self.combine(&test, outcomes, others);
        }
        Some(outcomes)
    }

    /// Returns whether the request has the property, or with `is_negated`, lacks it.
    pub(super) fn decide(&self, check: Check, is_negated: bool) -> bool {
        let mut assumed = self.assumed.borrow_mut();
        self.budget.step(2);
        if let Some(test) = assumed.get(self.next.get()).filter(|test| test.check == check) {
            self.next.set(self.next.get() + 1);
            return test.is_negated == is_negated;
        }
        self.budget.step(assumed.len());
        if let Some(holds) = self.implied(&check, &assumed) {
            return holds != is_negated;
        }
        // Routes are easier to read if they list the methods that they are for.
        let starts_negated = is_negated && !matches!(check, Check::Methods(_));
        assumed.push(Test { check, is_negated: starts_negated });
        self.next.set(assumed.len());
        starts_negated == is_negated
    }

    /// Returns the path, if all requests have the same.
    pub(super) fn exact_path(&self) -> Option<&str> {
        self.paths.is_exact.then_some(&self.paths.prefix)
    }

    /// Whether the route already needs its `pattern`.
    pub(super) fn has_pattern(&self) -> bool {
        let is_pattern = |test: &Test| !test.is_negated && matches!(test.check, Check::Path(_));
        self.paths.pattern.is_some() || self.assumed.borrow().iter().any(is_pattern)
    }

    /// Returns the result of a check that follows from the paths and from earlier answers.
    fn implied(&self, check: &Check, assumed: &[Test]) -> Option<bool> {
        if let Some(test) = assumed.iter().find(|test| test.check == *check) {
            return Some(!test.is_negated);
        }
        let mut passed = assumed.iter().filter(|test| !test.is_negated).map(|test| &test.check);
        let mut failed = assumed.iter().filter(|test| test.is_negated).map(|test| &test.check);
        match check {
            Check::Prefix(prefix) if self.paths.is_exact => {
                Some(self.paths.prefix.starts_with(prefix))
            }
            Check::Path(regex) if self.paths.is_exact => Some(regex.is_match(&self.paths.prefix)),
            Check::Prefix(prefix) => {
                let known = self.known_prefix(passed);
                let is_excluded = !prefix.starts_with(&known)
                    || failed.any(|it| matches!(it, Check::Prefix(it) if prefix.starts_with(it)));
                known.starts_with(prefix).then_some(true).or(is_excluded.then_some(false))
            }
            Check::Path(regex) => {
                let known = self.known_prefix(passed);
                let own = self.paths.pattern.as_ref();
                if own.is_some_and(|own| own.implies(regex)) || regex.matches_all_with(&known) {
                    return Some(true);
                }
                intersect(&known, &regex.common_prefix()).is_none().then_some(false)
            }
            Check::Methods(methods) => {
                let is_possible = |method: &&String| {
                    assumed.iter().all(|test| match &test.check {
                        Check::Methods(list) => list.contains(method) != test.is_negated,
                        _ => true,
                    })
                };
                if !methods.iter().any(|method| is_possible(&method)) {
                    return Some(false);
                }
                let is_within = |check: &Check| match check {
                    Check::Methods(list) => {
                        list.iter().filter(is_possible).all(|method| methods.contains(method))
                    }
                    _ => false,
                };
                passed.any(is_within).then_some(true)
            }
            Check::Text { key, name, regex, values } => passed.find_map(|known| {
                let Check::Text { key: other_key, name: other_name, regex: other, values: known } =
                    known
                else {
                    return None;
                };
                if (key, name) != (other_key, other_name) {
                    return None;
                }
                let excludes = |regex: &Regex, values: &[String]| {
                    !values.is_empty() && !values.iter().any(|value| regex.is_match(value))
                };
                if excludes(regex, known) || excludes(other, values) {
                    return Some(false);
                }
                (!known.is_empty() && known.iter().all(|it| regex.is_match(it))).then_some(true)
            }),
            Check::Clients(_) => None,
        }
    }

    /// Returns text that the path starts with, if it has `passed` these checks.
    fn known_prefix<'b>(&self, passed: impl Iterator<Item = &'b Check>) -> String {
        let prefixes = passed.filter_map(|check| match check {
            Check::Prefix(prefix) => Some(prefix.clone()),
            Check::Path(regex) => Some(regex.common_prefix()),
            _ => None,
        });
        prefixes.chain([self.paths.prefix.clone()]).max_by_key(String::len).unwrap_or_default()
    }

    /// Joins the outcomes of the requests that pass `test` with those of the others.
    fn combine<T: PartialEq>(
        &self,
        test: &Test,
        mut passed: Outcomes<T>,
        mut failed: Outcomes<T>,
    ) -> Outcomes<T> {
        let require = |outcomes: &mut Outcomes<T>, test: &Test| {
            for (tests, _) in outcomes.iter_mut().take_while(|_| self.budget.hold(test.size())) {
                tests.insert(0, test.clone());
            }
        };
        if passed.ends_with(&failed) {
            passed.truncate(passed.len() - failed.len());
        } else if !passed.last().is_some_and(|(tests, _)| tests.is_empty()) {
            require(&mut failed, &test.negated());
        }
        require(&mut passed, test);
        passed.append(&mut failed);
        passed
    }
}

impl Paths {
    pub(super) fn all() -> Self {
        Self { prefix: "/".to_owned(), is_exact: false, pattern: None }
    }
}

impl Test {
    pub(super) fn is_for_query(&self) -> bool {
        matches!(self.check, Check::Text { key: "match-query", .. })
    }

    fn negated(&self) -> Self {
        Self { check: self.check.clone(), is_negated: !self.is_negated }
    }

    /// Estimates the memory of a copy in bytes.
    pub(super) fn size(&self) -> usize {
        let list = |texts: &[String]| texts.iter().map(|text| 64 + text.len()).sum();
        128 + match &self.check {
            Check::Methods(texts) | Check::Clients(texts) => list(texts),
            Check::Prefix(text) => text.len(),
            Check::Path(regex) => regex.as_str().len(),
            Check::Text { name, regex, values, .. } => {
                name.len() + regex.as_str().len() + list(values)
            }
        }
    }
}

/// Returns the prefix of the paths that have both prefixes, or `None` if there are no such paths.
pub(super) fn intersect<'a>(a: &'a str, b: &'a str) -> Option<&'a str> {
    let (shorter, longer) = if a.len() < b.len() { (a, b) } else { (b, a) };
    longer.starts_with(shorter).then_some(longer)
}
