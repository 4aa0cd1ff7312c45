//! Draws the plots of docs/performance.md from the stored results.

use std::path::Path;
use std::{fs, io};

use serde_json::Value;

use super::{COLOURS, Chart, MAX_BAR_WIDTH, PEER_COLOUR, WIDTH};
use xtask::cargo::Workspace;
use xtask::error::Error;

/// An image has its own background, because the page's theme may differ from the browser's.
const STYLE: &str = "svg{font:14px system-ui,sans-serif;fill:#1b1f24;background:#fff}\
                     @media(prefers-color-scheme:dark){svg{fill:#e6edf3;background:#0d1117}}";

/// Returns `None` if the report lacks a figure or has no row for the plot.
type Plot = fn(&Value) -> Option<Chart>;

const PLOTS: [(&str, Plot); 2] = [("overload", overload), ("page", page)];

/// A bar that is solid up to one value and faint up to another, with a mark at a third.
struct Bar<'a> {
    group: String,
    server: &'a str,
    solid: f64,
    faint: f64,
    mark: f64,
    label: String,
}

pub(crate) fn write_plots() -> Result<(), Error> {
    let workspace = Workspace::find()?;
    for (name, plot) in PLOTS {
        let file = workspace.root().join(format!("docs/{name}.svg"));
        fs::write(&file, image(workspace.root(), name, plot)?).map_err(Error::file(&file))?;
        println!("written: {}", file.display());
    }
    Ok(())
}

fn image(root: &Path, name: &str, plot: Plot) -> Result<String, Error> {
    let file = root.join(format!("loadtest/results/{name}.json"));
    let chart = fs::read(&file).and_then(|json| {
        let problem = format!("the plot's figures are missing; run `cargo xtask bench {name}`");
        plot(&serde_json::from_slice(&json)?).ok_or_else(|| io::Error::other(problem))
    });
    let Chart { rows, height } = chart.map_err(Error::file(&file))?;
    Ok(format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" viewBox=\"-12 0 {} {height}\">\
         <style>{STYLE}</style>{rows}</svg>\n",
        WIDTH + 24.0
    ))
}

fn overload(report: &Value) -> Option<Chart> {
    let mut bars = Vec::new();
    for row in report["rows"].as_array()?.iter().filter(|row| row["invalid"].is_null()) {
        let group = match row["load"].as_str()?.split_once('-') {
            Some(("rsa", factor)) => format!("RSA-4096, {factor}"),
            Some(("p256", factor)) => format!("P-256, {factor}"),
            _ => continue,
        };
        let figures = row["figures"].as_array()?;
        let figure = |name: &str| figures.iter().find(|it| it["name"] == name)?["value"].as_f64();
        let solid = figure("goodput %")?;
        let faint = 100.0 * figure("offered/s")? / figure("capacity/s")?;
        let label = format!("{solid:.0}%");
        bars.push(Bar { group, server: row["server"].as_str()?, solid, faint, mark: 100.0, label });
    }
    draw("Solid and in percent: completed handshakes. Faint: offered ones.", "the capacity", &bars)
}

fn page(report: &Value) -> Option<Chart> {
    let seconds = |times: &Value, event: &str| Some(times[event].as_f64()? / 1000.0);
    let mut bars = Vec::new();
    for table in report["tables"].as_array()?.iter().filter(|table| table["link"] == "slow") {
        // A download has no such event.
        let Some(mark) = seconds(&table["limit_ms"], "dom-content-loaded") else { continue };
        let protocol = table["protocol"].as_str()?.replace('h', "HTTP/");
        for row in table["rows"].as_array()? {
            let server = row["server"].as_str()?;
            if matches!(server, "baseline" | "hsm-proxy-files") {
                continue;
            }
            let group = format!("The {} over {protocol}", table["page"].as_str()?);
            let solid = seconds(&row["median_ms"], "first-paint")?;
            let faint = seconds(&row["median_ms"], "dom-content-loaded")?;
            let label = format!("{solid:.1} s, {faint:.1} s");
            bars.push(Bar { group, server, solid, faint, mark, label });
        }
    }
    draw(
        "Solid: first paint. Faint: DOMContentLoaded.",
        "the link's limit for DOMContentLoaded",
        &bars,
    )
}

fn draw(legend: &str, mark: &str, bars: &[Bar<'_>]) -> Option<Chart> {
    let max = bars.iter().flat_map(|bar| [bar.solid, bar.faint, bar.mark]).reduce(f64::max)?;
    let scale = MAX_BAR_WIDTH / max;
    let mut chart = Chart::default();
    chart.line(&format!("{legend} Mark: {mark}."), "");
    for group in bars.chunk_by(|a, b| a.group == b.group) {
        chart.rows.push_str("\n<g font-weight=\"bold\">");
        chart.line(&group[0].group, "");
        chart.rows.push_str("</g>");
        for bar in group {
            let solid = if bar.server.starts_with("hsm-proxy") { COLOURS[0] } else { PEER_COLOUR };
            let faint = format!("{solid}66");
            let rest = (bar.faint - bar.solid).max(0.0);
            let parts = [(solid, bar.solid * scale), (faint.as_str(), rest * scale)];
            chart.bar(bar.server, &parts, &bar.label);
            chart.tick(bar.mark * scale, "inherit", mark);
        }
    }
    Some(chart)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_plots_show_the_stored_results() {
        let workspace = Workspace::find().unwrap();
        let root = workspace.root();
        for (name, plot) in PLOTS {
            let published = fs::read_to_string(root.join(format!("docs/{name}.svg"))).unwrap();
            let is_current = published == image(root, name, plot).unwrap();
            assert!(is_current, "docs/{name}.svg is outdated; run `cargo xtask bench --plot`");
        }
    }

    #[test]
    fn the_plots_omit_invalid_rows() {
        let figures = ["goodput %", "offered/s", "capacity/s"];
        let figures = figures.map(|name| json!({ "name": name, "value": 80 }));
        let mut row = json!({ "load": "rsa-2x", "server": "nginx", "figures": figures });
        assert!(overload(&json!({ "rows": [row] })).unwrap().rows.contains(">80%<"));
        row["invalid"] = "the client fell behind".into();
        assert!(overload(&json!({ "rows": [row] })).is_none());
    }
}
