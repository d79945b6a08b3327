//! Disk usage of directories, and free disk space.
//!
//! What is measured belongs to a job: it is walked over as `crate::tree` does.

use crate::limits::{DISK_DEPTH_MAX, DISK_ENTRY_BYTES, DISK_RESERVE_PERCENT};
use crate::tree::{Entry, Root, WalkEvent, stat_at, walk};
use rustix::fs::{Statx, StatxFlags, statvfs};
use std::ops::ControlFlow;
use std::path::Path;

/// What a disk can be short of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortage {
    /// Free space.
    Bytes,
    /// A file takes an inode, however short it is, and some disks have few of them.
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

/// Of what so little is free that nothing new may come to a disk. One that cannot be asked is not
/// short of anything.
pub fn shortage(at: &Path) -> Option<Shortage> {
    lack(at, DISK_RESERVE_PERCENT)
}

/// Whether less of a disk is free than this, in percent.
pub(crate) fn is_short_of(at: &Path, percent: u32) -> bool {
    lack(at, percent).is_some()
}

/// So many bytes are a part of a disk, in percent.
pub fn share(at: &Path, percent: u64) -> u64 {
    let bytes = statvfs(at).map_or(0, |found| found.f_blocks.saturating_mul(found.f_frsize));
    bytes / 100 * percent
}

/// Bytes that are free beyond a part of the disk that stays free, in percent.
pub fn free_beyond(at: &Path, percent: u32) -> u64 {
    let free = statvfs(at).map_or(0, |found| found.f_bavail.saturating_mul(found.f_frsize));
    free.saturating_sub(share(at, percent.into()))
}

fn lack(at: &Path, percent: u32) -> Option<Shortage> {
    let found = statvfs(at).ok()?;
    // What is reserved for root is free to nobody else.
    let usable = found.f_blocks.saturating_sub(found.f_bfree - found.f_bavail.min(found.f_bfree));
    let percent = u64::from(percent);
    let short = |free: u64, all: u64| free.saturating_mul(100) < all.saturating_mul(percent);
    match () {
        () if short(found.f_bavail, usable) => Some(Shortage::Bytes),
        () if short(found.f_favail, found.f_files) => Some(Shortage::Inodes),
        () => None,
    }
}

/// Bytes on disk below a directory, itself left out; no more is counted once they exceed
/// `bytes_max`. What cannot be read, or is gone by now, counts nothing. Files that are open but
/// have no name are not seen; those with two names count twice. A tree that is deeper than
/// `DISK_DEPTH_MAX` is beyond any bound.
pub fn usage(at: &Path, bytes_max: u64) -> u64 {
    let Ok(open) = Root::of(at).and_then(|root| root.entry().enter()) else { return 0 };
    let mut sum = 0u64;
    let mut count = |Entry { above, name }: Entry<'_>, met| {
        match met {
            WalkEvent::Directory | WalkEvent::Other => {
                let bytes =
                    stat_at(above, name, StatxFlags::BLOCKS).map_or(0, |found| taken(&found));
                sum = sum.saturating_add(bytes);
            }
            WalkEvent::Deep => sum = u64::MAX,
            WalkEvent::Left | WalkEvent::Closed(_) => {}
        }
        if sum > bytes_max || met == WalkEvent::Deep {
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    };
    // Broken off or not: that is what there is.
    let _ = walk(open, DISK_DEPTH_MAX, &mut count);
    sum
}

/// What an entry takes of a disk.
fn taken(found: &Statx) -> u64 {
    found.stx_blocks.saturating_mul(512).max(DISK_ENTRY_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs;

    #[test]
    fn what_lies_below_is_counted_and_links_lead_nowhere() {
        let directory = tempfile::tempdir().unwrap();
        let at = directory.path();
        assert_eq!(usage(at, u64::MAX), 0);
        fs::create_dir_all(at.join("a/b")).unwrap();
        fs::write(at.join("a/b/file"), vec![1; 100_000]).unwrap();
        let before = usage(at, u64::MAX);
        assert!((100_000..200_000).contains(&before), "{before}");
        std::os::unix::fs::symlink("/usr", at.join("link")).unwrap();
        std::os::unix::fs::symlink("..", at.join("a/b/up")).unwrap();
        fs::File::create(at.join("hole")).unwrap().set_len(1 << 40).unwrap();
        let after = usage(at, u64::MAX);
        assert!((before..before + 3 * 8_192).contains(&after), "{after} after {before}");
        assert_eq!(usage(&at.join("link"), u64::MAX), 0);
        assert_eq!(usage(&at.join("missing"), u64::MAX), 0);
    }

    #[test]
    fn files_without_bytes_fill_a_disk_too() {
        let directory = tempfile::tempdir().unwrap();
        for name in 0..100 {
            fs::write(directory.path().join(name.to_string()), "").unwrap();
        }
        assert!(usage(directory.path(), u64::MAX) >= 100 * DISK_ENTRY_BYTES);
        let bound = 10 * DISK_ENTRY_BYTES;
        let counted = usage(directory.path(), bound);
        assert!((bound..bound + 8_192 + DISK_ENTRY_BYTES).contains(&counted), "{counted}");
    }

    #[test]
    fn a_tree_without_end_is_beyond_any_bound() {
        let directory = tempfile::tempdir().unwrap();
        let mut at = directory.path().to_path_buf();
        (0..DISK_DEPTH_MAX + 1).for_each(|_| at.push("d"));
        fs::create_dir_all(&at).unwrap();
        assert_eq!(usage(directory.path(), u64::MAX), u64::MAX);
    }

    #[test]
    fn this_disk_has_room() {
        assert_eq!(shortage(Path::new("/proc")), None, "a file system without blocks");
        assert_eq!(shortage(Path::new("/no/such/disk")), None);
    }
}
