//! The variables from which other variables are derived.
//!
//! nginx evaluates a `set` or a `map` once, and keeps the value. Routes derive it again wherever it
//! is read, so a step that changes its input in between has no exact translation.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::rc::Rc;

use super::budget::Budget;
use super::directives::is_listed;
use super::scope::Scope;
use super::script;
use super::syntax::{self, Directive};
use super::variables;

/// The directives that give a variable's value an effect.
const READERS: [&str; 17] = [
    "add_header",
    "alias",
    "auth_basic",
    "auth_basic_user_file",
    "error_page",
    "expires",
    "grpc_pass",
    "grpc_set_header",
    "if",
    "limit_req_zone",
    "more_set_headers",
    "proxy_pass",
    "proxy_set_header",
    "return",
    "rewrite",
    "root",
    "try_files",
];

const PATH_VARIABLES: &str = "document_uri request_filename uri";
pub(super) const QUERY_VARIABLES: &str = "arg_* args is_args query_string";

/// The definitions of a server's variables.
#[derive(Clone)]
pub(super) struct Dependencies<'a> {
    sets: HashMap<String, Vec<&'a Directive>>,
    maps: Rc<HashMap<String, &'a Directive>>,
    budget: Budget,
}

/// The steps after which a variable would have another value than in nginx, each with its name.
pub(super) type Conflicts = HashMap<*const Directive, String>;

/// The search for [`Conflicts`].
struct Search<'a> {
    dependencies: Dependencies<'a>,
    /// For each variable, the number of its readers that may still run.
    readers: HashMap<String, usize>,
    conflicts: Conflicts,
}

/// The variables that nginx has evaluated, each with its inputs.
type Evaluated = BTreeMap<String, Rc<HashSet<String>>>;

impl<'a> Dependencies<'a> {
    pub(super) fn new(server: &Scope<'a>, maps: &Rc<HashMap<String, &'a Directive>>) -> Self {
        let mut sets = HashMap::<String, Vec<&Directive>>::new();
        for set in syntax::find_all(vec![server.block()], &["set"]) {
            sets.entry(assigned(set)).or_default().push(set);
        }
        Self { sets, maps: Rc::clone(maps), budget: server.budget().clone() }
    }

    /// Returns the variables that a directive reads, also through others.
    pub(super) fn read_by(&self, directive: &'a Directive) -> HashSet<String> {
        self.read_by_all(vec![directive])
    }

    fn read_by_all(&self, mut pending: Vec<&'a Directive>) -> HashSet<String> {
        let mut names = HashSet::new();
        while let Some(reader) = pending.pop().filter(|it| self.budget.step(it.steps())) {
            let texts = reader.arguments().into_iter().skip(usize::from(reader.name == "set"));
            for name in texts.flat_map(variables::names_in).filter(|it| names.insert(it.clone())) {
                pending.extend(self.definitions(&name));
            }
        }
        names
    }

    fn definitions(&self, name: &str) -> Vec<&'a Directive> {
        let mut all = self.sets.get(name).cloned().unwrap_or_default();
        if let Some(&map) = self.maps.get(name) {
            all.push(map);
            // Long tables have constant values.
            all.extend(map.children().iter().take(64));
        }
        all
    }

    /// Makes each variable that an `if` sets depend on its condition.
    pub(super) fn add_conditions(&mut self, block: &'a [Directive]) {
        for test in syntax::find_all(vec![block], &["if"]) {
            for set in test.children().iter().filter(|it| it.name == "set") {
                self.sets.entry(assigned(set)).or_default().push(test);
            }
        }
    }

    pub(super) fn into_conflicts(mut self, server: &Scope<'a>) -> Conflicts {
        let block = server.block();
        if self.sets.is_empty() && self.maps.is_empty() {
            return Conflicts::new();
        }
        self.add_conditions(block);
        let mut counts = HashMap::<String, usize>::new();
        for name in readers(server).into_iter().flat_map(|it| self.read_by(it)) {
            *counts.entry(name).or_default() += 1;
        }
        let mut search =
            Search { dependencies: self, readers: counts, conflicts: Conflicts::new() };
        let mut evaluated = Evaluated::new();
        search.run(block, true, &mut evaluated);
        search.find_skipped_sets(block);
        evaluated.retain(|name, _| search.is_read(name));
        for location in syntax::find_all(vec![block], &["location"]) {
            if !server.budget().step(evaluated.keys().map(|name| 1 + name.len() / 64).sum()) {
                break;
            }
            // The readers of this location may follow the script of another one.
            for (name, count) in search.run(location.children(), false, &mut evaluated.clone()) {
                *search.readers.entry(name).or_default() += count;
            }
        }
        search.conflicts
    }
}

