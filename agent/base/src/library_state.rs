//! *Library state*: diagnostic files from two libraries that a job uses, NCCL and PyTorch. They are
//! the status from NCCL's RAS subsystem, and the *dumps* of PyTorch's flight recorder. They are
//! kept with an attempt's logs, for analyzing hangs.
//!
//! PyTorch creates a pipe per rank in a directory that the job's user owns. A write to that pipe
//! makes the rank write a dump into the same directory. The dumps are copied into the attempt's log
//! directory, from which users download them.
//!
//! **Invariants:** a dump is only copied and never loaded, since it is a Python pickle, which can
//! run code. The pipes and dumps are opened as the job's user, and never through a symlink.

use crate::limits::{FLIGHT_RECORDER_BYTES_MAX, FLIGHT_RECORDER_ENTRIES_MAX};
use crate::shim_dir::FLIGHT_RECORDER_DIR;
use crate::task_files::open_for_appending_with_owner;
use crate::tree::{WalkRoot, stat_at};
use rustix::fs::{Dir, FileType, Mode, OFlags, ResolveFlags, StatxFlags, openat2};
use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use yard_agent_sys::FsIdentityGuard;
use yard_common::id::{AttemptNumber, TaskIndex};

/// The beginning of the name of a rank's pipe. PyTorch appends the rank and `.pipe`.
pub const PIPE_PREFIX: &str = "trigger-";
/// The beginning of the name of a dump's copy in the log directory. The rank is appended.
const KEPT_DUMP_PREFIX: &str = "flight-recorder-";
/// The beginning of the name of a RAS status file in the log directory.
pub const KEPT_RAS_PREFIX: &str = "nccl-ras-";

/// The beginning of the names of an attempt's dumps. PyTorch appends the rank.
pub fn dump_prefix(task: TaskIndex, attempt: AttemptNumber) -> String {
    format!("dump-{task}.{attempt}-")
}

/// Whether a file in a log directory is the copy of a dump, or a RAS status.
pub fn is_kept_file(name: &str) -> bool {
    name.starts_with(KEPT_DUMP_PREFIX) || name.starts_with(KEPT_RAS_PREFIX)
}

/// Stores a file in a log directory, replacing any file of that name. `owner` is the UID and GID of
/// the new file.
pub fn keep_file(
    log_directory: &Path,
    name: &str,
    mut content: impl Read,
    owner: (u32, u32),
) -> io::Result<()> {
    let temporary_path = log_directory.join(format!(".{name}.{:x}", rand::random::<u32>()));
    let result = open_for_appending_with_owner(&temporary_path, owner)
        .and_then(|mut file| io::copy(&mut content, &mut file))
        .and_then(|_| fs::rename(&temporary_path, log_directory.join(name)));
    result.inspect_err(|_| drop(fs::remove_file(&temporary_path)))
}

/// A dump's size in bytes, and the seconds and nanoseconds of its modification time. A change shows
/// that the dump was written again.
pub type DumpVersion = (u64, i64, u32);

/// The result of copying an attempt's dumps.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct KeptDumps {
    /// The names of the copies in the log directory.
    pub names: Vec<String>,
    /// Why dumps were not copied.
    pub problems: Vec<String>,
}

/// The directory with the pipes and dumps of an assignment's flight recorders.
#[derive(Debug)]
pub struct FlightRecorders {
    directory: File,
    /// The UID and GID of the job's user.
    pub owner: (u32, u32),
}

impl FlightRecorders {
    /// Opens the directory; `None` if the assignment has none.
    pub fn open(shim_dir: &Path) -> Option<FlightRecorders> {
        let root = WalkRoot::open(&shim_dir.join(FLIGHT_RECORDER_DIR)).ok()?;
        let directory = File::from(root.entry().open_directory().ok()?);
        let metadata = directory.metadata().ok()?;
        Some(FlightRecorders { directory, owner: (metadata.uid(), metadata.gid()) })
    }

    /// Requests a dump from each rank that listens on its pipe. Returns those ranks.
    pub fn trigger(&self) -> Vec<u32> {
        let trigger_rank = |rank: &u32| {
            let name = format!("{PIPE_PREFIX}{rank}.pipe");
            let pipe = self.open_entry(&name, OFlags::WRONLY, FileType::Fifo);
            pipe.and_then(|mut pipe| pipe.write_all(b"1")).is_ok()
        };
        self.ranks_with_entry(PIPE_PREFIX, ".pipe").into_iter().filter(trigger_rank).collect()
    }

