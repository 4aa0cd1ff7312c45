//! Scripts: the `return`, `rewrite`, `if`, `set` and `break` directives of a server or a location.
//! They run in order, before access control, and nested locations don't inherit them.

use super::action::{Action, Case, Rewrite};
use super::condition::{self, Comparison, Condition};
use super::content::Handlers;
use super::dependencies;
use super::directives::Context;
use super::explore::{Check, Paths, intersect};
use super::headers;
use super::notes::Note;
use super::pcre::{Regex, Split};
use super::scope::Scope;
use super::syntax::{self, Directive};
use super::value::Value;
use super::variables::{self, NEW_QUERY, Variables};
use crate::config::RoutePath;

pub(super) const LOSSY_PATTERN: &str =
    "the pattern has no equivalent, so all paths that it may match are refused";

pub(super) const TOO_MANY_OUTCOMES: &str = "its conditions have more than 2000 combinations";

/// The directives of nginx's rewrite module.
const DIRECTIVES: [&str; 5] = ["break", "if", "return", "rewrite", "set"];

/// The directives with which an `if` decides where a request goes.
pub(super) const DECISIVE: [&str; 5] = ["break", "proxy_pass", "return", "rewrite", "root"];

/// A variable that is set once `break` has ended a server's script. No text can name it.
const STOPPED: &str = "$stopped";

/// A request on its way through nginx.
#[derive(Clone)]
pub(super) struct State<'a> {
    pub(super) variables: Variables<'a>,
    /// The settings that apply: those of a location, or of an `if` or `limit_except` in it.
    pub(super) scope: Scope<'a>,
    pub(super) uri: Uri,
    /// The `rewrite` after which nginx must search for the location again.
    pub(super) rewritten_by: Option<&'a Directive>,
    /// An `if` whose block runs if the requested file is missing.
    pub(super) if_missing: Option<&'a Directive>,
    /// The number of internal redirects so far.
    pub(super) redirects: usize,
}

/// The path and the query of a request.
#[derive(Clone)]
pub(super) enum Uri {
    Original,
    Prefix(Rewrite),
    /// A template for `rewrite-uri`, and the pattern of its captures.
    Whole(String, Option<Regex>),
}

/// The result of a directive or a block.
#[expect(clippy::large_enum_variant, reason = "it is only returned, never stored")]
pub(super) enum Flow<'a> {
    Continue,
    Stop,
    Answer(Action<'a>),
}

impl<'a> State<'a> {
    pub(super) fn new(scope: &Scope<'a>, variables: Variables<'a>) -> Self {
        Self {
            variables,
            scope: scope.clone(),
            uri: Uri::Original,
            rewritten_by: None,
            if_missing: None,
            redirects: 0,
        }
    }

    /// Runs `break`, which keeps a request in its location.
    fn stop(&mut self) -> Flow<'a> {
        if self.scope.context() != Context::Server {
            self.rewritten_by = None;
        }
        Flow::Stop
    }

    /// Returns the action that selects the route again, if the script has asked for that.
    pub(super) fn reroute(&self) -> Option<Action<'a>> {
        let Uri::Whole(target, pattern) = &self.uri else { return None };
        let action = Action::reroute(self.rewritten_by?, variables::print(target));
        Some(Action { pattern: pattern.clone(), ..action })
    }
}

