//! Decides which tests run, which are skipped and which are excluded, and reports that.

use std::collections::BTreeSet;

use super::binary::TestBinary;
use super::catalog::TestCase;
use super::conditions::Tier;
use super::requirement::Requirement;

/// The tests that the command line asks for.
pub(super) struct Selection<'a> {
    /// Parts of full names. Empty selects every name.
    pub(super) names: &'a [String],
    /// Those of `names` that select only tests of the first tier.
    pub(super) first_tier_names: &'a [&'a String],
    pub(super) first_tier: bool,
    pub(super) second_tier: bool,
    /// Whether the second tier includes the variants of its tests.
    pub(super) variants: bool,
    pub(super) manual: bool,
}

impl Selection<'_> {
    /// Returns the requirements that are known before the tests are built. For tests that are
    /// selected by name, they are known only afterwards.
    pub(super) fn known_needs(&self) -> Vec<&'static Requirement> {
        match (self.names, self.second_tier) {
            ([], true) => Requirement::of_both_tiers().collect(),
            ([], false) => Requirement::common().collect(),
            _ => Vec::new(),
        }
    }

    /// Whether the binary must be built. Any binary may have tests of the second tier.
    pub(super) fn may_match(&self, binary: &TestBinary<'_>) -> bool {
        (self.second_tier || binary.tier() == Tier::First)
            && self.selects(binary.tier(), |name| binary.may_contain(name))
    }

    /// Whether a name that applies to a tier matches, or there are no names.
    fn selects(&self, tier: Tier, matches: impl Fn(&str) -> bool) -> bool {
        let applies =
            |name: &&String| tier != Tier::Second || !self.first_tier_names.contains(name);
        self.names.is_empty() || self.names.iter().filter(applies).any(|name| matches(name))
    }

    /// Returns a name that no test has. Those of documentation tests are not known here.
    pub(super) fn unknown_name(&self, tests: &[TestCase]) -> Option<&String> {
        let is_known = |name: &str| tests.iter().any(|test| test.full_name().contains(name));
        self.names.iter().find(|name| !name.contains(".rs") && !is_known(name))
    }

    /// Documentation tests are in the second tier, because they build every library. Their names
    /// begin with the source file.
    pub(super) fn has_doc_tests(&self) -> bool {
        self.second_tier
            && (self.names.is_empty() || self.names.iter().any(|name| name.contains(".rs")))
    }

    fn matches(&self, test: &TestCase) -> bool {
        let full_name = test.full_name();
        self.names.is_empty() || self.names.iter().any(|name| full_name.contains(name))
    }

    fn includes(&self, test: &TestCase) -> bool {
        match test.conditions.tier {
            Tier::First => self.first_tier,
            Tier::Second if test.conditions.variant_of.is_some() && !self.variants => false,
            Tier::Second => {
                self.second_tier && self.selects(Tier::Second, |it| test.full_name().contains(it))
            }
            Tier::Manual => self.manual,
            Tier::Helper => false,
        }
    }
}

/// The outcome of a selection.
#[derive(Default)]
pub(super) struct Plan<'a> {
    tests: Vec<&'a TestCase>,
    /// Selected tests that can't run here.
    skipped: Vec<&'a TestCase>,
    unmet: Vec<&'static Requirement>,
    /// Tests whose names match, but whose tier is not selected.
    excluded: Vec<&'a TestCase>,
}

impl<'a> Plan<'a> {
    pub(super) fn new(tests: &'a [TestCase], selection: &Selection<'_>) -> Self {
        let (tests, excluded) = tests
            .iter()
            .filter(|test| selection.matches(test))
            .partition(|test| selection.includes(test));
        Self { tests, excluded, ..Self::default() }
    }

    /// The tests to run.
    pub(super) fn tests(&self) -> &[&'a TestCase] {
        &self.tests
    }

    /// The requirements of the tests to run, each once.
    pub(super) fn needs(&self) -> Vec<&'static Requirement> {
        Requirement::all()
            .filter(|need| self.tests.iter().any(|test| test.conditions.needs.contains(need)))
            .collect()
    }

    /// The packages whose programs the tests start, each once.
    pub(super) fn programs(&self) -> Vec<&'static str> {
        let programs = self.tests.iter().flat_map(|test| test.programs.iter().copied());
        programs.collect::<BTreeSet<_>>().into_iter().collect()
    }

    /// Skips the tests that have one of these requirements.
    pub(super) fn skip(&mut self, unmet: &[&'static Requirement]) {
        let has_unmet_requirement =
            |test: &mut &TestCase| test.conditions.needs.iter().any(|need| unmet.contains(need));
        self.skipped.extend(self.tests.extract_if(.., has_unmet_requirement));
        self.unmet.extend(unmet);
    }

    /// One line for each test to run.
    pub(super) fn listing(&self) -> String {
        let line = |test: &&TestCase| match &*test.conditions.needs {
            [] => format!("{}\n", test.full_name()),
            needs => format!("{} (needs {})\n", test.full_name(), names(needs.iter())),
        };
        self.tests.iter().map(line).collect()
    }

    /// One line for each skipped test, then one with advice for each unmet requirement.
    pub(super) fn skipped(&self) -> String {
        let tests = self.skipped.iter().map(|test| {
            let unmet = test.conditions.needs.iter().filter(|need| self.unmet.contains(need));
            format!("        SKIP {} (needs {})\n", test.full_name(), names(unmet))
        });
        let advice =
            self.unmet.iter().map(|need| format!("xtask: {}: {}\n", need.name, need.advice()));
        tests.chain(advice).collect()
    }

    /// The counts of a run without failures.
    pub(super) fn summary(&self) -> String {
        format!("{} passed, 0 failed, {} skipped", self.tests.len(), self.skipped.len())
    }

    /// Reports which tiers were not selected, and how to run them.
    pub(super) fn excluded(&self) -> String {
        let (variants, others): (Vec<&TestCase>, Vec<_>) =
            self.excluded.iter().partition(|test| test.conditions.variant_of.is_some());
        let mut text = String::new();
        if !variants.is_empty() {
            let command = "HSM_TEST_FULL=1 cargo xtask test --all";
            text +=
                &format!("xtask: left out {} variants; to include: {command}\n", variants.len());
        }
        for (tier, what, command) in [
            (Tier::Manual, "the manual tests", "cargo xtask test --manual NAME"),
            (Tier::First, "the first tier", "cargo xtask test"),
            (Tier::Second, "the second tier", "cargo xtask test --all"),
        ] {
            if others.iter().any(|test| test.conditions.tier == tier) {
                text += &format!("xtask: left out {what}; to include: {command}\n");
            }
        }
        text
    }
}

