//! Edits that must not open a site. The oracle is the answer before the edit, and not the model.

use super::answer::Answer;
use super::generator::Generator;
use super::properties::{Report, Verdict, require};
use super::site::{Request, Site};

/// The number of requests for each edit.
const REQUESTS: usize = 12;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Edit {
    /// A new route with only a timeout or a response header.
    Setting,
    /// A new route with only a limit or a request header. It may refuse requests.
    Limit,
    /// A deny list, or a kind of restriction that the site did not have.
    Restriction,
}

/// Compares the `answers` of each generated site with those after an edit.
pub(super) fn compare(
    generators: impl Iterator<Item = Generator>,
    mut answers: impl FnMut(&Site, &[Request]) -> Vec<Answer>,
) {
    let mut report = Report::default();
    let mut refused = 0;
    let mut served = 0;
    for mut generator in generators {
        let site = generator.site_with_nginx_order();
        let (edit, edited, index) = generator.edit(&site);
        let requests: Vec<_> = (0..REQUESTS)
            .map(|number| generator.request_for(&edited, index.filter(|_| number % 3 > 0)))
            .map(|request| Request {
                has_body: request.has_body && edit == Edit::Setting,
                ..request
            })
            .collect();
        let before = answers(&site, &requests);
        let after = answers(&edited, &requests);
        for ((request, before), after) in requests.iter().zip(before).zip(after) {
            refused += usize::from(before.is_refusal());
            served += usize::from(before.is_served());
            report.record(judge(edit, &before, &after), || {
                let [old, new] = [&site, &edited].map(Site::text);
                format!("{old}--- {edit:?}\n{new}{request:?}\n{before:?} became {after:?}\n")
            });
        }
    }
    println!("before the edits, {refused} requests were refused and {served} served");
    report.assert_no_violations();
    assert!(refused * 4 > served && served * 4 > refused, "the sample is too weak");
}

fn judge(edit: Edit, before: &Answer, after: &Answer) -> Verdict {
    // An ambiguous path is refused for its spelling, whoever sends it.
    let was_excluded = before.is_refusal() && *before != Answer::Status(400);
    require(!was_excluded || after.is_refusal(), "an edit admits a request")?;
    let is_ambiguous = [before, after].contains(&&Answer::Status(400));
    match edit {
        Edit::Setting => require(before == after || is_ambiguous, "a setting changes an answer"),
        Edit::Limit => require(
            before == after || is_ambiguous || after.is_refusal(),
            "a limit changes a destination",
        ),
        Edit::Restriction => Ok(()),
    }
}
