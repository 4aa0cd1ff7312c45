//! The operator's host. It also acts as the site's upstream, its client and its CA.

use std::fs;
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use hsm_e2e::page::{self, Step};
use hsm_e2e::{CommandOutput, run, wait};
use hsm_hosts::{Host, Network};

pub(crate) const TESTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/deploy");

const DEPLOYMENT_PAGES: [&str; 2] =
    [include_str!("../../../../docs/kubernetes.md"), include_str!("../../../../docs/aws.md")];

pub(crate) struct Workstation {
    host: Host,
    search_path: String,
}

impl Workstation {
    /// Boots it as host 1, with `programs` first in its `PATH`. Its file `hosts` stands in for the
    /// DNS.
    pub(crate) fn boot(network: &Network, folder: &Path, programs: &[PathBuf]) -> Self {
        let others = std::env::var("HSM_E2E_PATH").or_else(|_| std::env::var("PATH")).unwrap();
        let directories = programs.iter().cloned().chain(std::env::split_paths(&others));
        let search_path = std::env::join_paths(directories).unwrap().into_string().unwrap();
        let this = Self { host: Host::boot(network, 1, folder), search_path };
        fs::write(this.path("hosts"), "127.0.0.1 localhost\n").unwrap();
        this.sh("set_up_workstation");
        this.serve("web", "busybox httpd -f -p 80 -h pages");
        this
    }

    /// Runs a shell script with the functions of `workstation.sh` defined.
    pub(crate) fn attempt(&self, lines: &str) -> CommandOutput {
        let mut shell = Command::new("timeout");
        shell.args([
            "900",
            "nsenter",
            "--net",
            "--target",
            &self.namespaces().init_pid().to_string(),
        ]);
        run(shell.arg("env").args(self.shell(lines)))
    }

    /// Like [`Self::attempt`], but asserts success and returns the output.
    #[track_caller]
    pub(crate) fn sh(&self, lines: &str) -> String {
        let output = self.attempt(lines);
        assert_eq!(output.code, Some(0), "{lines}\n{}\n{}", output.stdout, output.stderr);
        output.stdout.trim().to_owned()
    }

    /// Retries a script until it succeeds.
    #[track_caller]
    pub(crate) fn until(&self, lines: &str) {
        wait::until(lines, 4 * wait::DEFAULT_TIMEOUT, || {
            std::thread::sleep(Duration::from_secs(1));
            (self.attempt(lines).code == Some(0)).then_some(())
        });
    }

    /// Runs a script in the background.
    pub(crate) fn serve(&self, name: &str, lines: &str) {
        self.start(name, Path::new("env"), &self.shell(lines));
    }

    /// Runs the commands below a heading of the [`DEPLOYMENT_PAGES`].
    #[track_caller]
    pub(crate) fn follow_doc_section(&self, heading: &str) -> String {
        println!("following {heading}");
        self.sh(&commands(heading))
    }

    /// Runs `action` while new clients keep connecting, and asserts that all of them get the page.
    #[track_caller]
    pub(crate) fn assert_no_downtime(&self, what: &str, action: impl FnOnce()) {
        self.sh("rm -f enough visits.log");
        self.serve("visits", "until [ -e enough ]; do visit_repeatedly || true; done");
        let await_more = || {
            let before = self.log("visits").lines().count();
            wait::eventually("visits", || self.log("visits").lines().count() > before + 10);
        };
        let start = Instant::now();
        await_more();
        action();
        await_more();
        self.sh("touch enough");
        wait::eventually("the last visit", || !self.is_running("visits"));
        let log = self.log("visits");
        let (served, failed): (Vec<_>, Vec<_>) = log.lines().partition(|line| *line == "a page");
        let seconds = start.elapsed().as_secs();
        println!("{what}: {} visits served, {} failed, in {seconds} s", served.len(), failed.len());
        assert!(failed.is_empty(), "{failed:?}");
    }

    /// Returns the arguments for `env`. The environment is cleared, so that no variable naming a
    /// real cluster or account gets through.
    fn shell(&self, lines: &str) -> Vec<String> {
        // Only the template's test needs these, and `cargo xtask images --check` sets them.
        let variable = |name| std::env::var(name).unwrap_or_default();
        vec![
            "-i".to_owned(),
            format!("PATH={}", self.search_path),
            format!("PACKAGES={}", variable("HSM_E2E_PACKAGES")),
            format!("DEBIAN={}/check/debian", variable("HSM_E2E_IMAGES")),
            format!("HOME={}", self.path("").display()),
            format!("TESTS={TESTS}"),
            "unshare".to_owned(),
            "--mount".to_owned(),
            "sh".to_owned(),
            "-euc".to_owned(),
            format!("cd; . \"$TESTS/workstation.sh\"\n{lines}"),
        ]
    }
}

impl Deref for Workstation {
    type Target = Host;

    fn deref(&self) -> &Host {
        &self.host
    }
}

/// The commands below a heading of the [`DEPLOYMENT_PAGES`].
pub(crate) fn commands(heading: &str) -> String {
    script(&DEPLOYMENT_PAGES, heading)
}

/// The commands below a heading of a page in docs.
pub(crate) fn page_commands(name: &str, heading: &str) -> String {
    let page = fs::read_to_string(format!("{TESTS}/../../../../docs/{name}")).unwrap();
    script(&[&page], heading)
}

fn script(pages: &[&str], heading: &str) -> String {
    let lines = page::steps(pages, heading).into_iter().filter_map(|step| match step {
        Step::Command(line) => Some(line + "\n"),
        Step::File { .. } => None,
    });
    lines.collect()
}
