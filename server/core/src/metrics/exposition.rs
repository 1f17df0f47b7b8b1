//! Writes metrics in Prometheus' text exposition format. For each request to `/metrics`, the member creates one
//! [`Exposition`]. Every part of the member that has metrics writes to that `Exposition`. These parts supply the names,
//! help texts and values; this file only formats them.

use std::fmt::{Display, Write};

use super::HistogramSample;

/// The labels of one time series, as pairs of name and value.
pub type Labels<'a> = &'a [(&'a str, &'a dyn Display)];

/// The body of one response to `/metrics`, while it is being written.
#[derive(Default)]
pub struct Exposition {
    text: String,
    is_private: bool,
}

/// Writes a metric family: the time series ("rows") that share a name and differ in their labels. The `HELP` and `TYPE`
/// lines are written with the first row, so a family without rows does not appear at all.
pub struct Family<'a> {
    text: &'a mut String,
    name: &'a str,
    help: &'a str,
    kind: &'static str,
    has_rows: bool,
}

impl Exposition {
    /// Begins a response on a listener of `--listen-metrics-urls`, which is for the operator alone.
    pub fn private() -> Self {
        Self { text: String::new(), is_private: true }
    }

    /// Whether the response may tell what one client must not know about another.
    pub fn is_private(&self) -> bool {
        self.is_private
    }

    /// Writes a gauge without labels.
    pub fn gauge(&mut self, name: &str, help: &str, value: impl Display) {
        self.gauges(name, help).row(&[], value);
    }

    /// Writes a counter without labels.
    pub fn counter(&mut self, name: &str, help: &str, value: impl Display) {
        self.counters(name, help).row(&[], value);
    }

    /// Writes a histogram without labels.
    pub fn histogram(&mut self, name: &str, help: &str, sample: &HistogramSample) {
        self.histograms(name, help).histogram(&[], sample);
    }

    /// Begins a family of gauges. Add each with [`Family::row`].
    pub fn gauges<'a>(&'a mut self, name: &'a str, help: &'a str) -> Family<'a> {
        self.family(name, help, "gauge")
    }

    /// Begins a family of counters. Add each with [`Family::row`].
    pub fn counters<'a>(&'a mut self, name: &'a str, help: &'a str) -> Family<'a> {
        self.family(name, help, "counter")
    }

    /// Begins a family of histograms. Add each with [`Family::histogram`].
    pub fn histograms<'a>(&'a mut self, name: &'a str, help: &'a str) -> Family<'a> {
        self.family(name, help, "histogram")
    }

    fn family<'a>(&'a mut self, name: &'a str, help: &'a str, kind: &'static str) -> Family<'a> {
        Family { text: &mut self.text, name, help, kind, has_rows: false }
    }

    /// Returns the text of all metrics that were written.
    pub fn finish(self) -> String {
        self.text
    }
}

impl Family<'_> {
    /// Writes one row of a family of gauges or counters.
    pub fn row(&mut self, labels: Labels<'_>, value: impl Display) {
        self.line("", labels, None, &value);
    }

    /// Writes the buckets, the sum and the count of the histogram with these labels.
    pub fn histogram(&mut self, labels: Labels<'_>, sample: &HistogramSample) {
        for (bound, count) in &sample.cumulative {
            self.line("_bucket", labels, Some(bound), count);
        }
        self.line("_bucket", labels, Some(&"+Inf"), &sample.count);
        self.line("_sum", labels, None, &sample.sum);
        self.line("_count", labels, None, &sample.count);
    }

    fn line(&mut self, suffix: &str, labels: Labels<'_>, bound: Option<&dyn Display>, value: &dyn Display) {
        let (name, help, kind) = (self.name, self.help, self.kind);
        if !std::mem::replace(&mut self.has_rows, true) {
            self.write(format_args!("# HELP {name} {help}\n# TYPE {name} {kind}\n"));
        }
        self.write(format_args!("{name}{suffix}"));
        let mut separator = '{';
        for (label, value) in labels.iter().copied().chain(bound.map(|bound| ("le", bound))) {
            // The format has no escapes for a terminal's sequences, and people read it with curl.
            let value =
                crate::text::lines(value.to_string()).replace('\\', "\\\\").replace('"', "\\\"").replace('\n', "\\n");
            self.write(format_args!("{separator}{label}=\"{value}\""));
            separator = ',';
        }
        let end = if separator == '{' { "" } else { "}" };
        self.write(format_args!("{end} {value}\n"));
    }

    fn write(&mut self, text: std::fmt::Arguments<'_>) {
        // Writing to a string cannot fail.
        let _ = self.text.write_fmt(text);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_in_labels_stay_text() {
        let mut out = Exposition::default();
        out.gauges("a", "one").row(&[("name", &"\u{1b}[2J\r\u{202e}ü")], 1);
        assert_eq!(out.finish().lines().last(), Some(r#"a{name="\\x1b[2J\\x0d\\xe2\\x80\\xaeü"} 1"#));
    }

    #[test]
    fn rows_stand_below_the_name_and_labels_are_escaped() {
        let mut out = Exposition::default();
        out.gauge("a", "one", 0.5);
        out.counters("b", "none");
        let mut rows = out.counters("c", "two");
        rows.row(&[("x", &"\"\\\n"), ("y", &7)], 1);
        rows.row(&[("x", &"")], u64::MAX);
        let sample = HistogramSample { cumulative: vec![(0.001, 3)], count: 5, sum: 0.25 };
        out.histogram("d", "three", &sample);
        let expected = [
            "# HELP a one\n# TYPE a gauge\na 0.5\n",
            "# HELP c two\n# TYPE c counter\nc{x=\"\\\"\\\\\\n\",y=\"7\"} 1\nc{x=\"\"} 18446744073709551615\n",
            "# HELP d three\n# TYPE d histogram\nd_bucket{le=\"0.001\"} 3\nd_bucket{le=\"+Inf\"} 5\nd_sum 0.25\nd_count 5\n",
        ];
        assert_eq!(out.finish(), expected.concat());
    }
}
