//! Named data, and the space that a user's files take.

use crate::json::{self, to_value};
use crate::output::{Format, Item, Listing, Row, column};
use crate::text;
use std::path::Path;
use yard_proto::v1;

/// The listing of versions.
pub fn listing(versions: &[v1::DataVersion]) -> Listing {
    let to_row = |version: &v1::DataVersion| Row {
        cells: vec![
            version.name.clone(),
            version.version.to_string(),
            version.workspace.clone(),
            text::bytes(version.size_bytes),
            version.files.to_string(),
            version.owner.clone(),
            text::timestamp(version.created_wall_ms),
            if version.origin.is_empty() { "upload".into() } else { version.origin.clone() },
        ],
        value: to_value(json::DataVersion::from(version)),
        name: reference(version),
        tones: Vec::new(),
    };
    let columns = vec![
        column("NAME"),
        column("VERSION").right(),
        column("WORKSPACE"),
        column("SIZE").right(),
        column("FILES").right(),
        column("OWNER"),
        column("CREATED"),
        column("ORIGIN"),
    ];
    Listing { kind: "DataVersion", columns, rows: versions.iter().map(to_row).collect() }
}

/// `NAME@VERSION`.
pub fn reference(version: &v1::DataVersion) -> String {
    format!("{}@{}", version.name, version.version)
}

/// The result of `yard data put`.
pub fn upload_item(version: &v1::DataVersion, sent_bytes: u64) -> Item {
    let source = match version.origin.as_str() {
        "" => format!("sent {}", text::bytes(sent_bytes)),
        origin => format!("from {}", text::single_line(origin)),
    };
    let files = text::count(version.files.into(), "file");
    let name = reference(version);
    let text = format!("{name}: {files}, {}; {source}\n", text::bytes(version.size_bytes));
    let value = to_value(json::DataUpload { version: version.into(), sent_bytes });
    Item::new("DataUpload", name, value, text)
}

/// The result of `yard data get`. It has no text, since the download reports itself.
pub fn download_item(version: &v1::DataVersion, path: &Path) -> Item {
    let path = path.display().to_string();
    let value = to_value(json::DataDownload { version: version.into(), path });
    Item::new("DataDownload", reference(version), value, String::new())
}

/// The result of `yard data usage`.
pub fn usage_item(usage: &v1::StorageUsage) -> Item {
    let usage = json::StorageUsage::from(usage);
    let line = |place: &str, used_bytes, quota_bytes| {
        format!("{place}: {} of {} used\n", text::bytes(used_bytes), text::bytes(quota_bytes))
    };
    let mut text = line("coordinators", usage.used_bytes, usage.quota_bytes);
    if usage.bucket_quota_bytes > 0 {
        text += &line("bucket", usage.bucket_used_bytes, usage.bucket_quota_bytes);
    }
    let to_row = |item: &json::StoredItem| Row {
        cells: vec![
            item.job_id.map_or(item.name.clone(), |id| format!("job {id} ({})", item.name)),
            text::bytes(item.size_bytes),
            text::timestamp(item.stored_wall_ms),
            item.remove_command.clone(),
        ],
        ..Row::default()
    };
    if !usage.items.is_empty() {
        let columns =
            vec![column("ITEM"), column("SIZE").right(), column("STORED"), column("TO DELETE")];
        let rows = usage.items.iter().map(to_row).collect();
        text.push('\n');
        text += &Listing { kind: "StoredItem", columns, rows }.render(Format::Table);
    }
    if usage.omitted_item_count > 0 {
        text += &format!("and {}\n", text::count(usage.omitted_item_count.into(), "smaller item"));
    }
    Item::new("StorageUsage", String::new(), to_value(usage), text)
}
