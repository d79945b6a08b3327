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

/// Everything that one attempt has on this node.
pub(crate) fn of_attempt(
    paths: &Paths,
    job: JobId,
    (task, attempt): (TaskIndex, AttemptNumber),
) -> OutputSizes {
    let retention = Retention::new(paths);
    // First: a record that is read afterwards is final.
    let is_held = retention.holds(job);
    let record = Record::read(&paths.attempt_logs(job, task, attempt));
    let mut sizes = rows(paths, job, (task, attempt), record.as_ref(), true);
    (sizes.is_held, sizes.until_wall_ms) = (is_held, retention.until_wall_ms(job, task, attempt));
    sizes
}

/// What needs attention in all finished attempts of a job: undeclared files, and outputs that are
/// empty or have a note.
pub(crate) fn of_job(paths: &Paths, job: JobId) -> OutputSizes {
    let retention = Retention::new(paths);
    let mut all = OutputSizes { is_held: retention.holds(job), ..OutputSizes::default() };
    for (task, attempt) in retention.attempts_of(job) {
        let Some(record) = Record::read(&paths.attempt_logs(job, task, attempt)) else { continue };
        let found = rows(paths, job, (task, attempt), Some(&record), false);
        all.outputs.extend(found.outputs);
        all.undeclared.extend(found.undeclared);
        if all.outputs.len() + all.undeclared.len() >= OUTPUT_ROWS_MAX {
            break;
        }
    }
    all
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
        let (name, note, task_index, attempt) = (name.into(), note.into(), task, attempt.0);
        OutputSize { name, size_bytes, files, note, task_index, attempt, ..OutputSize::default() }
    };
    let mut sizes = OutputSizes::default();
    let undeclared = record.and_then(|record| record.undeclared.as_ref());
    if let Some(files) = undeclared {
        names.retain(|name| *name != files.name);
        let (until_wall_ms, largest) = (files.until_wall_ms, largest(&root.join(&files.name)));
        sizes.undeclared.push(OutputSize {
            until_wall_ms,
            largest,
            ..row(&files.name, &files.note)
        });
    }
    for name in names {
        let kept = record.and_then(|record| record.output(&name)).cloned().unwrap_or_default();
        if with_healthy || !kept.note.is_empty() || is_empty(&root.join(&name)) {
            sizes
                .outputs
                .push(OutputSize { copy_problem: kept.copy_problem, ..row(&name, &kept.note) });
        }
    }
    sizes
}

/// The largest top-level entries of a directory, each with the size of all files below it.
fn largest(path: &Path) -> Vec<FileEntry> {
    let mut top: Vec<FileEntry> = Vec::new();
    visit_sizes(path, &mut |top_name, kind, size_bytes| match (top_name, top.last_mut()) {
        (Some(name), _) => {
            let kind = match kind {
                EntryKind::Directory => FileKind::Directory,
                EntryKind::File => FileKind::File,
            };
            top.push(FileEntry { name, kind: kind.into(), size_bytes, ..FileEntry::default() });
        }
        (None, Some(last)) => last.size_bytes = last.size_bytes.saturating_add(size_bytes),
        (None, None) => {}
    });
    top.sort_by(|a, b| (Reverse(a.size_bytes), &a.name).cmp(&(Reverse(b.size_bytes), &b.name)));
    top.truncate(UNDECLARED_NAMES_MAX);
    top
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directories_are_summed_and_the_largest_entry_comes_first() {
        let place = tempfile::tempdir().unwrap();
        fs::create_dir_all(place.path().join("out/a")).unwrap();
        for (name, len) in [("out/a/w", 5_000), ("out/b", 7), ("log", 20)] {
            fs::write(place.path().join(name), vec![0; len]).unwrap();
        }
        assert_eq!(size_of(place.path()), DirectorySize { bytes: 5_027, files: 3 });
        fs::create_dir_all(place.path().join("none/a")).unwrap();
        assert!(is_empty(&place.path().join("none")) && !is_empty(place.path()));
        fs::remove_dir_all(place.path().join("none")).unwrap();
        let top = largest(place.path());
        let top: Vec<_> = top.iter().map(|one| (&*one.name, one.kind(), one.size_bytes)).collect();
        assert_eq!(top, [("out", FileKind::Directory, 5_007), ("log", FileKind::File, 20)]);
    }
}
