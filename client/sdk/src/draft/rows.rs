//! `--rows-per-task`: gives each task several rows of the `--each` table instead of one, and
//! uploads each task's rows as a file.
//!
//! The files are added to the job's code, and the job gets their directory as an input. So the rows
//! do not count towards the size limit of the spec, and the cluster needs no support for this flag.

use super::{SUBMIT_CONTEXT_ORIGIN, UncheckedJob};
use crate::code::GeneratedFiles;
use crate::error::Error;
use std::num::NonZeroUsize;
use std::path::Path;
use yard_common::image::NO_IMAGE;
use yard_common::spec::each::Row;
use yard_common::spec::{Draft, JobSpec};

/// The directory of the row files, relative to the root of the code.
pub const ROWS_DIRECTORY: &str = ".yard-rows";
/// The special value of a job's `code` if only in-memory files are uploaded. The text equals
/// [`ROWS_DIRECTORY`], but no local directory of that name is read.
pub(crate) const IN_MEMORY_CODE: &str = ROWS_DIRECTORY;
/// The flag's name. Error messages show it as the origin of the fields that this module sets.
pub(super) const ROWS_PER_TASK_FLAG: &str = "--rows-per-task";

/// In-memory files that are added to a job's upload: one row file per task, and the files of
/// `--attach`.
#[derive(Clone, Debug, Default)]
pub(super) struct ExtraFiles {
    pub(super) files: GeneratedFiles,
    /// The number of row files, one per task; 0 if the rows are not grouped.
    pub(super) row_file_count: usize,
    /// A note for the user on where a task finds its rows.
    pub(super) note: Option<String>,
}

/// Replaces the rows of a draft with an array that has one task per group of `rows_per_task` rows.
/// Returns the row files.
pub(super) fn group_rows(draft: &mut Draft, rows_per_task: NonZeroUsize) -> ExtraFiles {
    let rows = draft.take_rows();
    let task_count = rows.len().div_ceil(rows_per_task.get());
    if task_count == 0 {
        return ExtraFiles::default();
    }
    if !draft.has_path("array.indices") {
        draft.set("array.indices", &format!("0-{}", task_count - 1), ROWS_PER_TASK_FLAG);
    }
    draft.set_text("inputs.rows", ROWS_DIRECTORY, ROWS_PER_TASK_FLAG);
    let is_single_line_value =
        |row: &Row| matches!(row.params(), [(_, value)] if !value.as_str().contains('\n'));
    let is_plain_text = rows.iter().all(is_single_line_value);
    let (extension, line_format) =
        if is_plain_text { ("txt", "one value") } else { ("jsonl", "one JSON object") };
    let format_row = |row: &Row| {
        if is_plain_text {
            let (_, value) = &row.params()[0];
            value.to_string()
        } else {
            row.to_json()
        }
    };
    let row_file = |(task_index, task_rows): (usize, &[Row])| {
        let text: String = task_rows.iter().map(|row| format_row(row) + "\n").collect();
        (Path::new(ROWS_DIRECTORY).join(format!("{task_index}.{extension}")), text.into_bytes())
    };
    let note = format!(
        "{} rows in {task_count} tasks; each task finds its rows in \
         $YARD_INPUT_ROWS/$YARD_TASK_INDEX.{extension}, {line_format} per line",
        rows.len()
    );
    ExtraFiles {
        files: rows.chunks(rows_per_task.get()).enumerate().map(row_file).collect(),
        row_file_count: task_count,
        note: Some(note),
    }
}

impl UncheckedJob {
    /// Makes the row files the only code of a job that had no `code`. The job keeps the working
    /// directory that it would have without an upload.
    pub(super) fn use_row_files_as_code(&mut self) {
        self.draft.set_text("code", IN_MEMORY_CODE, ROWS_PER_TASK_FLAG);
        if self.submit_dir.is_empty() {
            return;
        }
        self.draft.set_text("workdir", &self.submit_dir, SUBMIT_CONTEXT_ORIGIN);
        let image = self.draft.text("image").or(self.draft.text("image.ref"));
        if image.is_some_and(|image| image != NO_IMAGE) && !self.draft.has_path("image.use_workdir")
        {
            // Start the ranks in the image's `WORKDIR`, as for a job without `code`.
            self.draft.set("image.use_workdir", "true", SUBMIT_CONTEXT_ORIGIN);
        }
    }

    /// Fails if `--array` has an index for which `--rows-per-task` created no row file.
    pub(super) fn check_indices_have_rows(&self, spec: &JobSpec) -> Result<(), Error> {
        let last_range =
            spec.array.as_ref().and_then(|array| array.indices.as_ref()?.ranges().last());
        let task_count = self.extra_files.row_file_count;
        if task_count > 0 && last_range.is_some_and(|range| range.end() as usize > task_count) {
            let message = format!(
                "{} creates tasks 0 to {}, but the array has other indices",
                ROWS_PER_TASK_FLAG,
                task_count - 1
            );
            return Err(Error::invalid(message, "the indices count tasks, not rows"));
        }
        Ok(())
    }
}
