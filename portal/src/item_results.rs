//! Reads the result or the error of each item of a map or a batch scoring job, as text for people.

use crate::error::Result;
use crate::files;
use crate::preview::{self, PREVIEW_BYTES_MAX};
use crate::python::{FunctionJob, map_records, score_lines};
use yard_client::Client;
use yard_present::text;
use yard_proto::v1;

/// The merged results of a batch scoring job, among its outputs.
pub(crate) const BATCH_RESULTS_PATH: &str = "results/results.jsonl";
/// The failed items, without their errors.
pub(crate) const BATCH_FAILED_PATH: &str = "results/failed.jsonl";
/// The part of the results that is searched for failed items.
const SEARCHED_BYTES_MAX: u64 = 32 << 20;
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

/// Which lines of a batch scoring job's results to read.
#[derive(Clone, Copy)]
pub(crate) struct BatchSelection {
    pub(crate) only_failed: bool,
    pub(crate) rows_max: usize,
}

/// The first results of one task of a map. `location` is that of its [`map_records::PATH`].
pub(crate) async fn read_map(
    client: &Client,
    location: &v1::FilePlace,
    rows_max: usize,
) -> Result<ItemResults> {
    let head = files::read_head(client, location, PREVIEW_BYTES_MAX).await?;
    let mut records = map_records::parse(&head.bytes);
    let to_row = |map_records::Record { position, outcome }| {
        ItemResult::new(Some(position), /* item */ "", outcome)
    };
    let rows = records.by_ref().take(rows_max).map(to_row).collect();
    let is_partial = records.next().is_some() || (head.bytes.len() as u64) < head.size_bytes;
    Ok(ItemResults { rows, is_partial })
}

/// The first selected results of a batch scoring job. `location` is that of [`BATCH_RESULTS_PATH`].
pub(crate) async fn read_batch(
    client: &Client,
    location: &v1::FilePlace,
    function: Option<FunctionJob>,
    BatchSelection { only_failed, rows_max }: BatchSelection,
) -> Result<ItemResults> {
    let place = Some(location.clone());
    let len = if only_failed { SEARCHED_BYTES_MAX } else { LINE_BYTES_MAX as u64 };
    let mut file = client.read_file(v1::ReadFileRequest { place, len, ..Default::default() });
    let mut results = ItemResults::default();
    let (mut line, mut position) = (Vec::new(), 0);
    while let Some(chunk) = file.next().await? {
        results.is_partial = chunk.size_bytes > len;
        for piece in chunk.data.split_inclusive(|byte| *byte == b'\n') {
            line.extend_from_slice(piece);
            if results.rows.len() == rows_max || line.len() > LINE_BYTES_MAX {
                return Ok(ItemResults { is_partial: true, ..results });
            }
            if line.ends_with(b"\n") {
                let row =
                    parse_line(&String::from_utf8_lossy(&line), position, function, only_failed);
                results.rows.extend(row);
                position += 1;
                line.clear();
            }
        }
    }
    Ok(results)
}

/// `None` for a line that is not selected.
fn parse_line(
    line: &str,
    position: u64,
    function: Option<FunctionJob>,
    only_failed: bool,
) -> Option<ItemResult> {
    // This check is much faster than parsing.
    if only_failed && !line.contains("\"error\"") {
        return None;
    }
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
        _ if only_failed => return None,
        (None, Some(result)) if function.is_some() => Ok(score_lines::result(result)),
        (None, Some(result)) => Ok(preview::json::unquote(result)),
        (None, None) => Err(format!("line {} has no result", position + 1)),
    };
    Some(ItemResult::new(is_uploaded.then_some(position), &item, outcome))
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
        let row = parse_line(line, 7, function, /* only_failed */ false).unwrap();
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
        let line = r#"{"item":"error","result":{"error":0.1}}"#;
        assert_eq!(parse_line(line, 0, None, /* only_failed */ true), None);
    }

    #[test]
    fn a_long_traceback_keeps_its_cause() {
        let error = keep_both_ends(&format!("Traceback{}KeyError", "é".repeat(9_000)));
        assert!(error.starts_with("Traceback") && error.ends_with("KeyError"));
        assert!(error.chars().count() < TEXT_CHARS_MAX + 5);
    }
}
