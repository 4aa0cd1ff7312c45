//! Draws the plots of docs/performance.md from the stored results.

mod page;

use std::path::Path;
use std::{fs, io};

use serde_json::Value;

use super::{Chart, WIDTH, escape};
use xtask::cargo::Workspace;
use xtask::error::Error;

/// An image has its own background, because the page's theme may differ from the browser's.
const STYLE: &str = "svg{font:14px system-ui,sans-serif;fill:#1b1f24;background:#fff}\
                     @media(prefers-color-scheme:dark){svg{fill:#e6edf3;background:#0d1117}}";

/// The stroke of an axis. Like that of the grid, it is visible on both backgrounds.
const AXIS: &str = "stroke=\"#8b949e\"";
const GRID: &str = "stroke=\"#8b949e\" stroke-opacity=\".3\"";

/// Returns `None` if the report lacks a figure or has no row for the plot.
type Plot = fn(&Value) -> Option<Chart>;

const PLOTS: [(&str, Plot); 1] = [("page", page::plot)];

/// A position in pixels, from the top left corner.
type Position = (f64, f64);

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

/// Returns a line through `positions`. `stroke` has its SVG attributes.
fn polyline(positions: &[Position], stroke: &str) -> String {
    let points: Vec<_> = positions.iter().map(|(x, y)| format!("{x:.1},{y:.1}")).collect();
    format!("<polyline points=\"{}\" fill=\"none\" {stroke}/>", points.join(" "))
}

/// Returns a label. `anchor` is its part at the position: `start`, `middle` or `end`.
fn text((x, y): Position, anchor: &str, label: &str) -> String {
    format!("<text x=\"{x:.1}\" y=\"{y:.1}\" text-anchor=\"{anchor}\">{}</text>", escape(label))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `UPDATE_EXPECT=1` redraws the plots, like `cargo xtask bench --plot`.
    #[test]
    fn the_plots_show_the_stored_results() {
        if std::env::var_os("UPDATE_EXPECT").is_some() {
            write_plots().unwrap();
        }
        let workspace = Workspace::find().unwrap();
        let root = workspace.root();
        for (name, plot) in PLOTS {
            let published = fs::read_to_string(root.join(format!("docs/{name}.svg"))).unwrap();
            let is_current = published == image(root, name, plot).unwrap();
            assert!(is_current, "docs/{name}.svg is outdated; run `cargo xtask bench --plot`");
        }
    }
}
