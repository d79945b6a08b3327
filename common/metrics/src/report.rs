//! One metrics report: a JSON object on one line, parsed leniently.
//!
//! Python prints `NaN` and `Infinity`, which JSON lacks, and dictionaries with single quotes. The
//! Hugging Face Trainer prints numbers as strings. All of these are accepted.

use crate::limits::REPORT_BYTES_MAX;
use crate::number;
use serde_json::{Map, Value, json};

/// The keys under which programs write the step, in order of precedence.
pub(crate) const STEP_KEYS: [&str; 5] = ["step", "global_step", "_step", "iteration", "iter"];
const FORMAT_HINT: &str = r#"write one JSON object per line, such as {"step": 400, "loss": 0.31}"#;
/// Separates the fixed part of a warning from the quoted input, which differs from line to line.
pub(crate) const QUOTED_INPUT_SEPARATOR: &str = "; the text was ";
/// The length of the longest value that a warning quotes. A longer string could be a credential.
const QUOTED_VALUE_BYTES_MAX: usize = 20;

/// The values that a job reports for one step.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Report {
    /// The name and value of each metric.
    pub values: Vec<(String, f64)>,
    /// The training step. With `None`, each metric's step is one more than that metric's previous
    /// step.
    pub step: Option<u64>,
    /// The step at which the training will finish.
    pub total_steps: Option<u64>,
    /// The reporting rank. `None` means the first rank of the node.
    pub rank: Option<u32>,
    /// The time of the report. `None` means the time at which it is recorded.
    pub wall_ms: Option<u64>,
    /// The old and the new name of series that are renamed before the values are recorded. The
    /// reader of event files sends them, in the field `_rename`.
    pub renames: Vec<(String, String)>,
    /// Warnings for the user: about input that could not be parsed, or from the field `_warning`.
    pub problems: Vec<String>,
}

impl Report {
    /// A report with one problem and no values.
    pub fn from_problem(text: impl Into<String>) -> Report {
        Report { problems: vec![text.into()], ..Report::default() }
    }

    /// Parses a line. Nested objects give names such as `train/loss`.
    #[must_use]
    pub fn parse(line: &str) -> Report {
        if line.len() > REPORT_BYTES_MAX {
            return Report::from_problem(format!(
                "a report exceeds {REPORT_BYTES_MAX} bytes; split it into several lines"
            ));
        }
        let line = line.trim_start_matches('\u{feff}').trim();
        match serde_json::from_str(&quote_scalars(line)) {
            Ok(fields) => Report::from_fields(fields),
            Err(_) if line.is_empty() => Report::default(),
            Err(_) => {
                Report::from_problem(format!("cannot parse {}; {FORMAT_HINT}", excerpt(line)))
            }
        }
    }

    /// Interprets an object whose scalars are all strings. If a field such as the step is not an
    /// integer, the report has only that problem, and no values.
    pub(crate) fn from_fields(fields: Map<String, Value>) -> Report {
        Report::try_from_fields(fields).unwrap_or_else(Report::from_problem)
    }

    fn try_from_fields(mut fields: Map<String, Value>) -> Result<Report, String> {
        fields.retain(|_, value| !is_null(value));
        // Truncate the time to an integer, because Python's `time.time() * 1000` has a fraction.
        if let Some(Value::String(time_text)) = fields.get_mut("_time_ms")
            && let Ok(wall_ms) = time_text.parse::<f64>()
        {
            *time_text = wall_ms.trunc().to_string();
        }
        let step_key = STEP_KEYS.into_iter().find(|key| fields.contains_key(*key));
        let mut take_integer =
            |key: &str| fields.remove(key).map(|value| parse_integer(key, &value)).transpose();
        let mut report = Report {
            step: take_integer(step_key.unwrap_or("step"))?,
            total_steps: take_integer("total_steps")?,
            rank: take_integer("_rank")?.map(|rank| u32::try_from(rank).unwrap_or(u32::MAX)),
            wall_ms: take_integer("_time_ms")?,
            ..Report::default()
        };
        if let Some(Value::String(text)) = fields.remove("_warning") {
            report.problems.push(text);
        }
        if let Some(names) = fields.remove("_rename") {
            report.renames.extend(serde_json::from_value(names).ok());
        }
        report.add_values("", fields);
        Ok(report)
    }

