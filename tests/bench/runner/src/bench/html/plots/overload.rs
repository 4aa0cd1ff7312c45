//! Plots completed against offered handshakes, with one panel per key and one line per server.
//!
//! Both axes are relative to the server's capacity, because the core's speed varies between floods.

use serde_json::Value;

use super::{AXIS, GRID, Position, polyline, text};
use crate::bench::html::{COLOURS, Chart, PEER_COLOUR, WIDTH};

/// The prefix of each panel's loads, and its title.
const PANELS: [(&str, &str); 2] = [("rsa-", "RSA-4096"), ("p256-", "P-256")];

/// Each server's name in the report, its name in the legend, and its colour.
const SERVERS: [(&str, &str, &str); 6] = [
    ("hsm-proxy", "hsm-proxy", COLOURS[0]),
    ("hsm-proxy-64", "hsm-proxy, 64 workers", COLOURS[1]),
    ("nginx", "nginx", "#e5534b"),
    ("nginx-limited", "nginx, tuned backlog", "#d29922"),
    ("haproxy", "HAProxy", "#db61a2"),
    ("haproxy-limited", "HAProxy, tuned", COLOURS[2]),
];

const PANEL_WIDTH: f64 = WIDTH / PANELS.len() as f64;

/// The space left of a panel's vertical axis, for its labels.
const LEFT_MARGIN: f64 = 70.0;
const PLOT_WIDTH: f64 = PANEL_WIDTH - LEFT_MARGIN - 20.0;
const TOP: f64 = 40.0;
const BOTTOM: f64 = 290.0;

/// The top of the vertical axis. A flood with a higher goodput is invalid.
const MAX_PERCENT: u8 = 125;

const LEGEND_COLUMNS: usize = 4;
const LEGEND_ROW_HEIGHT: f64 = 24.0;

/// The result of one flood.
struct Point<'a> {
    load: &'a str,
    server: &'a str,
    /// The offered handshakes, as a multiple of the capacity.
    offered: f64,
    /// The completed handshakes, in percent of the capacity.
    completed: f64,
}

pub(super) fn plot(report: &Value) -> Option<Chart> {
    let points = points(report)?;
    let max_offered = points.iter().map(|point| point.offered).reduce(f64::max)?.ceil();
    let mut svg = String::new();
    for (index, (prefix, title)) in PANELS.into_iter().enumerate() {
        let panel = Panel { left: index as f64 * PANEL_WIDTH + LEFT_MARGIN, max_offered };
        svg += &panel.axes(title);
        // In reverse, so that no peer's line hides ours.
        for (server, _, colour) in SERVERS.into_iter().rev() {
            let line =
                points.iter().filter(|it| it.server == server && it.load.starts_with(prefix));
            svg += &panel.series(&line.collect::<Vec<_>>(), colour);
        }
    }

    let measured = SERVERS.iter().filter(|it| points.iter().any(|point| point.server == it.0));
    let mut legend: Vec<_> = measured.map(|(_, name, colour)| (*name, stroke(colour))).collect();
    legend.push(("ideal", ideal_stroke()));
    let mut y = BOTTOM + 56.0;
    for row in legend.chunks(LEGEND_COLUMNS) {
        y += LEGEND_ROW_HEIGHT;
        for (column, (name, stroke)) in row.iter().enumerate() {
            let x = LEFT_MARGIN + (WIDTH - LEFT_MARGIN) * column as f64 / LEGEND_COLUMNS as f64;
            svg += &polyline(&[(x, y - 5.0), (x + 24.0, y - 5.0)], stroke);
            svg += &text((x + 30.0, y), "start", name);
        }
    }
    Some(Chart { rows: svg, height: y + 14.0 })
}

/// Returns the valid floods, in the order of their offered load.
fn points(report: &Value) -> Option<Vec<Point<'_>>> {
    let mut points = Vec::new();
    for row in report["rows"].as_array()?.iter().filter(|row| row["invalid"].is_null()) {
        let load = row["load"].as_str()?;
        if !PANELS.iter().any(|(prefix, _)| load.starts_with(prefix)) {
            continue;
        }
        let figures = row["figures"].as_array()?;
        let figure = |name: &str| figures.iter().find(|it| it["name"] == name)?["value"].as_f64();
        points.push(Point {
            load,
            server: row["server"].as_str()?,
            offered: figure("offered/s")? / figure("capacity/s")?,
            completed: figure("goodput %")?,
        });
    }
    points.sort_by(|a, b| a.offered.total_cmp(&b.offered));
    Some(points)
}

