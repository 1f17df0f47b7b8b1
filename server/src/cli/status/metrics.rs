//! Reads a page of metrics in Prometheus' text format. Knows no metric.

/// The series of one page.
#[derive(Default)]
pub struct Metrics(Vec<Series>);

/// One line of a page.
pub struct Series {
    name: String,
    labels: Vec<(String, String)>,
    pub value: f64,
}

impl Metrics {
    /// Lines that are no series are left out.
    pub fn parse(page: &str) -> Self {
        Self(page.lines().filter(|line| !line.starts_with('#')).filter_map(Series::parse).collect())
    }

    pub fn series<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a Series> {
        self.0.iter().filter(move |series| series.name == name)
    }

    /// The value of a metric that has one series.
    pub fn value(&self, name: &str) -> Option<f64> {
        self.series(name).next().map(|series| series.value)
    }

    /// A label of a metric that has one series.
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
                    // A terminal would obey them.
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

    /// The value of a label. As in Prometheus, a missing one is empty.
    pub fn label(&self, name: &str) -> &str {
        self.labels.iter().find(|(label, _)| label == name).map_or("", |(_, value)| value)
    }

    /// A label that holds the id of a member or a cluster.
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
