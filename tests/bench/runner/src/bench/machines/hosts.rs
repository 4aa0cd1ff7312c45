//! The clusters that are measured, and their client.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use hsm_hosts::{Cluster, ClusterOptions};
use serde_json::Value;

use crate::bench::engine_process::PASSWORD;
use xtask::error::Error;

/// A typical round trip between the availability zones of a region.
pub(super) const ROUND_TRIP: Duration = Duration::from_millis(2);

/// Boots the hosts without starting any program.
pub(super) fn boot(programs: &Path, machines: u8, etcd_members: u8) -> Result<Cluster, Error> {
    let defaults = ClusterOptions::default();
    let options = ClusterOptions { machines, etcd_members, round_trip: ROUND_TRIP, ..defaults };
    let cluster = Cluster::boot(programs, options);
    std::fs::write(cluster.path("password"), PASSWORD)?;
    Ok(cluster)
}

/// Returns an `hsm-bench-signatures` command for the first engine of host 1 and the sockets in
/// `others`.
pub(super) fn client(cluster: &Cluster, line: &str, others: &[PathBuf]) -> Command {
    let line = format!("{line} --socket run/engine-0.sock --token token");
    let mut command = cluster.machine(1).command("hsm-bench-signatures", &line);
    command.args(others);
    command
}

/// Reads a number from a client's report.
pub(super) fn number(report: &Value, name: &str) -> Result<f64, Error> {
    report[name].as_f64().ok_or_else(|| Error::LoadReport(format!("{name} is missing")))
}

/// Returns the median, the 99th percentile and the maximum.
pub(super) fn quantiles(mut values: Vec<f64>) -> [f64; 3] {
    values.sort_unstable_by(f64::total_cmp);
    let last = values.len().saturating_sub(1);
    [50, 99, 100].map(|percent| values.get(last * percent / 100).copied().unwrap_or(f64::NAN))
}
