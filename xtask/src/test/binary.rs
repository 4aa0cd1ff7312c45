//! The workspace's test binaries, and what is known about their tests before they are built.

use std::cell::OnceCell;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

use super::conditions::Tier;
use super::programs;
use crate::cargo::{MAIN_PROGRAMS, Package, Target, TargetKind, Workspace};

/// Prefixes of the full names of tests that are in the second tier because they don't cover the
/// main job. So are tests that start other programs than [`MAIN_PROGRAMS`].
const SECOND_TIER_PREFIXES: &[&str] = &[
    "hsm-bench",
    "hsm-device-link::",
    "hsm-e2e::engines::backup::",
    "hsm-e2e::engines::trust_anchor::",
    "hsm-e2e::proxy::certificate_health::",
    "hsm-e2e::proxy::control::",
    "hsm-e2e::proxy::differential::generated::",
    "hsm-e2e::proxy::from_nginx::",
    "hsm-e2e::proxy::listed_routes::",
    "hsm-e2e::proxy::ml_dsa::",
    "hsm-e2e::proxy::ocsp::",
    "hsm-e2e::proxy::operator_drill::",
    "hsm-e2e::proxy::proxy_pool::",
    "hsm-e2e::proxy::recipes::",
    "hsm-e2e::proxy::stolen_proxy::recovery::",
    "hsm-e2e::proxy::upgrade::",
    "hsm-engine::daemon::shared_store::",
    "hsm-gateway::",
    "hsm-kms",
    "hsm-ksp::",
    "hsm-pkcs11",
    "hsm-proxy-config::import::",
    "hsm-proxy::acme::tests::hostile::",
    "hsm-proxy::import::",
    "hsm-store-link::",
    "keycore-audit::malformed::",
    "keycore-engine::engine::backup::",
    "keycore-engine::engine::cluster_rotation::",
    "keycore-engine::engine::devices::",
    "keycore-engine::engine::other_machines::",
    "keycore-engine::engine::session_ties::",
    "keycore-engine::engine::shared_store::",
    "keycore-store::simulation::",
    "keycore-wire::documents::",
    "xtask::",
    // These take several seconds of CPU time each.
    "hsm-proxy::certs::directory::tests::unknown_names_are_rate_limited",
    "hsm-proxy::forward::http2::tests::repeated_hibernation",
    "hsm-proxy::upstream::http1::tests::direct_exchanges",
    "keycore-engine::engine::key_lifetimes::session_keys_are_limited",
    "keycore-engine::engine::logins::only_six_of_ten_thousand",
    "keycore-engine::engine::permissions::the_documented_permission_table",
    "keycore-engine::self_test::tests::each_test_that_fails",
];

/// Returns the tier of the tests with this prefix, unless `#[ignore]` gives them another.
pub(super) fn tier_of(prefix: &str) -> Tier {
    let is_main_job = !SECOND_TIER_PREFIXES.iter().any(|row| prefix.starts_with(row))
        && programs::of(prefix).iter().all(|package| MAIN_PROGRAMS.contains(package));
    if is_main_job { Tier::First } else { Tier::Second }
}

/// Returns a second-tier prefix that none of these full names has. The tests of a renamed module
/// would otherwise change their tier unnoticed.
pub(super) fn unused_prefix(names: &[String]) -> Option<&'static str> {
    SECOND_TIER_PREFIXES.iter().copied().find(|row| !names.iter().any(|name| name.starts_with(row)))
}

/// The unit tests of a library or program, or an integration test.
pub(super) struct TestBinary<'a> {
    pub(super) package: &'a Package,
    pub(super) target: &'a Target,
    /// The id in nextest's format, like `hsm-e2e::proxy`.
    pub(super) id: String,
    identifiers: OnceCell<BTreeSet<String>>,
}

