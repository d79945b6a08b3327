//! Turns the start of a file into text or a table. The functions do no I/O, and accept any bytes.
//!
//! - `decode`: encodings, and the detection of binary data
//! - `csv`, `json`: the formats; `table`: rows and columns with their limits

mod csv;
mod decode;
pub(crate) mod json;
mod table;

pub(crate) use table::Table;

use yard_present::text;

/// A preview shows at most this much of a file.
pub(crate) const PREVIEW_BYTES_MAX: u64 = 512 << 10;
const LINES_MAX: usize = 5_000;

/// What a page shows of a file.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Content {
    Binary,
    Lines(Vec<String>),
    Table(Table),
}

#[derive(Debug)]
pub(crate) struct Preview {
    pub(crate) content: Content,
    /// Sentences that say what is left out, or why the file is not shown in its format.
    pub(crate) notes: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Format {
    Text,
    Json,
    JsonLines,
    Csv,
    Tsv,
}

impl Format {
    pub(crate) fn of(name: &str) -> Format {
        match extension(name).as_str() {
            "json" | "ipynb" => Format::Json,
            "jsonl" | "ndjson" | "jl" => Format::JsonLines,
            "csv" => Format::Csv,
            "tsv" => Format::Tsv,
            _ => Format::Text,
        }
    }
}

/// The extension of a file name in lower case; empty if it has none.
pub(crate) fn extension(name: &str) -> String {
    name.rsplit_once('.').unwrap_or_default().1.to_ascii_lowercase()
}

/// Builds the preview from `head`, the first bytes of a file whose whole size is `size_bytes`.
pub(crate) fn build(format: Format, head: &[u8], size_bytes: u64) -> Preview {
    let is_truncated = (head.len() as u64) < size_bytes;
    let Some(source) = decode::to_text(head, is_truncated) else {
        return Preview { content: Content::Binary, notes: Vec::new() };
    };
    let mut notes = Vec::new();
    let mut content = parse(format, &source, is_truncated).unwrap_or_else(|problem| {
        notes.push(format!("The file is shown as text, because {problem}."));
        lines_of(&source)
    });
    match &mut content {
        Content::Lines(lines) if lines.len() > LINES_MAX => {
            lines.truncate(LINES_MAX);
            notes.push(format!("Only the first {LINES_MAX} lines are shown."));
        }
        Content::Table(table) => notes.extend(table.omissions()),
        Content::Lines(_) | Content::Binary => {}
    }
    if is_truncated {
        notes.push(format!("A preview reads the first {}.", text::bytes(PREVIEW_BYTES_MAX)));
    }
    if source.contains(char::REPLACEMENT_CHARACTER) {
        notes.push("Bytes that are not valid UTF-8 are shown as \u{fffd}.".into());
    }
    Preview { content, notes }
}

/// Parses `source` in its format. An error is a clause that completes the sentence "The file is
/// shown as text, because ...".
fn parse(format: Format, source: &str, is_truncated: bool) -> Result<Content, String> {
    let json_lines = || json::parse_lines(source, is_truncated).map(Content::Table);
    match format {
        _ if source.trim().is_empty() => Ok(lines_of(source)),
        Format::Text => Ok(lines_of(source)),
        // Many libraries write JSON Lines to files that are named `.json`.
        Format::Json => json::indent(source, is_truncated)
            .map(Content::Lines)
            .or_else(|problem| json_lines().map_err(|_| problem)),
        Format::JsonLines => json_lines(),
        Format::Csv => csv::parse(source, None, is_truncated).map(Content::Table),
        Format::Tsv => csv::parse(source, Some('\t'), is_truncated).map(Content::Table),
    }
}

/// Splits `source` into lines. Keeps up to one line beyond `LINES_MAX`, so that the caller can
/// detect that lines are left out.
fn lines_of(source: &str) -> Content {
    Content::Lines(source.lines().take(LINES_MAX + 1).map(String::from).collect())
}

#[cfg(test)]
mod tests;
