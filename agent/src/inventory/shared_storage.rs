//! Detects whether the node has a writable file system that other nodes may share. Any job without
//! an image can write there, whatever its job file says.

use std::path::Path;
use yard_agent_base::mountinfo::{self, MountInfo};
use yard_core::command::{Capability, capability};

/// The kernel's own file systems are below these directories.
const SYSTEM_DIRECTORIES: [&str; 4] = ["/dev", "/proc", "/run", "/sys"];
/// Local file systems without a block device. An unknown type counts as shared, which only delays
/// a restart by seconds.
const LOCAL_TYPES: [&str; 8] =
    ["btrfs", "nsfs", "overlay", "ramfs", "rootfs", "rpc_pipefs", "tmpfs", "zfs"];

/// The capability, if the node has such a file system. The volumes in `data_dir` do not count.
pub(super) fn detect(data_dir: &Path) -> Option<Capability> {
    let mounts = mountinfo::read(mountinfo::OWN_TABLE).unwrap_or_default();
    let is_found = mounts.iter().any(|mount| is_shared(mount, data_dir));
    let name = capability::SHARED_STORAGE.into();
    is_found.then(|| Capability { name, details: "".into(), unavailable_reason: None })
}

fn is_shared(mount: &MountInfo, data_dir: &Path) -> bool {
    let mut ignored_directories = SYSTEM_DIRECTORIES.map(Path::new).into_iter().chain([data_dir]);
    mount.majmin.starts_with("0:")
        && mount.mount_options.contains_key("rw")
        && !ignored_directories.any(|directory| mount.mount_point.starts_with(directory))
        && !LOCAL_TYPES.contains(&&*mount.fs_type)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_writable_mounts_without_a_local_device_are_shared() {
        for (line, expected) in [
            ("40 1 0:50 / /home rw,relatime shared:1 - nfs4 a:/home rw", true),
            ("40 1 0:50 / /gpfs rw - gpfs fs0 rw", true),
            ("40 1 0:50 / /net rw - autofs /etc/auto.net rw", true),
            ("40 1 0:50 / /sets ro,relatime - nfs4 a:/sets ro", false),
            ("40 1 0:50 / /var/lib/yard/volumes/1 rw - fuse.rclone a: rw", false),
            ("40 1 259:1 / / rw - ext4 /dev/nvme0n1p1 rw", false),
            ("40 1 0:22 / /tmp rw - tmpfs tmpfs rw", false),
            ("40 1 0:22 / /sys/fs/bpf rw - bpf bpf rw", false),
        ] {
            assert_eq!(
                is_shared(&mountinfo::parse(line)[0], Path::new("/var/lib/yard")),
                expected,
                "{line}"
            );
        }
    }
}
