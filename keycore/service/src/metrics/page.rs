//! A writer for the text of `/metrics`.

use std::fmt::{Display, Write};

/// The text of `/metrics`, built one metric family at a time.
#[derive(Default)]
pub struct Page(String);

/// A metric family on a [`Page`], to which series are added.
pub struct Family<'a> {
    name: &'static str,
    page: &'a mut String,
}

impl Page {
    /// Starts a counter family. `help` is its one-line description.
    pub fn counter(&mut self, name: &'static str, help: &str) -> Family<'_> {
        self.family(name, "counter", help)
    }

    /// Starts a gauge family.
    pub fn gauge(&mut self, name: &'static str, help: &str) -> Family<'_> {
        self.family(name, "gauge", help)
    }

    /// Starts a histogram family, for [`Histogram::write`](super::Histogram::write).
    pub fn histogram(&mut self, name: &'static str, help: &str) -> Family<'_> {
        self.family(name, "histogram", help)
    }

    fn family(&mut self, name: &'static str, kind: &str, help: &str) -> Family<'_> {
        // Writing to a `String` does not fail, here and below.
        let _ = writeln!(self.0, "# HELP {name} {help}\n# TYPE {name} {kind}");
        Family { name, page: &mut self.0 }
    }

    /// Returns the finished text.
    pub fn into_text(self) -> String {
        self.0
    }
}

impl Family<'_> {
    /// Writes the value of a metric without labels.
    pub fn value(&mut self, value: impl Display) {
        let _ = writeln!(self.page, "{} {value}", self.name);
    }

    /// Writes the value of the series with these labels.
    pub fn series(&mut self, labels: &[(&str, &str)], value: impl Display) {
        self.suffixed("", labels, value);
    }

    /// Writes the value of one of the series that make up a histogram, like `_sum`.
    pub(super) fn suffixed(&mut self, suffix: &str, labels: &[(&str, &str)], value: impl Display) {
        let _ = write!(self.page, "{}{suffix}", self.name);
        for (index, (label, text)) in labels.iter().enumerate() {
            let separator = if index == 0 { '{' } else { ',' };
            let _ = write!(self.page, "{separator}{label}={}", quoted(text));
        }
        let close = if labels.is_empty() { "" } else { "}" };
        let _ = writeln!(self.page, "{close} {value}");
    }
}

/// Quotes and escapes a label value. Control characters become spaces, so the result is also a
/// valid JSON string.
pub fn quoted(text: &str) -> String {
    let mut quoted = String::with_capacity(text.len() + 2);
    quoted.push('"');
    for c in text.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            c if c.is_control() => quoted.push(' '),
            c => quoted.push(c),
        }
    }
    quoted.push('"');
    quoted
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn family_has_help_type_and_series() {
        let mut page = Page::default();
        let mut family = page.counter("x_total", "What x counts.");
        family.series(&[("site", "a.example"), ("status", "\"2xx\"\n")], 7);
        page.gauge("y", "Y now.").value(0.5);
        assert_eq!(
            page.into_text(),
            "# HELP x_total What x counts.\n# TYPE x_total counter\n\
             x_total{site=\"a.example\",status=\"\\\"2xx\\\" \"} 7\n\
             # HELP y Y now.\n# TYPE y gauge\ny 0.5\n"
        );
    }
}
