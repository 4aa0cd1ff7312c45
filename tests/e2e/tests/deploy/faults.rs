//! The fault matrix: everything that a server uses fails in every way, and the rules of
//! docs/internals/fault-matrix.md must hold. `faults/rows.toml` has the rows.
//!
//! Each cell has its own mount, PID and network namespaces, with a copy of one installation.
//!
//! * `HSM_TEST_SEED` selects another sample.
//! * `HSM_TEST_CELLS` limits the full run to the cells whose names match a regular expression.
//! * `HSM_TEST_THREADS` is the number of its cells that run at once.
//! * `HSM_TEST_LOGS` is a directory for the logs of the cells that violate a rule.

mod alerts;
mod cell;
mod exceptions;
mod injection;
mod probes;
mod relay;
mod rows;
mod settings;
mod world;

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;
use std::sync::Mutex;
use std::time::Duration;
use std::{env, fs, thread};

use hsm_e2e::writers::Rng;
use hsm_e2e::{CommandOutput, binary, run, sample_or_full, tool};
use regex::Regex;

use exceptions::Exception;
use rows::{Cell, Fault, Job, Matrix, Resource, SERVERS};
use world::shell;

/// The time in which `/readyz` must follow a change, as the manual promises.
const PROMISED_LIMIT: Duration = Duration::from_secs(10);

/// The same beside other tests, which may starve a cell.
const GENEROUS_LIMIT: Duration = Duration::from_secs(20);

/// The rules that a cell violates, each with its evidence.
type Violations = Vec<(String, String)>;

#[test]
#[ignore = "needs privileged, etcd, faketime, iproute2, knot, pebble, postgresql, \
            promtool, python3, softhsm, tinyproxy"]
fn a_sample_of_the_cells_follows_the_rules() {
    let template = Template::create();
    let matrix = Matrix::load();
    let exceptions = Exception::all();
    let mut cells = template.cells();
    // These wait for a minute, or until the time is over.
    cells.retain(|cell| {
        let waits = ["alert", "isolation", "page", "readyz", "reload", "repair", "service"]
            .iter()
            .any(|rule| exceptions.iter().any(|exception| exception.covers(cell, rule)));
        !waits
            && !matches!(matrix.rows[&cell.server][&cell.row].job, Some(Job::Backup | Job::Traces))
    });
    let mut random = Rng::seeded(seed());
    let sample = (0..sample_or_full(3, 24))
        .map(|_| cells.swap_remove(random.below(cells.len() as u64) as usize));
    template.run_all(sample.collect(), 6, GENEROUS_LIMIT);
}

#[test]
#[ignore = "manual: takes half an hour; needs privileged, etcd, faketime, iproute2, knot, pebble, \
            postgresql, promtool, python3, softhsm, tinyproxy"]
fn all_cells_follow_the_rules() {
    let template = Template::create();
    let mut cells = template.cells();
    let filter = env::var("HSM_TEST_CELLS").ok().map(|filter| Regex::new(&filter).unwrap());
    cells.retain(|cell| filter.as_ref().is_none_or(|filter| filter.is_match(&cell.to_string())));
    let threads = env::var("HSM_TEST_THREADS").map_or(18, |threads| threads.parse().unwrap());
    let unused = template.run_all(cells, threads, PROMISED_LIMIT);
    assert!(filter.is_some() || unused.is_empty(), "no cell needs these exceptions: {unused:#?}");
}

#[test]
#[ignore = "needs privileged, etcd, faketime, iproute2, knot, pebble, postgresql, \
            promtool, python3, softhsm, tinyproxy"]
fn a_reload_to_an_unusable_path_costs_no_request_and_no_protection() {
    let matrix = Matrix::load();
    let rows = matrix.rows["proxy"].iter().filter(|(name, row)| {
        // No setting names these two. `site_options` tests the files that are part of `--config`.
        !["--config", "site.cert (file in a directory)"].contains(&name.as_str())
            && matches!(
                row.resource,
                Resource::File(_) | Resource::Directory(_) | Resource::Output(_)
            )
    });
    // The sample has one row in four, and the seed selects the first.
    let stride = sample_or_full(4, 1);
    let rows = rows.skip(seed() as usize % stride).step_by(stride);
    let cells = rows.map(|(name, _)| Cell {
        server: "proxy".into(),
        row: name.clone(),
        fault: Fault::Misnamed,
        at_start: false,
    });
    Template::create().run_all(cells.collect(), 4, GENEROUS_LIMIT);
}

fn seed() -> u64 {
    env::var("HSM_TEST_SEED").map_or(1, |seed| seed.parse().unwrap())
}

/// Creates the template or runs a cell, in the namespaces that [`Template::enter`] has made.
#[test]
#[ignore = "helper"]
fn in_namespaces() {
    let Ok(task) = env::var("HSM_TEST_CELL") else { return };
    shell("ip link set lo up; mount -t tmpfs -o size=8g,mode=700,uid=65534 none world");
    let task: Option<(Cell, Duration)> = serde_json::from_str(&task).unwrap();
    if task.is_some() {
        shell("cp -aT template world");
    }
    env::set_current_dir("world").unwrap();
    let Some((cell, limit)) = task else {
        let script = &rows::read("tests/e2e/tests/deploy/faults/setup.sh");
        run(&mut world::command("timeout", &["200", "sh", "-c", script])).success();
        return shell("cp -a . ../template");
    };
    let outcome = std::panic::catch_unwind(|| cell::run_cell(&cell, limit));
    let logs = run(Command::new("sh").args(["-c", "tail -n 40 logs/*"])).stdout;
    eprintln!("{logs}");
    outcome.unwrap();
}