impl<'a> Handlers<'a, '_> {
    /// Returns the cases in which the server's script answers or rewrites a request, and the
    /// variables of the other requests.
    pub(super) fn server_script(
        &self,
        mut variables: Variables<'a>,
    ) -> (Vec<Case<'a>>, Variables<'a>) {
        let scope = &self.root.scope;
        let budget = &self.notes.budget;
        let mut cases: Vec<Case<'a>> = Vec::new();
        for directive in scope.block().iter().filter(|step| is_step(step)) {
            let run = |variables: Variables<'a>| {
                let mut state = State::new(scope, variables);
                let is_stopped = state.variables.get(STOPPED).is_ok();
                let flow = if is_stopped {
                    Flow::Continue
                } else {
                    self.step(directive, scope, &mut state)
                };
                let action = match flow {
                    Flow::Answer(action) => Some(action),
                    Flow::Stop if state.rewritten_by.is_none() => {
                        state.variables.set(STOPPED, "");
                        None
                    }
                    _ => state.reroute(),
                };
                (action, state.variables)
            };
            let outcomes = variables.explore(Paths::all(), |variables| run(variables).0);
            let outcomes = outcomes.unwrap_or_else(|| {
                let reason = Note::refused(directive, TOO_MANY_OUTCOMES);
                vec![(Vec::new(), Action::refusal(directive, reason, self.notes))]
            });
            for (tests, action) in outcomes {
                let case = Case { tests, action };
                budget.hold(case.size());
                cases.push(case);
            }
            if cases.last().is_some_and(Case::answers_all) || !budget.step(directive.steps()) {
                break;
            }
            let steps = syntax::find_all(vec![std::slice::from_ref(directive)], &["set", "break"]);
            let names = steps.iter().map(|step| match step.value().strip_prefix('$') {
                Some(name) => name.to_ascii_lowercase(),
                None => STOPPED.to_owned(),
            });
            // Without a `set`, a named capture is unknown after its step.
            let patterns = std::iter::once(directive).chain(directive.children());
            let captured = patterns.flat_map(dependencies::captured);
            let captured = captured.filter(|name| variables.site.declared.contains(name));
            let values = names.chain(captured).map(|name| {
                let value = |variables| {
                    let value = run(variables).1.get(&name).ok();
                    Some(value.filter(|value| !value.has_captures()))
                };
                let cases = variables.explore(Paths::all(), value).unwrap_or_default();
                (name, cases)
            });
            for (name, cases) in values.collect::<Vec<_>>() {
                variables.set_cases(&name, cases);
            }
        }
        self.report_later_steps(&cases);
        (cases, variables)
    }

    /// Reports the rewrites of a server whose result gets other steps than in nginx. There it gets
    /// all later ones, or none after a flag. In the proxy, it gets the refusals.
    fn report_later_steps(&self, cases: &[Case<'a>]) {
        let budget = &self.notes.budget;
        // Each `rewrite`, and the start of its result.
        let mut rewrites: Vec<(&Directive, String)> = Vec::new();
        let mut flagged_rewrites = rewrites.clone();
        for case in cases {
            let Case { tests, action } = case;
            let prefix = tests.iter().find_map(|test| match &test.check {
                Check::Path(regex) if !test.is_negated => Some(regex.common_prefix()),
                _ => None,
            });
            let prefix = prefix.unwrap_or_default();
            let is_skipped = action.status().is_none_or(|status| status < 400);
            let flagged = flagged_rewrites.iter().take_while(|_| case.answers_all() || !is_skipped);
            for (rewrite, start) in flagged.take_while(|_| budget.step(4)) {
                let reason = format!("{} also applies to its result", action.source.position);
                if case.answers_all() {
                    self.notes.needed(rewrite, reason);
                } else if intersect(start, &prefix).is_some() {
                    self.notes.changed(rewrite, reason);
                }
            }
            for (rewrite, start) in rewrites.iter().take_while(|_| budget.step(1)) {
                if is_skipped && intersect(start, &prefix).is_some() {
                    self.notes.changed(rewrite, "later steps don't apply to its result");
                }
            }
            if let Some(uri) = action.new_uri() {
                let start = uri.split(['$', '?']).next().unwrap_or_default();
                let has_flag = action.source.arguments().len() > 2;
                let list = if has_flag { &mut flagged_rewrites } else { &mut rewrites };
                list.push((action.source, start.to_owned()));
            }
        }
    }

    /// Runs the script of a block.
    pub(super) fn script(&self, scope: &Scope<'a>, state: &mut State<'a>) -> Flow<'a> {
        for directive in scope.block().iter().filter(|step| is_step(step)) {
            match self.step(directive, scope, state) {
                Flow::Continue if self.notes.budget.step(directive.steps()) => {}
                flow => return flow,
            }
        }
        Flow::Continue
    }

    fn step(&self, directive: &'a Directive, block: &Scope<'a>, state: &mut State<'a>) -> Flow<'a> {
        let result = match &*directive.name {
            "if" => self.conditional(directive, block, state),
            "return" => self.response(directive, block, state).map(Flow::Answer),
            "rewrite" => self.rewrite(directive, block, state),
            "set" => self.check_conflict(directive).and_then(|()| assignment(directive)).map(
                |(name, text)| {
                    if name == "limit_rate" {
                        self.notes.ignored(directive, "bandwidth is not limited");
                    }
                    state.variables.set(name, text);
                    Flow::Continue
                },
            ),
            _ => Ok(state.stop()),
        };
        result.unwrap_or_else(|reason| Flow::Answer(Action::refusal(directive, reason, self.notes)))
    }

    fn check_conflict(&self, step: &Directive) -> Result<(), Note> {
        let Some(name) = self.conflicts.get(&std::ptr::from_ref(step)) else { return Ok(()) };
        Err(Note::refused(step, format!("routes can't keep the value that ${name} has before it")))
    }

    fn conditional(
        &self,
        directive: &'a Directive,
        block: &Scope<'a>,
        state: &mut State<'a>,
    ) -> Result<Flow<'a>, Note> {
        state.variables.check_testable(directive)?;
        let condition = Condition::parse(directive);
        let in_location = block.context() == Context::Location;
        let steps = || directive.children().iter();
        match condition.as_ref().and_then(Condition::requested_file).filter(|_| in_location) {
            Some("!-f" | "!-e") if state.if_missing.is_none() && is_last_step(directive, block) => {
                state.if_missing = Some(directive);
                return Ok(Flow::Continue);
            }
            // An existing file is served anyway, if the rest of the script is for missing ones.
            Some("-f" | "-e")
                if steps().all(|it| matches!(&*it.name, "break" | "expires" | "add_header"))
                    && block.block().iter().filter(|it| is_step(it)).all(tests_requested_file) =>
            {
                if steps().any(|step| step.name != "break") {
                    self.notes.ignored(directive, "headers can't depend on a file");
                }
                return Ok(Flow::Continue);
            }
            _ => {}
        }
        let holds =
            condition.and_then(|it| it.holds(directive, block, &mut state.variables, self.notes));
        if holds == Some(false) {
            return Ok(Flow::Continue);
        }
        let scope = block.enter(directive, Context::If);
        scope.check()?;
        if holds.is_some() {
            // In nginx, any `if` that holds disables `try_files`. No `set` is meant to do that.
            let only_sets = steps().all(|step| step.name == "set");
            if in_location && only_sets && !state.scope.own("try_files").is_empty() {
                self.notes.changed(directive, "`try_files` also applies if this holds");
            } else if in_location {
                state.scope = scope.clone();
            }
            return Ok(self.script(&scope, state));
        }
        if steps().any(|step| DECISIVE.contains(&&*step.name)) {
            let reason = "routes can't test this condition, which may restrict requests";
            return Err(Note::refused(directive, reason));
        }
        for directive in scope.own("set") {
            state.variables.set_value(assignment(directive)?.0, None);
        }
        if steps().any(|step| matches!(&*step.name, "add_header" | "more_set_headers")) {
            self.notes.needed(directive, "routes can't test this condition");
        } else if steps().any(|step| step.name != "set") {
            self.notes.ignored(directive, "routes can't test this condition");
        }
        Ok(Flow::Continue)
    }

    /// Translates `return`.
    fn response(
        &self,
        directive: &'a Directive,
        scope: &Scope<'a>,
        state: &State<'a>,
    ) -> Result<Action<'a>, Note> {
        // After an `if` in a location, the settings of the last one that held apply.
        let scope = if state.scope.context() == Context::Server { scope } else { &state.scope };
        let variables = &state.variables;
        let (status, text) = match directive.arguments()[..] {
            [url] if is_url(url) => ("302", Some(url)),
            [status] => (status, None),
            [status, text] => (status, Some(text)),
            _ => return Err(Note::invalid(directive)),
        };
        let status = status.parse().map_err(|_| Note::invalid(directive))?;
        let mut action = match (status, text) {
            (301 | 302 | 303 | 307 | 308, Some(url)) => {
                redirect(directive, status, url, variables)?
            }
            (444, _) => {
                self.notes
                    .changed(directive, "it responds with 403, without closing the connection");
                Action::new(directive, "respond:403")
            }
            (300.., None) => return self.error(directive, status, scope, state),
            (204 | 205 | 304, _) | (_, None) => Action::new(directive, format!("respond:{status}")),
            (_, Some(body)) => {
                let mut action = Action::new(directive, format!("respond:{status}"));
                action.keys.set("body", variables.template(directive, body)?);
                action
            }
        };
        headers::add_to_fixed_response(&mut action, status, scope, variables, self.notes);
        Ok(action)
    }

    fn rewrite(
        &self,
        directive: &'a Directive,
        block: &Scope<'a>,
        state: &mut State<'a>,
    ) -> Result<Flow<'a>, Note> {
        let (pattern, replacement, flag) = match directive.arguments()[..] {
            [pattern, replacement] => (pattern, replacement, ""),
            [pattern, replacement, flag @ ("break" | "last" | "permanent" | "redirect")] => {
                (pattern, replacement, flag)
            }
            _ => return Err(Note::invalid(directive)),
        };
        let regex = state.variables.regex(pattern, false);
        let status = match flag {
            "permanent" => Some(301),
            _ => (flag == "redirect" || is_url(replacement)).then_some(302),
        };
        let stays = flag == "break" && status.is_none() && state.scope.context() != Context::Server;
        if let Some(rewrites) = prefix_rewrites(directive, &regex, block, state).filter(|_| stays) {
            let applies = |it: &Rewrite| state.variables.decide(Check::Prefix(it.from.clone()));
            state.variables.explorer.has_lost_captures.set(true);
            let Some(rewrite) = rewrites.into_iter().find(applies) else {
                return Ok(Flow::Continue);
            };
            state.uri = Uri::Prefix(rewrite);
            state.variables.set_value("uri", None);
            return Ok(state.stop());
        }
        if !matches_path(directive, &regex, state)? {
            state.variables.explorer.has_lost_captures.set(true);
            return Ok(Flow::Continue);
        }
        if !regex.is_lossless {
            return Err(Note::refused(directive, LOSSY_PATTERN));
        }
        if matches!(&state.uri, Uri::Whole(earlier, _) if earlier.contains('?')) {
            return Err(Note::refused(directive, "an earlier `rewrite` has changed the query"));
        }
        let variables = &mut state.variables;
        if let Some(status) = status {
            let url = match replacement.strip_suffix('?') {
                Some(url) => url.to_owned(),
                None if replacement.contains('?') && lacks_query(variables) => replacement.into(),
                None if replacement.contains('?') => format!("{replacement}&$args"),
                None => format!("{replacement}$is_args$args"),
            };
            let mut action = redirect(directive, status, &url, variables)?;
            headers::add_to_fixed_response(
                &mut action,
                status,
                &state.scope,
                variables,
                self.notes,
            );
            return Ok(Flow::Answer(action));
        }
        self.check_conflict(directive)?;
        let target = new_uri(directive, &variables.path(directive, replacement)?)?;
        variables.set_value("uri", target.split('?').next().and_then(Value::from_template));
        if target.contains('?') {
            variables.set(NEW_QUERY, "");
        }
        state.uri = Uri::Whole(target.clone(), variables.pattern_for(&target));
        state.rewritten_by = Some(directive);
        Ok(match flag {
            "" => Flow::Continue,
            "break" => state.stop(),
            _ => Flow::Stop,
        })
    }
}

