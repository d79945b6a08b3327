//! Recognizes the jobs with which the Python SDK runs a function, and reads their values.
//!
//! - `pickle`: parses a pickle without running it; `repr`: prints its value
//! - `map_records`: the file in which a task of a map stores its results
//! - `map_failures`: the number of a map's failed items
//! - `score_lines`: the items and the results of `yard.score`

pub(crate) mod map_failures;
pub(crate) mod map_records;
mod pickle;
mod repr;
pub(crate) mod score_lines;

use serde_json::Value;
use std::ops::Range;

/// The title below which a page folds the command of a function's job.
pub(crate) const LAUNCHER_TITLE: &str = "The command with which the Python SDK starts the function";
/// The label with the name of the job's function.
pub(crate) const FUNCTION_LABEL: &str = "yard-function";
/// The labels in which the SDK records the state of a call begin with one of these.
const INTERNAL_LABEL_PREFIXES: [&str; 5] =
    [FUNCTION_LABEL, "yard-map", "yard-score", "yard-search", "yard-executor"];

/// The call of the SDK that has submitted a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum FunctionJob {
    /// Task N has the items from `N * batch` on.
    Map {
        item_count: u64,
        batch: u64,
        /// Whether an exception takes the place of an item's result, instead of failing its task.
        returns_exceptions: bool,
    },
    /// With `is_uploaded`, the items are in the uploaded code, and the manifest has positions.
    Score {
        is_uploaded: bool,
    },
    Search,
    Executor,
    /// A short job that a call submits for itself, for example to count the rows of a table.
    Helper,
}

impl FunctionJob {
    /// `None` for a job that runs the user's own command.
    pub(crate) fn of(spec_json: &str) -> Option<FunctionJob> {
        let fields: Value = serde_json::from_str(spec_json).ok()?;
        // The SDK's command is `/bin/sh -c SCRIPT`, and the script runs an attached bundle.
        let argument = |index: usize| fields["command"][index].as_str();
        let (_, rest) = argument(2)?.rsplit_once("\"$YARD_CODE_DIR/.yard-attached/")?;
        let bundle = match rest.split('"').next()? {
            // Earlier versions pass the name as an argument.
            "$0" => argument(3)?,
            name => name,
        };
        let label = |name: &str| fields["labels"][name].as_str();
        match bundle {
            "map.zip" => Some(FunctionJob::Map {
                item_count: label("yard-map-items")?.parse().ok()?,
                batch: label("yard-map-batch")?.parse().ok()?,
                returns_exceptions: label("yard-map-exceptions") == Some("return"),
            }),
            "score.zip" => {
                Some(FunctionJob::Score { is_uploaded: label("yard-score") != Some("remote") })
            }
            "search.zip" => Some(FunctionJob::Search),
            "executor.zip" => Some(FunctionJob::Executor),
            "survey.zip" | "collector.zip" => Some(FunctionJob::Helper),
            _ => None,
        }
    }

    /// The name of the call in Python.
    pub(crate) fn call_name(self) -> &'static str {
        match self {
            FunctionJob::Map { .. } => "yard.map",
            FunctionJob::Score { .. } => "yard.score",
            FunctionJob::Search => "yard.search",
            FunctionJob::Executor => "yard.Executor",
            FunctionJob::Helper => "yardwork",
        }
    }

    /// Whether the job is of use only to the running program that has submitted it.
    pub(crate) fn needs_its_caller(self) -> bool {
        matches!(self, FunctionJob::Executor | FunctionJob::Helper)
    }

    /// The positions of the items of a task of a map; `None` for other jobs.
    pub(crate) fn items_of(self, task: u32) -> Option<Range<u64>> {
        let FunctionJob::Map { item_count, batch, .. } = self else { return None };
        let first = batch.saturating_mul(task.into()).min(item_count);
        Some(first..first.saturating_add(batch).min(item_count))
    }
}

pub(crate) fn is_internal_label(name: &str) -> bool {
    INTERNAL_LABEL_PREFIXES.iter().any(|prefix| name.starts_with(prefix))
}

/// An item as the SDK's messages name it.
pub(crate) fn format_item(position: u64) -> String {
    format!("items[{position}]")
}

/// Items as Python selects them: `items[7]` or `items[6:9]`.
pub(crate) fn format_items(Range { start, end }: Range<u64>) -> String {
    if end.saturating_sub(start) == 1 {
        format_item(start)
    } else {
        format!("items[{start}:{end}]")
    }
}

#[cfg(test)]
mod tests;
