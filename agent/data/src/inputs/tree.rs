//! A parallel directory walk. It uses several threads, because a network file system has a high
//! latency per file. Visited entries are not retained, so only pending paths take memory.

use parking_lot::{Condvar, Mutex};
use std::fs::{self, Metadata};
use std::io;
use std::path::{Path, PathBuf};

/// The number of threads that walk the tree.
const THREAD_COUNT: usize = 8;
/// The maximum number of paths in one `WorkItem::Entries`.
const BATCH_LEN: usize = 256;

/// The work queue that the threads share.
#[derive(Default)]
struct WorkQueue {
    items: Vec<WorkItem>,
    /// The number of threads that are processing a work item, and so may add more.
    busy_thread_count: usize,
    first_error: Option<io::Error>,
}

enum WorkItem {
    /// A directory to list, relative to the root.
    Directory(PathBuf),
    /// A batch of entries to visit, relative to the root.
    Entries(Vec<PathBuf>),
}

/// Called for each file and directory with its path relative to the root. A directory is visited
/// before its entries. Symlinks are followed: the walk serves to copy an input to the node, where a
/// copied link would dangle.
pub(super) type VisitFn<'a> = dyn Fn(&Path, &Metadata) -> io::Result<()> + Sync + 'a;

/// Visits `root` and everything below it, in no particular order.
pub(super) fn walk_tree(root: &Path, visit: &VisitFn<'_>) -> io::Result<()> {
    let metadata = fs::metadata(root)?;
    visit(Path::new(""), &metadata)?;
    if !metadata.is_dir() {
        return Ok(());
    }
    let items = vec![WorkItem::Directory(PathBuf::new())];
    let queue = Mutex::new(WorkQueue { items, ..WorkQueue::default() });
    let queue_changed = Condvar::new();
    std::thread::scope(|scope| {
        for _ in 0..THREAD_COUNT {
            scope.spawn(|| process_queue(root, visit, &queue, &queue_changed));
        }
    });
    let queue = queue.into_inner();
    queue.first_error.map_or(Ok(()), Err)
}

fn process_queue(
    root: &Path,
    visit: &VisitFn<'_>,
    shared_queue: &Mutex<WorkQueue>,
    queue_changed: &Condvar,
) {
    let mut queue = shared_queue.lock();
    loop {
        let Some(item) = queue.items.pop().filter(|_| queue.first_error.is_none()) else {
            if queue.busy_thread_count == 0 || queue.first_error.is_some() {
                queue_changed.notify_all();
                return;
            }
            queue_changed.wait(&mut queue);
            continue;
        };
        queue.busy_thread_count += 1;
        drop(queue);
        let outcome = process_item(root, item, visit);
        queue = shared_queue.lock();
        queue.busy_thread_count -= 1;
        match outcome {
            Ok(items) => queue.items.extend(items),
            Err(error) => drop(queue.first_error.get_or_insert(error)),
        }
        queue_changed.notify_all();
    }
}

/// Processes one work item. Returns the new items that it produced.
fn process_item(root: &Path, item: WorkItem, visit: &VisitFn<'_>) -> io::Result<Vec<WorkItem>> {
    let mut new_items = Vec::new();
    match item {
        WorkItem::Directory(directory) => {
            let mut relative_paths = Vec::new();
            for entry in fs::read_dir(root.join(&directory))? {
                relative_paths.push(directory.join(entry?.file_name()));
                if relative_paths.len() == BATCH_LEN {
                    new_items.push(WorkItem::Entries(std::mem::take(&mut relative_paths)));
                }
            }
            new_items.push(WorkItem::Entries(relative_paths));
        }
        WorkItem::Entries(relative_paths) => {
            for relative_path in relative_paths {
                let path = root.join(&relative_path);
                let metadata =
                    fs::metadata(&path).map_err(|error| error_with_path(&path, &error))?;
                if metadata.is_dir() && is_symlink_loop(root, &relative_path) {
                    let loop_error =
                        io::Error::other("symlink loop: the link points to a parent directory");
                    return Err(error_with_path(&path, &loop_error));
                }
                visit(&relative_path, &metadata).map_err(|error| error_with_path(&path, &error))?;
                if metadata.is_dir() {
                    new_items.push(WorkItem::Directory(relative_path));
                }
            }
        }
    }
    Ok(new_items)
}

/// Whether a directory is a symlink to one of its ancestors, which would make the walk endless. A
/// symlink that cannot be resolved also counts as a loop.
fn is_symlink_loop(root: &Path, relative_path: &Path) -> bool {
    let path = root.join(relative_path);
    let is_link = path.symlink_metadata().is_ok_and(|metadata| metadata.is_symlink());
    let resolve = || Some((path.canonicalize().ok()?, path.parent()?.canonicalize().ok()?));
    is_link && resolve().is_none_or(|(target, parent)| parent.starts_with(target))
}

/// Prefixes an error's message with a path.
fn error_with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use std::os::unix::fs::symlink;

    fn visited_paths(root: &Path) -> io::Result<BTreeSet<String>> {
        let seen_paths = Mutex::new(BTreeSet::new());
        walk_tree(root, &|path, metadata| {
            let suffix = if metadata.is_dir() { "/" } else { "" };
            let is_new = seen_paths.lock().insert(format!("{}{suffix}", path.display()));
            assert!(is_new, "{path:?} was visited twice");
            Ok(())
        })?;
        Ok(seen_paths.into_inner())
    }

    #[test]
    fn each_entry_is_visited_once_and_symlinks_are_followed() {
        let root = tempfile::tempdir().unwrap();
        let outside = tempfile::tempdir().unwrap();
        let path_of = |path: &str| root.path().join(path);
        fs::create_dir_all(path_of("a/b")).unwrap();
        for name in 0..3 * BATCH_LEN {
            fs::write(path_of("a/b").join(name.to_string()), "").unwrap();
        }
        fs::write(outside.path().join("x"), "").unwrap();
        symlink(outside.path(), path_of("out")).unwrap();
        let paths = visited_paths(root.path()).unwrap();
        // Five paths are not numbered files: the root, `a`, `a/b`, `out` and `out/x`.
        assert_eq!(paths.len(), 5 + 3 * BATCH_LEN);
        assert!(
            ["/", "a/", "a/b/", "a/b/7", "out/", "out/x"].iter().all(|path| paths.contains(*path))
        );
        assert_eq!(visited_paths(&path_of("a/b/7")).unwrap().len(), 1, "a file is visited alone");
        symlink("..", path_of("a/up")).unwrap();
        let error = visited_paths(root.path()).unwrap_err().to_string();
        assert!(
            error.contains("a/up: symlink loop: the link points to a parent directory"),
            "{error}"
        );
    }
}
