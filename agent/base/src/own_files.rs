//! The names that the agent creates in its data directory; `paths` says what each is for.
//!
//! **Invariant.** The directory may have foreign files, even in `logs` or `trash`. So code that
//! deletes what it finds in a listing takes that listing from [`yard_runtime::ownership`], with one
//! of these layouts. A name that is missing here is never cleaned up.

use std::fs::{self, DirBuilder, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;
use yard_runtime::ownership::Entry::{Directory, File, FileInPrivate, Tree, TreeWith};
use yard_runtime::ownership::{self, IDENTITY_FILES, Layout, OwnershipError};

/// The data directory. `identity` is last, since it is what [`is_agent_directory`] looks for.
pub const DATA_DIRECTORY: Layout = &[
    Directory("shims", &[Tree("#-# | spare-#-#")]),
    Directory("jobs", SCRATCH),
    Directory("logs", &[Directory("#", JOB_LOGS)]),
    Directory("copy-queue", &[File("#.#.#")]),
    Directory("unflushed-logs", UNFLUSHED_LOGS),
    Directory("receipts", RECEIPTS),
    Directory("metrics", &[File("#.#.#.#.#.last | #.#.#.#.#.more | #.#.#.#.#.new")]),
    Directory("bin", &[File("yard | .yard"), Tree("yard-python")]),
    Directory("trees", CODE_BUNDLES),
    Directory(
        "checkpoints",
        &[File(CHECKPOINT_ARCHIVE_NAMES), Tree(CHECKPOINT_DIRECTORY_NAMES), FileInPrivate("index")],
    ),
    Directory("cache", CACHE),
    Directory("locality", LOCALITY_KEYS),
    Directory("images", IMAGES),
    Directory("setup", SETUP_LOGS),
    Directory("volumes", VOLUME_CACHES),
    Directory("file-server", FILE_SERVER),
    Directory("trash", &[Tree(TRASH_NAMES), File(TRASH_NAMES)]),
    File("store | store.new | store.spare | lease | lock | .holes | clean-stop"),
    Directory("identity", IDENTITY),
];

/// `jobs`.
pub const SCRATCH: Layout = &[Directory("#", JOB_SCRATCH)];
/// A job's directory in `jobs`.
pub const JOB_SCRATCH: Layout = &[TreeWith("#-#", "tmp | yard-code")];
/// A job's directory in `logs`.
pub const JOB_LOGS: Layout = &[ATTEMPT_LOGS[0], FileInPrivate("keep"), File("#-#.first")];
/// The attempts in a job's directory in `logs`.
pub const ATTEMPT_LOGS: Layout = &[TreeWith(
    "#.#",
    "#.out* | #.err* | launcher.out* | launcher.err* | prepare.out* | prepare.err* | outputs | \
     .outputs | .result-paths | .interrupted | findings | delivery | turns | stacks-# | step-tails",
)];
/// `unflushed-logs`.
pub const UNFLUSHED_LOGS: Layout = &[File("#.#.#.#-#")];
/// `receipts`.
pub const RECEIPTS: Layout = &[File("#.#.#")];
/// `trees`, in which agents up to 0.26.0 cached code.
pub const CODE_BUNDLES: Layout = &[Tree("<32>"), File("<64> | <64>.<16>.part")];
/// The archives in `checkpoints`.
pub const CHECKPOINT_ARCHIVE_NAMES: &str = "<64> | borrowed-<64> | new-<16>-<16> | partial-<64>";
/// The directories in `checkpoints`: captures, and the downloaded contents of restores.
pub const CHECKPOINT_DIRECTORY_NAMES: &str = "new-<16>-<16> | restore-#-#-#";
/// `cache`: a directory for each kind of entry.
pub const CACHE: Layout =
    &[Directory("packages | inputs | public | images | libraries | trees | trash", CACHE_KIND)];
/// The directory of one kind of cache entries: a directory for each account.
pub const CACHE_KIND: Layout = &[Directory("#", CACHE_ENTRIES)];
/// An account's cache entries of one kind.
pub const CACHE_ENTRIES: Layout = &[Tree("<16> | <20> | <64> | downloads")];
/// `locality`.
pub const LOCALITY_KEYS: Layout = &[File("<16> | <16>.<8>")];
/// `images/records`.
pub const IMAGE_RECORDS: Layout = &[File("<64> | <64>.<8>")];
/// `setup`.
pub const SETUP_LOGS: Layout = &[File("#.log | #.old")];
/// `volumes`.
pub const VOLUME_CACHES: Layout = &[Tree("<32>.#")];
/// The entries of `trash`, with the suffixes that the sweeper gives them.
pub const TRASH_NAMES: &str =
    "<16> | <16>.now | <16>.again | <16>.again.now | <16>.aside | logs-<16>* | output-<16>*";

const IMAGES: Layout =
    &[Directory("records", IMAGE_RECORDS), Tree(".yard-probe"), FileInPrivate("wanted")];
const FILE_SERVER: Layout =
    &[FileInPrivate("settings | settings.part | log | log.old | pid"), Tree("v4recov | v4old")];
const IDENTITY: Layout = &[
    IDENTITY_FILES,
    FileInPrivate(
        "join | join.key | members | lease | arbiters | inventory | check | links | burn-in | \
         setup | boot | away | .spare-*",
    ),
    FileInPrivate("heard"),
    FileInPrivate("node | lock"),
];

/// Whether an agent has used this directory, or has begun to join a cluster in it.
#[must_use]
pub fn is_agent_directory(data_dir: &Path) -> bool {
    ownership::AGENT_MARKER_FILES.iter().any(|name| data_dir.join(name).exists())
}

/// The layout by which `data_dir` is purged. A directory that no agent has used has nothing of it.
#[must_use]
pub fn layout_of(data_dir: &Path) -> Layout {
    if is_agent_directory(data_dir) { DATA_DIRECTORY } else { &[] }
}

/// Checks that a new agent would change no foreign file in `data_dir`.
///
/// # Errors
/// If a name that the agent needs is taken.
pub fn check_usable(data_dir: &Path) -> Result<(), OwnershipError> {
    if is_agent_directory(data_dir) {
        return Ok(());
    }
    ownership::check_names_are_free(data_dir, DATA_DIRECTORY)
}

/// Creates a directory with exactly this mode. An existing one may be foreign, and keeps its mode.
///
/// # Errors
/// If the directory cannot be created.
pub fn create_directory(path: &Path, mode: u32) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    DirBuilder::new().recursive(true).mode(mode).create(path)?;
    fs::set_permissions(path, Permissions::from_mode(mode))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_checks_of_a_deployment_know_every_top_level_name() {
        let names = DATA_DIRECTORY.iter().map(|entry| match entry {
            Directory(name, _) => format!("{name}/"),
            File(names) | FileInPrivate(names) | Tree(names) | TreeWith(names, _) => {
                names.replace(" | ", " ")
            }
        });
        assert_eq!(names.collect::<Vec<_>>().join(" "), ownership::AGENT_TOP_LEVEL_NAMES);
    }
}
