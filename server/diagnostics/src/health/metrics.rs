//! A small parser for Prometheus' text format. The callers know what the metrics mean.

/// All series of one `/metrics` page.
#[derive(Default)]
pub struct Metrics(Vec<Series>);

/// One line of the page: a metric name, its labels and the current value.
pub struct Series {
    name: String,
    labels: Vec<(String, String)>,
    pub value: f64,
}

impl Metrics {
    /// Parses a page. Comments and lines that cannot be parsed are skipped.
    pub fn parse(page: &str) -> Self {
        Self(page.lines().filter(|line| !line.starts_with('#')).filter_map(Series::parse).collect())
    }

    /// Returns all series of the metric `name`, one for each combination of labels.
    pub fn series<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Series> {
        self.0.iter().filter(move |series| series.name == name)
    }

    /// Returns the value of the first series of the metric `name`, or `None` if the page lacks the metric.
    pub fn value(&self, name: &str) -> Option<f64> {
        self.series(name).next().map(|series| series.value)
    }

    /// Returns the value of `label` in the first series of the metric `name`, or `None` if the page lacks the metric.
    pub fn label<'a>(&'a self, name: &'a str, label: &str) -> Option<&'a str> {
        self.series(name).next().map(|series| series.label(label))
    }
}

impl Series {
    fn parse(line: &str) -> Option<Self> {
        let (name, mut rest) = line.split_at(line.find(['{', ' '])?);
        let mut labels = Vec::new();
        while let Some(pair) = rest.strip_prefix(['{', ',']) {
            let (label, quoted) = pair.split_once("=\"")?;
            let (mut value, mut letters) = (String::new(), quoted.chars());
            loop {
                match letters.next()? {
                    '"' => break,
                    '\\' => value.push(letters.next().map(|escaped| if escaped == 'n' { ' ' } else { escaped })?),
                    // Drop control characters, because the value may be printed to a terminal.
                    letter if letter.is_control() => {}
                    letter => value.push(letter),
                }
            }
            labels.push((label.to_owned(), value));
            rest = letters.as_str();
        }
        let value = rest.trim_start_matches('}').split_whitespace().next()?.parse().ok()?;
        Some(Self { name: name.to_owned(), labels, value })
    }

    /// Returns the value of the label `name`. As in Prometheus, a missing label is the empty string.
    pub fn label(&self, name: &str) -> &str {
        self.labels.iter().find(|(label, _)| label == name).map_or("", |(_, value)| value)
    }

    /// Parses the value of `label` as a hexadecimal member id or cluster id. `None` if the label is missing or its
    /// value is not a hexadecimal number.
    pub fn id(&self, label: &str) -> Option<u64> {
        u64::from_str_radix(self.label(label), 16).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn labels_may_contain_the_signs_of_the_format() {
        let metrics =
            Metrics::parse("# HELP a 1\na 2.5e+03\nb{x=\"1,y=\\\"}\\\\ 7\",id=\"ff\"} 4 99\nc{x=\"\n<html>\n");
        assert_eq!((metrics.value("a"), metrics.value("b"), metrics.value("c")), (Some(2500.0), Some(4.0), None));
        assert_eq!(metrics.label("b", "x"), Some("1,y=\"}\\ 7"));
        assert_eq!(metrics.series("b").next().and_then(|series| series.id("id")), Some(255));
    }
}
