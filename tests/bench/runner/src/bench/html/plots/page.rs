//! Plots the load times on the slow link, with a bar for each page, protocol and server.

use serde_json::Value;

use super::{AXIS, GRID, polyline, text};
use crate::bench::html::{COLOURS, Chart, MAX_BAR_WIDTH, NAME_COLUMN_WIDTH, PEER_COLOUR};
use crate::bench::page::SLOW_LINK_SHAPE;

/// The distance between the labels of the time axis.
const TICK_SECONDS: f64 = 2.0;

/// One server's times for one page and protocol, in seconds.
struct Bar<'a> {
    group: String,
    server: &'a str,
    first_paint: f64,
    content_loaded: f64,
    /// The earliest `DOMContentLoaded` that the link allows.
    limit: f64,
}

pub(super) fn plot(report: &Value) -> Option<Chart> {
    let bars = bars(report)?;
    let times = bars.iter().flat_map(|bar| [bar.first_paint, bar.content_loaded, bar.limit]);
    let ticks = (times.reduce(f64::max)? / TICK_SECONDS).ceil();
    let scale = MAX_BAR_WIDTH / (ticks * TICK_SECONDS);

    let mut chart = Chart::default();
    let mbit = f64::from(SLOW_LINK_SHAPE.kbit_per_second) / 1000.0;
    let round_trip = SLOW_LINK_SHAPE.round_trip.as_millis();
    heading(&mut chart, &format!("A link of {mbit} Mbit/s with a round trip of {round_trip} ms"));
    let mark = "the link's limit for DOMContentLoaded";
    chart.line(&format!("Solid: first paint. Faint: DOMContentLoaded. Mark: {mark}."), "");
    let mut grid = String::new();
    for group in bars.chunk_by(|a, b| a.group == b.group) {
        heading(&mut chart, &group[0].group);
        let top = chart.height;
        for bar in group {
            let solid = if bar.server.starts_with("hsm-proxy") { COLOURS[0] } else { PEER_COLOUR };
            let faint = format!("{solid}66");
            let rest = (bar.content_loaded - bar.first_paint).max(0.0);
            let parts = [(solid, bar.first_paint * scale), (faint.as_str(), rest * scale)];
            let label = format!("{:.1} s, {:.1} s", bar.first_paint, bar.content_loaded);
            chart.bar(bar.server, &parts, &label);
            chart.tick(bar.limit * scale, "inherit", mark);
        }
        for (_, x) in tick_positions(ticks) {
            grid += &polyline(&[(x, top), (x, chart.height)], GRID);
        }
    }
    chart.rows.insert_str(0, &grid);
    time_axis(&mut chart, ticks);
    Some(chart)
}

fn bars(report: &Value) -> Option<Vec<Bar<'_>>> {
    let seconds = |times: &Value, event: &str| Some(times[event].as_f64()? / 1000.0);
    let mut bars = Vec::new();
    for table in report["tables"].as_array()?.iter().filter(|table| table["link"] == "slow") {
        // A download has no such event.
        let Some(limit) = seconds(&table["limit_ms"], "dom-content-loaded") else { continue };
        let protocol = table["protocol"].as_str()?.replace('h', "HTTP/");
        for row in table["rows"].as_array()? {
            let server = row["server"].as_str()?;
            if matches!(server, "baseline" | "hsm-proxy-files") {
                continue;
            }
            bars.push(Bar {
                group: format!("The {} over {protocol}", table["page"].as_str()?),
                server,
                first_paint: seconds(&row["median_ms"], "first-paint")?,
                content_loaded: seconds(&row["median_ms"], "dom-content-loaded")?,
                limit,
            });
        }
    }
    Some(bars)
}

fn heading(chart: &mut Chart, title: &str) {
    chart.rows.push_str("\n<g font-weight=\"bold\">");
    chart.line(title, "");
    chart.rows.push_str("</g>");
}

/// Returns the seconds and the horizontal position of each label on an axis with `ticks` intervals.
fn tick_positions(ticks: f64) -> impl Iterator<Item = (f64, f64)> {
    let tick = move |it| (it * TICK_SECONDS, NAME_COLUMN_WIDTH + MAX_BAR_WIDTH * it / ticks);
    (0..=ticks as u32).map(f64::from).map(tick)
}

fn time_axis(chart: &mut Chart, ticks: f64) {
    let y = chart.height;
    chart.rows.push('\n');
    chart.rows +=
        &polyline(&[(NAME_COLUMN_WIDTH, y), (NAME_COLUMN_WIDTH + MAX_BAR_WIDTH, y)], AXIS);
    for (seconds, x) in tick_positions(ticks) {
        chart.rows += &text((x, y + 20.0), "middle", &format!("{seconds} s"));
    }
    let centre = NAME_COLUMN_WIDTH + MAX_BAR_WIDTH / 2.0;
    chart.rows += &text((centre, y + 42.0), "middle", "Load time (shorter is better)");
    chart.height += 56.0;
}