    fn add_values(&mut self, prefix: &str, fields: Map<String, Value>) {
        for (key, value) in fields {
            let name = format!("{prefix}{key}");
            let number = value.as_str().and_then(number::parse);
            match (number, value) {
                (Some(number), _) => self.values.push((name, number)),
                (None, Value::Object(inner)) => self.add_values(&format!("{name}/"), inner),
                (None, value) if is_null(&value) => {}
                (None, value) => {
                    let text = value.as_str().filter(|text| text.len() <= QUOTED_VALUE_BYTES_MAX);
                    self.problems.push(not_a_number_warning(&name, text));
                }
            }
        }
    }

    /// Formats the report in the protocol of the metrics socket, with a line for each value and
    /// each problem.
    #[must_use]
    pub fn to_lines(&self) -> String {
        let reserved_fields = [
            ("step", self.step),
            ("total_steps", self.total_steps),
            ("_rank", self.rank.map(u64::from)),
            ("_time_ms", self.wall_ms),
        ];
        let reserved_fields_json: String = reserved_fields
            .iter()
            .filter_map(|(key, value)| Some(format!(",\"{key}\":{}", (*value)?)))
            .collect();
        let value_lines = self.values.iter().map(|(name, value)| {
            format!("{{{}:{value:?}{reserved_fields_json}}}\n", Value::from(name.as_str()))
        });
        let problem_lines = self
            .problems
            .iter()
            .map(|text| format!("{{\"_warning\":{}}}\n", Value::from(text.as_str())));
        let rename_lines = self.renames.iter().map(|(old_name, new_name)| {
            format!("{{\"_rename\":{}{reserved_fields_json}}}\n", json!([old_name, new_name]))
        });
        rename_lines.chain(value_lines).chain(problem_lines).collect()
    }
}

/// Splits a byte stream into lines. A line that is too long for a report is truncated to one byte
/// more than the limit, so that [`Report::parse`] rejects it.
#[derive(Debug, Default)]
pub struct LineSplitter {
    unfinished_line: Vec<u8>,
}

impl LineSplitter {
    /// Appends `bytes`, and returns the non-empty lines that they complete. A carriage return also
    /// ends a line, because progress bars use it.
    pub fn push(&mut self, bytes: &[u8]) -> Vec<String> {
        let mut lines = Vec::new();
        for (part_index, part) in bytes.split(|byte| matches!(byte, b'\n' | b'\r')).enumerate() {
            if part_index > 0 && !self.unfinished_line.is_empty() {
                lines.push(String::from_utf8_lossy(&self.unfinished_line).into_owned());
                self.unfinished_line.clear();
            }
            let free_bytes = REPORT_BYTES_MAX + 1 - self.unfinished_line.len();
            self.unfinished_line.extend_from_slice(&part[..part.len().min(free_bytes)]);
        }
        lines
    }

    /// The bytes after the last line terminator.
    #[must_use]
    pub fn unfinished_line(&self) -> &[u8] {
        &self.unfinished_line
    }
}

/// The warning about a metric's value that cannot be read, which quotes `text` if it is given.
pub(crate) fn not_a_number_warning(name: &str, text: Option<&str>) -> String {
    let problem = if text.is_some_and(number::has_ambiguous_comma) {
        "has a comma that may separate thousands or decimals"
    } else {
        "is not a number"
    };
    let quoted_input = text.map(|text| format!("{QUOTED_INPUT_SEPARATOR}{}", excerpt(text)));
    format!("{} {problem}, and is not recorded{}", excerpt(name), quoted_input.unwrap_or_default())
}

/// The beginning of a text, quoted for a message.
pub(crate) fn excerpt(text: &str) -> String {
    const EXCERPT_BYTES_MAX: usize = 60;
    let end = text.floor_char_boundary(EXCERPT_BYTES_MAX);
    format!("{:?}{}", &text[..end], if end < text.len() { "..." } else { "" })
}

/// Whether the value is JSON's `null` or Python's `None`, after [`quote_scalars`] has made it a
/// string.
fn is_null(value: &Value) -> bool {
    matches!(value.as_str(), Some("null" | "None"))
}

