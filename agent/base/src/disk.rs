//! Disk usage of directories, and free disk space.
//!
//! The measured directories belong to jobs, so they are traversed with `crate::tree`, which follows
//! no symlinks.

use crate::limits::{DIRECTORY_DEPTH_MAX, DISK_ENTRY_BYTES_MIN, DISK_RESERVE_PERCENT};
use crate::tree::{TreeEntry, WalkEvent, WalkRoot, stat_at, walk};
use rustix::fs::{Statx, StatxFlags, statvfs};
use std::ops::ControlFlow;
use std::path::Path;

/// The unit of the block counts that `stat` and `statx` report.
pub(crate) const STAT_BLOCK_BYTES: u64 = 512;

/// The resource that a disk is running out of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// Free space.
    Bytes,
    /// Free inodes. Even an empty file needs one, and some disks have few.
    Inodes,
}

impl std::fmt::Display for Shortage {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Shortage::Bytes => "bytes",
            Shortage::Inodes => "inodes",
        })
    }
}

/// Checks whether less than `DISK_RESERVE_PERCENT` of a disk's space or inodes is free, and returns
/// the resource that is low. A disk with such a shortage must accept no new data. `None` if there
/// is no shortage, or if the disk cannot be queried.
pub fn detect_shortage(path: &Path) -> Option<Shortage> {
    shortage_at_threshold(path, DISK_RESERVE_PERCENT)
}

/// Whether less than `percent` of a disk's space or inodes is free.
pub(crate) fn has_less_free_than(path: &Path, percent: u32) -> bool {
    shortage_at_threshold(path, percent).is_some()
}

/// Converts a percentage of a disk's capacity to bytes; 0 if the disk cannot be queried.
pub fn capacity_percent_to_bytes(path: &Path, percent: u64) -> u64 {
    let bytes = statvfs(path).map_or(0, |stat| stat.f_blocks.saturating_mul(stat.f_frsize));
    bytes / 100 * percent
}

/// Checks that the file system of `path` has `needed_bytes` in addition to the node's reserve.
///
/// # Errors
/// `StorageFull`, with both sizes, if it has not.
pub fn check_free_space(path: &Path, needed_bytes: u64) -> std::io::Result<()> {
    let free_bytes = free_bytes_above_reserve(path, DISK_RESERVE_PERCENT);
    if needed_bytes <= free_bytes {
        return Ok(());
    }
    let (needed_mib, free_mib) = (needed_bytes.div_ceil(1 << 20), free_bytes >> 20);
    let message =
        format!("the disk is full: {needed_mib} MiB are needed, and {free_mib} MiB are free");
    Err(std::io::Error::new(std::io::ErrorKind::StorageFull, message))
}

/// The free bytes in excess of a reserve of `percent` of the disk.
pub fn free_bytes_above_reserve(path: &Path, percent: u32) -> u64 {
    let free_bytes = statvfs(path).map_or(0, |stat| stat.f_bavail.saturating_mul(stat.f_frsize));
    free_bytes.saturating_sub(capacity_percent_to_bytes(path, percent.into()))
}

/// The resource, space or inodes, that is less than `percent` free on the disk of `path`, if any.
fn shortage_at_threshold(path: &Path, percent: u32) -> Option<Shortage> {
    let stat = statvfs(path).ok()?;
    // Blocks reserved for root are not available to jobs.
    let root_reserved_blocks = stat.f_bfree - stat.f_bavail.min(stat.f_bfree);
    let usable_blocks = stat.f_blocks.saturating_sub(root_reserved_blocks);
    let percent = u64::from(percent);
    let is_low = |free: u64, total: u64| free.saturating_mul(100) < total.saturating_mul(percent);
    if is_low(stat.f_bavail, usable_blocks) {
        Some(Shortage::Bytes)
    } else if is_low(stat.f_favail, stat.f_files) {
        Some(Shortage::Inodes)
    } else {
        None
    }
}

