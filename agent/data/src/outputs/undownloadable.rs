//! Finds the entries of a collected output that a download would omit.

use rustix::fs::readlinkat;
use std::ffi::OsStr;
use std::ops::ControlFlow;
use std::os::unix::ffi::OsStrExt;
use std::path::{Component, Path, PathBuf};
use yard_agent_base::tree::{TreeEntry, WalkEvent, WalkRoot, walk};
use yard_common::limits::TRANSFER_DEPTH_MAX;

/// A warning for the user, if the output in `directory` has such entries. Follows no link.
#[must_use]
pub fn undownloadable_entries_warning(directory: &Path) -> Option<String> {
    let root = WalkRoot::open(directory).ok()?.entry().open_directory().ok()?;
    let (mut parent_path, mut links, mut names) = (PathBuf::new(), Vec::new(), Vec::new());
    let _ = walk(root, TRANSFER_DEPTH_MAX, &mut |TreeEntry { parent, name }, event| {
        let path = parent_path.join(OsStr::from_bytes(name.to_bytes()));
        match event {
            WalkEvent::Directory => parent_path = path,
            WalkEvent::NonDirectory => {
                let is_external = readlinkat(parent, name, []).is_ok_and(|target| {
                    let target = Path::new(OsStr::from_bytes(target.as_bytes()));
                    let ups = target.components().take_while(|it| *it == Component::ParentDir);
                    target.is_absolute() && !target.starts_with(directory)
                        || ups.count() > parent_path.components().count()
                });
                links.extend(is_external.then(|| path.clone()));
                names.extend(path.to_str().is_none().then_some(path));
            }
            WalkEvent::Unreadable(_) if name == c"." => {}
            WalkEvent::DirectoryEnd | WalkEvent::TooDeep | WalkEvent::Unreadable(_) => {
                parent_path.pop();
            }
        }
        ControlFlow::Continue(())
    });
    let describe = |problem: &str, paths: &[PathBuf]| {
        let first = paths.iter().min()?.display();
        Some(match paths.len() - 1 {
            0 => format!("{problem}: {first}"),
            other_count => format!("{problem}: {first} and {other_count} more"),
        })
    };
    describe("the targets of symlinks that leave the output are not kept", &links)
        .or_else(|| describe("files whose names are not UTF-8 cannot be downloaded", &names))
}
