//! Log export: copies a job's logs to `logs.dir`, a directory of the user that is usually on a
//! shared file system.
//!
//! Ranks write to local files, and are unaffected by the export. A small process, the *writer*,
//! runs as the job's user, receives the data from the agent, and writes it. So a slow, full or
//! unavailable network file system blocks only that process, and root follows no path that a job
//! controls.
//!
//! The export's subcommand, `yard deliver`, has two modes. With the arguments `DIR SUBDIR NODE`, it
//! creates the attempt's subdirectory. The shim runs this mode as the job's user, before the first
//! task. Without arguments, the subcommand is the writer, whose first input message names the user.

mod directory;
mod message;
mod program;

pub use message::{WriterReply, WriterRequest};
pub use program::{create_subdirectory, run_writer};

use minicbor::{Decode, Encode};
use std::path::Path;
use std::{fs, io};
use yard_agent_base::logs::{StreamKind, WriterId};
use yard_agent_sys::UnixIdentity;
use yard_common::limits::{FILE_PATH_BYTES_MAX, LOG_EXPORT_SIDECAR_BYTES_MAX};
use yard_runtime::files;

/// The file that stores a [`LogExport`] next to an attempt's logs until all of them are exported.
const PENDING_EXPORT_FILE: &str = "delivery";

/// The directory to which logs are exported, and the user who writes them.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub struct ExportTarget {
    /// The absolute path of the directory.
    #[n(0)]
    pub dir: String,
    /// The uid, gid and supplementary gids; `None` if the agent already runs as that user.
    #[n(1)]
    pub(crate) identity: Option<(u32, u32, Vec<u32>)>,
    /// Mode bits that new files do not get.
    #[n(2)]
    pub(crate) umask: u32,
}

impl ExportTarget {
    /// Creates a target whose files are written with this identity and umask.
    pub fn new(dir: String, identity: Option<&UnixIdentity>, umask: u32) -> ExportTarget {
        let ids = identity.map(|identity| (identity.uid, identity.gid, identity.groups.clone()));
        ExportTarget { dir, identity: ids, umask }
    }
}

/// The export of one attempt's logs on this node.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct LogExport {
    /// The destination.
    #[n(0)]
    pub target: ExportTarget,
    /// The attempt's subdirectory of the destination.
    #[n(1)]
    pub subdirectory: String,
    /// The node's name.
    #[n(2)]
    pub node: String,
    /// The size limit for the copy of a rank's logs that stays on the node after they are exported.
    #[n(3)]
    pub local_copy_bytes_max: u64,
}

impl LogExport {
    /// Saves this export in the attempt's log directory, unless one is saved there already.
    pub fn save(&self, attempt_log_dir: &Path) -> io::Result<()> {
        let path = attempt_log_dir.join(PENDING_EXPORT_FILE);
        if path.exists() {
            return Ok(());
        }
        fs::write(path, minicbor::to_vec(self).map_err(io::Error::other)?)
    }

    /// Loads the export saved in an attempt's log directory; `None` if no export is pending.
    pub fn load(attempt_log_dir: &Path) -> Option<LogExport> {
        let bytes =
            files::read(&attempt_log_dir.join(PENDING_EXPORT_FILE), LOG_EXPORT_SIDECAR_BYTES_MAX)
                .ok()?;
        minicbor::decode(&bytes).ok()
    }

    /// Marks the attempt's export as finished, by removing the saved file.
    pub fn mark_finished(attempt_log_dir: &Path) -> io::Result<()> {
        match fs::remove_file(attempt_log_dir.join(PENDING_EXPORT_FILE)) {
            // The attempt's logs were deleted in the meantime.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// The path of the file for a stream, relative to the target directory. `source` is the rank,
    /// launcher or prepare step that printed the stream. Rank numbers are unique in the gang. The
    /// launcher and the prepare steps produce logs on every node, so their paths include the node's
    /// name.
    pub fn relative_path(&self, source: WriterId, kind: StreamKind) -> String {
        let LogExport { subdirectory, node, .. } = self;
        let extension = match kind {
            StreamKind::Stdout => "out",
            StreamKind::Stderr => "err",
        };
        match source {
            WriterId::Rank(rank) => format!("{subdirectory}/{rank}.{extension}"),
            WriterId::Launcher => format!("{subdirectory}/launcher-{node}.{extension}"),
            WriterId::Prepare => format!("{subdirectory}/prepare-{node}.{extension}"),
        }
    }
}

/// Whether a path is relative, within the length limit, and cannot escape its base directory.
fn is_safe_relative_path(path: &str) -> bool {
    let is_plain =
        |component: &str| !matches!(component, "" | "." | "..") && !component.contains('\0');
    path.len() <= FILE_PATH_BYTES_MAX && path.split('/').all(is_plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_saved_export_is_loaded_until_it_is_finished() {
        let directory = tempfile::tempdir().unwrap();
        let logs_dir = directory.path();
        assert_eq!(LogExport::load(logs_dir), None);
        let identity = UnixIdentity { uid: 7, gid: 8, groups: vec![8, 9] };
        let target = ExportTarget::new("/share".into(), Some(&identity), 0o022);
        let subdirectory = "8/attempt-1".into();
        let node = "n1".into();
        let export = LogExport { target, subdirectory, node, local_copy_bytes_max: 1 << 20 };
        export.save(logs_dir).unwrap();
        let other_export = LogExport { node: "n2".into(), ..export.clone() };
        other_export.save(logs_dir).unwrap();
        assert_eq!(LogExport::load(logs_dir), Some(export));
        LogExport::mark_finished(logs_dir).unwrap();
        assert_eq!(LogExport::load(logs_dir), None);
    }

    #[test]
    fn log_paths_are_unique_per_node_and_cannot_escape() {
        let target =
            ExportTarget::new("/share".into(), /* identity */ None, /* umask */ 0);
        let subdirectory = "8/attempt-1".into();
        let node = "n1".into();
        let export = LogExport { target, subdirectory, node, local_copy_bytes_max: 1 << 20 };
        for (source, kind, path) in [
            (WriterId::Rank(12), StreamKind::Stdout, "8/attempt-1/12.out"),
            (WriterId::Launcher, StreamKind::Stderr, "8/attempt-1/launcher-n1.err"),
            (WriterId::Prepare, StreamKind::Stdout, "8/attempt-1/prepare-n1.out"),
        ] {
            assert_eq!(export.relative_path(source, kind), path);
            assert!(is_safe_relative_path(path));
        }
        for path in ["", "/a", "a//b", "../a", "a/..", "./a", "a\0b"] {
            assert!(!is_safe_relative_path(path), "{path:?}");
        }
    }
}