fn parse_integer(key: &str, value: &Value) -> Result<u64, String> {
    let text = value.as_str().map_or_else(|| value.to_string(), |text| text.trim().into());
    let digits = text.strip_suffix(".0").unwrap_or(&text);
    let number = number::without_group_separators(digits).as_deref().unwrap_or(digits).parse();
    number.map_err(|_| format!("{key} is {}; use a non-negative integer", excerpt(&text)))
}

/// Rewrites every scalar as a JSON string, so that a strict JSON parser accepts the line.
pub(crate) fn quote_scalars(line: &str) -> String {
    let is_unquoted_char = |c: &char| !c.is_whitespace() && !"{}[],:\"'".contains(*c);
    let mut json = String::with_capacity(line.len() + 16);
    let mut chars = line.chars().peekable();
    while let Some(token_start) = chars.next() {
        if is_unquoted_char(&token_start) {
            json.extend(['"', token_start]);
            json.extend(std::iter::from_fn(|| chars.next_if(is_unquoted_char)));
            json.push('"');
        } else if matches!(token_start, '"' | '\'') {
            json.push('"');
            while let Some(c) = chars.next().filter(|c| *c != token_start) {
                match c {
                    '\\' if chars.next_if_eq(&'\'').is_some() => json.push('\''),
                    '\\' => json.extend(std::iter::once(c).chain(chars.next())),
                    '"' => json.push_str("\\\""),
                    _ => json.push(c),
                }
            }
            json.push('"');
        } else {
            json.push(token_start);
        }
    }
    json
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_and_python_dictionaries_are_read() {
        for (line, step, values) in [
            (r#"{"step": 4, "loss": 0.1}"#, Some(4), r#"[("loss", 0.1)]"#),
            (
                "\u{feff}{\"a\": NaN, \"b\": -Infinity, \"c\": null}",
                None,
                r#"[("a", NaN), ("b", -inf)]"#,
            ),
            ("{'global_step': 7.0, 'lr': '5e-05', 'x': None}", Some(7), r#"[("lr", 5e-5)]"#),
            (
                "{'step': '1,000', 'a': tensor(0.25), 'b': np.float64(1e-05)}",
                Some(1000),
                r#"[("a", 0.25), ("b", 1e-5)]"#,
            ),
            (r#"{"val": {"top's \u00e9": 1}, "step": null}"#, None, r#"[("val/top's é", 1.0)]"#),
        ] {
            let report = Report::parse(line);
            assert_eq!((report.step, &*format!("{:?}", report.values)), (step, values));
            assert!(report.problems.is_empty(), "{report:?}");
            let reparsed = Report::parse(report.to_lines().lines().last().unwrap());
            assert_eq!((reparsed.step, reparsed.values.last()), (step, report.values.last()));
        }
    }

    #[test]
    fn an_invalid_report_names_its_problem() {
        for (line, problem, value_count) in [
            ("loss=1", "cannot parse \"loss=1\"", 0),
            ("{\"a\": \"1", "cannot parse", 0),
            (&"{a:".repeat(2_000), "cannot parse", 0),
            (r#"{"step": -1, "a": 1}"#, "step is \"-1\"", 0),
            (r#"{"_time_ms": "27.12.2026", "a": 1}"#, "_time_ms is \"27.12.2026\"", 0),
            (r#"{"a": [1], "b": 2}"#, "\"a\" is not a number", 1),
        ] {
            let report = Report::parse(line);
            assert!(
                report.problems[0].contains(problem) && report.values.len() == value_count,
                "{report:?}"
            );
        }
    }

    #[test]
    fn an_oversized_line_does_not_affect_the_next_line() {
        let mut splitter = LineSplitter::default();
        (0..3).for_each(|_| assert!(splitter.push(&[b'x'; REPORT_BYTES_MAX]).is_empty()));
        let [oversized_line, next_line] = &splitter.push(b"\r\n{\"a\":1}\n{")[..] else {
            panic!("two lines")
        };
        assert!(Report::parse(oversized_line).problems[0].contains("exceeds"));
        assert_eq!((&**next_line, splitter.unfinished_line()), ("{\"a\":1}", &b"{"[..]));
    }
}
