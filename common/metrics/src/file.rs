//! Reads the file that `metrics.file` names: JSON Lines, other JSON, or CSV with a header.
//!
//! **Invariant:** a value is reported once, even if the job rewrites the file. Lightning does that
//! for each new column, and `json.dump` every time.

use crate::limits::{FILE_RECORD_BYTES_MAX, FILE_VALUES_REMEMBERED_MAX, SERIES_MAX};
use crate::number;
use crate::report::{QUOTED_INPUT_SEPARATOR, Report, STEP_KEYS, excerpt, quote_scalars};
use serde_json::{Map, Value};
use std::collections::BTreeMap;
use yard_text::csv::{Cursor, Parser, Unquoted};
use yard_text::json;

const LINE_BREAKS: [char; 2] = ['\n', '\r'];
/// The key that numbers the rows which have no step.
const EPOCH_KEY: &str = "epoch";

/// Parses a metrics file while it grows.
#[derive(Default)]
pub struct FileReader {
    has_json: bool,
    csv_parser: Option<Parser>,
    /// The header of a CSV file.
    column_names: Vec<String>,
    reported_by_name: BTreeMap<String, ReportedValues>,
    remembered_count: usize,
}

/// The values of one metric that were reported from the file.
#[derive(Default)]
struct ReportedValues {
    /// A checksum of each value and its step, in the order of the file.
    checksums: Vec<u32>,
    /// How many of them were read since the file was last rewritten.
    read_count: usize,
}

impl FileReader {
    /// Prepares for a file that was rewritten, and is read from its start again.
    pub fn rewind(&mut self) {
        self.has_json = false;
        self.csv_parser = None;
        self.column_names.clear();
        self.reported_by_name.values_mut().for_each(|reported| reported.read_count = 0);
    }

    /// Takes the CSV header, if any, from the start of a file whose existing rows are skipped.
    pub fn read_header(&mut self, start: &[u8]) {
        let text = to_text_of_same_length(start);
        let first_line = text.split(LINE_BREAKS).map(skip_padding).find(|line| !is_comment(line));
        if let Some(line) = first_line.filter(|line| !line.starts_with(['{', '['])) {
            self.read_csv_line(line);
        }
    }

    /// Passes the reports of the complete records in `bytes` to `sink`, and returns the length of
    /// those records. `is_last` means that the file ends with these bytes.
    ///
    /// # Errors
    /// The first error of `sink`.
    pub fn read<E>(
        &mut self,
        bytes: &[u8],
        is_last: bool,
        mut sink: impl FnMut(Report) -> Result<(), E>,
    ) -> Result<usize, E> {
        let text = to_text_of_same_length(bytes);
        let mut rest = &text[..];
        while !rest.is_empty() {
            let may_grow = !is_last && rest.len() < FILE_RECORD_BYTES_MAX;
            let Some((reports, len)) = self.read_record(rest, may_grow) else { break };
            for mut report in reports {
                report.values.retain(|(name, value)| self.is_new(name, report.step, *value));
                sink(report)?;
            }
            rest = &rest[len..];
        }
        Ok(text.len() - rest.len())
    }

    /// The reports of the line or JSON value that `text` starts with, and its length. `None` if it
    /// is incomplete.
    fn read_record(&mut self, text: &str, may_grow: bool) -> Option<(Vec<Report>, usize)> {
        let line_len = text.find(LINE_BREAKS);
        let line = skip_padding(&text[..line_len.unwrap_or(text.len())]);
        let is_json =
            line.starts_with('{') || line.starts_with('[') && self.column_names.is_empty();
        self.has_json |= is_json;
        let validation = is_json.then(|| json::validate(line));
        if let Some(Err(error)) = &validation
            && error.is_eof()
        {
            let start = json::offset_in(text, line);
            if let Some(value) = json::first_value(&text[start..]) {
                let reports = read_json(value).unwrap_or_else(|| vec![Report::parse(value)]);
                return Some((reports, start + value.len()));
            }
            let complete_lines = &text[start..text.rfind(LINE_BREAKS).unwrap_or(start)];
            if may_grow && json::validate(complete_lines).is_err_and(|error| error.is_eof()) {
                return None;
            }
        }
        if may_grow && line_len.is_none() && !matches!(validation, Some(Ok(()))) {
            return None;
        }
        let reports = if is_comment(line) {
            Vec::new()
        } else if is_json {
            // An item of a list that is never closed ends with a comma.
            let line = line.trim_end().trim_end_matches(',');
            let report = Report::parse(line);
            report.values.is_empty().then(|| read_json(line)).flatten().unwrap_or(vec![report])
        } else {
            vec![self.read_csv_line(line).unwrap_or_else(|| {
                Report::from_problem(format!(
                    "cannot parse a line; write JSON, or CSV with a header that names every \
                     column{QUOTED_INPUT_SEPARATOR}{}",
                    excerpt(line)
                ))
            })]
        };
        Some((reports, line_len.map_or(text.len(), |len| len + 1)))
    }

