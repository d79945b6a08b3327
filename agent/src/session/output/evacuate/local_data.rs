//! Data that exists only in this node's file system, and that the cluster does not copy: unmanaged
//! checkpoints, and the directories that the node serves as volumes. Jobs access this data by its
//! path, so a copy on a coordinator would be no substitute.

use super::unsaved::{EvacuationProblem, UNKNOWN_SIZE};
use crate::session::SessionState;
use rustix::fs::{Dir, Mode, OFlags, ResolveFlags, open, openat2};
use std::os::fd::OwnedFd;
use std::path::Path;
use tokio::task::spawn_blocking;
use yard_agent_volumes::mounts::mount_table;
use yard_common::id::JobId;
use yard_proto::internal::NeededCheckpoint;

/// The types of file systems whose data is lost when the machine is deleted.
const LOCAL_FILE_SYSTEMS: [&str; 9] =
    ["btrfs", "ext2", "ext3", "ext4", "f2fs", "overlay", "tmpfs", "xfs", "zfs"];

/// Finds the local data that prevents the machine's deletion: served volumes, and checkpoints on
/// its disks.
pub(super) async fn find_problems(
    session: &SessionState,
    checkpoints: &[NeededCheckpoint],
) -> Vec<EvacuationProblem> {
    let served_volume_count =
        session.file_server.desired_tx.borrow().as_ref().map(|desired| desired.exports.len());
    let served_volume_problem = served_volume_count.filter(|count| *count > 0).map(|_| {
        let reason = "the node serves a volume to other nodes; see yard fileserver ls";
        EvacuationProblem::permanent(/* job */ None, UNKNOWN_SIZE, reason.into())
    });
    let mut checkpoints = checkpoints.to_vec();
    let checkpoint_scan = spawn_blocking(move || {
        checkpoints.retain(|checkpoint| exists_on_local_disk(Path::new(&checkpoint.path)));
        checkpoints
    });
    let to_problem = |NeededCheckpoint { job_id, path }| {
        let reason = format!(
            "job {job_id} has not finished, and its checkpoint is on the machine's own disk; let \
             it finish (`yard resume {job_id}`, if it is suspended) or run `yard cancel \
             {job_id}`. The checkpoint is {path}"
        );
        EvacuationProblem::permanent(Some(JobId(job_id)), UNKNOWN_SIZE, reason)
    };
    let local_checkpoints = checkpoint_scan.await.unwrap_or_default();
    served_volume_problem.into_iter().chain(local_checkpoints.into_iter().map(to_problem)).collect()
}

/// Whether a path is on a local file system, and is a file or a non-empty directory.
pub(super) fn has_local_files(path: &Path) -> bool {
    let Some(fd) = open_local(path) else { return false };
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let entries = rustix::fs::openat(fd, ".", flags, Mode::empty()).and_then(Dir::new);
    // An empty directory has only the entries `.` and `..`, so check for a third one. A path that
    // cannot be opened as a directory counts as a file.
    entries.ok().is_none_or(|mut entries| entries.nth(2).is_some())
}

fn exists_on_local_disk(path: &Path) -> bool {
    open_local(path).is_some()
}

/// Opens a path if it exists on a local file system. A job chose the path, so no symlink is
/// followed, no file is read, and no network file system is accessed.
fn open_local(path: &Path) -> Option<OwnedFd> {
    let mount_at = |ancestor: &Path| mount_table::find(ancestor).ok().flatten();
    let nearest_mount = path.ancestors().find_map(|ancestor| Some((ancestor, mount_at(ancestor)?)));
    let (mount_point, _) =
        nearest_mount.filter(|(_, mount)| LOCAL_FILE_SYSTEMS.contains(&&*mount.fs_type))?;
    let relative_path = Path::new(".").join(path.strip_prefix(mount_point).unwrap_or(path));
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let resolve_flags = ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV | ResolveFlags::BENEATH;
    let mount_fd = open(mount_point, flags, Mode::empty()).ok()?;
    openat2(mount_fd, &relative_path, flags, Mode::empty(), resolve_flags).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_checkpoint_is_local_if_it_exists_on_a_disk_of_the_node() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().canonicalize().unwrap();
        std::fs::write(root.join("step-5.pt"), "weights").unwrap();
        std::os::unix::fs::symlink("/proc", root.join("elsewhere")).unwrap();
        assert!(exists_on_local_disk(&root.join("step-5.pt")));
        // A path that the agent cannot see, such as one on a volume of the job, is not local.
        assert!(!exists_on_local_disk(&root.join("missing")));
        assert!(!exists_on_local_disk(&root.join("elsewhere/version")));
        assert!(!exists_on_local_disk(Path::new("/proc/version")));
    }
}