fn names<'a>(needs: impl Iterator<Item = &'a &'static Requirement>) -> String {
    needs.map(|need| need.name).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use super::super::conditions::Conditions;
    use super::*;

    const FIRST: Selection<'static> = Selection {
        names: &[],
        first_tier_names: &[],
        first_tier: true,
        second_tier: false,
        variants: false,
        manual: false,
    };
    const REMAINING: Selection<'static> =
        Selection { first_tier: false, second_tier: true, ..FIRST };
    const ALL: Selection<'static> = Selection { second_tier: true, ..FIRST };

    fn catalog() -> [TestCase; 7] {
        [
            ("plain", None),
            ("long", Some("slow")),
            ("upstream", Some("needs nginx")),
            ("hosts", Some("needs root, etcd")),
            ("other_store", Some("needs postgresql; variant of hosts")),
            ("measure", Some("manual: takes minutes")),
            ("child", Some("helper")),
        ]
        .map(|(name, reason)| TestCase {
            binary: "package::binary".to_owned(),
            name: name.to_owned(),
            conditions: reason.map(|reason| Conditions::parse(reason).unwrap()).unwrap_or_default(),
            programs: BTreeSet::new(),
        })
    }

    fn selected<'a>(plan: &Plan<'a>) -> Vec<&'a str> {
        plan.tests().iter().map(|test| &*test.name).collect()
    }

    #[test]
    fn the_two_tiers_are_disjoint_and_cover_all_tests() {
        let tests = catalog();
        let [first, remaining, all] =
            [FIRST, REMAINING, ALL].map(|selection| Plan::new(&tests, &selection));
        assert_eq!(selected(&first), ["plain"]);
        assert_eq!(selected(&remaining), ["long", "upstream", "hosts"]);
        assert_eq!(selected(&all), [selected(&first), selected(&remaining)].concat());
        assert!(
            first
                .excluded()
                .ends_with("left out the second tier; to include: cargo xtask test --all\n")
        );
        assert!(!FIRST.has_doc_tests() && REMAINING.has_doc_tests());
        let is_installed = |name| ALL.known_needs().contains(&Requirement::named(name).unwrap());
        assert!(is_installed("nginx") && !is_installed("opencryptoki"));
    }

    #[test]
    fn a_variant_runs_only_on_request_and_is_otherwise_reported() {
        let tests = catalog();
        let full = Plan::new(&tests, &Selection { variants: true, ..REMAINING });
        assert_eq!(selected(&full), ["long", "upstream", "hosts", "other_store"]);
        assert!(!full.excluded().contains("variants"));
        let report = Plan::new(&tests, &ALL).excluded();
        assert!(report.contains("left out 1 variants; to include: HSM_TEST_FULL=1"), "{report}");
        assert!(!report.contains("the second tier"), "{report}");
        assert_eq!(selected(&Plan::new(&tests, &Selection { variants: true, ..FIRST })), ["plain"]);
    }

    #[test]
    fn a_name_selects_from_either_tier_and_needs_only_the_tools_of_its_tests() {
        let tests = catalog();
        let names = ["binary::pl", "upstream", "measure", "child"].map(str::to_owned);
        let selection = Selection { names: &names, ..ALL };
        let plan = Plan::new(&tests, &selection);
        assert_eq!(selected(&plan), ["plain", "upstream"]);
        assert_eq!(plan.needs(), [Requirement::named("nginx").unwrap()]);
        assert!(selection.known_needs().is_empty());
        let with_manual = Plan::new(&tests, &Selection { manual: true, ..selection });
        assert_eq!(selected(&with_manual), ["plain", "upstream", "measure"]);
    }

    #[test]
    fn each_name_has_its_own_tiers_and_must_match() {
        let tests = catalog();
        let names = ["package", "hosts", "typo"].map(str::to_owned);
        let selection = Selection { names: &names, first_tier_names: &[&names[0]], ..ALL };
        assert_eq!(selected(&Plan::new(&tests, &selection)), ["plain", "hosts"]);
        assert_eq!(selection.unknown_name(&tests), Some(&names[2]));
    }

    #[test]
    fn a_test_with_an_unmet_requirement_is_skipped_and_not_counted_as_passed() {
        let tests = catalog();
        let mut plan = Plan::new(&tests, &ALL);
        plan.skip(&[Requirement::named("etcd").unwrap()]);
        assert_eq!(selected(&plan), ["plain", "long", "upstream"]);
        assert_eq!(plan.summary(), "3 passed, 0 failed, 1 skipped");
        let report = plan.skipped();
        assert!(report.contains("SKIP package::binary::hosts (needs etcd)\n"), "{report}");
        assert!(report.contains("apt install etcd-server etcd-client"), "{report}");
    }
}
