//! Evaluates the shipped alert rules on scraped metrics, with promtool.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;
use std::sync::LazyLock;
use std::time::SystemTime;

use hsm_e2e::run;
use serde_json::json;

use super::probes::plain;
use super::rows::read;

static RULES: LazyLock<String> = LazyLock::new(|| read("docs/prometheus/alerts.yml"));

/// The values of the series that the rules use.
#[derive(Clone, PartialEq)]
pub(super) struct Scrape(BTreeMap<String, f64>);

impl Scrape {
    pub(super) fn new(servers: &[&str]) -> Self {
        let mut values = BTreeMap::new();
        let targets = [("proxy", 9443), ("kms", 9599), ("gateway", 9444)];
        for (server, port) in targets.into_iter().filter(|(name, _)| servers.contains(name)) {
            let page = plain(port, "/metrics", "", b"");
            let target = format!("job=\"hsm-{server}\",instance=\"{port}\"");
            values.insert(format!("up{{{target}}}"), f64::from(u8::from(page.is_ok())));
            for line in page.body.lines().filter(|line| line.starts_with("hsm_")) {
                let (series, value) = line.rsplit_once(' ').unwrap();
                let (name, labels) = series.split_once('{').unwrap_or((series, "}"));
                if RULES.contains(name) {
                    values.insert(format!("{name}{{{target},{labels}"), value.parse().unwrap());
                }
            }
        }
        Self(values)
    }

    /// Returns the alerts that are pending or fire. Counters have risen since `earlier`.
    pub(super) fn alerts(&self, earlier: &Self) -> BTreeSet<String> {
        // promtool's clock starts at 0, and the rules are evaluated at `NOW`.
        const NOW: f64 = 120.0;
        let shift = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs_f64() - NOW;
        let series = self.0.iter().map(|(series, &value)| {
            let name = series.split('{').next().unwrap();
            let values = if name.ends_with("_total") || name.ends_with("_count") {
                let first = earlier.0.get(series).filter(|&&first| first <= value);
                format!("0+{}x2", value - first.unwrap_or(&0.0))
            } else if name.ends_with("_timestamp_seconds") {
                format!("{}+0x2", (value - shift).round())
            } else {
                format!("{value}+0x2")
            };
            json!({ "series": series, "values": values })
        });
        // No alert is expected, so promtool lists those that it finds.
        let query = json!({ "expr": "ALERTS", "eval_time": "2m" });
        let series: Vec<_> = series.collect();
        let test = json!({ "interval": "1m", "input_series": series, "promql_expr_test": [query] });
        let file = json!({ "rule_files": ["alerts.yml"], "tests": [test] });
        std::fs::write("client/alerts.yml", &*RULES).unwrap();
        std::fs::write("client/test.yml", file.to_string()).unwrap();
        let output = run(Command::new("promtool").args(["test", "rules", "client/test.yml"]));
        let text = output.stdout + &output.stderr;
        let names = text.split("alertname=\"").skip(1).filter_map(|rest| rest.split('"').next());
        let names: BTreeSet<_> = names.map(str::to_owned).collect();
        assert_eq!(output.code == Some(0), names.is_empty(), "{text}");
        names
    }
}
