//! Lists the outputs that a node keeps, for `yard show` and `yard run`. Also lists **undeclared
//! files**: new files in a job's working directory that belong to no declared output.

use crate::limits::REPLICA_COUNT;
use crate::output_verifier::INTERRUPTED_OUTPUT_NOTE;
use std::cmp::Reverse;
use std::fs;
use std::path::Path;
use yard_agent_base::logs::AttemptLogs;
use yard_agent_base::logs::Retention;
use yard_agent_base::output_record::OutputRecord;
use yard_agent_base::output_size::{
    DirectorySize, EntryKind, directory_size, has_no_files, visit_entry_sizes,
};
use yard_agent_base::paths::Paths;
use yard_agent_sys::wall_ms;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};
use yard_common::limits::{OUTPUT_ROWS_MAX, UNDECLARED_OUTPUT_NAMES_MAX};
use yard_proto::internal::{ListedOutput, OutputListing};
use yard_proto::v1::{FileEntry, FileKind};

/// Lists all outputs and undeclared files of one attempt on this node.
pub(crate) fn list_for_attempt(
    paths: &Paths,
    job: JobId,
    (task, attempt): (TaskIndex, AttemptNumber),
) -> OutputListing {
    let retention = Retention::new(paths);
    // Check for an assignment before reading the `OutputRecord`: once the job has no assignment on
    // this node, that record is final.
    let has_assignment = retention.has_assignment(job);
    let record = OutputRecord::read(&paths.attempt_logs(job, task, attempt));
    let mut listing = build_rows(paths, job, (task, attempt), record.as_ref(), RowFilter::All);
    listing.has_assignment = has_assignment;
    listing.expires_wall_ms = retention.kept_until_wall_ms(job, task, attempt);
    listing
}

/// Lists what a user should be warned about in the finished attempts of a job: undeclared files,
/// and outputs that are empty or have a collection error. Adds no further attempt once the listing
/// has `OUTPUT_ROWS_MAX` rows.
pub(crate) fn list_warnings_for_job(paths: &Paths, job: JobId) -> OutputListing {
    let retention = Retention::new(paths);
    let mut listing =
        OutputListing { has_assignment: retention.has_assignment(job), ..OutputListing::default() };
    for (task, attempt) in retention.attempts_of(job) {
        let Some(record) = OutputRecord::read(&paths.attempt_logs(job, task, attempt)) else {
            continue;
        };
        let attempt_rows =
            build_rows(paths, job, (task, attempt), Some(&record), RowFilter::WarningsOnly);
        listing.outputs.extend(attempt_rows.outputs);
        listing.undeclared.extend(attempt_rows.undeclared);
        if listing.outputs.len() + listing.undeclared.len() >= OUTPUT_ROWS_MAX {
            break;
        }
    }
    listing
}

/// Selects the outputs that are listed. Undeclared files are always listed.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RowFilter {
    All,
    /// Outputs that are empty or have a collection error.
    WarningsOnly,
}

