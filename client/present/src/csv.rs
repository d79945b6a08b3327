//! CSV that is safe to open in a spreadsheet: text stays text, and numbers stay numbers.

use crate::output::{Format, Listing, column};
use crate::text::NONE;
use serde_json::Value;

/// The characters that start a formula, and the full-width forms that some locales accept.
const FORMULA_STARTS: [char; 8] =
    ['=', '+', '-', '@', '\u{ff1d}', '\u{ff0b}', '\u{ff0d}', '\u{ff20}'];

/// For each kind of row, the paths in the row's JSON of the numbers that a table shows as formatted
/// text, such as `64GiB` or `1h30m`. Each path adds a CSV column, whose title is the path with `_`
/// in place of `/`.
pub(crate) const NUMBER_PATHS: [(&str, &[&str]); 14] = [
    ("Attempt", &["started/wall_ms", "ended/wall_ms"]),
    ("Budget", &["warn_percent"]),
    ("Cost", &["time/busy_ms", "time/idle_ms", "time/boot_ms"]),
    ("FairShare", &["guaranteed_gpus", "guaranteed_cpus", "guaranteed_model_gpus"]),
    ("File", &["size_bytes"]),
    ("Image", &["size_bytes", "used_wall_ms"]),
    ("Job", &["nodes", "gpus", "submitted/wall_ms", "ended/wall_ms", "time_limit_ms"]),
    ("Machine", &["ordered_wall_ms", "idle_ms"]),
    ("Member", &["flush_p99_us", "certificate_expires_wall_ms"]),
    (
        "Node",
        &[
            "gpus_free",
            "gpus_bad",
            "amounts/cpu_milli",
            "used/cpu_milli",
            "amounts/memory_bytes",
            "silent_ms",
        ],
    ),
    ("Pool", &["floor/memory_bytes", "lease_ms"]),
    ("Queue", &["time_limit_max_ms"]),
    ("Result", &["duration_ms"]),
    (
        "Sample",
        &[
            "cpu_milli",
            "granted_cpu_milli",
            "memory_bytes",
            "granted_memory_bytes",
            "memory_peak_bytes",
            "gpu_busy_percent",
            "gpu_memory_bytes",
            "read_bytes_per_s",
            "write_bytes_per_s",
            "net_bytes_per_s",
            "log_bytes_per_s",
            "silent_ms",
        ],
    ),
];

impl Listing {
    /// Like [`Listing::render`], but CSV is fit for calculations: a missing number is an empty
    /// cell, and a cell that is drawn as a bar holds the bar's value instead. Formatted amounts
    /// such as `64GiB` are repeated as plain numbers in additional columns.
    pub fn render_with_numbers(&self, format: Format) -> String {
        if format != Format::Csv {
            return self.render(format);
        }
        let entry = NUMBER_PATHS.iter().find(|(kind, _)| *kind == self.kind);
        let paths = entry.map_or(&[][..], |(_, paths)| paths);
        let mut listing = self.clone();
        listing.columns.extend(paths.iter().map(|path| column(path.replace('/', "_"))));
        for row in &mut listing.rows {
            let cell_at = |path: &str| value_cell(row.value.pointer(&format!("/{path}")));
            for (cell, column) in row.cells.iter_mut().zip(&self.columns) {
                if let Some(path) = column.bar_value_path {
                    *cell = cell_at(path);
                } else if column.is_right_aligned() && cell == NONE {
                    cell.clear();
                }
            }
            row.cells.extend(paths.iter().map(|path| cell_at(path)));
        }
        listing.render(format)
    }
}

/// The cell of a JSON value; empty if the value is null or absent.
pub(crate) fn value_cell(value: Option<&Value>) -> String {
    match value {
        Some(Value::String(text)) => text.clone(),
        Some(Value::Null) | None => String::new(),
        Some(non_string) => non_string.to_string(),
    }
}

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
    use crate::output::{Item, Row};
    use crate::view;
    use serde_json::json;
    use yard_proto::v1;

    #[test]
    fn numeric_columns_have_numbers_instead_of_bars_and_dashes() {
        let workspace = v1::FairShare {
            workspace: "a".into(),
            weight: 2,
            running_milli: 3_000,
            ..Default::default()
        };
        let user = v1::FairShare { user: "ann".into(), weight: 1, ..workspace.clone() };
        assert_eq!(
            view::scheduling::fair_share_listing(&[workspace, user])
                .render_with_numbers(Format::Csv),
            "workspace,user,weight,guarantee,running,average,usage/weight,guarantee used,\
             guaranteed_gpus,guaranteed_cpus,guaranteed_model_gpus\n\
             a,-,2,-,3.00,0.00,1.5,-,0.0,0.0,0.0\na,ann,,-,3.00,0.00,3.0,-,0.0,0.0,0.0\n"
        );
    }

    #[test]
    fn guarantees_on_gpu_models_have_their_own_column() {
        let model = |name: &str, gpu_parts| v1::ModelGuarantee {
            gpu_model: name.into(),
            gpu_parts,
            ..Default::default()
        };
        let models = vec![model("a100", 20_000), model("h100", 80_000)];
        let guarantee = Some(v1::Guarantee { models, ..Default::default() });
        let workspace = v1::FairShare { guarantee, ..Default::default() };
        let listing = view::scheduling::fair_share_listing(&[workspace]);
        let csv = listing.render_with_numbers(Format::Csv);
        assert!(csv.ends_with(",0.0,0.0,10.0\n"), "{csv}");
    }

    #[test]
    fn formatted_amounts_are_kept_and_followed_by_numbers() {
        let kind = v1::FileKind::File.into();
        let file =
            v1::FileEntry { name: "a".into(), kind, size_bytes: 2_048, ..Default::default() };
        let csv = view::file::listing(&[file]).render_with_numbers(Format::Csv);
        assert_eq!(csv, "name,kind,size,changed,size_bytes\na,file,2KiB,-,2048\n");
    }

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
