//! Reads a *manifest*: a file that lists the items of a batch scoring job. Each item becomes one
//! line of JSON. The file is streamed, so it may be larger than the memory.
//!
//! Clients use this module to check a manifest, and workers use it to read one.

mod table;
#[cfg(test)]
mod tests;
mod text_stream;

use crate::json;
use std::io::Read;
use table::Table;
use text_stream::TextStream;

/// The size limit of one item in a manifest.
const ITEM_BYTES_MAX: usize = 1 << 20;
const PARQUET_FIX: &str = "pass the file to yard.score in Python, or convert it with pandas: \
                           to_json(PATH, orient=\"records\", lines=True)";

/// Why a manifest cannot be read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManifestError {
    /// What is wrong, with the line number if it applies to one line.
    pub problem: String,
    /// What to do.
    pub fix: &'static str,
}

impl ManifestError {
    fn at_line(line: u32, problem: &str, fix: &'static str) -> ManifestError {
        ManifestError { problem: format!("line {line}: {problem}"), fix }
    }

    fn item_too_large(line: u32) -> ManifestError {
        ManifestError::at_line(line, "the item exceeds 1 MiB", "list the paths of files instead")
    }
}

/// The format of a manifest, which its extension determines.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ManifestFormat {
    /// Each line is a string.
    Text,
    /// Each line is a JSON value.
    JsonLines,
    /// A JSON array, or JSON Lines.
    Json,
    /// A table whose separator is detected from the header, or declared in a `sep=` line.
    Csv,
    /// A table that is separated by tabs.
    Tsv,
}

impl ManifestFormat {
    /// The format of the file at `path`.
    ///
    /// # Errors
    /// If the extension is that of a binary format.
    pub fn of(path: &str) -> Result<ManifestFormat, ManifestError> {
        let extension = lowercase_extension(path);
        let fix = match extension.as_str() {
            "jsonl" | "ndjson" | "jl" | "jsonlines" => return Ok(ManifestFormat::JsonLines),
            "json" => return Ok(ManifestFormat::Json),
            "csv" => return Ok(ManifestFormat::Csv),
            "tsv" | "tab" => return Ok(ManifestFormat::Tsv),
            "parquet" | "pq" => PARQUET_FIX,
            "xlsx" | "xlsm" | "xlsb" | "xls" | "ods" => {
                "save the sheet as CSV (in Excel: CSV UTF-8)"
            }
            "gz" | "zst" | "bz2" | "xz" | "lz4" | "zip" | "7z" | "tar" | "tgz" => "unpack it first",
            "arrow" | "feather" | "orc" | "avro" | "pkl" | "npy" | "npz" | "h5" => {
                "convert it to CSV or JSON Lines"
            }
            _ => return Ok(ManifestFormat::Text),
        };
        Err(ManifestError { problem: format!("a manifest cannot be a .{extension} file"), fix })
    }
}

/// The extension of a path's last component, in lower case; empty if it has none.
#[must_use]
pub fn lowercase_extension(path: &str) -> String {
    let extension = path.rsplit_once('.').map_or("", |(_, extension)| extension);
    if extension.contains('/') { String::new() } else { extension.to_ascii_lowercase() }
}

/// The beginning of a text, for a message.
#[must_use]
pub fn excerpt(text: &str) -> &str {
    const EXCERPT_BYTES_MAX: usize = 300;
    &text[..text.floor_char_boundary(EXCERPT_BYTES_MAX)]
}

/// Reads the items of a manifest, one at a time.
pub struct ManifestReader<R> {
    stream: TextStream<R>,
    parser: Parser,
}

enum Parser {
    Text {
        /// Whether every line so far is a JSON object; `None` before the first item.
        has_only_objects: Option<bool>,
        /// Whether the file is UTF-16 and its first line has a tab, as in an export from Excel.
        looks_like_table: bool,
    },
    JsonLines,
    /// The stream is inside of the array.
    JsonArray,
    Table(Table),
    Finished,
}

impl<R: Read> ManifestReader<R> {
    /// Starts to read `source`, which is the content of the file at `path`.
    ///
    /// # Errors
    /// If the format is not supported, or the start of the file is invalid.
    pub fn new(path: &str, source: R) -> Result<ManifestReader<R>, ManifestError> {
        let format = ManifestFormat::of(path)?;
        let mut stream = TextStream::new(source)?;
        let parser = match format {
            ManifestFormat::Text => {
                // Excel's "Unicode Text" format is a table with tabs, in UTF-16. A UTF-8 file gets
                // no warning, because its lines with tabs are often meant as strings.
                let first_line = stream.lookahead().trim_start().lines().next().unwrap_or_default();
                let looks_like_table = stream.is_utf16() && first_line.trim_end().contains('\t');
                Parser::Text { has_only_objects: None, looks_like_table }
            }
            ManifestFormat::JsonLines => Parser::JsonLines,
            ManifestFormat::Json => start_json(&mut stream)?,
            ManifestFormat::Csv => Parser::Table(Table::read_header(&mut stream, None)?),
            ManifestFormat::Tsv => Parser::Table(Table::read_header(&mut stream, Some('\t'))?),
        };
        Ok(ManifestReader { stream, parser })
    }

