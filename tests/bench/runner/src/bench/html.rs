//! Renders the report as a self-contained HTML page.

pub(super) mod plots;

use std::fmt::Write as _;

use super::results::{Comparison, Latency, Ratio, Results, ServerResults};
use super::tail::Tail;

const STYLE: &str = "body{font:16px/1.5 system-ui,sans-serif;max-width:60rem;margin:2rem \
                     auto;padding:0 1rem;\
color:#1b1f24;background:#fff}table{border-collapse:collapse;margin:1rem \
                     0;display:block;overflow-x:auto}td,th{padding:.25rem .75rem;\
text-align:right;border-bottom:1px solid #d8dee4}td:first-child,th:first-child{text-align:left}\
svg text{font:14px system-ui,sans-serif;fill:currentColor}.small{color:#57606a;font-size:.9rem}\
@media(prefers-color-scheme:dark){body{color:#e6edf3;background:#0d1117}td,th{border-color:#30363d}\
.small{color:#8b949e}}";

/// Width of the longest bar, in pixels.
const MAX_BAR_WIDTH: f64 = 560.0;
/// Height of a row, in pixels.
const ROW_HEIGHT: f64 = 32.0;
/// Width of the column of names, in pixels.
const NAME_COLUMN_WIDTH: f64 = 220.0;
/// Width of the number after a bar, in pixels.
const LABEL_WIDTH: f64 = 90.0;
const WIDTH: f64 = NAME_COLUMN_WIDTH + MAX_BAR_WIDTH + LABEL_WIDTH;

/// Colours for our proxy, and for the programs of a server.
const COLOURS: [&str; 3] = ["#1f6feb", "#8957e5", "#3fb950"];
/// The colour of the first program of any other server.
const PEER_COLOUR: &str = "#8b949e";

pub(crate) fn page(results: &Results, benchmark: &str) -> String {
    let machine = &results.machine;
    let sections: String = results.comparisons.iter().map(section).collect();
    format!(
        "<!doctype html>\n<html lang=\"en\"><meta charset=\"utf-8\"><meta name=\"viewport\" \
         content=\"width=device-width\">\
         <title>hsm-proxy and its peers: {benchmark}</title>\n\
         <style>{STYLE}</style>\n<h1>hsm-proxy and its peers, per CPU-second</h1>\n\
         <p>CPU time is user and system of all processes of a server. Bars are medians over \
         {rounds} times {seconds}&nbsp;s, \
         dots the rounds. Every server on one core, the client on another, in turns. Handshakes \
         are {concurrency} at a time.</p>\n\
         {sections}{tail}\n\
         <p class=\"small\">{timestamp}; {processor}, {cores} cores, Linux {kernel}; {compiler}; \
         {openssl}; commit {commit}. \
         Repeat it: <code>cargo xtask bench {benchmark} --rounds {rounds} --seconds \
         {seconds}</code></p>\n</html>\n",
        benchmark = escape(benchmark),
        rounds = results.rounds,
        seconds = results.seconds,
        concurrency = results.concurrency,
        tail = results.tail.as_ref().map(tail).unwrap_or_default(),
        timestamp = escape(&results.timestamp),
        processor = escape(&machine.processor),
        cores = machine.cores,
        kernel = escape(&machine.kernel),
        compiler = escape(&machine.compiler),
        openssl = escape(&machine.openssl),
        commit = escape(&machine.commit),
    )
}

fn section(comparison: &Comparison) -> String {
    let Comparison { title, unit, servers, .. } = comparison;
    format!(
        "<h2>{title}</h2>\n{ratios}\n<h3>{unit} per CPU-second</h3>\n{rates}\n\
         <h3>CPU-microseconds of each, by program</h3>\n{costs}\n\
         {latency}{table}\n",
        title = escape(title),
        unit = escape(unit),
        ratios = ratios(&comparison.ratios),
        rates = rates(servers),
        costs = costs(servers),
        latency = latencies(servers),
        table = table(servers),
    )
}

fn rates(servers: &[ServerResults]) -> String {
    let rates = servers
        .iter()
        .flat_map(|server| &server.rounds)
        .map(|measurement| measurement.per_cpu_second);
    let scale = MAX_BAR_WIDTH / rates.fold(1.0, f64::max);
    let mut chart = Chart::default();
    for (index, server) in servers.iter().enumerate() {
        let median = server.per_cpu_second();
        chart.bar(server.name, &[(colour(index, 0), median * scale)], &format!("{median:.0}"));
        for measurement in &server.rounds {
            chart.dot(measurement.per_cpu_second * scale);
        }
    }
    chart.svg("bar chart of rates")
}

