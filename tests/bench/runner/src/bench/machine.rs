//! Describes the machine, for the report.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde::Serialize;

use super::cores::version_of;

/// Properties of the machine that influence the results.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct Machine {
    pub(crate) processor: String,
    pub(crate) cores: usize,
    pub(crate) kernel: String,
    pub(crate) compiler: String,
    pub(crate) openssl: String,
    pub(crate) commit: String,
}

pub(crate) fn describe(root: &Path) -> Machine {
    let read = |path: &str| fs::read_to_string(path).unwrap_or_default();
    let processor = read("/proc/cpuinfo")
        .lines()
        .find_map(|line| {
            Some(line.strip_prefix("model name")?.split_once(':')?.1.trim().to_owned())
        })
        .unwrap_or_else(|| "unknown".to_owned());
    let processor = match std::env::var("OPENSSL_ia32cap") {
        Ok(mask) => format!("{processor}, OPENSSL_ia32cap={mask}"),
        Err(_) => processor,
    };
    let commit = Command::new("git")
        .args(["describe", "--always", "--dirty", "--abbrev=12"])
        .current_dir(root)
        .output()
        .ok()
        .filter(|output| output.status.success())
        .map_or_else(
            || "unknown".to_owned(),
            |output| String::from_utf8_lossy(&output.stdout).trim().to_owned(),
        );
    Machine {
        processor,
        cores: std::thread::available_parallelism().map_or(1, Into::into),
        kernel: read("/proc/sys/kernel/osrelease").trim().to_owned(),
        compiler: version_of(Path::new("rustc"), "--version"),
        openssl: version_of(Path::new("openssl"), "version"),
        commit,
    }
}
