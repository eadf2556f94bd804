//! A strict parser for the subset of the Prometheus text format 0.0.4 that netnode emits. It must share no code with
//! the daemon's encoder, which it checks.
//! <https://prometheus.io/docs/instrumenting/exposition_formats/#text-based-format>

use std::collections::{BTreeMap, BTreeSet};

use netnode_api::metrics::{Kind, Metric, Sample};

/// Input that does not follow netnode's metrics format.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ParseError {
    /// The line number, starting at 1.
    pub line: usize,
    /// A description of the error.
    pub what: String,
}

/// Parses a complete metrics response.
pub fn parse(text: &str) -> Result<Vec<Metric>, ParseError> {
    let mut parser = Parser::default();
    for (i, line) in text.split_inclusive('\n').enumerate() {
        let whole = line
            .strip_suffix('\n')
            .ok_or_else(|| "the line does not end with a newline".to_owned());
        whole
            .and_then(|line| parser.line(line))
            .map_err(|what| ParseError { line: i + 1, what })?;
    }
    if parser.help.is_some() {
        let what = "the last metric has no TYPE line".to_owned();
        return Err(ParseError { line: text.lines().count(), what });
    }
    Ok(parser.metrics)
}

#[derive(Default)]
struct Parser {
    metrics: Vec<Metric>,
    /// The series parsed so far, for detecting duplicates.
    seen: BTreeSet<(String, BTreeMap<String, String>)>,
    /// The name and text of a `# HELP` line that awaits its `# TYPE` line.
    help: Option<(String, String)>,
}

impl Parser {
    fn line(&mut self, line: &str) -> Result<(), String> {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            let (name, help) = rest.split_once(' ').ok_or("the HELP line has no help text")?;
            if self.help.is_some() {
                return Err("expected a TYPE line".to_owned());
            }
            if self.metrics.iter().any(|metric| metric.name == name) {
                return Err(format!("duplicate metric {name}"));
            }
            self.help = Some((checked_name(name)?, unescaped(help)?));
            return Ok(());
        }
        if let Some(rest) = line.strip_prefix("# TYPE ") {
            let (name, help) =
                self.help.take().ok_or("expected a HELP line before the TYPE line")?;
            let kind = rest.strip_prefix(name.as_str()).and_then(|rest| rest.strip_prefix(' '));
            let kind = kind_of(kind.ok_or("the TYPE and HELP lines name different metrics")?)?;
            self.metrics.push(Metric { name, kind, help, samples: Vec::new() });
            return Ok(());
        }
        if self.help.is_some() {
            return Err("expected a TYPE line".to_owned());
        }
        self.sample(line)
    }

    fn sample(&mut self, line: &str) -> Result<(), String> {
        let metric = self
            .metrics
            .last_mut()
            .ok_or("expected HELP and TYPE lines before the first sample")?;
        let end = line.find(['{', ' ']).ok_or("the sample has no value")?;
        let (name, rest) = line.split_at(end);
        let name = checked_name(name)?;
        let suffix = name.strip_prefix(metric.name.as_str());
        match (metric.kind, suffix) {
            (Kind::Counter | Kind::Gauge, Some(""))
            | (Kind::Histogram, Some("_bucket" | "_sum" | "_count")) => {}
            _ => return Err(format!("sample {name} does not belong to metric {}", metric.name)),
        }
        let (labels, figure) = labels(rest)?;
        let figure = figure.strip_prefix(' ').ok_or("expected a space followed by a value")?;
        let value: f64 = figure.parse().map_err(|_| format!("{figure:?} is not a number"))?;
        if !self.seen.insert((name.clone(), labels.clone())) {
            return Err(format!("duplicate sample {name} with the same labels"));
        }
        metric.samples.push(Sample { name, labels, value });
        Ok(())
    }
}

fn kind_of(word: &str) -> Result<Kind, String> {
    let known =
        [Kind::Counter, Kind::Gauge, Kind::Histogram].into_iter().find(|kind| kind.name() == word);
    known.ok_or_else(|| format!("unknown metric type {word:?}"))
}

fn checked_name(name: &str) -> Result<String, String> {
    let good = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'_' || byte == b':';
    let starts = name.bytes().next().is_some_and(|byte| !byte.is_ascii_digit());
    if starts && name.bytes().all(good) {
        Ok(name.to_owned())
    } else {
        Err(format!("invalid metric or label name {name:?}"))
    }
}