fn costs(servers: &[ServerResults]) -> String {
    let totals =
        servers.iter().map(|server| server.costs().iter().map(|(_, cost)| cost).sum::<f64>());
    let scale = MAX_BAR_WIDTH / totals.fold(f64::MIN_POSITIVE, f64::max);
    let mut chart = Chart::default();
    for (index, server) in servers.iter().enumerate() {
        let costs = server.costs();
        let parts: Vec<(&str, f64)> = costs
            .iter()
            .enumerate()
            .map(|(part, (_, cost))| (colour(index, part), cost * scale))
            .collect();
        let total: f64 = costs.iter().map(|(_, cost)| cost).sum();
        let labels: Vec<String> =
            costs.iter().map(|(program, cost)| format!("{program} {cost:.1}")).collect();
        let label = if labels.len() > 1 { labels.join(" + ") } else { format!("{total:.1}") };
        chart.bar_inside(server.name, &parts, &label);
    }
    chart.svg("bar chart of costs")
}

/// Selects one of the latencies.
type Selector = fn(&Latency) -> f64;

/// Draws the latencies on a logarithmic scale, because the tail is far from the median.
fn latencies(servers: &[ServerResults]) -> String {
    let quantile_ms = |server: &ServerResults, select: Selector| {
        server.median_of(|measurement| measurement.latency.as_ref().map(select))
    };
    const QUANTILES: [(&str, Selector); 4] = [
        ("p50", |latency| latency.p50_ms),
        ("p90", |latency| latency.p90_ms),
        ("p99", |latency| latency.p99_ms),
        ("p99.9", |latency| latency.p999_ms),
    ];
    let all: Vec<f64> = servers
        .iter()
        .flat_map(|server| QUANTILES.iter().filter_map(|(_, select)| quantile_ms(server, *select)))
        .collect();
    let min = all.iter().copied().fold(f64::INFINITY, f64::min).max(0.001);
    let max = all.iter().copied().fold(0.002, f64::max);
    if all.is_empty() {
        return String::new();
    }
    let position = |ms: f64| {
        (ms.max(min) / min).ln() / (max / min).ln().max(f64::MIN_POSITIVE) * MAX_BAR_WIDTH
    };
    let mut chart = Chart::default();
    for (index, server) in servers.iter().enumerate() {
        let Some(slowest) = quantile_ms(server, |latency| latency.p999_ms) else { continue };
        chart.line(server.name, &format!("{slowest:.1} ms"));
        for (name, select) in QUANTILES {
            if let Some(ms) = quantile_ms(server, select) {
                chart.tick(position(ms), colour(index, 0), &format!("{name} {ms:.2} ms"));
            }
        }
    }
    let svg = chart.svg("latencies");
    format!("<h3>Latency: p50, p90, p99, p99.9, logarithmic</h3>\n{svg}\n")
}

fn colour(server: usize, part: usize) -> &'static str {
    match (server, part) {
        (0, part) => COLOURS[part % COLOURS.len()],
        (_, 0) => PEER_COLOUR,
        (_, part) => COLOURS[part % COLOURS.len()],
    }
}

/// A chart with one bar in each row.
#[derive(Default)]
struct Chart {
    rows: String,
    height: f64,
}

impl Chart {
    /// Adds a bar whose label is in the column to the right of the longest bar.
    fn bar(&mut self, name: &str, parts: &[(&str, f64)], label: &str) {
        self.row(name, parts, NAME_COLUMN_WIDTH + MAX_BAR_WIDTH + 14.0, label);
    }

    /// Adds a bar whose label follows it, or overlaps it if the bar is long.
    fn bar_inside(&mut self, name: &str, parts: &[(&str, f64)], label: &str) {
        let length: f64 = parts.iter().map(|(_, width)| width).sum();
        self.row(name, parts, NAME_COLUMN_WIDTH + length.min(MAX_BAR_WIDTH * 0.6) + 8.0, label);
    }

    fn line(&mut self, name: &str, label: &str) {
        self.row(name, &[], NAME_COLUMN_WIDTH + MAX_BAR_WIDTH + 14.0, label);
    }