    /// `None` if the line is neither a header nor a row that fits the header.
    fn read_csv_line(&mut self, line: &str) -> Option<Report> {
        let mut cursor = Cursor { remaining: line, line: 1 };
        if self.csv_parser.is_none() && !self.has_json {
            self.csv_parser = Parser::new(&mut cursor, None, Unquoted::Trimmed).ok();
        }
        let Some((_, cells)) = self.csv_parser.as_mut()?.next_record(&mut cursor).ok()? else {
            return Some(Report::default());
        };
        let cells = Vec::from_iter(cells.into_iter().map(|cell| cell.text));
        let names = &self.column_names;
        if cells.iter().all(|cell| number::parse(cell).is_none()) {
            // A program that resumes may append its header again.
            let is_name = |cell: &String| !cell.is_empty() && names.contains(cell);
            (names.is_empty() || cells.iter().any(is_name)).then_some(())?;
            self.column_names = cells;
            return Some(Report::default());
        }
        // With a missing or an extra cell, values could be recorded under the wrong names.
        cells.get(names.len()..)?.iter().all(String::is_empty).then_some(())?;
        // pandas writes its index without a name, and Keras writes a missing value as `NA`.
        let has_value = |(name, cell): &(&String, String)| {
            !name.is_empty() && !matches!(cell.as_str(), "" | "NA")
        };
        let to_field = |(name, cell): (&String, String)| {
            let mut keys = STEP_KEYS.into_iter().chain([EPOCH_KEY]);
            (keys.find(|key| key.eq_ignore_ascii_case(name)).unwrap_or(name).into(), cell.into())
        };
        Some(row_report("", names.iter().zip(cells).filter(has_value).map(to_field).collect()))
    }

    /// Whether a metric's next value differs from the one that was there before a rewrite.
    fn is_new(&mut self, name: &str, step: Option<u64>, value: f64) -> bool {
        if self.reported_by_name.len() < SERIES_MAX {
            self.reported_by_name.entry(name.into()).or_default();
        }
        let Some(ReportedValues { checksums, read_count }) = self.reported_by_name.get_mut(name)
        else {
            return true;
        };
        let bytes = [step.unwrap_or(u64::MAX), value.to_bits()].map(u64::to_le_bytes);
        let checksum = crc32c::crc32c(bytes.as_flattened());
        let is_new = checksums.get(*read_count) != Some(&checksum);
        if is_new && self.remembered_count < FILE_VALUES_REMEMBERED_MAX {
            checksums.truncate(*read_count);
            checksums.push(checksum);
            self.remembered_count += 1;
        }
        *read_count += 1;
        is_new
    }
}

/// Replaces each invalid byte with `?`, so that offsets in the text are offsets in the file.
fn to_text_of_same_length(bytes: &[u8]) -> String {
    let chunks = bytes.utf8_chunks();
    chunks.map(|chunk| chunk.valid().to_string() + &"?".repeat(chunk.invalid().len())).collect()
}

/// Skips spaces and a byte-order mark. A tab may separate cells, and is skipped only before JSON.
fn skip_padding(line: &str) -> &str {
    let line = line.trim_start_matches(['\u{feff}', ' ']);
    Some(line.trim_start()).filter(|rest| rest.starts_with(['{', '['])).unwrap_or(line)
}

fn is_comment(line: &str) -> bool {
    line.trim().is_empty() || line.starts_with('#')
}

/// The reports of an object, or of a list of objects; `None` for any other text.
fn read_json(text: &str) -> Option<Vec<Report>> {
    let objects = match serde_json::from_str(&quote_scalars(text)).ok()? {
        Value::Array(items) => items,
        value => vec![value],
    };
    let mut reports = Vec::new();
    for object in objects {
        let Value::Object(fields) = object else { return None };
        read_object("", fields, &mut reports);
    }
    Some(reports)
}

fn read_object(prefix: &str, mut fields: Map<String, Value>, reports: &mut Vec<Report>) {
    take_lists(prefix, &mut fields, reports);
    reports.push(row_report(prefix, fields));
}

/// Removes the lists from an object, and adds their reports. Lists of numbers are the columns of a
/// table, as in Keras's `history`.
fn take_lists(prefix: &str, fields: &mut Map<String, Value>, reports: &mut Vec<Report>) {
    let mut rows: Vec<Map<String, Value>> = Vec::new();
    fields.retain(|key, value| {
        let inner_prefix = format!("{prefix}{key}/");
        if let Value::Object(inner) = value {
            take_lists(&inner_prefix, inner, reports);
        }
        let Value::Array(items) = value else { return true };
        for (index, item) in items.drain(..).enumerate() {
            if let Value::Object(inner) = item {
                read_object(&inner_prefix, inner, reports);
            } else {
                rows.resize_with(rows.len().max(index + 1), Map::new);
                rows[index].insert(key.clone(), item);
            }
        }
        false
    });
    reports.extend(rows.into_iter().map(|row| row_report(prefix, row)));
}

