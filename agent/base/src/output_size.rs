//! Measures the directories that hold a job's outputs.

use crate::tree::{TreeEntry, WalkEvent, WalkRoot, stat_at, walk};
use rustix::fs::{FileType, StatxFlags};
use rustix::io::Errno;
use std::ops::ControlFlow;
use std::path::Path;
use yard_common::limits::{FILE_ENTRIES_SCAN_MAX, TRANSFER_DEPTH_MAX};

/// The type of a directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryKind {
    /// A directory.
    Directory,
    /// Any entry that is not a directory. Only regular files have a size.
    NonDirectory,
}

/// The size of a directory's contents, including its subdirectories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DirectorySize {
    /// The total size of its regular files.
    pub bytes: u64,
    /// The number of its entries that are not directories.
    pub file_count: u32,
}

/// Whether `path` does not exist, or is a directory that contains only empty directories. False if
/// any part of it cannot be read.
pub fn has_no_files(path: &Path) -> bool {
    let directory = match WalkRoot::open(path).and_then(|root| root.entry().open_directory()) {
        Ok(directory) => directory,
        Err(errno) => return errno == Errno::NOENT,
    };
    let outcome = walk(directory, TRANSFER_DEPTH_MAX, &mut |_, event| match event {
        WalkEvent::Directory | WalkEvent::DirectoryEnd => ControlFlow::Continue(()),
        WalkEvent::NonDirectory | WalkEvent::TooDeep | WalkEvent::Unreadable(_) => {
            ControlFlow::Break(())
        }
    });
    outcome.is_continue()
}

/// The size of a directory's contents. Counting stops after `FILE_ENTRIES_SCAN_MAX` entries.
pub fn directory_size(path: &Path) -> DirectorySize {
    let mut bytes = 0u64;
    let mut file_count = 0u32;
    visit_entry_sizes(path, &mut |_, kind, size| {
        bytes = bytes.saturating_add(size);
        file_count += u32::from(kind != EntryKind::Directory);
    });
    DirectorySize { bytes, file_count }
}

/// Calls `visit(top_level_name, kind, size_bytes)` for each entry below a directory, depth first,
/// up to `FILE_ENTRIES_SCAN_MAX` entries. `top_level_name` is the entry's name, or `None` if the
/// entry is in a subdirectory.
pub fn visit_entry_sizes(path: &Path, visit: &mut dyn FnMut(Option<String>, EntryKind, u64)) {
    let Ok(directory) = WalkRoot::open(path).and_then(|root| root.entry().open_directory()) else {
        return;
    };
    let mut depth = 0usize;
    let mut entry_count = 0;
    let _ = walk(directory, TRANSFER_DEPTH_MAX, &mut |TreeEntry { parent, name }, event| {
        let top_level_name = (depth == 0).then(|| name.to_string_lossy().into_owned());
        match event {
            WalkEvent::Directory => {
                visit(top_level_name, EntryKind::Directory, 0);
                depth += 1;
                entry_count += 1;
            }
            WalkEvent::NonDirectory => {
                let stat = stat_at(parent, name, StatxFlags::TYPE | StatxFlags::SIZE).ok();
                let regular_file_stat = stat.filter(|stat| {
                    FileType::from_raw_mode(stat.stx_mode.into()) == FileType::RegularFile
                });
                visit(
                    top_level_name,
                    EntryKind::NonDirectory,
                    regular_file_stat.map_or(0, |regular_file_stat| regular_file_stat.stx_size),
                );
                entry_count += 1;
            }
            // The name `.` means that the current directory could not be listed completely. Its
            // `DirectoryEnd` still follows.
            WalkEvent::Unreadable(_) if name == c"." => {}
            // Every `Directory` event is later matched by one of these events.
            WalkEvent::DirectoryEnd | WalkEvent::TooDeep | WalkEvent::Unreadable(_) => depth -= 1,
        }
        if entry_count < FILE_ENTRIES_SCAN_MAX {
            ControlFlow::Continue(())
        } else {
            ControlFlow::Break(())
        }
    });
}
