//! `return`, `rewrite`, `if`, `set` and `break`. They run in order, before access control, and
//! nested locations don't inherit them.

use super::action::{Action, Rewrite};
use super::condition::{Condition, PathTest, RequestTest};
use super::directives::Context;
use super::headers;
use super::notes::{Note, Notes};
use super::pcre::{Regex, Split};
use super::scope::Scope;
use super::syntax::Directive;
use super::variables::{self, Variables};

/// The directives of nginx's rewrite module.
const DIRECTIVES: [&str; 5] = ["break", "if", "return", "rewrite", "set"];

/// The translated directives of one block.
pub(super) struct Script<'a> {
    /// The first rule that matches a request ends the script.
    pub(super) rules: Vec<Rule<'a>>,
    /// The effect on all other requests.
    pub(super) last: Option<Effect<'a>>,
    /// The variables at the end of the script.
    pub(super) variables: Variables,
}

pub(super) enum Rule<'a> {
    Request(RequestTest, Action<'a>),
    Path(PathTest, &'a Directive, Effect<'a>),
}

#[derive(Clone)]
pub(super) enum Effect<'a> {
    Answer(Action<'a>),
    /// The location handles the request with another path.
    Rewrite(Rewrite),
}

/// Translates the script of a block.
pub(super) struct Interpreter<'a, 'b> {
    pub(super) scope: &'b Scope<'a>,
    /// The site's URL without a path, if it has only one host.
    pub(super) origin: Option<&'b str>,
    pub(super) notes: &'b Notes,
}

