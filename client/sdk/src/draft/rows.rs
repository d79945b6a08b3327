//! `--rows-per-task`: groups the rows of `--each`, and uploads each task's rows as a file.
//!
//! The files are added to the job's code, and the job gets their directory as an input. So the rows
//! do not count towards the size of the spec, and the cluster needs no new feature.

use super::{HERE, UncheckedJob};
use crate::code::GeneratedFiles;
use crate::error::Error;
use serde_json::{Map, Value};
use std::num::NonZeroUsize;
use std::path::Path;
use yard_common::image::HOST;
use yard_common::spec::each::Row;
use yard_common::spec::{Draft, JobSpec};

/// The directory of the files, below the root of the code.
pub const ROWS_DIRECTORY: &str = ".yard-rows";
pub(super) const FLAG: &str = "--rows-per-task";

/// The files of all tasks.
#[derive(Clone, Debug, Default)]
pub(super) struct Grouped {
    pub(super) files: GeneratedFiles,
    pub(super) tasks: usize,
    pub(super) note: Option<String>,
}

/// Replaces the rows of a draft by an array with one task for each `per_task` rows.
pub(super) fn group(draft: &mut Draft, per_task: NonZeroUsize) -> Grouped {
    let rows = draft.take_rows();
    let tasks = rows.len().div_ceil(per_task.get());
    if tasks == 0 {
        return Grouped::default();
    }
    if !draft.has_path("array.indices") {
        draft.set("array.indices", &format!("0-{}", tasks - 1), FLAG);
    }
    draft.set_text("inputs.rows", ROWS_DIRECTORY, FLAG);
    let is_line =
        |row: &Row| matches!(row.params(), [(_, value)] if !value.as_str().contains('\n'));
    let are_lines = rows.iter().all(is_line);
    let (extension, format) =
        if are_lines { ("txt", "one value") } else { ("jsonl", "one JSON object") };
    let line = |row: &Row| if are_lines { row.params()[0].1.to_string() } else { object(row) };
    let file = |(task, rows): (usize, &[Row])| {
        let text: String = rows.iter().map(|row| line(row) + "\n").collect();
        (Path::new(ROWS_DIRECTORY).join(format!("{task}.{extension}")), text.into_bytes())
    };
    let note = format!(
        "{} rows in {tasks} tasks; each task finds its rows in \
         $YARD_INPUT_ROWS/$YARD_TASK_INDEX.{extension}, {format} per line",
        rows.len()
    );
    Grouped {
        files: rows.chunks(per_task.get()).enumerate().map(file).collect(),
        tasks,
        note: Some(note),
    }
}

impl UncheckedJob {
    /// Makes the rows the only code of the job, which still starts where it would without them.
    pub(super) fn upload_rows_alone(&mut self) {
        self.draft.set_text("code", ROWS_DIRECTORY, FLAG);
        if self.submit_dir.is_empty() {
            return;
        }
        self.draft.set_text("workdir", &self.submit_dir, HERE);
        let image = self.draft.text("image").or(self.draft.text("image.ref"));
        if image.is_some_and(|image| image != HOST) && !self.draft.has_path("image.use_workdir") {
            self.draft.set("image.use_workdir", "true", HERE);
        }
    }

    /// Refuses indices of `--array` that `--rows-per-task` has no rows for.
    pub(super) fn check_groups(&self, spec: &JobSpec) -> Result<(), Error> {
        let last = spec.array.as_ref().and_then(|array| array.indices.as_ref()?.ranges().last());
        let tasks = self.grouped.tasks;
        if tasks > 0 && last.is_some_and(|range| range.end() as usize > tasks) {
            let message = format!(
                "{} creates tasks 0 to {}, but the array has other indices",
                FLAG,
                tasks - 1
            );
            return Err(Error::invalid(message, "the indices count tasks, not rows"));
        }
        Ok(())
    }
}

fn object(row: &Row) -> String {
    let fields = row.params().iter().map(|(name, value)| (name.to_string(), value.as_str().into()));
    Value::Object(fields.collect::<Map<_, _>>()).to_string()
}
