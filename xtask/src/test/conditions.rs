//! Parses the reason of a test's `#[ignore]` attribute.
//!
//! Rust's test harness can't skip a test at run time, so a test that may be unable to run declares
//! that in advance. The reason consists of clauses that are separated by `; `:
//!
//! | clause | meaning |
//! |---|---|
//! | `needs a, b` | second tier; skipped unless these [requirements](super::requirement) are met |
//! | `slow` | second tier |
//! | `variant of NAME` | second tier, but only with `HSM_TEST_FULL` or when it is named |
//! | `manual: …` | in neither tier; the text says why, or which command runs it |
//! | `helper` | the entry point of a process that another test starts |
//!
//! `NAME` is a part of the full name of the test that covers the variant's promise in every run.

use super::requirement::Requirement;

/// When a test runs.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum Tier {
    #[default]
    First,
    Second,
    Manual,
    Helper,
}

/// The tier and the requirements of a test. The default is that of a test without `#[ignore]`.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Conditions {
    pub(super) tier: Tier,
    pub(super) needs: Vec<&'static Requirement>,
    /// A part of the name of the test that replaces this one in an ordinary run.
    pub(super) variant_of: Option<String>,
}

impl Conditions {
    /// Returns the part that is not understood as the error, so that a typo never disables a test.
    pub(super) fn parse(reason: &str) -> Result<Self, &str> {
        let mut conditions = Self { tier: Tier::Second, ..Self::default() };
        for clause in reason.split("; ") {
            if let Some(names) = clause.strip_prefix("needs ") {
                for name in names.split(", ") {
                    conditions.needs.push(Requirement::named(name).ok_or(name)?);
                }
            } else if let Some(name) = clause.strip_prefix("variant of ") {
                conditions.variant_of = Some(name.to_owned());
            } else if clause.starts_with("manual: ") {
                conditions.tier = Tier::Manual;
            } else if clause == "helper" {
                conditions.tier = Tier::Helper;
            } else if clause != "slow" {
                return Err(clause);
            }
        }
        Ok(conditions)
    }

    /// Whether every run of CI has the test.
    pub(super) const fn always_runs(&self) -> bool {
        matches!(self.tier, Tier::First | Tier::Second) && self.variant_of.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clauses_give_the_tier_and_the_requirements() {
        for (reason, tier, needs) in [
            ("slow", Tier::Second, &[][..]),
            ("needs root, nginx", Tier::Second, &["root", "nginx"]),
            ("slow; needs strace", Tier::Second, &["strace"]),
            ("needs etcd; variant of a::b", Tier::Second, &["etcd"]),
            ("manual: takes minutes; needs pypi", Tier::Manual, &["pypi"]),
            ("helper", Tier::Helper, &[]),
        ] {
            let parsed = Conditions::parse(reason).unwrap();
            let names: Vec<_> = parsed.needs.iter().map(|need| need.name).collect();
            assert_eq!((parsed.tier, &names[..]), (tier, needs), "{reason}");
        }
    }

    #[test]
    fn an_unknown_reason_is_an_error() {
        for (reason, wrong) in
            [("", ""), ("flaky", "flaky"), ("needs root, ngnix", "ngnix"), ("manual", "manual")]
        {
            assert_eq!(Conditions::parse(reason), Err(wrong));
        }
    }
}