/// A directory with the programs, and the installation that each cell copies.
struct Template(tempfile::TempDir);

impl Template {
    fn create() -> Self {
        tool::require_privileged();
        tool::require_all(["etcd", "faketime", "ip", "knotd", "pebble", "pg_createcluster"]);
        tool::require_all(["promtool", "python3", "softhsm2-util", "tinyproxy"]);
        // The servers' user must be able to enter it.
        let public = fs::Permissions::from_mode(0o755);
        let directory = tempfile::Builder::new().permissions(public).tempdir_in("/tmp").unwrap();
        for name in ["bin", "world"] {
            fs::create_dir(directory.path().join(name)).unwrap();
        }
        for program in SERVERS.map(|server| format!("hsm-{server}")).iter().chain([&"hsm".into()]) {
            fs::copy(binary(program), directory.path().join("bin").join(program)).unwrap();
        }
        for (folder, script) in [("controller", "api_server.py"), ("faults", "kubernetes.py")] {
            let text = rows::read(&format!("tests/e2e/tests/deploy/{folder}/{script}"));
            fs::write(directory.path().join("bin").join(script), text).unwrap();
        }
        let template = Self(directory);
        template.enter(None).success();
        template
    }

    fn cells(&self) -> Vec<Cell> {
        Matrix::load().cells(|file| self.0.path().join("template/expired").join(file).exists())
    }

    fn enter(&self, task: Option<(&Cell, Duration)>) -> CommandOutput {
        // Each cell is a session, and so a scheduling group of its own. Otherwise busy cells starve
        // the engines' workers, which run at a low priority.
        let mut command = Command::new("timeout");
        command.args(["--foreground", "-sKILL", "600", "unshare"]);
        command.args(["--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"]);
        command.arg("setsid").arg(env::current_exe().unwrap());
        command.args(["--exact", "faults::in_namespaces", "--ignored", "--nocapture"]);
        command.env("HSM_TEST_CELL", serde_json::to_string(&task).unwrap());
        run(command.current_dir(self.0.path()))
    }

    /// Runs cells, and asserts that each violation is a documented exception. Returns the
    /// exceptions that no cell needed.
    fn run_all(&self, cells: Vec<Cell>, threads: usize, limit: Duration) -> Vec<Exception> {
        let total = cells.len();
        // An idle shared store costs several times as much CPU time as a whole other cell.
        let matrix = Matrix::load();
        let (heavy, light) = cells.into_iter().partition(|cell| {
            matrix.settings(&matrix.rows[&cell.server][&cell.row]).contains_key("store-link")
        });
        let mut results = self.run_parallel(light, threads, limit);
        results.extend(self.run_parallel(heavy, threads.div_ceil(3), limit));
        results.retain(|(_, violations)| !violations.is_empty());
        let exceptions = Exception::all();
        let mut failures = Vec::new();
        for (cell, violations) in &results {
            let is_excused = |rule: &str| exceptions.iter().any(|it| it.covers(cell, rule));
            let rules: Vec<_> = violations.iter().filter(|(rule, _)| !is_excused(rule)).collect();
            failures.extend((!rules.is_empty()).then(|| format!("{cell}: {rules:?}")));
        }
        let excused = results.len() - failures.len();
        println!("{total} cells: {} failed, {excused} are exceptions", failures.len());
        assert!(failures.is_empty(), "{}", failures.join("\n"));
        let is_needed = |exception: &Exception| {
            results.iter().any(|(cell, violations)| {
                violations.iter().any(|(rule, _)| exception.covers(cell, rule))
            })
        };
        exceptions.into_iter().filter(|exception| !is_needed(exception)).collect()
    }

    fn run_parallel(
        &self,
        cells: Vec<Cell>,
        threads: usize,
        limit: Duration,
    ) -> Vec<(Cell, Violations)> {
        let queue = Mutex::new(cells.into_iter());
        let work = || {
            let cells = std::iter::from_fn(|| queue.lock().unwrap().next());
            cells.map(|cell| (cell.clone(), self.run(&cell, limit))).collect::<Vec<_>>()
        };
        thread::scope(|scope| {
            let threads: Vec<_> = (0..threads).map(|_| scope.spawn(work)).collect();
            threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect()
        })
    }

    fn run(&self, cell: &Cell, limit: Duration) -> Violations {
        let output = self.enter(Some((cell, limit)));
        let lines = output.stdout.lines().filter_map(|line| line.strip_prefix("violation "));
        let mut violations: Vec<_> = lines
            .filter_map(|line| line.split_once(": "))
            .map(|(rule, evidence)| (rule.to_owned(), evidence.to_owned()))
            .collect();
        if output.code != Some(0) {
            violations.push(("test".to_owned(), output.stderr.clone()));
        }
        let rules: Vec<_> = violations.iter().map(|(rule, _)| rule).collect();
        println!("{cell}: {rules:?}");
        if let Some(directory) = env::var_os("HSM_TEST_LOGS").filter(|_| !rules.is_empty()) {
            let file = Path::new(&directory).join(cell.to_string());
            fs::write(file, output.stdout + &output.stderr).unwrap();
        }
        violations
    }
}
