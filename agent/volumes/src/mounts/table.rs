//! What the kernel has mounted.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

/// A mount, as `/proc/self/mountinfo` tells of it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mounted {
    /// Its id: each mount has another one.
    pub(super) id: u32,
    /// The minor number of its device: for FUSE, that of its connection.
    pub(super) minor: u32,
    /// Such as `nosuid`.
    pub(super) options: Vec<String>,
    /// The type of its file system.
    pub kind: String,
}

impl Mounted {
    /// Whether all files look like those of one user: whoever is refused has the wrong credentials.
    pub(super) fn is_of_user(&self) -> bool {
        // These know the users of the node.
        let of_all = ["fuse.ceph-fuse", "fuse.glusterfs"].contains(&&*self.kind);
        self.kind.starts_with("fuse") && !of_all || ["cifs", "smb3"].contains(&&*self.kind)
    }
}

/// What is mounted there, the uppermost of it. The path has nothing that the kernel would write in
/// another way.
pub fn find(at: &Path) -> io::Result<Option<Mounted>> {
    // This thread may be in a job's mount namespace while the process is not.
    let table = fs::read_to_string("/proc/thread-self/mountinfo")?;
    Ok(table.lines().filter_map(|line| read(line, at)).next_back())
}

/// The id of the mount that an open directory is of. Its server is not asked.
pub(super) fn mount_of(directory: &OwnedFd) -> io::Result<Option<u32>> {
    let text = fs::read_to_string(format!("/proc/self/fdinfo/{}", directory.as_raw_fd()))?;
    let id = text.lines().find_map(|line| line.strip_prefix("mnt_id:"));
    Ok(id.and_then(|id| id.trim().parse().ok()))
}

/// Whether somebody else of this node has the same file system: the kernel shares it among mounts.
pub fn is_shared(found: &Mounted, at: &Path) -> io::Result<bool> {
    Ok(is_elsewhere(&fs::read_to_string("/proc/self/mountinfo")?, found, at))
}

/// Whether a process still has it that does not see what the node does: one of a job.
pub(super) fn is_in_job(found: &Mounted, at: &Path) -> bool {
    let list = |at: PathBuf| fs::read_dir(at).into_iter().flatten().flatten();
    // Of a process that was killed, the first thread may have ended before others.
    let threads = list("/proc".into()).flat_map(|process| list(process.path().join("task")));
    let mut seen: BTreeSet<PathBuf> = fs::read_link("/proc/self/ns/mnt").into_iter().collect();
    threads.map(|thread| thread.path()).any(|thread| {
        let Ok(namespace) = fs::read_link(thread.join("ns/mnt")) else { return false };
        if seen.contains(&namespace) {
            return false;
        }
        let Ok(table) = fs::read_to_string(thread.join("mountinfo")) else { return false };
        seen.insert(namespace);
        is_elsewhere(&table, found, at)
    })
}

/// Whether a table has a file system at another place. It has no disk, and so no major number.
fn is_elsewhere(table: &str, found: &Mounted, at: &Path) -> bool {
    let device = format!("0:{}", found.minor);
    table.lines().any(|line| {
        let mut fields = line.split(' ').skip(2);
        fields.next() == Some(&*device) && fields.nth(1).is_some_and(|place| Path::new(place) != at)
    })
}

fn read(line: &str, at: &Path) -> Option<Mounted> {
    let (of_mount, of_system) = line.split_once(" - ")?;
    let fields: Vec<&str> = of_mount.split(' ').collect();
    let [id, _, device, _, place, options, ..] = fields.as_slice() else { return None };
    let id = id.parse().ok()?;
    (Path::new(place) == at).then(|| Mounted {
        id,
        minor: device.split_once(':').and_then(|(_, minor)| minor.parse().ok()).unwrap_or(0),
        options: options.split(',').map(str::to_string).collect(),
        kind: of_system.split(' ').next().unwrap_or_default().into(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_uppermost_mount_counts() {
        let line = "31 22 0:47 / /run/v/at rw,nosuid,nodev shared:4 - fuse.sshfs a:/b rw,user_id=0";
        let found = read(line, Path::new("/run/v/at")).unwrap();
        assert_eq!((found.id, found.minor, &*found.kind), (31, 47, "fuse.sshfs"));
        assert_eq!(found.options, ["rw", "nosuid", "nodev"]);
        assert_eq!(read(line, Path::new("/run/v")), None);
        assert!(!is_elsewhere(line, &found, Path::new("/run/v/at")));
        let more = format!("{line}\n32 22 8:47 / /disk rw - ext4 /dev/a rw");
        assert!(!is_elsewhere(&more, &found, Path::new("/run/v/at")));
        let more = format!("{more}\n33 22 0:47 /sub /mnt/people rw - fuse.sshfs a:/b rw");
        assert!(is_elsewhere(&more, &found, Path::new("/run/v/at")));
        let proc = find(Path::new("/proc")).unwrap().unwrap();
        let opened = std::fs::File::open("/proc").unwrap();
        assert_eq!((&*proc.kind, mount_of(&opened.into()).unwrap()), ("proc", Some(proc.id)));
    }
}