impl<'a> Interpreter<'a, '_> {
    pub(super) fn run(&self, variables: Variables) -> Script<'a> {
        let mut script = Script { rules: Vec::new(), last: None, variables };
        for directive in self.scope.block() {
            let result = match &*directive.name {
                "break" => break,
                "if" => self.conditional(directive, &mut script),
                "return" => self
                    .response(directive, self.scope, &script.variables)
                    .map(|action| script.last = Some(Effect::Answer(action))),
                "rewrite" => self.rewrite(directive, &mut script),
                "set" => assignment(directive).map(|(name, text)| script.variables.set(name, text)),
                _ => continue,
            };
            if let Err(reason) = result {
                script.last = Some(Effect::Answer(Action::refusal(directive, reason, self.notes)));
            }
            if script.last.is_some() || !self.scope.budget().step(directive.steps()) {
                break;
            }
        }
        script
    }

    fn conditional(&self, directive: &'a Directive, script: &mut Script<'a>) -> Result<(), Note> {
        let condition = Condition::parse(directive, &script.variables);
        if matches!(condition, Some(Condition::Constant(false))) {
            return Ok(());
        }
        let scope = self.scope.enter(directive, Context::If);
        let action = match self.conditional_action(&scope, &mut script.variables) {
            Ok(Some(action)) => Ok(action),
            Err(reason) => Err(reason),
            Ok(None) => {
                self.notes.ignored(directive, "settings can't depend on a condition");
                return Ok(());
            }
        };
        let condition = condition.ok_or_else(|| {
            Note::refused(
                directive,
                "routes can't test this condition, which may restrict requests",
            )
        })?;
        let action = action.unwrap_or_else(|reason| Action::refusal(directive, reason, self.notes));
        match condition {
            Condition::Constant(_) => script.last = Some(Effect::Answer(action)),
            Condition::Request(test) => script.rules.push(Rule::Request(test, action)),
            Condition::Path(test) => {
                script.rules.push(Rule::Path(test, directive, Effect::Answer(action)));
            }
        }
        Ok(())
    }

    /// Translates the block of an `if`. Returns `None` if it only has settings.
    fn conditional_action(
        &self,
        scope: &Scope<'a>,
        variables: &mut Variables,
    ) -> Result<Option<Action<'a>>, Note> {
        scope.check()?;
        let is_step = |directive: &&Directive| DIRECTIVES.contains(&&*directive.name);
        // The script's variables are dropped at once, so that ours can be changed in place.
        let Script { rules, last, .. } = Interpreter { scope, ..*self }.run(variables.clone());
        if let (true, Some(Effect::Answer(action))) = (rules.is_empty(), last) {
            return Ok(Some(action));
        }
        let steps = scope.block().iter().filter(is_step).filter(|step| step.name != "set");
        let handlers = scope.own("proxy_pass").iter().chain(scope.own("root")).copied();
        if let Some(directive) = steps.chain(handlers).next() {
            return Err(Note::refused(directive, "it is not supported within `if`"));
        }
        for directive in scope.own("set") {
            variables.set_unknown(assignment(directive)?.0);
        }
        Ok(None)
    }

    /// Translates `return`.
    fn response(
        &self,
        directive: &'a Directive,
        scope: &Scope<'a>,
        variables: &Variables,
    ) -> Result<Action<'a>, Note> {
        let (status, text) = match directive.arguments()[..] {
            [url] if is_url(url) => ("302", Some(url)),
            [status] => (status, None),
            [status, text] => (status, Some(text)),
            _ => return Err(Note::invalid(directive)),
        };
        let text = text.map(|text| variables.template(directive, text)).transpose()?;
        let status = status.parse().map_err(|_| Note::invalid(directive))?;
        let mut action = match (status, text) {
            (301 | 302 | 303 | 307 | 308, Some(url)) => {
                Action::new(directive, format!("redirect-{status}:{url}"))
            }
            (444, None) => {
                self.notes
                    .changed(directive, "it responds with 403, without closing the connection");
                Action::new(directive, "respond:403")
            }
            (204 | 205 | 304, _) | (_, None) => Action::new(directive, format!("respond:{status}")),
            (_, Some(body)) => {
                let mut action = Action::new(directive, format!("respond:{status}"));
                action.keys.set("body", body);
                action
            }
        };
        headers::add_to_fixed_response(&mut action, status, scope, variables, self.notes);
        Ok(action)
    }

    fn rewrite(&self, directive: &'a Directive, script: &mut Script<'a>) -> Result<(), Note> {
        let (pattern, replacement, flag) = match directive.arguments()[..] {
            [pattern, replacement] => (pattern, replacement, ""),
            [pattern, replacement, flag] => (pattern, replacement, flag),
            _ => return Err(Note::invalid(directive)),
        };
        let regex = Regex::new(pattern, false, self.scope.budget());
        let status = match flag {
            "permanent" => Some(301),
            _ => (flag == "redirect" || is_url(replacement)).then_some(302),
        };
        for (test, capture) in path_tests(&regex, self.scope.path()) {
            let variables = &script.variables;
            let effect = match status {
                _ if !regex.is_lossless => Err(Note::refused(directive, LOSSY_PATTERN)),
                Some(status) => self
                    .redirect(directive, status, replacement, capture, variables)
                    .map(Effect::Answer),
                None if flag == "break" && self.scope.context() == Context::Location => {
                    replace_prefix(directive, replacement, capture, variables).map(Effect::Rewrite)
                }
                None => Err(Note::refused(directive, "internal redirects are not supported")),
            };
            let effect = effect.unwrap_or_else(|reason| {
                Effect::Answer(Action::refusal(directive, reason, self.notes))
            });
            match test {
                PathTest::Prefix(prefix) if prefix == "/" => script.last = Some(effect),
                test => script.rules.push(Rule::Path(test, directive, effect)),
            }
        }
        Ok(())
    }

    /// Translates a `rewrite` that redirects the client.
    fn redirect(
        &self,
        directive: &'a Directive,
        status: u16,
        replacement: &str,
        capture: Option<Rewrite>,
        variables: &Variables,
    ) -> Result<Action<'a>, Note> {
        let without_query = replacement.strip_suffix('?');
        let url = without_query.unwrap_or(replacement);
        let query = match without_query {
            Some(_) => "",
            None if url.contains('?') => "&$args",
            None => "$is_args$args",
        };
        let exact = |url: &str| {
            let url = variables.template(directive, &format!("{url}{query}"))?;
            Ok::<_, Note>(Action::new(directive, format!("redirect-{status}:{url}")))
        };
        let mut action = match url.strip_suffix("$1").zip(capture) {
            None => exact(url)?,
            Some((start, capture)) => {
                let start = format!("{start}{}", capture.to);
                let base = start.strip_suffix('/').ok_or_else(|| Note::invalid(directive))?;
                if capture.from == "/" {
                    exact(&format!("{base}$uri"))?
                } else {
                    // Only this form of redirect appends the rest of the path, and the query.
                    let origin = if start.starts_with('/') { self.origin } else { Some("") };
                    let origin = origin.filter(|_| query == "$is_args$args");
                    let origin = origin.ok_or_else(|| Note::invalid(directive))?;
                    let kind = if status == 301 { "redirect" } else { "redirect-temporary" };
                    let start = variables.constant(directive, &start)?;
                    let action = Action::new(directive, format!("{kind}:{origin}{start}"));
                    Action { rewrite: Some(Rewrite::new(capture.from, "/")), ..action }
                }
            }
        };
        headers::add_to_fixed_response(&mut action, status, self.scope, variables, self.notes);
        Ok(action)
    }
}

