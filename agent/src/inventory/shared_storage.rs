//! Detects whether the node has a writable file system that other nodes may share. Any job without
//! an image can write there, whatever its job file says.

use std::path::Path;
use yard_core::command::{Capability, capability};

/// The kernel's own file systems are below these directories.
const SYSTEM_DIRECTORIES: [&str; 4] = ["/dev", "/proc", "/run", "/sys"];
/// Local file systems without a block device. An unknown type counts as shared, which only delays
/// a restart by seconds.
const LOCAL_TYPES: [&str; 8] =
    ["btrfs", "nsfs", "overlay", "ramfs", "rootfs", "rpc_pipefs", "tmpfs", "zfs"];

/// The capability, if the node has such a file system. The volumes in `data_dir` do not count.
pub(super) fn detect(data_dir: &Path) -> Option<Capability> {
    let table = std::fs::read("/proc/self/mountinfo").unwrap_or_default();
    let is_found = String::from_utf8_lossy(&table).lines().any(|line| is_shared(line, data_dir));
    let name = capability::SHARED_STORAGE.into();
    is_found.then(|| Capability { name, details: "".into(), unavailable_reason: None })
}

/// `line` is `ID PARENT MAJOR:MINOR ROOT MOUNT_POINT OPTIONS ... - TYPE SOURCE OPTIONS`.
fn is_shared(line: &str, data_dir: &Path) -> bool {
    let Some((mount, file_system)) = line.split_once(" - ") else { return false };
    let fields: Vec<&str> = mount.split(' ').collect();
    let [_, _, device, _, path, options, ..] = fields[..] else { return false };
    let mut ignored_directories = SYSTEM_DIRECTORIES.map(Path::new).into_iter().chain([data_dir]);
    device.starts_with("0:")
        && options.starts_with("rw")
        && !ignored_directories.any(|directory| Path::new(path).starts_with(directory))
        && !LOCAL_TYPES.contains(&file_system.split(' ').next().unwrap_or_default())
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
            assert_eq!(is_shared(line, Path::new("/var/lib/yard")), expected, "{line}");
        }
    }
}