impl<'a> TestBinary<'a> {
    pub(super) fn all(workspace: &'a Workspace) -> Vec<Self> {
        let of_package = |package: &'a Package| {
            let targets = package.targets.iter().filter(|target| target.has_tests);
            targets.map(move |target| Self::new(package, target))
        };
        workspace.packages().iter().flat_map(of_package).collect()
    }

    fn new(package: &'a Package, target: &'a Target) -> Self {
        let id = match target.kind() {
            TargetKind::Test => format!("{}::{}", package.name, target.name),
            TargetKind::Program => format!("{}::bin/{}", package.name, target.name),
            _ => package.name.clone(),
        };
        Self { package, target, id, identifiers: OnceCell::new() }
    }

    /// Returns a cargo command that selects these binaries.
    pub(super) fn select(binaries: &[&Self], workspace: &Workspace, arguments: &[&str]) -> Command {
        let packages: Vec<_> = binaries.iter().map(|binary| &*binary.package.name).collect();
        let options = binaries.iter().map(|binary| match binary.target.kind() {
            TargetKind::Test => format!("--test={}", binary.target.name),
            TargetKind::Program => format!("--bin={}", binary.target.name),
            _ => "--lib".to_owned(),
        });
        let mut command = workspace.cargo_for(arguments, &packages);
        command.args(options.collect::<BTreeSet<_>>());
        command
    }

    /// The first tier that has some of the binary's tests.
    pub(super) fn tier(&self) -> Tier {
        tier_of(&format!("{}::", self.id))
    }

    /// Whether the full name of one of its tests may contain `name`, judging by its sources.
    pub(super) fn may_contain(&self, name: &str) -> bool {
        name.split(':').all(|part| {
            let identifiers = || self.identifiers.get_or_init(|| self.read_identifiers());
            self.id.contains(part)
                || identifiers().contains(part)
                || identifiers().iter().any(|identifier| identifier.contains(part))
        })
    }

    fn read_identifiers(&self) -> BTreeSet<String> {
        let mut identifiers = BTreeSet::new();
        let mut pending: Vec<_> =
            self.target.src_path.parent().map(Path::to_owned).into_iter().collect();
        while let Some(path) = pending.pop() {
            if let Ok(entries) = path.read_dir() {
                pending.extend(entries.flatten().map(|entry| entry.path()));
            } else if path.extension().is_some_and(|extension| extension == "rs") {
                let source = std::fs::read_to_string(path).unwrap_or_default();
                identifiers.extend(test_identifiers(&source).into_iter().map(str::to_owned));
            }
        }
        identifiers
    }
}

/// Returns the identifiers that can be part of a test's name: those of modules and test functions.
fn test_identifiers(source: &str) -> Vec<&str> {
    let is_separator = |character: char| !character.is_alphanumeric() && character != '_';
    // A macro may turn any word into a test.
    let has_macro = source.lines().any(|line| line.trim_start().starts_with("macro_rules!"));
    if has_macro && source.contains("#[test]") {
        return source.split(is_separator).collect();
    }
    let after = |(start, keyword): (usize, &str)| {
        source[start + keyword.len()..].split(is_separator).next()
    };
    let attributes = source.match_indices("#[test").chain(source.match_indices("::test"));
    let functions =
        attributes.filter_map(|(start, _)| Some((start + source[start..].find("fn ")?, "fn ")));
    source.match_indices("mod ").chain(functions).filter_map(after).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_selects_only_the_binaries_that_may_have_such_a_test() {
        let workspace = Workspace::find().unwrap();
        let binaries = TestBinary::all(&workspace);
        let selected = |name| -> Vec<&str> {
            let matching = binaries.iter().filter(|binary| binary.may_contain(name));
            matching.map(|binary| &*binary.id).collect()
        };
        assert_eq!(selected("keycore-engine"), ["keycore-engine", "keycore-engine::engine"]);
        assert_eq!(selected("hsm-cli::bin"), ["hsm-cli::bin/hsm"]);
        assert_eq!(selected("failover::killing_an_engine"), ["hsm-e2e::proxy"]);
        assert_eq!(selected("release_0_1_0::a_backup"), ["hsm-e2e::engines"]);
        assert_eq!(selected("failover::no_such_test"), [""; 0]);
    }

    #[test]
    fn the_prefix_of_a_renamed_module_is_reported() {
        let names: Vec<_> = SECOND_TIER_PREFIXES.iter().map(|row| format!("{row}test")).collect();
        assert_eq!(unused_prefix(&names), None);
        let renamed: Vec<_> = names.iter().map(|name| name.replace("::ocsp::", "::x::")).collect();
        assert_eq!(unused_prefix(&renamed), Some("hsm-e2e::proxy::ocsp::"));
    }

    #[test]
    fn the_first_tier_starts_only_the_main_programs() {
        assert_eq!(tier_of("hsm-e2e::proxy::failover::"), Tier::First);
        assert_eq!(tier_of("hsm-e2e::engines::manual_pages::"), Tier::Second);
        assert_eq!(tier_of("hsm-gateway::bin/hsm-gateway::"), Tier::Second);
    }
}
