//! Lists the outputs and undeclared files that a node keeps, for `yard show` and `yard run`.

use std::cmp::Reverse;
use std::fs;
use std::path::Path;
use yard_agent_base::logs::Retention;
use yard_agent_base::output_record::Record;
use yard_agent_base::output_size::{DirectorySize, EntryKind, is_empty, size_of, visit_sizes};
use yard_agent_base::paths::Paths;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};
use yard_common::limits::{OUTPUT_ROWS_MAX, UNDECLARED_NAMES_MAX};
use yard_proto::internal::{OutputSize, OutputSizes};
use yard_proto::v1::{FileEntry, FileKind};

/// Lists all outputs and undeclared files of one attempt on this node.
pub(crate) fn of_attempt(
    paths: &Paths,
    job: JobId,
    (task, attempt): (TaskIndex, AttemptNumber),
) -> OutputSizes {
    let retention = Retention::new(paths);
    // Check this first: if the job is not held, a record that is read afterwards is final.
    let is_held = retention.has_assignment(job);
    let record = Record::read(&paths.attempt_logs(job, task, attempt));
    let mut sizes = rows(paths, job, (task, attempt), record.as_ref(), true);
    sizes.is_held = is_held;
    sizes.until_wall_ms = retention.until_wall_ms(job, task, attempt);
    sizes
}

/// Lists the warnings for all finished attempts of a job: undeclared files, and outputs that are
/// empty or have a note.
pub(crate) fn of_job(paths: &Paths, job: JobId) -> OutputSizes {
    let retention = Retention::new(paths);
    let mut listing =
        OutputSizes { is_held: retention.has_assignment(job), ..OutputSizes::default() };
    for (task, attempt) in retention.attempts_of(job) {
        let Some(record) = Record::read(&paths.attempt_logs(job, task, attempt)) else { continue };
        let attempt_rows = rows(paths, job, (task, attempt), Some(&record), false);
        listing.outputs.extend(attempt_rows.outputs);
        listing.undeclared.extend(attempt_rows.undeclared);
        if listing.outputs.len() + listing.undeclared.len() >= OUTPUT_ROWS_MAX {
            break;
        }
    }
    listing
}

fn rows(
    paths: &Paths,
    job: JobId,
    (task, attempt): (TaskIndex, AttemptNumber),
    record: Option<&Record>,
    with_healthy: bool,
) -> OutputSizes {
    let root = paths.outputs(job, task, attempt);
    let names = fs::read_dir(&root).into_iter().flatten().flatten();
    let mut names: Vec<_> =
        names.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.sort();
    let row = |name: &str, note: &str| {
        let DirectorySize { bytes: size_bytes, files } = size_of(&root.join(name));
        OutputSize {
            name: name.into(),
            size_bytes,
            files,
            note: note.into(),
            task_index: task,
            attempt: attempt.0,
            ..OutputSize::default()
        }
    };
    let mut sizes = OutputSizes::default();
    let undeclared = record.and_then(|record| record.undeclared.as_ref());
    if let Some(files) = undeclared {
        names.retain(|name| *name != files.name);
        let until_wall_ms = files.until_wall_ms;
        let largest = largest(&root.join(&files.name));
        sizes.undeclared.push(OutputSize {
            until_wall_ms,
            largest,
            ..row(&files.name, &files.note)
        });
    }
    for name in names {
        let recorded = record.and_then(|record| record.output(&name)).cloned().unwrap_or_default();
        if with_healthy || !recorded.note.is_empty() || is_empty(&root.join(&name)) {
            sizes.outputs.push(OutputSize {
                copy_problem: recorded.copy_problem,
                ..row(&name, &recorded.note)
            });
        }
    }
    sizes
}

/// The largest top-level entries of a directory, each with the size of all files below it.
fn largest(path: &Path) -> Vec<FileEntry> {
    let mut entries: Vec<FileEntry> = Vec::new();
    visit_sizes(path, &mut |top_name, kind, size_bytes| match (top_name, entries.last_mut()) {
        (Some(name), _) => {
            let kind = match kind {
                EntryKind::Directory => FileKind::Directory,
                EntryKind::File => FileKind::File,
            };
            entries.push(FileEntry { name, kind: kind.into(), size_bytes, ..FileEntry::default() });
        }
        (None, Some(last)) => last.size_bytes = last.size_bytes.saturating_add(size_bytes),
        (None, None) => {}
    });
    entries.sort_by(|a, b| (Reverse(a.size_bytes), &a.name).cmp(&(Reverse(b.size_bytes), &b.name)));
    entries.truncate(UNDECLARED_NAMES_MAX);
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
        assert_eq!(size_of(temp.path()), DirectorySize { bytes: 5_027, files: 3 });
        fs::create_dir_all(temp.path().join("none/a")).unwrap();
        assert!(is_empty(&temp.path().join("none")) && !is_empty(temp.path()));
        fs::remove_dir_all(temp.path().join("none")).unwrap();
        let entries = largest(temp.path());
        let entries: Vec<_> =
            entries.iter().map(|entry| (&*entry.name, entry.kind(), entry.size_bytes)).collect();
        assert_eq!(entries, [("out", FileKind::Directory, 5_007), ("log", FileKind::File, 20)]);
    }
}
