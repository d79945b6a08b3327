//! The records of an attempt's steps. The first node appends a line of JSON to a file in the
//! attempt's log directory whenever a step changes, and the last line of each step counts.

use crate::protocol::Outcome;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The name of the file.
pub const RECORDS_FILE: &str = "steps";
/// In a request for a node's prepare log, the field for the local rank selects a file instead of a
/// rank. This value selects [`RECORDS_FILE`].
pub const RECORDS_LOCAL_RANK: u32 = 3;

/// The state of one step.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StepRecord {
    /// The position of its request among all requests of the attempt.
    pub id: u32,
    /// Its number, which it gets when it starts.
    pub number: Option<u32>,
    /// Its name.
    pub name: String,
    /// The names of its nodes; empty until it starts.
    pub nodes: Vec<String>,
    /// The number of its ranks.
    pub ranks: u32,
    /// The CPUs that it reserves, summed over its nodes.
    pub cpus: u32,
    /// The GPUs that it reserves, summed over its nodes.
    pub gpus: u32,
    /// When it got its resources, in Unix milliseconds.
    pub started_wall_ms: Option<u64>,
    /// When it finished, in Unix milliseconds.
    pub finished_wall_ms: Option<u64>,
    /// How it finished.
    pub outcome: Option<Outcome>,
}

impl StepRecord {
    /// The record's line, with its line break.
    #[must_use]
    pub fn to_line(&self) -> String {
        serde_json::to_string(self).expect("a record has only string keys") + "\n"
    }
}

/// The steps in a file of records: first the started ones, sorted by number, and then those that
/// wait. A step that was withdrawn while it waited is omitted, and so is an incomplete line.
#[must_use]
pub fn parse_records(file: &[u8]) -> Vec<StepRecord> {
    let lines = file.split(|byte| *byte == b'\n');
    let records = lines.filter_map(|line| serde_json::from_slice::<StepRecord>(line).ok());
    let latest: BTreeMap<u32, StepRecord> = records.map(|record| (record.id, record)).collect();
    let mut steps: Vec<StepRecord> = latest.into_values().collect();
    steps.retain(|step| step.number.is_some() || step.outcome.is_none());
    steps.sort_by_key(|step| (step.number.is_none(), step.number));
    steps
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_complete_line_of_each_step_counts() {
        let canceled = Some(Outcome { exit: None, is_canceled: true, out_of_memory_marker: None });
        let record = |id, number, outcome| StepRecord { id, number, outcome, ..Default::default() };
        let lines = [
            record(0, None, None),
            record(1, None, None),
            record(2, None, None),
            record(3, Some(0), None),
            record(1, Some(1), None),
            record(2, None, canceled),
            record(3, Some(0), canceled),
        ];
        let file = lines.iter().map(StepRecord::to_line).collect::<String>() + "{\"id\":1,";
        assert_eq!(
            parse_records(file.as_bytes()),
            [record(3, Some(0), canceled), record(1, Some(1), None), record(0, None, None)]
        );
    }
}
