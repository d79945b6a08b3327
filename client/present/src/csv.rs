//! CSV that is safe to open in a spreadsheet: text stays text, and numbers stay numbers.

use crate::text::NONE;

/// The characters that start a formula, and the full-width forms that some locales accept.
const FORMULA_STARTS: [char; 8] =
    ['=', '+', '-', '@', '\u{ff1d}', '\u{ff0b}', '\u{ff0d}', '\u{ff20}'];

/// Formats one RFC 4180 record, with a trailing newline.
pub(crate) fn csv_line(cells: &[String]) -> String {
    cells.iter().map(|text| escape_cell(text)).collect::<Vec<String>>().join(",") + "\n"
}

/// Escapes one cell. A leading apostrophe makes a spreadsheet treat a formula as text.
fn escape_cell(text: &str) -> String {
    let is_unsafe = is_formula(text) || text.starts_with(['\t', '\r', '\n']);
    let prefix = if is_unsafe { "'" } else { "" };
    // A spreadsheet's import dialog may also split an unquoted cell at semicolons and tabs. A
    // formula after such a separator would then start a cell of its own, so the cell must be
    // quoted.
    let has_embedded_formula = text.split([';', '\t']).skip(1).any(is_formula);
    if has_embedded_formula || text.contains([',', '"', '\n', '\r']) {
        format!("\"{prefix}{}\"", text.replace('"', "\"\""))
    } else {
        format!("{prefix}{text}")
    }
}

fn is_formula(text: &str) -> bool {
    // A spreadsheet may trim leading spaces and control characters on import, so they do not hide a
    // formula.
    let text = text.trim_start_matches(|c: char| c.is_whitespace() || c.is_control());
    let is_placeholder_dash = text == NONE;
    text.starts_with(FORMULA_STARTS) && !is_placeholder_dash && text.parse::<f64>().is_err()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::output::{Format, Item, Listing, Row, column};
    use serde_json::json;

    #[test]
    fn formulas_become_text_and_numbers_are_unchanged() {
        for text in ["=1+1", "+a1", "-2+3", "@sum(a1)", "--lr", " =1", "\tx", "\u{ff1d}1"] {
            assert_eq!(escape_cell(text), format!("'{text}"));
        }
        for text in ["", "-", "-1", "+0.5", "-1e-5", "-Infinity", "a=b", "a; b", "'a"] {
            assert_eq!(escape_cell(text), text);
        }
        assert_eq!(escape_cell("=f(\"a\",1)"), "\"'=f(\"\"a\"\",1)\"");
        assert_eq!(escape_cell("a;=1+1"), "\"a;=1+1\"");
    }

    #[test]
    fn headers_and_single_objects_are_escaped_in_csv_but_not_in_json() {
        let value = json!({"=a": "=b"});
        let row = Row { cells: vec!["=b".into()], value: value.clone(), ..Row::default() };
        let listing = Listing { kind: "Result", columns: vec![column("=a")], rows: vec![row] };
        assert_eq!(listing.render(Format::Csv), "'=a\n'=b\n");
        assert_eq!(listing.to_json()["items"][0], value);
        let item = Item::new("Result", String::new(), value, String::new());
        assert_eq!(item.render(Format::Csv), "'=a\n'=b\n");
    }
}