/// The coordinate system of one key's floods.
struct Panel {
    /// The horizontal position of the vertical axis, in pixels.
    left: f64,
    max_offered: f64,
}

impl Panel {
    fn position(&self, offered: f64, completed: f64) -> Position {
        let x = self.left + PLOT_WIDTH * offered / self.max_offered;
        let y = BOTTOM - (BOTTOM - TOP) * completed / f64::from(MAX_PERCENT);
        (x, y)
    }

    /// Draws the title, the axes, the grid, and the line of a server that loses no capacity.
    fn axes(&self, title: &str) -> String {
        let right = self.left + PLOT_WIDTH;
        let centre = self.left + PLOT_WIDTH / 2.0;
        let title = text((centre, TOP - 16.0), "middle", title);
        let mut svg = format!("\n<g font-weight=\"bold\">{title}</g>");
        for percent in (0..=MAX_PERCENT).step_by(25) {
            let (_, y) = self.position(0.0, percent.into());
            svg += &polyline(&[(self.left, y), (right, y)], GRID);
            svg += &text((self.left - 8.0, y + 5.0), "end", &format!("{percent}%"));
        }
        for multiple in 0..=self.max_offered as u32 {
            let (x, _) = self.position(multiple.into(), 0.0);
            svg += &polyline(&[(x, TOP), (x, BOTTOM)], GRID);
            svg += &text((x, BOTTOM + 22.0), "middle", &format!("{multiple}×"));
        }
        svg += &polyline(&[(self.left, TOP), (self.left, BOTTOM), (right, BOTTOM)], AXIS);
        svg += &text((centre, BOTTOM + 44.0), "middle", "Offered handshakes / capacity");
        // The rotation maps (x, y) to (y, -x).
        let beside_axis = (-(TOP + BOTTOM) / 2.0, self.left - 56.0);
        let label = text(beside_axis, "middle", "Completed handshakes / capacity");
        svg += &format!("<g transform=\"rotate(-90)\">{label}</g>");

        let ideal = [(0.0, 0.0), (1.0, 100.0), (self.max_offered, 100.0)];
        let ideal = ideal.map(|(offered, completed)| self.position(offered, completed));
        svg + &polyline(&ideal, &ideal_stroke())
    }

    /// Draws one server's line, with a dot for each flood.
    fn series(&self, points: &[&Point<'_>], colour: &str) -> String {
        if points.is_empty() {
            return String::new();
        }
        let positions: Vec<_> =
            points.iter().map(|point| self.position(point.offered, point.completed)).collect();
        let mut svg = format!("\n{}", polyline(&positions, &stroke(colour)));
        for (x, y) in positions {
            svg += &format!("<circle cx=\"{x:.1}\" cy=\"{y:.1}\" r=\"4.5\" fill=\"{colour}\"/>");
        }
        svg
    }
}

fn stroke(colour: &str) -> String {
    format!("stroke=\"{colour}\" stroke-width=\"2.5\"")
}

fn ideal_stroke() -> String {
    format!("stroke=\"{PEER_COLOUR}\" stroke-width=\"1.5\" stroke-dasharray=\"5 4\"")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn row() -> Value {
        let figures = [("goodput %", 50), ("offered/s", 160), ("capacity/s", 80)];
        let figures = figures.map(|(name, value)| json!({ "name": name, "value": value }));
        json!({ "load": "rsa-2x", "server": "nginx", "figures": figures })
    }

    #[test]
    fn the_plots_place_a_flood_by_its_offered_and_completed_handshakes() {
        let svg = plot(&json!({ "rows": [row()] })).unwrap().rows;
        // The right end of the first panel, at two fifths of its height.
        assert!(svg.contains("<circle cx=\"415.0\" cy=\"190.0\""), "{svg}");
        assert_eq!(svg.matches("<circle").count(), 1);
    }

    #[test]
    fn the_plots_omit_invalid_rows() {
        let mut row = row();
        row["invalid"] = "the client fell behind".into();
        assert!(plot(&json!({ "rows": [row] })).is_none());
    }
}