/// Returns the template of `rewrite-uri` for a target in the syntax of `rewrite`.
pub(super) fn new_uri(directive: &Directive, target: &str) -> Result<String, Note> {
    let bare = target.strip_suffix('?').unwrap_or(target);
    let mut query = ["${is_args}${args}", "?${args}", "&${args}"].into_iter();
    let target = match query.find_map(|it| bare.strip_suffix(it)) {
        Some(path) => path.to_owned(),
        None if bare.ends_with("${request_uri}") => bare.replace("${request_uri}", "${uri}"),
        None => target.to_owned(),
    };
    let is_supported =
        |part: &str| part.starts_with("uri}") || part.starts_with(|c: char| c.is_ascii_digit());
    match target.split("${").skip(1).all(is_supported) {
        true => Ok(target),
        false => Err(Note::refused(directive, "a path can have only captures and $uri")),
    }
}

fn redirect<'a>(
    directive: &'a Directive,
    status: u16,
    url: &str,
    variables: &Variables<'_>,
) -> Result<Action<'a>, Note> {
    let mut url = variables.url(directive, url)?;
    // The proxy merges the slashes at the start.
    if url.split('}').next().is_some_and(|it| it.starts_with('$') && variables::has_captures(it)) {
        let split = variables.pattern_for(&url).map(|regex| regex.split());
        let follows_slash = |it: Split| it.literal.ends_with('/') && it.rest.starts_with('(');
        if url.starts_with("${1}") && split.is_some_and(follows_slash) {
            return Err(Note::refused(directive, "its URL must start with a scheme or a slash"));
        }
        url.insert(0, '/');
    }
    let action = Action::new(directive, format!("redirect-{status}:{}", variables::print(&url)));
    Ok(Action { pattern: variables.pattern_for(&url), ..action })
}

