//! Messages of the API as rows, objects and text. Pure: messages in, texts out.

pub mod access;
pub mod admin;
pub mod budget;
pub mod chart;
mod checkpoint;
pub mod cluster;
pub mod constraint;
pub mod cost;
pub mod diff;
pub mod doctor;
pub mod escapes;
pub mod event;
pub mod explain;
pub mod failure;
pub mod file;
pub mod file_servers;
pub mod history;
pub mod images;
pub mod isolation;
pub mod job;
pub mod job_details;
pub mod lease;
pub mod lines;
pub mod machine;
pub mod managed_pool;
pub mod metrics;
mod mounts;
pub mod node;
pub mod old_agents;
pub mod output_warnings;
pub mod outputs;
pub mod pool_check;
pub mod pool_wait;
pub mod pool_waste;
pub mod price;
pub mod progress;
pub mod quota;
pub mod references;
pub mod replication;
pub mod results;
pub mod scheduling;
pub mod search;
pub mod service;
pub mod setup;
pub mod sso;
pub mod start;
pub mod state;
pub mod submission;
pub mod teardown;
pub mod timeline;
pub mod top;
pub mod unsatisfiable;
pub mod utilization;
pub mod vm;
pub mod volume;

use serde_json::{Value, json};
use yard_proto::v1;

/// Amounts as machines read them.
pub fn amounts(amounts: Option<&v1::ResourceAmounts>) -> Value {
    match amounts {
        None => Value::Null,
        Some(amounts) => json!({
            "cpu_milli": amounts.cpu_milli,
            "memory_bytes": amounts.memory_bytes,
            "disk_bytes": amounts.disk_bytes,
        }),
    }
}

/// A cause as machines read it.
pub fn cause(cause: Option<&v1::ExitCause>) -> Value {
    match cause {
        None => Value::Null,
        Some(cause) => json!({
            "text": crate::text::cause_code(cause),
            "kind": crate::text::exit_kind(cause.kind),
            "number": cause.number,
            "fault": crate::text::fault(cause.fault),
        }),
    }
}

/// Both times of a moment, as machines read them.
pub fn stamp(stamp: Option<&v1::Stamp>) -> Value {
    match stamp {
        None => Value::Null,
        Some(stamp) => json!({ "cluster_ms": stamp.cluster_ms, "wall_ms": stamp.wall_ms }),
    }
}

/// A horizontal bar for a part of a whole, as the last column of a table.
fn bar(part: u64, whole: u64) -> String {
    const COLUMNS: u128 = 20;
    let length = (u128::from(part) * COLUMNS + u128::from(whole / 2)).checked_div(whole.into());
    "█".repeat(length.unwrap_or(0).min(COLUMNS) as usize)
}

/// Lines `NAME   value` of one thing; those without a value are left out.
pub fn facts(list: &[(&str, String)]) -> String {
    let shown = list.iter().filter(|(_, value)| !value.is_empty());
    let width = shown.clone().map(|(name, _)| name.len()).max().unwrap_or(0);
    let value = |text: &str| crate::text::harmless(text).replace('\n', " ");
    shown.map(|(name, text)| format!("{name:width$}  {}\n", value(text))).collect()
}

/// What a server says, a line each.
pub fn lines_of(lines: &[String]) -> String {
    lines.iter().map(|line| crate::text::harmless(line).replace('\n', " ") + "\n").collect()
}
