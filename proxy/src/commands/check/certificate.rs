//! Reports a chain's problems, and adds advice about flaws that most clients tolerate.

use std::path::Path;

use time::OffsetDateTime;

use super::{Rule, Section};
use crate::certs::chain::Chain;
use crate::certs::health::{KeyState, advice};
use crate::signing::Side;

pub(super) fn inspect(
    side: Side,
    chain: &Chain,
    path: &Path,
    key: &KeyState,
    now: OffsetDateTime,
    report: &mut Section,
) {
    let issuers = chain.expiring_issuers().iter().filter_map(|issuer| issuer.chain_problem(now));
    let problems = chain.defects.problem(side, now).into_iter();
    problems
        .chain(chain.validity().problems(key, now))
        .chain(issuers)
        .for_each(|it| report.add(&it));
    advice(chain, path, now).into_iter().for_each(|it| report.warn(Rule::Advice, it));
}
