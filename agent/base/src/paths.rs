//! Paths in the agent's directory.
//!
//! ```text
//! state/           0711, of the agent
//!   store          what the automaton keeps (CRC'd log)
//!   store.spare    takes its place when the disk is full
//!   lease          the deadlines of the lease, shared with the shims
//!   shims/57-0/    one assignment: detail, record, lock, sock, job.sock,
//!                  visit.sock, shim.log
//!   jobs/812/57-0/ its scratch directory, of the job's user
//!   logs/812/3.1/  output of the ranks of task 3, attempt 1
//!   copy-queue/    attempts whose outputs still lack copies on coordinators
//!   receipts/      attempts whose outputs and logs the coordinators have in full
//!   trees/         files that travel with jobs, as they were fetched
//!   cache/         packages and copies of inputs, see `cache`
//!   locality/      by which names the leader knows what is in it
//!   images/        what references have named, and those of the pool, see `images`
//!   setup/         what runs of the pool's setup wrote
//!   volumes/       what clients of volumes have not handed on yet
//!   file-server/   settings and log of what this node serves to others, and who has locks there
//!   identity/      who the node is: certificate, key, and what the agent knows of itself
//!   lock           held by the agent
//!   trash/         what is being removed; `.now` and `.aside` are marks of `tree::sweep`
//! ```

use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use yard_common::id::{AllocationId, AttemptNumber, JobId, TaskIndex};
use yard_core::agent::AssignmentId;
use yard_runtime::digest::Sha256;

/// The directories of one agent.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Paths {
    root: PathBuf,
}

impl Paths {
    /// Everything below this directory, which is absolute.
    #[must_use]
    pub fn new(root: impl Into<PathBuf>) -> Paths {
        Paths { root: root.into() }
    }

    /// The whole.
    #[must_use]
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// The log of the store.
    #[must_use]
    pub fn store(&self) -> PathBuf {
        self.root.join("store")
    }

    /// The deadlines of the lease.
    #[must_use]
    pub fn lease(&self) -> PathBuf {
        self.root.join("lease")
    }

    /// All assignments.
    #[must_use]
    pub fn shims(&self) -> PathBuf {
        self.root.join("shims")
    }

    /// One assignment.
    #[must_use]
    pub fn shim(&self, id: AssignmentId) -> PathBuf {
        self.shims().join(tag(id))
    }

    /// Scratch directories of all jobs.
    #[must_use]
    pub fn jobs(&self) -> PathBuf {
        self.root.join("jobs")
    }

    /// The scratch directory of one assignment.
    #[must_use]
    pub fn scratch(&self, job: JobId, id: AssignmentId) -> PathBuf {
        self.jobs().join(job.to_string()).join(tag(id))
    }

    /// Output of all jobs.
    #[must_use]
    pub fn logs(&self) -> PathBuf {
        self.root.join("logs")
    }

    /// The attempts whose outputs still lack copies on coordinators.
    #[must_use]
    pub fn copy_queue(&self) -> PathBuf {
        self.root.join("copy-queue")
    }

    /// The attempts whose outputs and logs the coordinators have in full.
    #[must_use]
    pub fn receipts(&self) -> PathBuf {
        self.root.join("receipts")
    }

    /// Metrics that no coordinator has stored yet.
    #[must_use]
    pub fn metric_spool(&self) -> PathBuf {
        self.root.join("metrics")
    }

    /// Has a link named `yard`, and is last on the `PATH` of jobs.
    #[must_use]
    pub fn programs(&self) -> PathBuf {
        self.root.join("bin")
    }

    /// What is being removed.
    #[must_use]
    pub fn trash(&self) -> PathBuf {
        self.root.join("trash")
    }

    /// Files of jobs, as they were fetched.
    #[must_use]
    pub fn trees(&self) -> PathBuf {
        self.root.join("trees")
    }

    /// What stays for the next jobs of an account.
    #[must_use]
    pub fn cache(&self) -> PathBuf {
        self.root.join("cache")
    }

    /// By which names the leader knows what stays.
    #[must_use]
    pub fn locality(&self) -> PathBuf {
        self.root.join("locality")
    }

    /// What the node knows of images, beside their layers.
    #[must_use]
    pub fn images(&self) -> PathBuf {
        self.root.join("images")
    }

    /// What runs of the pool's setup wrote.
    #[must_use]
    pub fn setup(&self) -> PathBuf {
        self.root.join("setup")
    }

    /// What clients of volumes have not handed on yet.
    #[must_use]
    pub fn volume_caches(&self) -> PathBuf {
        self.root.join("volumes")
    }

    /// What the file server of this node needs.
    #[must_use]
    pub fn file_server(&self) -> PathBuf {
        self.root.join("file-server")
    }

    /// Where volumes of jobs are mounted: in memory, and gone with the boot.
    #[must_use]
    pub fn volumes(&self) -> PathBuf {
        let mut hash = Sha256::default();
        hash.update(self.root.as_os_str().as_bytes());
        let own: String = hash.finish()[..8].iter().map(|byte| format!("{byte:02x}")).collect();
        Path::new("/run/yard").join(own).join("volumes")
    }

    /// Output of one attempt on this node.
    #[must_use]
    pub fn attempt_logs(&self, job: JobId, task: TaskIndex, attempt: AttemptNumber) -> PathBuf {
        self.logs().join(job.to_string()).join(format!("{task}.{attempt}"))
    }

    /// What one attempt leaves on this node, by names: kept as long as its output.
    #[must_use]
    pub fn outputs(&self, job: JobId, task: TaskIndex, attempt: AttemptNumber) -> PathBuf {
        self.attempt_logs(job, task, attempt).join(OUTPUTS)
    }
}

/// The directory with what an attempt leaves, beside what its ranks write.
pub const OUTPUTS: &str = "outputs";

/// An assignment as a name of a directory: `57-0`.
#[must_use]
pub fn tag(id: AssignmentId) -> String {
    format!("{}-{}", id.allocation, id.group)
}

/// The assignment of a directory's name.
#[must_use]
pub fn from_tag(tag: &str) -> Option<AssignmentId> {
    let (allocation, group) = tag.split_once('-')?;
    let id = AssignmentId {
        allocation: AllocationId(allocation.parse().ok()?),
        group: group.parse().ok()?,
    };
    (self::tag(id) == tag).then_some(id)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_directories_are_those_of_assignments() {
        let id = AssignmentId { allocation: AllocationId(57), group: 3 };
        assert_eq!(from_tag(&tag(id)), Some(id));
        for other in ["57", "057-0", "57-0x", "57-256", "-", "lost+found"] {
            assert_eq!(from_tag(other), None, "{other}");
        }
    }
}
