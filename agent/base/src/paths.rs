//! The layout of the agent's data directory.
//!
//! ```text
//! state/           the data directory: 0711, owned by the agent
//!   store          the *state log*, which persists the agent's automaton across restarts
//!   store.spare    replaces `store` when the disk is full
//!   lease          the deadlines of the lease, shared with the shims
//!   shims/57-0/    the shim's files for one assignment, see `shim_dir`
//!   jobs/812/57-0/ the assignment's scratch directory, owned by the job's user
//!   logs/812/3.1/  the logs of job 812, task 3, attempt 1
//!   copy-queue/    attempts whose outputs still lack copies on coordinators
//!   receipts/      attempts whose outputs and logs are completely copied to the coordinators
//!   metrics/       metrics that no coordinator has stored yet, see `metric_spool`
//!   bin/           a link named `yard`, for the `PATH` of jobs
//!   checkpoints/   the archives of managed checkpoints
//!   cache/         code, packages, inputs and image layers, see `cache`
//!   locality/      the locality keys of the cache entries
//!   images/        resolved image references and the list to preload, see `yard_agent_images`
//!   setup/         files written by runs of the pool's setup script
//!   volumes/       data that jobs have written to mounted volumes, until it is uploaded
//!   file-server/   the file server's configuration, log and record of client locks
//!   identity/      the node's certificate, key and state files, see `node_files`
//!   unflushed-logs/  a file per attempt whose logs may not be on disk yet
//!   clean-stop     exists while the agent is stopped, if the caches are on disk
//!   lock           held by the agent
//!   trash/         directories to remove; see `tree::sweep`
//! ```

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use yard_common::id::{AllocationId, AttemptNumber, JobId, TaskIndex};
use yard_core::agent::AssignmentId;
use yard_runtime::digest::Sha256;

/// The paths of one agent. All but `volume_mounts` are in its data directory.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Paths {
    root: PathBuf,
}

impl Paths {
    /// The paths below the data directory `root`, which must be absolute.
    #[must_use]
    pub fn new(root: impl Into<PathBuf>) -> Paths {
        Paths { root: root.into() }
    }

    /// The data directory.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The automaton's state log.
    #[must_use]
    pub fn state_log(&self) -> PathBuf {
        self.root.join("store")
    }

    /// The lease file.
    #[must_use]
    pub fn lease_file(&self) -> PathBuf {
        self.root.join("lease")
    }

    /// The parent of all shim directories.
    #[must_use]
    pub fn shim_dirs_root(&self) -> PathBuf {
        self.root.join("shims")
    }

    /// The shim directory of one assignment.
    #[must_use]
    pub fn shim_dir(&self, id: AssignmentId) -> PathBuf {
        self.shim_dirs_root().join(assignment_tag(id))
    }

    /// The directory in which a spare prefetches the data of an assignment that it may have to run.
    /// It is among the shims' directories, so the cache entries that it lists are not evicted.
    #[must_use]
    pub fn spare_dir(&self, id: AssignmentId) -> PathBuf {
        self.shim_dirs_root().join(spare_tag(id))
    }

    /// The parent of the scratch directories of all jobs.
    #[must_use]
    pub fn scratch_root(&self) -> PathBuf {
        self.root.join("jobs")
    }

    /// The scratch directory of one assignment.
    #[must_use]
    pub fn scratch(&self, job: JobId, id: AssignmentId) -> PathBuf {
        self.scratch_root().join(job.to_string()).join(assignment_tag(id))
    }

    /// The parent of the log directories of all jobs.
    #[must_use]
    pub fn logs_root(&self) -> PathBuf {
        self.root.join("logs")
    }

    /// The directory that lists the attempts whose logs may not be on disk yet.
    #[must_use]
    pub fn unflushed_logs(&self) -> PathBuf {
        self.root.join("unflushed-logs")
    }

    /// The file that exists while the agent is stopped, if it has left nothing unflushed.
    #[must_use]
    pub fn clean_stop_marker(&self) -> PathBuf {
        self.root.join("clean-stop")
    }

    /// The directory that lists the attempts whose outputs still lack copies on coordinators.
    #[must_use]
    pub fn copy_queue(&self) -> PathBuf {
        self.root.join("copy-queue")
    }

    /// The directory that lists the attempts whose evacuation is complete: their outputs and logs
    /// are copied to the coordinators.
    #[must_use]
    pub fn evacuation_receipts(&self) -> PathBuf {
        self.root.join("receipts")
    }

    /// The directory of metrics that no coordinator has stored yet.
    #[must_use]
    pub fn metric_spool(&self) -> PathBuf {
        self.root.join("metrics")
    }

    /// The directory with a link named `yard`, which comes last on the `PATH` of jobs.
    #[must_use]
    pub fn bin_dir(&self) -> PathBuf {
        self.root.join("bin")
    }

