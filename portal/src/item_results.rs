//! Reads the result or the error of each item of a map or a batch scoring job, as text for people.

use crate::error::Result;
use crate::file_part::read_part;
use crate::preview::{self, PREVIEW_BYTES_MAX};
use crate::python::{FunctionJob, map_records, score_lines};
use std::io::BufRead;
use yard_client::Client;
use yard_present::text;
use yard_proto::v1;

/// The merged results of a batch scoring job, among its outputs.
pub(crate) const BATCH_RESULTS_PATH: &str = "results/results.jsonl";
/// The failed items, without their errors.
pub(crate) const BATCH_FAILED_PATH: &str = "results/failed.jsonl";
/// The start of a failed item's line, by which the workers also fill [`BATCH_FAILED_PATH`].
const FAILED_LINE_PREFIX: &[u8] = br#"{"error":"#;
/// The reads for the first results of a task of a map. A large value takes up to two.
const MAP_PREVIEW_READS_MAX: usize = 32;
/// Enough reads for the 255 MiB of results that a task of a map may have.
const MAP_SEARCH_READS_MAX: usize = 2_048;
/// The index of a DataFrame can make a line of `yard.score` 1 MiB long.
const LINE_BYTES_MAX: usize = 4 << 20;
const TEXT_CHARS_MAX: usize = 500;