/// Parses an optional label set in braces, and returns it with the remaining text.
fn labels(text: &str) -> Result<(BTreeMap<String, String>, &str), String> {
    let mut labels = BTreeMap::new();
    let Some(mut rest) = text.strip_prefix('{') else { return Ok((labels, text)) };
    loop {
        let (name, value) = rest.split_once("=\"").ok_or("expected a label name and value")?;
        let end = end_of_value(value).ok_or("the label value has no closing quote")?;
        let (value, after) = value.split_at(end);
        if labels.insert(checked_name(name)?, unescaped(value)?).is_some() {
            return Err(format!("duplicate label {name}"));
        }
        rest = after.strip_prefix('"').unwrap_or(after);
        match (rest.strip_prefix(','), rest.strip_prefix('}')) {
            (Some(next), _) => rest = next,
            (None, Some(behind)) => return Ok((labels, behind)),
            (None, None) => return Err("expected ',' or '}' after a label".to_owned()),
        }
    }
}

/// The position of the closing quote.
fn end_of_value(text: &str) -> Option<usize> {
    let mut escaped = false;
    text.bytes().position(|byte| {
        let end = byte == b'"' && !escaped;
        escaped = byte == b'\\' && !escaped;
        end
    })
}

fn unescaped(text: &str) -> Result<String, String> {
    let mut plain = String::with_capacity(text.len());
    let mut rest = text.chars();
    while let Some(next) = rest.next() {
        plain.push(match next {
            '\\' => match rest.next() {
                Some('n') => '\n',
                Some(same @ ('\\' | '"')) => same,
                other => return Err(format!("invalid escape sequence: \\ followed by {other:?}")),
            },
            plain => plain,
        });
    }
    Ok(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GOOD: &str = "\
# HELP a_total How many: a \\\\ and
# TYPE a_total counter
a_total{x=\"1\",y=\"a \\\"b\\\" } \\\\ \\n, ü\"} 5
a_total{x=\"2\",y=\"\"} 0
# HELP b Not told
# TYPE b gauge
# HELP c_seconds Time
# TYPE c_seconds histogram
c_seconds_bucket{le=\"+Inf\"} 1
c_seconds_sum -0.5
c_seconds_count 1
";

    #[test]
    fn valid_prometheus_text_is_parsed() {
        let metrics = parse(GOOD).unwrap();
        let counts: Vec<_> = metrics.iter().map(|metric| metric.samples.len()).collect();
        assert_eq!(counts, [2, 0, 3]);
        let sample = &metrics[0].samples[0];
        assert_eq!(sample.labels["y"], "a \"b\" } \\ \n, ü");
        assert!((sample.value - 5.0).abs() < f64::EPSILON);
        assert_eq!(metrics[0].help, "How many: a \\ and");
        assert!((metrics[2].samples[1].value + 0.5).abs() < f64::EPSILON);
    }

    #[test]
    fn parse_errors_report_the_line_number() {
        let head = "# HELP a A\n# TYPE a gauge\n";
        let line_of = |text: &str| parse(text).map_err(|error| error.line).unwrap_err();
        assert_eq!(line_of("a 1\n"), 1);
        assert_eq!(line_of("# TYPE a gauge\n"), 1);
        assert_eq!(line_of("# HELP a A\n# TYPE b gauge\n"), 2);
        assert_eq!(line_of("# HELP a A\na 1\n"), 2);
        assert_eq!(line_of("# HELP a A\n"), 1);
        assert_eq!(line_of(&format!("{head}# HELP a A\n")), 3);
        let wrong = [
            "b 1\n",
            "a\n",
            "a x\n",
            "a 1",
            "a_sum 1\n",
            "a{} 1\n",
            "a{x=\"1} 1\n",
            "a{x=\"1\"}1\n",
            "a{x=\"\\t\"} 1\n",
            "a{1x=\"\"} 1\n",
            "a{x=\"\",x=\"\"} 1\n",
            "a{x=\"\"y=\"\"} 1\n",
            "\n",
        ];
        for line in wrong {
            assert_eq!(line_of(&format!("{head}{line}")), 3, "{line:?}");
        }
        assert_eq!(line_of(&format!("{head}a 1\na 2\n")), 4);
    }
}
