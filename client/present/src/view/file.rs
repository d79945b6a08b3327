//! The directory listings of a job's files.

use crate::json::{self, to_value};
use crate::output::{Column, Listing, Row, column};
use crate::text::{self, NONE};
use yard_proto::v1;

fn columns() -> Vec<Column> {
    vec![column("NAME"), column("KIND"), column("SIZE").right(), column("CHANGED")]
}

/// The listing of a directory's entries.
pub fn listing(entries: &[v1::FileEntry]) -> Listing {
    Listing { kind: "File", columns: columns(), rows: entries.iter().map(entry_row).collect() }
}

/// The listing of a job's top-level directories: `logs` and `scratch`, followed by
/// `other_directories`, such as its outputs and its code.
pub fn root_listing(other_directories: &[v1::FileEntry]) -> Listing {
    let directory_row = |name: &str| {
        entry_row(&v1::FileEntry {
            name: name.into(),
            kind: v1::FileKind::Directory.into(),
            ..v1::FileEntry::default()
        })
    };
    let rows = [directory_row("logs"), directory_row("scratch")]
        .into_iter()
        .chain(other_directories.iter().map(entry_row));
    Listing { kind: "File", columns: columns(), rows: rows.collect() }
}

fn entry_row(entry: &v1::FileEntry) -> Row {
    let is_file = entry.kind() == v1::FileKind::File;
    let size = if is_file { text::bytes(entry.size_bytes) } else { NONE.into() };
    let modified_wall_ms = entry.modified_wall_ms;
    let modified_at =
        if modified_wall_ms == 0 { NONE.into() } else { text::timestamp(modified_wall_ms) };
    Row {
        cells: vec![entry.name.clone(), kind_name(entry).into(), size, modified_at],
        value: to_value(json::File::from(entry)),
        name: entry.name.clone(),
        // No cell is colored.
        tones: Vec::new(),
    }
}

pub(crate) fn kind_name(entry: &v1::FileEntry) -> &'static str {
    match entry.kind() {
        v1::FileKind::File => "file",
        v1::FileKind::Directory => "directory",
        v1::FileKind::Link => "link",
        v1::FileKind::Other | v1::FileKind::Unspecified => "other",
    }
}