fn lacks_query(variables: &mut Variables<'_>) -> bool {
    let empty = Comparison::Equals(String::new());
    let query = variables.get("args").ok();
    query.and_then(|it| condition::compare(variables, &it, &empty, true, false)) == Some(false)
}

/// Returns whether the pattern of a `rewrite` matches the request's path, and sets the captures.
fn matches_path(directive: &Directive, regex: &Regex, state: &mut State<'_>) -> Result<bool, Note> {
    let variables = &mut state.variables;
    let path = match &state.uri {
        Uri::Original => {
            let matches = variables.decide(Check::Path(regex.clone()));
            if matches {
                variables.capture_path(regex);
            }
            return Ok(matches);
        }
        Uri::Prefix(rewrite) => format!("{}$", rewrite.to),
        Uri::Whole(target, _) => target.split('?').next().unwrap_or_default().to_owned(),
    };
    let Some((start, _)) = path.split_once('$') else {
        variables.capture_text(regex, &path);
        return Ok(regex.is_match(&path));
    };
    if intersect(start, &regex.common_prefix()).is_none() {
        return Ok(false);
    }
    if regex.matches_all_with(if start.is_empty() { "/" } else { start }) {
        variables.capture(regex, |_| None);
        return Ok(true);
    }
    Err(Note::refused(directive, "it may match the result of an earlier `rewrite`"))
}