fn build_rows(
    paths: &Paths,
    job: JobId,
    (task, attempt): (TaskIndex, AttemptNumber),
    record: Option<&OutputRecord>,
    filter: RowFilter,
) -> OutputListing {
    let outputs_dir = paths.outputs(job, task, attempt);
    let entries = fs::read_dir(&outputs_dir).into_iter().flatten().flatten();
    let mut names: Vec<_> =
        entries.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    // An output whose directory has vanished must not be omitted silently.
    names.extend(record.iter().flat_map(|record| &record.outputs).map(|it| it.name.clone()));
    names.sort();
    names.dedup();
    let build_row = |name: &str, collection_error: &str| {
        let DirectorySize { bytes: size_bytes, file_count } =
            directory_size(&outputs_dir.join(name));
        ListedOutput {
            name: name.into(),
            size_bytes,
            file_count,
            collection_error: collection_error.into(),
            task_index: task,
            attempt: attempt.0,
            ..ListedOutput::default()
        }
    };
    let mut listing = OutputListing::default();
    let undeclared = record.and_then(|record| record.undeclared_files.as_ref());
    if let Some(undeclared) = undeclared {
        names.retain(|name| *name != undeclared.name);
        listing.undeclared.push(ListedOutput {
            expires_wall_ms: undeclared.expires_at_wall_ms,
            largest: largest_entries(&outputs_dir.join(&undeclared.name)),
            ..build_row(&undeclared.name, &undeclared.collection_error)
        });
    }
    for name in names {
        let mut declared_output =
            record.and_then(|record| record.find_output(&name)).cloned().unwrap_or_default();
        if record.is_none() && AttemptLogs::new(paths, job, task, attempt).is_interrupted() {
            declared_output.collection_error = INTERRUPTED_OUTPUT_NOTE.into();
        }
        if declared_output.expires_at_wall_ms.is_some_and(|expiry| expiry < wall_ms()) {
            declared_output.collection_error =
                "its `keep` period has ended, so it was deleted".into();
        }
        if filter == RowFilter::All
            || !declared_output.collection_error.is_empty()
            || has_no_files(&outputs_dir.join(&name))
        {
            // Once two coordinators have an output, the node keeps it only as long as the logs.
            let is_redundant = declared_output.coordinators_with_copy.len() >= REPLICA_COUNT;
            let logs_expiry =
                record.filter(|_| is_redundant).map(|record| record.kept_until_wall_ms);
            let expiries = [declared_output.expires_at_wall_ms, logs_expiry];
            listing.outputs.push(ListedOutput {
                expires_wall_ms: expiries.into_iter().flatten().min().unwrap_or(u64::MAX),
                copy_problem: declared_output.copy_error,
                ..build_row(&name, &declared_output.collection_error)
            });
        }
    }
    listing
}

/// The largest top-level entries of a directory, each with the size of all files below it.
fn largest_entries(path: &Path) -> Vec<FileEntry> {
    let mut entries: Vec<FileEntry> = Vec::new();
    visit_entry_sizes(path, &mut |top_level_name, kind, size_bytes| {
        if let Some(name) = top_level_name {
            let kind = match kind {
                EntryKind::Directory => FileKind::Directory,
                EntryKind::NonDirectory => FileKind::File,
            };
            entries.push(FileEntry { name, kind: kind.into(), size_bytes, ..FileEntry::default() });
        } else if let Some(top_level_entry) = entries.last_mut() {
            // A nested entry is visited after the top-level entry that contains it.
            top_level_entry.size_bytes = top_level_entry.size_bytes.saturating_add(size_bytes);
        }
    });
    entries.sort_by(|left, right| {
        (Reverse(left.size_bytes), &left.name).cmp(&(Reverse(right.size_bytes), &right.name))
    });
    entries.truncate(UNDECLARED_OUTPUT_NAMES_MAX);
    entries
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_are_summed_and_the_largest_entry_comes_first() {
        let temp = tempfile::tempdir().unwrap();
        fs::create_dir_all(temp.path().join("out/a")).unwrap();
        for (name, len) in [("out/a/w", 5_000), ("out/b", 7), ("log", 20)] {
            fs::write(temp.path().join(name), vec![0; len]).unwrap();
        }
        assert_eq!(directory_size(temp.path()), DirectorySize { bytes: 5_027, file_count: 3 });
        fs::create_dir_all(temp.path().join("empty/a")).unwrap();
        assert!(has_no_files(&temp.path().join("empty")) && !has_no_files(temp.path()));
        fs::remove_dir_all(temp.path().join("empty")).unwrap();
        let entries = largest_entries(temp.path());
        let entries: Vec<_> =
            entries.iter().map(|entry| (&*entry.name, entry.kind(), entry.size_bytes)).collect();
        assert_eq!(entries, [("out", FileKind::Directory, 5_007), ("log", FileKind::File, 20)]);
    }
}
