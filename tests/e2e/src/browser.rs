//! Runs Debian's Chromium in headless mode.

use std::path::{Path, PathBuf};
use std::process::Command;

use crate::tool;
use crate::{CommandOutput, run};

/// A browser with a temporary profile.
#[derive(Debug)]
pub struct Browser {
    program: PathBuf,
    directory: tempfile::TempDir,
}

impl Browser {
    /// Finds Chromium and creates a directory for its profile.
    ///
    /// # Panics
    ///
    /// If Chromium is missing, or the directory can't be created.
    pub fn find() -> Self {
        let program = tool::require("chromium");
        Self { program, directory: tempfile::tempdir().expect("a temporary directory") }
    }

    /// Returns the browser's home directory.
    pub fn home(&self) -> &Path {
        self.directory.path()
    }

    /// Adds a root certificate to the browser's trust store, with NSS's `certutil`.
    ///
    /// # Panics
    ///
    /// If that fails.
    pub fn trust(&self, root: &Path) {
        let database = self.directory.path().join(".pki/nssdb");
        std::fs::create_dir_all(&database).expect("a writable directory");
        let mut add = Command::new(tool::require("certutil"));
        add.args(["-A", "-n", "root", "-t", "C,,", "-d"]);
        run(add.arg(format!("sql:{}", database.display())).arg("-i").arg(root)).success();
    }

    /// Loads a page in a window of `size` (`WIDTH,HEIGHT` in pixels) and runs it for four seconds
    /// of virtual time. Virtual time skips ahead while the page is idle.
    pub fn load(&self, size: &str, url: &str, arguments: &[&str]) -> CommandOutput {
        let mut command = Command::new("timeout");
        command.arg("120").arg(&self.program).args([
            "--headless",
            "--no-sandbox",
            "--disable-gpu",
            "--disable-dev-shm-usage",
            "--hide-scrollbars",
            "--no-proxy-server",
            "--virtual-time-budget=4000",
        ]);
        command.arg(format!("--user-data-dir={}", self.directory.path().display()));
        command.arg(format!("--window-size={size}")).args(arguments).arg(url);
        run(command.env("HOME", self.directory.path()))
    }

    /// Returns the DOM after the page's scripts have run.
    ///
    /// # Panics
    ///
    /// If the browser fails.
    pub fn document(&self, size: &str, url: &str) -> String {
        self.load(size, url, &["--dump-dom"]).success()
    }

    /// Returns a PNG screenshot. If `HSM_E2E_SCREENSHOTS` names a directory, a copy is saved there
    /// as `name`.
    ///
    /// # Panics
    ///
    /// If the browser fails.
    pub fn screenshot(&self, name: &str, size: &str, url: &str, arguments: &[&str]) -> Vec<u8> {
        let file = self.directory.path().join(name);
        let screenshot_arg = format!("--screenshot={}", file.display());
        self.load(size, url, &[&[&*screenshot_arg], arguments].concat()).success();
        if let Some(directory) = std::env::var_os("HSM_E2E_SCREENSHOTS") {
            std::fs::copy(&file, Path::new(&directory).join(name))
                .expect("the screenshot is copied");
        }
        std::fs::read(file).expect("the screenshot exists")
    }
}