fn row_report(prefix: &str, fields: Map<String, Value>) -> Report {
    let epoch = fields.get(EPOCH_KEY).and_then(|epoch| epoch.as_str()?.parse().ok());
    let mut report = Report::from_fields(fields);
    report.step = report.step.or(epoch);
    report.values.iter_mut().for_each(|(name, _)| name.insert_str(0, prefix));
    report
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Reads a file while it grows by `chunk_len` bytes. A problem is shown as `!`.
    fn read_growing(reader: &mut FileReader, file: &[u8], chunk_len: usize) -> String {
        let mut items = Vec::new();
        let mut offset = 0;
        let growing_ends = (0..file.len()).step_by(chunk_len).map(|end| (end, false));
        for (end, is_last) in growing_ends.chain([(file.len(), true)]) {
            let sink = |Report { values, step, problems, .. }| {
                let step = step.map(|step| format!("@{step}")).unwrap_or_default();
                items.extend(values.iter().map(|(name, value)| format!("{name}{step}={value}")));
                items.extend(problems.iter().map(|_| "!".to_string()));
                Ok::<(), ()>(())
            };
            offset += reader.read(&file[offset..end], is_last, sink).unwrap();
        }
        items.sort();
        items.join(" ")
    }

    #[test]
    fn each_format_is_read_however_its_writes_are_split() {
        for (file, expected) in [
            ("{\"epoch\": 3}\n{'a': NaN}\n{\"a\":\n{\"b\": 1}", "! a=NaN b=1 epoch=3"),
            ("[INFO] start\n{\"a\": 1}\ndone\n", "! ! a=1"),
            ("{\n \"step\": 2,\n \"v\": {\"a\": NaN}\n}\n{\n\t\"é\": 1\n}", "v/a@2=NaN é=1"),
            ("[\n{\"step\": 1, \"a\": 5},\n{\"step\": 2, \"a\": 6}\n]", "a@1=5 a@2=6"),
            ("[\n\t{\"step\": 1, \"a\": 5},\n", "! a@1=5"),
            (r#"{"iter": [4, 8], "a": [1, 2], "v": {"b": [3]}}"#, "a@4=1 a@8=2 v/b=3"),
            ("{\n\"best\": 1, \"log\": [{\"step\": 7, \"a\": 2}]}", "best=1 log/a@7=2"),
            ("\u{feff}a,b,step\r\n1,,4\r\n,nan,4\r\n", "a@4=1 b@4=NaN"),
            ("#note\nEpoch;a\n0;0,5\nEpoch;b\n1;NA", "a@0=0.5 epoch@0=0 epoch@1=1"),
            ("\ta\tsplit\n0\t2\tval\n", "! a=2"),
            ("a,b\n1\n1,2,3\n1,2,\n", "! ! a=1 b=2"),
            ("1,2\n3,4\n", "! !"),
        ] {
            for chunk_len in [1, 7, 1_000] {
                let items = read_growing(&mut FileReader::default(), file.as_bytes(), chunk_len);
                assert_eq!(items, expected, "{file:?} in chunks of {chunk_len}");
            }
        }
    }

    #[test]
    fn a_rewritten_file_reports_only_its_new_values() {
        let mut reader = FileReader::default();
        for (file, expected) in [
            (r#"{"a": [1, 1]}"#, "a=1 a=1"),
            ("", ""),
            (r#"{"a": [1, 1, 1], "b": [2]}"#, "a=1 b=2"),
            (r#"{"a": [3, 1]}"#, "a=1 a=3"),
        ] {
            reader.rewind();
            assert_eq!(read_growing(&mut reader, file.as_bytes(), 1), expected);
        }
    }

    #[test]
    fn an_oversized_record_does_not_stop_the_reader() {
        for start in ["{\"a\": \"", "{\n", "a"] {
            let bytes = start.to_string() + &" ".repeat(FILE_RECORD_BYTES_MAX - start.len());
            let len = FileReader::default().read(bytes.as_bytes(), false, |_| Ok::<(), ()>(()));
            assert!(len.unwrap() > 0);
        }
    }

    proptest! {
        #[test]
        fn any_file_is_read_without_a_panic(file in "[\\[\\]{}\",:\n\r\t a1é\u{feff}]{0,24}") {
            read_growing(&mut FileReader::default(), file.as_bytes(), 3);
        }
    }
}