/// The disk usage of a directory's contents, in bytes. Counting stops once the total exceeds
/// `bytes_max`. Unreadable entries and deleted files, even open ones, are not counted. A file with
/// two hard links counts twice. A tree deeper than `DIRECTORY_DEPTH_MAX` yields `u64::MAX`.
pub fn usage_bytes(path: &Path, bytes_max: u64) -> u64 {
    let Ok(directory) = WalkRoot::open(path).and_then(|root| root.entry().open_directory()) else {
        return 0;
    };
    let mut total_bytes = 0u64;
    let mut count_entry = |TreeEntry { parent, name }: TreeEntry<'_>, event| {
        match event {
            WalkEvent::Directory | WalkEvent::NonDirectory => {
                let bytes =
                    stat_at(parent, name, StatxFlags::BLOCKS).map_or(0, |stat| entry_bytes(&stat));
                total_bytes = total_bytes.saturating_add(bytes);
            }
            WalkEvent::TooDeep => total_bytes = u64::MAX,
            WalkEvent::DirectoryEnd | WalkEvent::Unreadable(_) => {}
        }
        if total_bytes > bytes_max || event == WalkEvent::TooDeep {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    };
    // The total is the result even if the walk stops early.
    let _ = walk(directory, DIRECTORY_DEPTH_MAX, &mut count_entry);
    total_bytes
}

/// The disk usage of one directory entry, counted as at least `DISK_ENTRY_BYTES_MIN`.
fn entry_bytes(stat: &Statx) -> u64 {
    stat.stx_blocks.saturating_mul(STAT_BLOCK_BYTES).max(DISK_ENTRY_BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn usage_counts_the_contents_and_follows_no_symlinks() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path();
        assert_eq!(usage_bytes(root, u64::MAX), 0);
        fs::create_dir_all(root.join("a/b")).unwrap();
        fs::write(root.join("a/b/file"), vec![1; 100_000]).unwrap();
        let initial_bytes = usage_bytes(root, u64::MAX);
        assert!((100_000..200_000).contains(&initial_bytes), "{initial_bytes}");
        std::os::unix::fs::symlink("/usr", root.join("link")).unwrap();
        std::os::unix::fs::symlink("..", root.join("a/b/up")).unwrap();
        fs::File::create(root.join("hole")).unwrap().set_len(1 << 40).unwrap();
        let bytes_with_links = usage_bytes(root, u64::MAX);
        assert!(
            (initial_bytes..initial_bytes + 3 * 8_192).contains(&bytes_with_links),
            "{bytes_with_links} after {initial_bytes}"
        );
        assert_eq!(usage_bytes(&root.join("link"), u64::MAX), 0);
        assert_eq!(usage_bytes(&root.join("missing"), u64::MAX), 0);
    }

    #[test]
    fn empty_files_count_toward_usage() {
        let directory = tempfile::tempdir().unwrap();
        for name in 0..100 {
            fs::write(directory.path().join(name.to_string()), "").unwrap();
        }
        assert!(usage_bytes(directory.path(), u64::MAX) >= 100 * DISK_ENTRY_BYTES_MIN);
        let bytes_max = 10 * DISK_ENTRY_BYTES_MIN;
        let counted_bytes = usage_bytes(directory.path(), bytes_max);
        assert!(
            (bytes_max..bytes_max + 8_192 + DISK_ENTRY_BYTES_MIN).contains(&counted_bytes),
            "{counted_bytes}"
        );
    }

    #[test]
    fn a_tree_that_is_too_deep_exceeds_any_limit() {
        let directory = tempfile::tempdir().unwrap();
        let mut path = directory.path().to_path_buf();
        (0..DIRECTORY_DEPTH_MAX + 1).for_each(|_| path.push("d"));
        fs::create_dir_all(&path).unwrap();
        assert_eq!(usage_bytes(directory.path(), u64::MAX), u64::MAX);
    }

    #[test]
    fn a_virtual_or_missing_file_system_has_no_shortage() {
        assert_eq!(detect_shortage(Path::new("/proc")), None, "a file system without blocks");
        assert_eq!(detect_shortage(Path::new("/no/such/disk")), None);
    }
}