/// If a `rewrite` replaces a prefix, as in `^/a/(.*) /b/$1`, returns the replacements in the order
/// in which they are tried.
fn prefix_rewrites(
    directive: &Directive,
    regex: &Regex,
    block: &Scope<'_>,
    state: &State<'_>,
) -> Option<Vec<Rewrite>> {
    // Unlike a prefix, a whole path can be used again.
    let reads_uri = state.scope.get("proxy_pass").is_some_and(|it| it.value().contains("$uri"));
    if !regex.is_lossless || !matches!(state.uri, Uri::Original) || reads_uri {
        return None;
    }
    let start = *directive.arguments().get(1)?;
    let start = start.strip_suffix("$1").filter(|start| !start.contains(['$', '?']))?;
    let Split { is_anchored, literal, rest } = regex.split();
    let starts_path = is_anchored
        || matches!(&*literal, "" | "/")
        || block.path().is_some_and(|path| path.starts_with(&literal));
    let rewrite = |from: &str, to: &str| Rewrite::new(from, format!("{start}{to}"));
    let rewrites = match rest.trim_end_matches('$') {
        _ if !starts_path => return None,
        "(.*)" if literal.is_empty() => vec![rewrite("/", "/")],
        // The result must start with a slash.
        "(.*)" if start.is_empty() && !literal.ends_with('/') => {
            vec![rewrite(&format!("{literal}/"), "/"), rewrite(&literal, "/")]
        }
        "(.*)" => vec![rewrite(&literal, "")],
        "(/.*)" => vec![rewrite(&format!("{literal}/"), "/")],
        "?(.*)" if literal == "/" => vec![rewrite("/", "")],
        "?(.*)" => vec![rewrite(&literal, ""), rewrite(literal.strip_suffix('/')?, "")],
        _ => return None,
    };
    let is_path = |path: &String| path.parse::<RoutePath>().is_ok();
    Some(rewrites).filter(|all| all.iter().all(|it| is_path(&it.from) && is_path(&it.to)))
}

pub(super) fn is_step(directive: &Directive) -> bool {
    DIRECTIVES.contains(&&*directive.name)
}

fn is_last_step(directive: &Directive, block: &Scope<'_>) -> bool {
    block.block().iter().rfind(|it| is_step(it)).is_some_and(|it| std::ptr::eq(it, directive))
}

fn tests_requested_file(directive: &Directive) -> bool {
    Condition::parse(directive).is_some_and(|condition| condition.requested_file().is_some())
}

/// Returns the name and the value of a `set`.
fn assignment(directive: &Directive) -> Result<(&str, &str), Note> {
    let [name, value] = directive.arguments()[..] else { return Err(Note::invalid(directive)) };
    let name = name.strip_prefix('$').ok_or_else(|| Note::invalid(directive))?;
    if variables::is_built_in(&name.to_ascii_lowercase()) {
        return Err(Note::refused(directive, "a variable of the request can't be changed"));
    }
    Ok((name, value))
}

pub(super) fn is_url(text: &str) -> bool {
    ["http://", "https://", "$scheme"].iter().any(|start| text.starts_with(start))
}
