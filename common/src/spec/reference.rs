//! Generates `docs/reference/job-file.md` from the `record!` declarations.

use super::job::JobFields;
use super::json::Json;
use super::print::to_flow_style;
use super::walk::FieldOutline;

const INTRODUCTION: &str = "\
# Job file reference

<!-- Generated from common/src/spec. To update: UPDATE=1 cargo test -p yard-common reference -->

This page lists every field of a job file. For examples and for the formats of durations and sizes,
see the [job file guide](../job-file.md). `yard schema` prints the same fields as YAML.

In a field name, `[]` stands for an item of a list, and `NAME` for a key that you choose.
";

const TABLE_HEADER: &str = "\n| Field | Type | Default | Description |\n|---|---|---|---|\n";

/// The job file reference as Markdown: every field with its type, default and description.
#[must_use]
pub fn reference_page() -> String {
    let fields = JobFields::fields();
    let mut lines = vec![format!("{INTRODUCTION}\n## Top-level fields\n{TABLE_HEADER}")];
    for field in &fields {
        let name = if field.subfields.is_empty() {
            format!("`{}`", field.key)
        } else {
            format!("[`{0}`](#{0})", field.key)
        };
        lines.push(table_row(&name, field));
    }
    for field in fields.iter().filter(|field| !field.subfields.is_empty()) {
        lines.push(format!("\n## {}\n\n{}\n{TABLE_HEADER}", field.key, field.description));
        push_nested_rows(field.key, field, &mut lines);
    }
    lines.concat()
}

/// Adds a row for every field below `parent`, at any depth.
fn push_nested_rows(path: &str, parent: &FieldOutline, lines: &mut Vec<String>) {
    let list_suffix = if matches!(parent.default, Some(Json::List(_))) { "[]" } else { "" };
    for field in &parent.subfields {
        let path = format!("{path}{list_suffix}.{}", field.key);
        // `NAME` stands for a user-chosen key. It gets no row, because the parent's type already
        // describes such entries.
        if field.key != "NAME" {
            lines.push(table_row(&format!("`{path}`"), field));
        }
        push_nested_rows(&path, field, lines);
    }
}

fn table_row(name: &str, field: &FieldOutline) -> String {
    let default = match &field.default {
        None => "required".to_string(),
        Some(Json::Null) => "not set".to_string(),
        Some(Json::Map(fields)) if !fields.is_empty() => "see its fields".to_string(),
        Some(value) => format!("`{}`", to_flow_style(value)),
    };
    format!("| {name} | {} | {default} | {} |\n", field.type_name, field.description)
}