    fn row(&mut self, name: &str, parts: &[(&str, f64)], label_x: f64, label: &str) {
        let text_y = self.height + ROW_HEIGHT / 2.0 + 5.0;
        let mut x = NAME_COLUMN_WIDTH;
        let _ = write!(self.rows, "<text x=\"0\" y=\"{text_y}\">{}</text>", escape(name));
        for (fill, width) in parts {
            let _ = write!(
                self.rows,
                "<rect x=\"{x:.1}\" y=\"{}\" width=\"{width:.1}\" height=\"{}\" fill=\"{fill}\"/>",
                self.height + 8.0,
                ROW_HEIGHT - 16.0
            );
            x += width;
        }
        let _ =
            write!(self.rows, "<text x=\"{label_x:.1}\" y=\"{text_y}\">{}</text>", escape(label));
        self.height += ROW_HEIGHT;
    }

    /// Adds a dot to the last row.
    fn dot(&mut self, x: f64) {
        let x = NAME_COLUMN_WIDTH + x;
        let y = self.height - ROW_HEIGHT / 2.0;
        let _ = write!(
            self.rows,
            "<circle cx=\"{x:.1}\" cy=\"{y}\" r=\"4\" fill=\"#d29922\" fill-opacity=\".8\"/>"
        );
    }

    fn tick(&mut self, x: f64, fill: &str, title: &str) {
        let x = NAME_COLUMN_WIDTH + x;
        let y = self.height - ROW_HEIGHT + 10.0;
        let _ = write!(
            self.rows,
            "<rect x=\"{x:.1}\" y=\"{y}\" width=\"4\" height=\"{}\" \
             fill=\"{fill}\"><title>{}</title></rect>",
            ROW_HEIGHT - 20.0,
            escape(title)
        );
    }

    fn svg(&self, label: &str) -> String {
        format!(
            "<svg viewBox=\"0 0 {WIDTH} {}\" width=\"100%\" role=\"img\" \
             aria-label=\"{label}\">{}</svg>",
            self.height, self.rows
        )
    }
}

fn table(servers: &[ServerResults]) -> String {
    let rounds = servers.iter().map(|server| server.rounds.len()).max().unwrap_or(0);
    let mut text = "<table><tr><th>per CPU-second</th><th>median</th>".to_owned();
    for round in 1..=rounds {
        let _ = write!(text, "<th>round {round}</th>");
    }
    text.push_str("<th>processes</th><th>threads</th><th>version</th></tr>");
    for server in servers {
        let _ = write!(
            text,
            "<tr><td>{}</td><td>{:.0}</td>",
            escape(server.name),
            server.per_cpu_second()
        );
        for measurement in &server.rounds {
            let _ = write!(text, "<td>{:.0}</td>", measurement.per_cpu_second);
        }
        let processes = server.processes;
        let threads = server.threads;
        let version = escape(&server.version);
        let _ = write!(text, "<td>{processes}</td><td>{threads}</td><td>{version}</td></tr>");
    }
    text + "</table>"
}

fn ratios(ratios: &[Ratio]) -> String {
    let mut text = "<ul>".to_owned();
    for Ratio { to, goal, median, interval, .. } in ratios {
        let _ = write!(text, "<li><b>{median:.2}</b> times {} ({interval})", escape(to));
        if let Some(goal) = goal {
            let verdict = if median >= goal { "met" } else { "missed" };
            let _ = write!(text, "; the goal of {goal:.2} is {verdict}");
        }
        text.push_str("</li>");
    }
    text + "</ul>"
}

fn tail(tail: &Tail) -> String {
    let mut text = "<h2>Slowest handshakes</h2><table><tr><th>what</th><th>median</th>\
                    <th>min</th><th>max</th><th>goal</th></tr>"
        .to_owned();
    for ratio in tail.ratios() {
        let verdict = if ratio.median <= ratio.goal { "met" } else { "missed" };
        let _ = write!(
            text,
            "<tr><td>{}</td><td>{:.2}</td><td>{:.2}</td><td>{:.2}</td><td>at most {:.2}: \
             {verdict}</td></tr>",
            escape(ratio.description),
            ratio.median,
            ratio.min,
            ratio.max,
            ratio.goal
        );
    }
    text + "</table>"
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

#[cfg(test)]
mod tests {
    use super::super::results::tests::sample;
    use super::*;

    #[test]
    fn the_page_is_self_contained_and_escaped() {
        let page = page(&sample(), "handshakes");
        assert!(page.contains("1 &lt;2&gt;") && !page.contains("1 <2>"));
        assert!(!page.contains("http://") && !page.contains("https://") && !page.contains("src="));
        // Three rate bars, six segments of cost bars, and twelve quantile marks.
        assert_eq!(page.matches("<rect").count(), 3 + 6 + 12);
        assert_eq!(page.matches("<circle").count(), 9);
        assert!(!page.contains("NaN"));
    }
}
