//! The properties that every answer must have, and a report of their violations.

use std::collections::BTreeMap;

use http::HeaderMap;

use super::answer::Answer;
use super::rules::{Model, normalized};
use super::site::Table;

/// The name of a property that does not hold.
pub(super) type Verdict = Result<(), &'static str>;

pub(super) fn require(holds: bool, violation: &'static str) -> Verdict {
    if holds { Ok(()) } else { Err(violation) }
}

pub(super) fn answer(model: &Model<'_>, answer: &Answer) -> Verdict {
    // These two start from the file that was sent, so they don't depend on the model's resolution.
    if let Answer::File(file) = answer {
        for url in model.own_urls(file) {
            let is_open = model.protector(&url).tables().all(|it| model.refusal(it).is_none());
            require(is_open, "a protected file is sent")?;
            require(!model.is_forwarded_script(&url), "a script's source is sent")?;
        }
    }
    if model.is_undecided && *answer != model.answer {
        return Ok(());
    }
    let refusals = model.refusals();
    let is_excluded = |route: &&Table| {
        model.refusal(route).is_some()
            || model.is_too_large(route)
            || model.lacks_token(route, &normalized(&model.request.path))
    };
    if answer.is_served() {
        require(refusals.is_empty(), "a refused request is served")?;
        require(!model.rivals.iter().any(is_excluded), "another spelling avoids a check")?;
    }
    let is_expected =
        if refusals.is_empty() { *answer == model.answer } else { refusals.contains(answer) };
    let may_be_refused = match answer {
        Answer::Status(413) => {
            model.rivals.iter().chain(&model.near).any(|route| model.is_too_large(route))
        }
        Answer::ToTls if model.may_need_tls() => true,
        Answer::Status(401 | 403)
            if model.near.iter().any(|it| model.refusal(it).as_ref() == Some(answer)) =>
        {
            true
        }
        Answer::Login if model.near.iter().any(|it| model.is_on(it, "forward-auth")) => true,
        // A route that refuses another reading answers its preflights too.
        Answer::Status(204) => model.is_ambiguous && model.request.method == "OPTIONS",
        _ => model.is_ambiguous && answer.is_refusal(),
    };
    require(is_expected || may_be_refused, "the answer is not the model's")
}

/// `is_counted` is whether a limit with this key counted the request.
pub(super) fn limit(model: &Model<'_>, key: &str, answer: &Answer, is_counted: bool) -> Verdict {
    let has_limit = |route: &Table| model.is_on(route, key);
    let routes = model.routes.iter().map(|(route, _)| *route);
    let must_count = routes.chain(model.rivals.iter().copied()).any(has_limit);
    // Wrong passwords count too, or a limit would not slow down guessing.
    let is_guess = *answer == Answer::Status(401)
        && !model.is_ambiguous
        && !model.refusals().contains(&Answer::Status(410));
    let is_checked = (answer.is_served() || is_guess) && !model.is_undecided;
    require(is_counted || !(must_count && is_checked), "a limit does not count the request")?;
    let may_count = must_count || model.near.iter().any(|route| has_limit(route));
    require(may_count || !(is_counted && is_checked), "a limit counts another route's request")
}

pub(super) fn headers(model: &Model<'_>, answer: &Answer, headers: &HeaderMap) -> Verdict {
    let is_marked = headers.contains_key("x-success");
    if answer.is_denial() {
        let is_stored = headers.get("cache-control").is_none_or(|value| value != "no-store");
        require(!is_stored, "a denial lacks no-store")?;
    }
    if answer.is_denial() || matches!(answer, Answer::Status(400..)) {
        let allows_caching = headers.values().any(|it| it.to_str().unwrap().contains("age=60"));
        require(!allows_caching, "a denial or an error may be cached")?;
        require(!is_marked, "a denial or an error has an on-success header")?;
    }
    let origin = headers.get("access-control-allow-origin");
    let routes = model.routes.iter().map(|it| it.0).chain(model.near.iter().copied());
    let mut listing = routes.map(|route| model.lists_origin(route));
    let is_open = model.is_ambiguous || model.is_undecided || *answer == Answer::ToTls;
    require(is_open || listing.any(|it| it == origin.is_some()), "cors is not the route's")?;
    require(origin.is_none_or(|it| it == model.request.origin), "cors names another origin")?;
    let marks = |it: &Table| it.get("add-headers").is_some_and(|all| all.contains("X-Success"));
    let is_expected = marks(model.responder) || marks(&model.site.keys);
    let is_decided = answer.is_served() && !model.is_undecided;
    require(is_marked == is_expected || !is_decided, "the headers are another route's")
}

/// Compares the answers of a site and of the same site with one more restriction.
pub(super) fn restriction(before: (&Model<'_>, &Answer), after: (&Model<'_>, &Answer)) -> Verdict {
    // A prefix with access control precedes the patterns, whose restrictions it then replaces.
    let is_overridden = before.0.winners != after.0.winners;
    let was_refused = before.1.is_refusal() && *before.1 != Answer::Status(400);
    require(!was_refused || !after.1.is_served() || is_overridden, "a restriction admits a request")
}

/// The totals of a run.
#[derive(Default)]
pub(super) struct Report {
    pub(super) configurations: usize,
    requests: usize,
    served: usize,
    /// Requests whose answer the model decides, and which can't be refused for their spelling.
    unambiguous: usize,
    violations: BTreeMap<&'static str, usize>,
}

impl Report {
    pub(super) fn count(&mut self, model: &Model<'_>, answer: &Answer) {
        self.requests += 1;
        self.served += usize::from(answer.is_served());
        self.unambiguous += usize::from(!model.is_ambiguous && !model.is_undecided);
    }

    /// Records a violation, and prints the first examples of each kind.
    pub(super) fn record(&mut self, verdict: Verdict, example: impl FnOnce() -> String) {
        let Err(violation) = verdict else { return };
        let count = self.violations.entry(violation).or_default();
        *count += 1;
        if *count <= 40 {
            println!("--- {violation}\n{}", example());
        }
    }

    pub(super) fn assert_no_violations(&self) {
        assert!(self.violations.is_empty(), "{:#?}", self.violations);
    }

    pub(super) fn finish(self) {
        let Self { configurations, requests, served, unambiguous, .. } = self;
        println!(
            "{configurations} configurations, {requests} requests: {served} served, \
             {unambiguous} unambiguous"
        );
        self.assert_no_violations();
        assert!(served * 5 > requests && unambiguous * 4 > requests * 3, "the sample is too weak");
    }
}
