//! `cargo xtask test`: selects a tier or the tests that match a name, builds and installs what they
//! need, and runs them.
//!
//! The reason of a test's `#[ignore]` says why it is not in the first tier: see [`conditions`].
//! [`binary`] puts whole packages and modules into the second tier as well.

mod binary;
mod catalog;
mod conditions;
mod cpu_time;
mod pinned;
mod plan;
mod programs;
mod requirement;
mod runner;
mod summary;

use std::time::Instant;

use clap::Args;

use crate::cargo::Workspace;
use crate::error::Error;
use binary::{TestBinary, tier_of};
use conditions::Tier;
use plan::{Plan, Selection};
use requirement::Requirement;
use runner::{Outcome, Runner};

/// Runs the tests.
#[derive(Args, Default)]
pub(crate) struct Test {
    /// Run the tests of either tier whose full names contain one of these. A full name is like
    /// `keycore-engine::engine::quorum::…`, so a package's name selects its tests: those of the
    /// first tier if it has any, unless --all is given.
    #[arg(value_name = "NAME")]
    names: Vec<String>,
    /// Run both tiers. The second has the other programs of the workspace, third-party programs,
    /// several machines, deployments and long runs; part of it needs root. Its variants run only
    /// with HSM_TEST_FULL=1, or when they match a NAME.
    #[arg(long)]
    all: bool,
    /// Run only the second tier.
    #[arg(long, conflicts_with = "all")]
    remaining: bool,
    /// Include the manual tests that match NAME. They are in neither tier.
    #[arg(long, requires = "names", conflicts_with = "remaining")]
    manual: bool,
    /// Run the tests of the proxy's assumptions about the crates that Cargo.toml pins.
    #[arg(long, conflicts_with_all = ["names", "all", "remaining", "manual"])]
    pinned: bool,
    /// Run only one of several equal parts of the selected tests, like 2/3. Needs nextest.
    #[arg(long, value_name = "M/N", conflicts_with_all = ["pinned", "list"])]
    partition: Option<String>,
    /// Print the selected tests and their requirements. Installs and runs nothing.
    #[arg(long)]
    list: bool,
    /// Build the tests and their programs, and meanwhile install the tier's tools. Runs nothing.
    #[arg(long, conflicts_with = "list")]
    no_run: bool,
    /// Show the output of the tests, and run them one at a time.
    #[arg(long)]
    no_capture: bool,
}

impl Test {
    /// The tests of `cargo xtask verify`, which print their bounds.
    pub(crate) fn verification() -> Self {
        let names = ["keycore-engine::policy::verify::", "keycore-engine::engine::verify::"];
        Self { names: names.map(str::to_owned).into(), no_capture: true, ..Self::default() }
    }