    /// The next item as JSON; `None` at the end of the file.
    ///
    /// # Errors
    /// If the file is invalid or unreadable.
    pub fn next_item(&mut self) -> Result<Option<String>, ManifestError> {
        let stream = &mut self.stream;
        match &mut self.parser {
            Parser::Text { has_only_objects, .. } => {
                let Some((_, line)) = stream.next_non_blank_line()? else { return Ok(None) };
                *has_only_objects = Some(*has_only_objects != Some(false) && is_object(&line));
                Ok(Some(json::quote(&line)))
            }
            Parser::JsonLines => match stream.next_non_blank_line()? {
                Some((line_number, line)) if json::validate(&line).is_err() => {
                    Err(invalid_json(line_number, &line, "write one JSON value per line"))
                }
                numbered_line => Ok(numbered_line.map(|(_, line)| line)),
            },
            Parser::JsonArray => {
                let element = read_array_element(stream)?;
                if consume_array_end(stream)? {
                    self.parser = Parser::Finished;
                } else if !stream.consume_token(',')? {
                    return Err(invalid_array(stream));
                }
                Ok(Some(element))
            }
            Parser::Table(table) => table.next_row(stream),
            Parser::Finished => Ok(None),
        }
    }

    /// Warnings that the file was probably not interpreted as the user intended. Call this after
    /// the last item has been read.
    #[must_use]
    pub fn warnings(&self) -> Vec<String> {
        match &self.parser {
            Parser::Text { has_only_objects: Some(true), .. } => vec![
                "every line looks like a JSON object, but is passed as a string; to pass objects, \
                 give the file the extension .jsonl"
                    .into(),
            ],
            Parser::Text { looks_like_table: true, .. } => vec![
                "the file looks like a table with tabs, but each line is passed as a string; to \
                 pass rows, rename the file to .tsv"
                    .into(),
            ],
            Parser::Table(table) => table.warnings.values().cloned().collect(),
            Parser::Text { .. } | Parser::JsonLines | Parser::JsonArray | Parser::Finished => {
                Vec::new()
            }
        }
    }
}

fn is_object(text: &str) -> bool {
    text.trim_start().starts_with('{') && json::validate(text).is_ok()
}

/// Determines whether a `.json` file is an array or JSON Lines, and consumes the start of an array.
fn start_json(stream: &mut TextStream<impl Read>) -> Result<Parser, ManifestError> {
    stream.skip_whitespace()?;
    let text = stream.lookahead();
    let (first_line, other_lines) = text.split_once('\n').unwrap_or((text, ""));
    let first_line_parts = json::parse_top_level_parts(first_line);
    if first_line_parts.is_some() && !other_lines.trim_start().is_empty() {
        return Ok(Parser::JsonLines);
    }
    // A single object with nested values is probably not one item: pandas writes a whole table that
    // way by default, and APIs wrap their lists in an object.
    let may_contain_items = first_line_parts
        .is_none_or(|parts| parts.iter().any(|part| part.value.starts_with(['{', '['])));
    if text.starts_with('{') && may_contain_items {
        let problem = "the file is neither a JSON array nor several lines of JSON".into();
        let fix = "write an array of the items (in pandas: orient=\"records\"), or one item per \
                   line in a .jsonl file";
        return Err(ManifestError { problem, fix });
    }
    if !stream.consume_token('[')? {
        return Ok(Parser::JsonLines);
    }
    Ok(if consume_array_end(stream)? { Parser::Finished } else { Parser::JsonArray })
}

fn read_array_element(stream: &mut TextStream<impl Read>) -> Result<String, ManifestError> {
    stream.skip_whitespace()?;
    let value = json::first_value(stream.lookahead()).ok_or_else(|| invalid_array(stream))?;
    if value.len() > ITEM_BYTES_MAX {
        return Err(ManifestError::item_too_large(stream.line));
    }
    // Put the element on one line. No value changes, because JSON strings contain no line breaks.
    let element = value.lines().map(str::trim_ascii_start).collect();
    stream.advance(value.len())?;
    Ok(element)
}

/// Consumes the closing bracket, if it comes next. Fails if text follows it.
fn consume_array_end(stream: &mut TextStream<impl Read>) -> Result<bool, ManifestError> {
    let has_ended = stream.consume_token(']')?;
    stream.skip_whitespace()?;
    if has_ended && !stream.lookahead().is_empty() {
        return Err(invalid_array(stream));
    }
    Ok(has_ended)
}

fn invalid_array(stream: &TextStream<impl Read>) -> ManifestError {
    let text = stream.lookahead().lines().next().unwrap_or("the end of the file");
    invalid_json(stream.line, text, "write one complete array, whose items have at most 1 MiB each")
}

fn invalid_json(line: u32, text: &str, fix: &'static str) -> ManifestError {
    ManifestError { problem: format!("line {line} is not valid JSON: {}", excerpt(text)), fix }
}