    /// The directory to which other directories are moved until they can be removed.
    #[must_use]
    pub fn trash(&self) -> PathBuf {
        self.root.join("trash")
    }

    /// The directory in which agents up to 0.26.0 cached code.
    #[must_use]
    pub fn code_bundles(&self) -> PathBuf {
        self.root.join("trees")
    }

    /// The directory of the archives of managed checkpoints.
    #[must_use]
    pub fn checkpoint_archives(&self) -> PathBuf {
        self.root.join("checkpoints")
    }

    /// The cache of data for later jobs.
    #[must_use]
    pub fn cache(&self) -> PathBuf {
        self.root.join("cache")
    }

    /// The directory of the cache entries' locality keys.
    #[must_use]
    pub fn locality(&self) -> PathBuf {
        self.root.join("locality")
    }

    /// The directory of image metadata. The layers are in the cache.
    #[must_use]
    pub fn images(&self) -> PathBuf {
        self.root.join("images")
    }

    /// The directory of files written by runs of the pool's setup script.
    #[must_use]
    pub fn setup(&self) -> PathBuf {
        self.root.join("setup")
    }

    /// The directory in which the programs that mount volumes cache data that they have not
    /// uploaded yet.
    #[must_use]
    pub fn volume_caches(&self) -> PathBuf {
        self.root.join("volumes")
    }

    /// The directory with the state of this node's file server.
    #[must_use]
    pub fn file_server(&self) -> PathBuf {
        self.root.join("file-server")
    }

    /// The parent of the volumes' directories, each of which contains a mount point. It is below
    /// `/run`, so a reboot clears it. Its path includes a hash of the data directory, to separate
    /// several agents on one host.
    #[must_use]
    pub fn volume_mounts(&self) -> PathBuf {
        let mut hash = Sha256::default();
        hash.update(self.root.as_os_str().as_bytes());
        let root_hash = yard_runtime::digest::hex(&hash.finish()[..8]);
        Path::new("/run/yard").join(root_hash).join("volumes")
    }

    /// The logs of one attempt on this node.
    #[must_use]
    pub fn attempt_logs(&self, job: JobId, task: TaskIndex, attempt: AttemptNumber) -> PathBuf {
        self.logs_root().join(job.to_string()).join(format!("{task}.{attempt}"))
    }

    /// The directory of one attempt's outputs on this node, with an entry for each output's name.
    /// They are kept as long as the attempt's logs.
    #[must_use]
    pub fn outputs(&self, job: JobId, task: TaskIndex, attempt: AttemptNumber) -> PathBuf {
        self.attempt_logs(job, task, attempt).join(OUTPUTS_DIR)
    }
}

/// The name of the subdirectory for outputs in an attempt's log directory.
pub const OUTPUTS_DIR: &str = "outputs";
const SPARE_TAG_PREFIX: &str = "spare-";

/// An assignment's tag, `ALLOCATION-GROUP`, such as `57-0`: the id of its allocation, and the index
/// of its node group (a job can request several groups of nodes, with different resources). The tag
/// names the assignment's directories and its cgroup.
#[must_use]
pub fn assignment_tag(id: AssignmentId) -> String {
    format!("{}-{}", id.allocation, id.group_index)
}

/// Parses a name that [`assignment_tag`] produced.
#[must_use]
pub fn parse_assignment_tag(tag: &str) -> Option<AssignmentId> {
    let (allocation, group) = tag.split_once('-')?;
    let id = AssignmentId {
        allocation: AllocationId(allocation.parse().ok()?),
        group_index: group.parse().ok()?,
    };
    (assignment_tag(id) == tag).then_some(id)
}

/// The name of the directory and the cgroup of a spare's prefetch, such as `spare-57-0`. The name
/// must not parse as an assignment's tag, because an agent that finds processes of an unknown
/// assignment resets its state.
#[must_use]
pub fn spare_tag(id: AssignmentId) -> String {
    format!("{SPARE_TAG_PREFIX}{}", assignment_tag(id))
}

/// Parses a name that [`spare_tag`] produced.
#[must_use]
pub fn parse_spare_tag(tag: &str) -> Option<AssignmentId> {
    parse_assignment_tag(tag.strip_prefix(SPARE_TAG_PREFIX)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_canonical_tags_are_parsed() {
        let id = AssignmentId { allocation: AllocationId(57), group_index: 3 };
        assert_eq!(parse_assignment_tag(&assignment_tag(id)), Some(id));
        for invalid_tag in ["57", "057-0", "57-0x", "57-256", "-", "lost+found"] {
            assert_eq!(parse_assignment_tag(invalid_tag), None, "{invalid_tag}");
        }
    }
}