impl<'a> Search<'a> {
    /// Follows a script. Returns how many readers of each variable it has.
    fn run(
        &mut self,
        block: &'a [Directive],
        is_server: bool,
        evaluated: &mut Evaluated,
    ) -> HashMap<String, usize> {
        let mut passed = HashMap::<String, usize>::new();
        let budget = self.dependencies.budget.clone();
        for step in steps(block).take_while(|_| budget.step(1)) {
            let mut names = self.dependencies.read_by(step);
            for name in names.iter().filter(|_| step.name != "set") {
                self.readers.entry(name.clone()).and_modify(|it| *it = it.saturating_sub(1));
                *passed.entry(name.clone()).or_default() += 1;
            }
            names.retain(|name| self.dependencies.maps.contains_key(name));
            names.extend((is_server && step.name == "set").then(|| assigned(step)));
            for name in names {
                evaluated.entry(name).or_insert_with_key(|name| {
                    let inputs = self.dependencies.read_by_all(self.dependencies.definitions(name));
                    budget.hold(inputs.iter().map(|input| 64 + input.len()).sum());
                    Rc::new(inputs)
                });
            }
            let conflict = evaluated.iter().find(|(name, inputs)| {
                let is_map = self.dependencies.maps.contains_key(*name);
                budget.step(1 + inputs.len())
                    && self.is_read(name)
                    && inputs.iter().any(|it| it != *name && changes(step, it, is_map, is_server))
            });
            if let Some((name, _)) = conflict {
                self.conflicts.insert(std::ptr::from_ref(step), name.clone());
            }
        }
        passed
    }

    /// Finds the rewrites that end a server's script before a `set` that a location reads.
    fn find_skipped_sets(&mut self, block: &'a [Directive]) {
        let mut skipped = None;
        for step in steps(block).rev() {
            if step.name == "set" && self.is_read(&assigned(step)) {
                skipped = Some(assigned(step));
            } else if let Some(name) = &skipped
                && matches!(internal_rewrite(step), Some((_, "break" | "last")))
            {
                self.conflicts.insert(std::ptr::from_ref(step), name.clone());
            }
        }
    }

    fn is_read(&self, name: &str) -> bool {
        self.readers.get(name).is_some_and(|&count| count > 0)
    }
}

/// Returns the directives of a server, also inherited ones, that may read variables.
pub(super) fn readers<'a>(server: &Scope<'a>) -> Vec<&'a Directive> {
    let mut all = syntax::find_all(vec![server.block()], &READERS);
    let inherited = READERS.iter().filter(|name| server.own(name).is_empty());
    all.extend(inherited.flat_map(|name| server.all(name)));
    all
}

/// Returns the target and the flag of a `rewrite` that is no redirect.
pub(super) fn internal_rewrite(step: &Directive) -> Option<(&str, &str)> {
    let (target, flag) = match step.arguments()[..] {
        [_, target] => (target, ""),
        [_, target, flag @ ("break" | "last")] => (target, flag),
        _ => return None,
    };
    (step.name == "rewrite" && !script::is_url(target)).then_some((target, flag))
}

/// Returns the variables that the named groups of a directive's patterns may set.
pub(super) fn captured(directive: &Directive) -> Vec<String> {
    let groups = directive.arguments().into_iter().flat_map(|text| text.split("(?").skip(1));
    let names = groups.filter_map(|group| {
        group.trim_start_matches('P').strip_prefix(['<', '\''])?.split_once(['>', '\''])
    });
    names.map(|(name, _)| name.to_ascii_lowercase()).collect()
}

/// Whether routes would derive a variable from the value that `step` gives to its `input`.
fn changes(step: &Directive, input: &str, is_map: bool, is_server: bool) -> bool {
    let Some((target, flag)) = internal_rewrite(step) else {
        return is_map && step.name == "set" && assigned(step) == input;
    };
    if flag == "break" && !is_server {
        // The route stays the same, and a path with captures counts as unknown.
        return is_map && !target.contains('$') && is_listed(input, PATH_VARIABLES);
    }
    is_listed(input, PATH_VARIABLES) || (target.contains('?') && is_listed(input, QUERY_VARIABLES))
}

/// Returns the steps of a script in their order, each `if` with its own.
fn steps(block: &[Directive]) -> impl DoubleEndedIterator<Item = &Directive> {
    let outer = block.iter().filter(|it| script::is_step(it));
    outer.flat_map(|it| std::iter::once(it).chain(it.children())).filter(|it| script::is_step(it))
}

fn assigned(set: &Directive) -> String {
    set.value().trim_start_matches('$').to_ascii_lowercase()
}