pub(super) const LOSSY_PATTERN: &str =
    "the pattern has no equivalent, so all paths that it may match are refused";

/// Returns the tests that replace the pattern of a `rewrite` in a location for `location_path`. If
/// `$1` is the end of the path, a test comes with the rewrite that turns the path into `$1`.
fn path_tests(regex: &Regex, location_path: Option<&str>) -> Vec<(PathTest, Option<Rewrite>)> {
    let Split { is_anchored, literal, rest } = regex.split();
    let starts_path = is_anchored
        || matches!(&*literal, "" | "/")
        || location_path.is_some_and(|path| path.starts_with(&literal));
    let capturing =
        |from: &str, to: &str| (PathTest::Prefix(from.to_owned()), Some(Rewrite::new(from, to)));
    match &*rest {
        _ if !starts_path || !regex.is_lossless => {}
        "" | ".*" | ".*$" if literal.is_empty() => {
            return vec![(PathTest::Prefix("/".into()), None)];
        }
        "" | ".*" | ".*$" => return vec![(PathTest::Prefix(literal), None)],
        "(.*)" | "(.*)$" if literal.is_empty() => return vec![capturing("/", "/")],
        "(.*)" | "(.*)$" => return vec![capturing(&literal, "")],
        "(/.*)" | "(/.*)$" => return vec![capturing(&format!("{literal}/"), "/")],
        "?(.*)" | "?(.*)$" if literal == "/" => return vec![capturing("/", "")],
        "?(.*)" | "?(.*)$" if literal.ends_with('/') => {
            return vec![capturing(&literal, ""), capturing(&literal[..literal.len() - 1], "")];
        }
        _ => {}
    }
    vec![(PathTest::Regex(regex.clone()), None)]
}

/// Translates a `rewrite` with the flag `break`.
fn replace_prefix(
    directive: &Directive,
    replacement: &str,
    capture: Option<Rewrite>,
    variables: &Variables,
) -> Result<Rewrite, Note> {
    let reason = "only a prefix can be replaced, as in `rewrite ^/a/(.*) /b/$1 break`";
    let (start, capture) = replacement
        .strip_suffix("$1")
        .zip(capture)
        .ok_or_else(|| Note::refused(directive, reason))?;
    Ok(Rewrite::new(capture.from, variables.constant(directive, start)? + &capture.to))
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

fn is_url(text: &str) -> bool {
    ["http://", "https://", "$scheme"].iter().any(|start| text.starts_with(start))
}
