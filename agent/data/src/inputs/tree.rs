//! A walk over what jobs read, by several threads: the server of a share takes its time for each
//! file. Nothing is kept of what was seen, so that a million files take no memory.

use std::fs::{self, Metadata};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Condvar, Mutex, PoisonError};

/// Threads that look at a time.
const THREADS: usize = 8;
/// Names that one of them takes at a time.
const NAMES: usize = 256;

/// What is still to be seen.
#[derive(Default)]
struct Work {
    parts: Vec<Part>,
    /// Threads that may find more.
    busy: usize,
    failed: Option<io::Error>,
}

enum Part {
    Directory(PathBuf),
    Names(Vec<PathBuf>),
}

/// Called for each file and directory with its path below the root, a directory before what is in
/// it. Links are followed: a copy has no other place to lead to.
pub(super) type Visit<'a> = dyn Fn(&Path, &Metadata) -> io::Result<()> + Sync + 'a;

/// Shows all that lies at a path, in any order.
pub(super) fn each(root: &Path, visit: &Visit<'_>) -> io::Result<()> {
    let found = fs::metadata(root)?;
    visit(Path::new(""), &found)?;
    if !found.is_dir() {
        return Ok(());
    }
    let parts = vec![Part::Directory(PathBuf::new())];
    let work = (Mutex::new(Work { parts, ..Work::default() }), Condvar::new());
    std::thread::scope(|scope| {
        for _ in 0..THREADS {
            scope.spawn(|| help(root, visit, &work));
        }
    });
    let work = work.0.into_inner().unwrap_or_else(PoisonError::into_inner);
    work.failed.map_or(Ok(()), Err)
}

fn help(root: &Path, visit: &Visit<'_>, (work, more): &(Mutex<Work>, Condvar)) {
    let mut held = work.lock().unwrap_or_else(PoisonError::into_inner);
    loop {
        let Some(part) = held.parts.pop().filter(|_| held.failed.is_none()) else {
            if held.busy == 0 || held.failed.is_some() {
                more.notify_all();
                return;
            }
            held = more.wait(held).unwrap_or_else(PoisonError::into_inner);
            continue;
        };
        held.busy += 1;
        drop(held);
        let outcome = take(root, part, visit);
        held = work.lock().unwrap_or_else(PoisonError::into_inner);
        held.busy -= 1;
        match outcome {
            Ok(parts) => held.parts.extend(parts),
            Err(error) => drop(held.failed.get_or_insert(error)),
        }
        more.notify_all();
    }
}

/// Looks at one part. Returns what was found in it.
fn take(root: &Path, part: Part, visit: &Visit<'_>) -> io::Result<Vec<Part>> {
    let mut found = Vec::new();
    match part {
        Part::Directory(at) => {
            let mut names = Vec::new();
            for entry in fs::read_dir(root.join(&at))? {
                names.push(at.join(entry?.file_name()));
                if names.len() == NAMES {
                    found.push(Part::Names(std::mem::take(&mut names)));
                }
            }
            found.push(Part::Names(names));
        }
        Part::Names(names) => {
            for name in names {
                let path = root.join(&name);
                let metadata = fs::metadata(&path).map_err(|error| with_path(&path, &error))?;
                if metadata.is_dir() && leads_up(root, &name) {
                    let why =
                        io::Error::other("symlink loop: the link points to a parent directory");
                    return Err(with_path(&path, &why));
                }
                visit(&name, &metadata).map_err(|error| with_path(&path, &error))?;
                if metadata.is_dir() {
                    found.push(Part::Directory(name));
                }
            }
        }
    }
    Ok(found)
}

/// Whether a directory is a link that leads to one above it: there would be no end.
fn leads_up(root: &Path, name: &Path) -> bool {
    let path = root.join(name);
    let is_link = path.symlink_metadata().is_ok_and(|found| found.is_symlink());
    let above = || Some((path.canonicalize().ok()?, path.parent()?.canonicalize().ok()?));
    is_link && above().is_none_or(|(to, above)| above.starts_with(to))
}

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;
    use std::os::unix::fs::symlink;

    fn seen(root: &Path) -> io::Result<BTreeSet<String>> {
        let seen = Mutex::new(BTreeSet::new());
        each(root, &|path, found| {
            let mark = if found.is_dir() { "/" } else { "" };
            let is_new = seen.lock().unwrap().insert(format!("{}{mark}", path.display()));
            assert!(is_new, "{path:?} is seen twice");
            Ok(())
        })?;
        Ok(seen.into_inner().unwrap())
    }

    #[test]
    fn everything_is_seen_once_and_links_are_followed() {
        let (root, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let at = |path: &str| root.path().join(path);
        fs::create_dir_all(at("a/b")).unwrap();
        for name in 0..3 * NAMES {
            fs::write(at("a/b").join(name.to_string()), "").unwrap();
        }
        fs::write(other.path().join("x"), "").unwrap();
        symlink(other.path(), at("out")).unwrap();
        let found = seen(root.path()).unwrap();
        assert_eq!(found.len(), 5 + 3 * NAMES);
        assert!(
            ["/", "a/", "a/b/", "a/b/7", "out/", "out/x"].iter().all(|one| found.contains(*one))
        );
        assert_eq!(seen(&at("a/b/7")).unwrap().len(), 1, "a file is all that there is");
        symlink("..", at("a/up")).unwrap();
        let error = seen(root.path()).unwrap_err().to_string();
        assert!(
            error.contains("a/up: symlink loop: the link points to a parent directory"),
            "{error}"
        );
    }
}