    pub(crate) fn run(&self) -> Result<(), Error> {
        if self.pinned {
            let names = pinned::TESTS.iter().copied().map(str::to_owned).collect();
            return Self { names, pinned: false, partition: None, ..*self }.run();
        }
        let start = Instant::now();
        let workspace = Workspace::find()?;
        let first_tier_names = self.first_tier_names(&workspace);
        let selection = self.selection(&first_tier_names);
        let all_binaries = TestBinary::all(&workspace);
        let binaries: Vec<_> =
            all_binaries.iter().filter(|binary| selection.may_match(binary)).collect();
        let tests = std::thread::scope(|scope| {
            if !self.list {
                scope.spawn(|| requirement::install(&selection.known_needs(), &workspace));
            }
            catalog::build(&workspace, &binaries)
        })?;
        if binaries.len() == all_binaries.len() {
            catalog::check_references(&tests)?;
        }
        if let Some(name) = selection.unknown_name(&tests) {
            return Err(Error::NoTest(format!("xtask: no test's name contains {name:?}\n")));
        }
        let mut plan = Plan::new(&tests, &selection);
        if self.list {
            print!("{}", plan.listing());
            return Ok(());
        }
        let programs = plan.programs();
        if !programs.is_empty() {
            workspace.build_debug(&programs)?;
        }
        if self.no_run {
            return Ok(());
        }
        let partition = self.partition.as_deref();
        let runner = Runner::new(&workspace, &binaries, self.no_capture, partition);
        let has_doc_tests = selection.has_doc_tests()
            && partition.is_none_or(|part| part.starts_with("1/"))
            && (self.names.is_empty() || runner.finds_doc_tests(&self.names)?);
        if plan.tests().is_empty() && !has_doc_tests {
            return Err(Error::NoTest(plan.excluded()));
        }

        let needs = plan.needs();
        if !self.names.is_empty() {
            requirement::install(&needs, &workspace);
        }
        let unmet: Vec<_> = needs.into_iter().filter(|need| !need.is_met(&workspace)).collect();
        plan.skip(&unmet);

        let mut failed = Vec::new();
        if !plan.tests().is_empty()
            && let Outcome::Failed(report) = runner.run(plan.tests())?
        {
            failed.push(report);
        }
        if has_doc_tests && !runner.run_doc_tests(&self.names)? {
            failed.insert(0, "documentation tests".to_owned());
        }

        print!("\n{}", plan.skipped());
        if !failed.is_empty() {
            return Err(Error::Tests(failed));
        }
        require_in_ci(&unmet)?;
        let summary = match partition {
            Some(part) => format!("part {part} passed"),
            None => plan.summary(),
        };
        println!("xtask: {summary}, after {} s", start.elapsed().as_secs());
        print!("{}", plan.excluded());
        Ok(())
    }

    /// Returns the names of packages with a first tier, unless the second tier is requested.
    fn first_tier_names(&self, workspace: &Workspace) -> Vec<&String> {
        let is_main_package = |name: &&String| {
            workspace.packages().iter().any(|package| package.name == **name)
                && tier_of(&format!("{name}::")) == Tier::First
        };
        self.names.iter().filter(|_| !self.all && !self.remaining).filter(is_main_package).collect()
    }

    fn selection<'a>(&'a self, first_tier_names: &'a [&'a String]) -> Selection<'a> {
        Selection {
            names: &self.names,
            first_tier_names,
            first_tier: !self.remaining,
            second_tier: self.all || self.remaining || !self.names.is_empty(),
            variants: !self.names.is_empty() || hsm_hosts::sample_or_full(false, true),
            manual: self.manual,
        }
    }
}

/// Installs the requirements with these names, for a task that runs tests without this one.
pub(crate) fn ensure(workspace: &Workspace, names: &[&str]) -> Result<(), Error> {
    let needs: Vec<_> = Requirement::all().filter(|need| names.contains(&need.name)).collect();
    requirement::install(&needs, workspace);
    match needs.into_iter().find(|need| !need.is_met(workspace)) {
        Some(need) => Err(Error::Unmet { name: need.name, advice: need.advice() }),
        None => Ok(()),
    }
}

/// A failed installation or a lack of privileges must not silently reduce what CI tests.
fn require_in_ci(unmet: &[&'static Requirement]) -> Result<(), Error> {
    if !std::env::var_os("CI").is_some_and(|ci| ci == "true" || ci == "1") {
        return Ok(());
    }
    let missing: Vec<_> =
        unmet.iter().filter(|need| !need.is_optional_in_ci()).map(|need| need.name).collect();
    if missing.is_empty() { Ok(()) } else { Err(Error::RequiredInCi(missing)) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_name_of_a_main_package_leaves_out_the_second_tier() {
        let workspace = Workspace::find().unwrap();
        let has_second_tier = |name: &str, all| {
            let test = Test { names: vec![name.to_owned()], all, ..Test::default() };
            test.first_tier_names(&workspace).is_empty()
        };
        assert!(!has_second_tier("keycore-engine", false));
        assert!(has_second_tier("keycore-engine", true));
        assert!(has_second_tier("keycore-engine::engine::crash", false));
        assert!(has_second_tier("hsm-kms", false));
    }
}
