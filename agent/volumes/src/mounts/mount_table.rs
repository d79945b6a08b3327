//! Queries the kernel's mount table.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};
use yard_agent_base::mountinfo::{self, MountInfo};

/// An entry of the mount table, which is the file `mountinfo` in `/proc`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MountEntry {
    /// The unique id of the mount.
    pub(super) id: u32,
    /// The minor device number; for FUSE, the id of the connection.
    pub(super) device_minor: u32,
    /// The mount options, such as `nosuid`.
    pub(super) options: BTreeSet<String>,
    /// The type of its file system.
    pub fs_type: String,
}

impl MountEntry {
    /// Whether the mount accesses all files with one identity on the server. If so, a permission
    /// error means that the credentials are wrong.
    pub(super) fn is_single_user(&self) -> bool {
        // These FUSE clients enforce the permissions of the node's users.
        let is_multi_user = ["fuse.ceph-fuse", "fuse.glusterfs"].contains(&&*self.fs_type);
        (self.fs_type.starts_with("fuse") && !is_multi_user)
            || ["cifs", "smb3"].contains(&&*self.fs_type)
    }
}

/// Returns the topmost mount at a path.
pub fn find(mount_point: &Path) -> io::Result<Option<MountEntry>> {
    // Read this thread's table, since the thread may be in a job's mount namespace while the rest
    // of the process is not.
    Ok(topmost_at(mountinfo::read("/proc/thread-self/mountinfo")?, mount_point))
}

/// The id of the mount that contains an open directory. Does not contact the mount's server.
pub(super) fn mount_id_of(directory: &OwnedFd) -> io::Result<Option<u32>> {
    let text = fs::read_to_string(format!("/proc/self/fdinfo/{}", directory.as_raw_fd()))?;
    let id = text.lines().find_map(|line| line.strip_prefix("mnt_id:"));
    Ok(id.and_then(|id| id.trim().parse().ok()))
}

/// Whether this process's mount namespace has the same file system at a path other than
/// `mount_point`. The kernel keeps one state for all mounts of a file system, so a forced unmount
/// affects them all.
pub fn has_other_mount_in_this_namespace(
    entry: &MountEntry,
    mount_point: &Path,
) -> io::Result<bool> {
    Ok(has_other_mount(&mountinfo::read(mountinfo::OWN_TABLE)?, entry, mount_point))
}

/// Whether another mount namespace, such as a job's, still has the file system at a path other than
/// `mount_point`.
pub(super) fn is_mounted_in_other_namespace(entry: &MountEntry, mount_point: &Path) -> bool {
    let list_entries = |directory: PathBuf| fs::read_dir(directory).into_iter().flatten().flatten();
    // Check all threads: the main thread of a killed process may exit before the others.
    let threads =
        list_entries("/proc".into()).flat_map(|process| list_entries(process.path().join("task")));
    let mut seen_namespaces: BTreeSet<PathBuf> =
        fs::read_link("/proc/self/ns/mnt").into_iter().collect();
    threads.map(|thread| thread.path()).any(|thread_dir| {
        let Ok(namespace) = fs::read_link(thread_dir.join("ns/mnt")) else { return false };
        if seen_namespaces.contains(&namespace) {
            return false;
        }
        let Ok(table) = mountinfo::read(thread_dir.join("mountinfo")) else { return false };
        seen_namespaces.insert(namespace);
        has_other_mount(&table, entry, mount_point)
    })
}

/// Whether a mount table has the file system of `entry` at a path other than `mount_point`. The
/// major device number is assumed to be 0, as it is for network and FUSE file systems.
fn has_other_mount(table: &[MountInfo], entry: &MountEntry, mount_point: &Path) -> bool {
    let device = format!("0:{}", entry.device_minor);
    table.iter().any(|mount| mount.majmin == device && mount.mount_point != mount_point)
}

fn topmost_at(table: Vec<MountInfo>, mount_point: &Path) -> Option<MountEntry> {
    let mount = table.into_iter().rfind(|mount| mount.mount_point == mount_point)?;
    Some(MountEntry {
        id: mount.mnt_id.try_into().ok()?,
        device_minor: mount.majmin.split_once(':')?.1.parse().ok()?,
        options: mount.mount_options.into_keys().collect(),
        fs_type: mount.fs_type,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_mountinfo_and_detects_shared_file_systems() {
        let line = "31 22 0:47 / /run/v/at rw,nosuid,nodev shared:4 - fuse.sshfs a:/b rw,user_id=0";
        let entry = topmost_at(mountinfo::parse(line), Path::new("/run/v/at")).unwrap();
        assert_eq!((entry.id, entry.device_minor, &*entry.fs_type), (31, 47, "fuse.sshfs"));
        assert!(entry.options.iter().eq(["nodev", "nosuid", "rw"]));
        assert_eq!(topmost_at(mountinfo::parse(line), Path::new("/run/v")), None);
        assert!(!has_other_mount(&mountinfo::parse(line), &entry, Path::new("/run/v/at")));
        let table = format!("{line}\n32 22 8:47 / /disk rw - ext4 /dev/a rw");
        assert!(!has_other_mount(&mountinfo::parse(&table), &entry, Path::new("/run/v/at")));
        let table = format!("{table}\n33 22 0:47 /sub /mnt/people rw - fuse.sshfs a:/b rw");
        assert!(has_other_mount(&mountinfo::parse(&table), &entry, Path::new("/run/v/at")));
        let proc_entry = find(Path::new("/proc")).unwrap().unwrap();
        let proc_directory = std::fs::File::open("/proc").unwrap();
        assert_eq!(
            (&*proc_entry.fs_type, mount_id_of(&proc_directory.into()).unwrap()),
            ("proc", Some(proc_entry.id))
        );
    }
}