    /// The dumps that exist, by rank.
    pub fn dumps(&self, task: TaskIndex, attempt: AttemptNumber) -> BTreeMap<u32, DumpVersion> {
        let prefix = dump_prefix(task, attempt);
        let version_of = |rank: u32| {
            let name = format!("{prefix}{rank}");
            let stat = stat_at(self.directory.as_fd(), name, StatxFlags::BASIC_STATS).ok()?;
            Some((rank, (stat.stx_size, stat.stx_mtime.tv_sec, stat.stx_mtime.tv_nsec)))
        };
        self.ranks_with_entry(&prefix, "").into_iter().filter_map(version_of).collect()
    }

    /// Copies an attempt's dumps into its log directory.
    pub fn keep(&self, task: TaskIndex, attempt: AttemptNumber, log_directory: &Path) -> KeptDumps {
        let mut kept = KeptDumps::default();
        let mut remaining_bytes = FLIGHT_RECORDER_BYTES_MAX;
        for (rank, (size, ..)) in self.dumps(task, attempt) {
            let name = format!("{KEPT_DUMP_PREFIX}{rank}");
            let result = if size > remaining_bytes {
                Err(io::Error::other(format!(
                    "the node's dumps exceed {} MiB; lower TORCH_FR_BUFFER_SIZE",
                    FLIGHT_RECORDER_BYTES_MAX >> 20
                )))
            } else {
                remaining_bytes -= size;
                let source_name = format!("{}{rank}", dump_prefix(task, attempt));
                self.open_entry(&source_name, OFlags::RDONLY, FileType::RegularFile)
                    .and_then(|dump| keep_file(log_directory, &name, dump.take(size), self.owner))
            };
            match result {
                Ok(()) => kept.names.push(name),
                Err(error) => kept
                    .problems
                    .push(format!("cannot keep the flight recorder of rank {rank}: {error}")),
            }
        }
        kept
    }

    /// The ranks for which the directory has an entry named `{prefix}{rank}{suffix}`.
    fn ranks_with_entry(&self, prefix: &str, suffix: &str) -> Vec<u32> {
        let _identity_guard = FsIdentityGuard::switch_to(self.owner);
        let entries = Dir::read_from(&self.directory).into_iter().flatten().map_while(Result::ok);
        let rank_of = |entry: rustix::fs::DirEntry| {
            entry
                .file_name()
                .to_str()
                .ok()?
                .strip_prefix(prefix)?
                .strip_suffix(suffix)?
                .parse()
                .ok()
        };
        entries.take(FLIGHT_RECORDER_ENTRIES_MAX).filter_map(rank_of).collect()
    }

    /// Opens an entry, which must have this type and belong to the job's user.
    fn open_entry(&self, name: &str, access: OFlags, file_type: FileType) -> io::Result<File> {
        let _identity_guard = FsIdentityGuard::switch_to(self.owner);
        let flags = access | OFlags::NONBLOCK | OFlags::NOCTTY | OFlags::CLOEXEC;
        let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
        let file = File::from(openat2(&self.directory, name, flags, Mode::empty(), resolve)?);
        let metadata = file.metadata()?;
        if FileType::from_raw_mode(metadata.mode()) != file_type || metadata.uid() != self.owner.0 {
            return Err(io::Error::other("the file has the wrong type or owner"));
        }
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_regular_dumps_within_the_limit_are_kept() {
        let shim_dir = tempfile::tempdir().unwrap();
        let log_directory = tempfile::tempdir().unwrap();
        let directory = shim_dir.path().join(FLIGHT_RECORDER_DIR);
        fs::create_dir(&directory).unwrap();
        fs::write(directory.join("dump-0.1-0"), "pickle").unwrap();
        std::os::unix::fs::symlink("dump-0.1-0", directory.join("dump-0.1-1")).unwrap();
        let large_dump = File::create(directory.join("dump-0.1-2")).unwrap();
        large_dump.set_len(FLIGHT_RECORDER_BYTES_MAX).unwrap();
        fs::write(directory.join("dump-1.1-3"), "another task").unwrap();
        fs::write(directory.join("trigger-0.pipe"), "").unwrap();
        let recorders = FlightRecorders::open(shim_dir.path()).unwrap();
        assert_eq!(recorders.trigger(), [0; 0], "a regular file is not a pipe");
        let kept = recorders.keep(0, AttemptNumber(1), log_directory.path());
        assert_eq!(kept.names, ["flight-recorder-0"]);
        assert_eq!(kept.problems.len(), 2, "{kept:?}");
        assert!(kept.problems[1].contains("exceed 64 MiB"), "{kept:?}");
        assert_eq!(fs::read(log_directory.path().join("flight-recorder-0")).unwrap(), b"pickle");
        assert_eq!(fs::read_dir(log_directory.path()).unwrap().count(), 1);
    }
}