/// A result, or an error.
type Outcome = std::result::Result<String, String>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ItemResult {
    /// The item's position in the caller's list, if the Python SDK has uploaded the items.
    pub(crate) position: Option<u64>,
    /// Empty if only the position is known.
    pub(crate) item: String,
    pub(crate) outcome: Outcome,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct ItemResults {
    pub(crate) rows: Vec<ItemResult>,
    /// Whether the file has more than was read.
    pub(crate) is_partial: bool,
}

/// Which items to read.
#[derive(Clone, Copy)]
pub(crate) struct Selection {
    /// Searches the whole file for failed items, instead of reading its start.
    pub(crate) only_failed: bool,
    pub(crate) rows_max: usize,
}

/// The first selected results of one task of a map. `location` is that of its
/// [`map_records::PATH`].
pub(crate) async fn read_map(
    client: &Client,
    location: &v1::FilePlace,
    Selection { only_failed, rows_max }: Selection,
) -> Result<ItemResults> {
    let mut rows = Vec::new();
    let mut offset = 0;
    for _ in 0..if only_failed { MAP_SEARCH_READS_MAX } else { MAP_PREVIEW_READS_MAX } {
        let start = offset;
        let part = read_part(client, location, start, PREVIEW_BYTES_MAX).await?;
        for record in map_records::parse(&part.bytes) {
            let end = offset.saturating_add(record.size_bytes());
            // A record that is cut off starts the next read, unless it is larger than a read. One
            // that ends beyond the file is still being written.
            if record.payload.is_none() && offset > start || end > part.size_bytes {
                break;
            }
            if rows.len() == rows_max {
                return Ok(ItemResults { rows, is_partial: true });
            }
            if record.is_error || !only_failed {
                rows.push(ItemResult::new(
                    Some(record.position),
                    /* item */ "",
                    record.outcome(),
                ));
            }
            offset = end;
        }
        if offset == start || offset == part.size_bytes {
            return Ok(ItemResults { rows, is_partial: false });
        }
    }
    Ok(ItemResults { rows, is_partial: true })
}

/// The first selected results of a batch scoring job. `location` is that of [`BATCH_RESULTS_PATH`].
pub(crate) async fn read_batch(
    client: &Client,
    location: &v1::FilePlace,
    function: Option<FunctionJob>,
    Selection { only_failed, rows_max }: Selection,
) -> Result<ItemResults> {
    let place = Some(location.clone());
    // A length of 0 reads the whole file.
    let len = if only_failed { 0 } else { LINE_BYTES_MAX as u64 };
    let mut file = client.read_file(v1::ReadFileRequest { place, len, ..Default::default() });
    let mut results = ItemResults::default();
    let (mut line, mut position) = (Vec::new(), 0);
    while let Some(chunk) = file.next().await? {
        results.is_partial = !only_failed && chunk.size_bytes > len;
        let mut rest = &chunk.data[..];
        while !rest.is_empty() {
            if results.rows.len() == rows_max {
                return Ok(ItemResults { is_partial: true, ..results });
            }
            rest.read_until(b'\n', &mut line).expect("reading from memory cannot fail");
            if line.ends_with(b"\n") {
                if !only_failed || line.starts_with(FAILED_LINE_PREFIX) {
                    results.rows.push(parse_line(
                        &String::from_utf8_lossy(&line),
                        position,
                        function,
                    ));
                }
                position += 1;
                line.clear();
            }
            line.truncate(LINE_BYTES_MAX);
        }
    }
    Ok(results)
}

fn parse_line(line: &str, position: u64, function: Option<FunctionJob>) -> ItemResult {
    let fields = preview::json::parse_fields(line).unwrap_or_default();
    let field = |name| fields.iter().find(|(key, _)| key == name).map(|(_, json)| *json);
    let item = field("item").unwrap_or_default();
    let is_uploaded = function == Some(FunctionJob::Score { is_uploaded: true });
    let mut item = if is_uploaded { score_lines::item(item) } else { preview::json::unquote(item) };
    let outcome = match (field("error").map(preview::json::unquote), field("result")) {
        (Some(error), _) if function.is_some() => {
            let (message, quoted_item) = score_lines::split_error(&error);
            if item.is_empty() {
                item = quoted_item.into();
            }
            Err(message.into())
        }
        (Some(error), _) => Err(error),
        (None, Some(result)) if function.is_some() => Ok(score_lines::result(result)),
        (None, Some(result)) => Ok(preview::json::unquote(result)),
        (None, None) => Err(format!("line {} has no result", position + 1)),
    };
    ItemResult::new(is_uploaded.then_some(position), &item, outcome)
}

impl ItemResult {
    fn new(position: Option<u64>, item: &str, outcome: Outcome) -> ItemResult {
        let outcome =
            outcome.as_deref().map(keep_start).map_err(|error| keep_both_ends(error.trim()));
        ItemResult { position, item: keep_start(item), outcome }
    }
}

fn keep_start(text: &str) -> String {
    text::sanitize(&match text.char_indices().nth(TEXT_CHARS_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.into(),
    })
}

/// An error is shortened in the middle, since a traceback has its cause at the end.
fn keep_both_ends(text: &str) -> String {
    let mut offsets = text.char_indices().map(|(offset, _)| offset);
    text::sanitize(&match (offsets.nth(TEXT_CHARS_MAX / 2), offsets.nth_back(TEXT_CHARS_MAX / 2)) {
        (Some(end), Some(start)) => format!("{}…{}", &text[..end], &text[start..]),
        _ => text.into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const UPLOADED: Option<FunctionJob> = Some(FunctionJob::Score { is_uploaded: true });

    fn texts(line: &str, function: Option<FunctionJob>) -> (String, Outcome) {
        let row = parse_line(line, 7, function);
        (row.item, row.outcome)
    }

    #[test]
    fn an_uploaded_item_shows_its_value_and_never_the_index() {
        for (item_json, expected) in [
            ("7", ""),
            (r#"[7,"eJxr"]"#, ""),
            (r#"{"row":7,"$index":"eJxr"}"#, ""),
            (r#"{"row":7,"value":"dull","$index":"eJxr"}"#, "dull"),
        ] {
            let line = format!(r#"{{"item":{item_json},"result":1}}"#);
            assert_eq!(texts(&line, UPLOADED), (expected.into(), Ok("1".into())));
        }
    }

    #[test]
    fn only_the_lines_of_a_function_are_interpreted() {
        let line = r#"{"error":"ValueError: odd\nitem: [0]","item":7}"#;
        assert_eq!(texts(line, UPLOADED), ("[0]".into(), Err("ValueError: odd".into())));
        assert_eq!(texts(line, None), ("7".into(), Err("ValueError: odd\nitem: [0]".into())));
    }

    #[test]
    fn a_result_that_mentions_an_error_has_not_failed() {
        assert!(texts(r#"{"item":"error","result":{"error":0.1}}"#, None).1.is_ok());
    }

    #[test]
    fn a_long_traceback_keeps_its_cause() {
        let error = keep_both_ends(&format!("Traceback{}KeyError", "é".repeat(9_000)));
        assert!(error.starts_with("Traceback") && error.ends_with("KeyError"));
        assert!(error.chars().count() < TEXT_CHARS_MAX + 5);
    }
}
