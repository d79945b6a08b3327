//! Formats API messages as table rows, JSON and text. The functions do no I/O.
//!
//! The module names are public API and cannot change. The following modules have names that do not
//! make their subject clear:
//!
//! - [`lease`]: findings about pools whose lease is too long.
//! - [`lines`]: merges the logs of several ranks.
//! - [`machine`]: a node's hardware and problems. The machines of managed pools are in [`vm`].
//! - [`progress`]: the status of a search or a batch scoring job.
//! - [`references`]: warnings that a removed secret or volume is still in use.
//! - [`report`]: the blocks of an explanation.
//! - [`start`]: the estimated start of a job.
//! - [`state`]: whether a job has finished.

pub mod access;
pub mod admin;
pub mod backups;
pub mod batch_results;
pub mod bucket;
pub mod budget;
pub mod chart;
mod checkpoint;
pub mod checkpoint_status;
pub mod cluster;
pub mod constraint;
pub mod constraint_jobs;
pub mod cost;
pub mod data;
pub mod diagnosis;
pub mod diff;
pub mod doctor;
pub mod escapes;
pub mod event;
pub mod explain;
pub mod failure;
pub mod failure_summary;
pub mod file;
pub mod file_servers;
pub mod goodput;
pub mod guarantee;
pub mod hang;
pub mod history;
pub mod images;
pub mod incident;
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
pub mod queue;
pub mod quota;
pub mod readiness;
pub mod references;
pub mod remark;
pub mod replication;
pub mod report;
pub mod results;
pub mod scheduling;
pub mod search;
pub mod service;
pub mod setup;
pub mod sso;
pub mod stacks;
pub mod start;
pub mod state;
pub mod steps;
pub mod straggler;
pub mod submission;
pub mod teardown;
pub mod terminal;
pub mod timeline;
pub mod top;
#[doc(hidden)]
pub mod training;
pub mod unsatisfiable;
pub mod usage;
pub mod utilization;
pub mod vm;
pub mod volume;

use crate::json::{self, to_value};
use crate::text::single_line;
use serde_json::Value;
use yard_proto::v1;

/// Resource amounts as JSON.
pub fn amounts_json(amounts: Option<&v1::ResourceAmounts>) -> Value {
    to_value(amounts.map(json::Amounts::from))
}

/// An exit cause as JSON.
pub fn exit_cause_json(cause: Option<&v1::ExitCause>) -> Value {
    to_value(cause.map(json::Cause::from))
}

/// A point in time as JSON.
pub fn timestamp_json(stamp: Option<&v1::Stamp>) -> Value {
    to_value(stamp.map(json::Stamp::from))
}

/// A horizontal bar whose length is proportional to `part / whole`, for the last column of a table.
fn proportional_bar(part: u64, whole: u64) -> String {
    const BAR_WIDTH_MAX: u128 = 20;
    // Adding half of the divisor rounds to the nearest length.
    let length =
        (u128::from(part) * BAR_WIDTH_MAX + u128::from(whole / 2)).checked_div(whole.into());
    "█".repeat(length.unwrap_or(0).min(BAR_WIDTH_MAX) as usize)
}

/// Formats an object's fields as aligned `NAME   value` lines. Fields with an empty value are
/// omitted.
pub fn format_fields(fields: &[(&str, String)]) -> String {
    let shown_fields = fields.iter().filter(|(_, value)| !value.is_empty());
    let width = shown_fields.clone().map(|(name, _)| name.len()).max().unwrap_or(0);
    shown_fields.map(|(name, text)| format!("{name:width$}  {}\n", single_line(text))).collect()
}

/// Joins messages from a server, one per line. Control characters and line breaks within a message
/// are replaced.
pub fn sanitized_lines(lines: &[String]) -> String {
    lines.iter().map(|line| single_line(line) + "\n").collect()
}
