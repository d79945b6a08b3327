//! The contents of the cluster's bucket.

use crate::json::{BucketItem, to_value};
use crate::output::{Listing, Row, column};
use crate::text;

/// The listing of `yard coordinator extract --list`.
#[must_use]
pub fn listing(items: &[BucketItem]) -> Listing {
    let columns = vec![
        column("JOB").right(),
        column("NAME"),
        column("USER"),
        column("TASK").right(),
        column("CONTENT"),
        column("STEP").right(),
        column("SIZE").right(),
        column("STORED"),
        column("PATH").wide(),
    ];
    Listing { kind: "BucketItem", columns, rows: items.iter().map(row).collect() }
}

fn row(item: &BucketItem) -> Row {
    let mut content = item.content.to_string();
    content.extend(item.name.iter().map(|name| format!(" {name}")));
    if !item.is_complete {
        content += " (incomplete)";
    }
    let cells = [
        item.job_id.to_string(),
        item.job_name.clone().unwrap_or_default(),
        item.user.clone().unwrap_or_default(),
        item.task_index.map(|index| index.to_string()).unwrap_or_default(),
        content,
        item.step.map(|step| step.to_string()).unwrap_or_default(),
        text::bytes(item.size_bytes),
        text::timestamp(item.stored_wall_ms),
        item.path.clone(),
    ];
    Row {
        cells: cells.iter().map(|cell| text::single_line(cell)).collect(),
        value: to_value(item),
        name: item.path.clone(),
        tones: Vec::new(),
    }
}
