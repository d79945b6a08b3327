//! The Unix groups that are *dropped*: withheld from a job's processes, even if the job's account
//! belongs to them.
//!
//! Some groups are equivalent to root. `no_new_privs` blocks `sudo`, but does not stop a job whose
//! groups let it open Docker's socket or a raw disk.
//!
//! **Invariant:** groups are compared by GID, so a second name for a dropped group grants nothing.

use nix::errno::Errno;
use nix::unistd::Group;

/// The groups that are equivalent to root on common VM images. Machines of managed pools drop them
/// by default.
pub const ROOT_EQUIVALENT_GROUPS: [&str; 16] = [
    "admin",
    "disk",
    "docker",
    "google-sudoers",
    "incus-admin",
    "kmem",
    "libvirt",
    "libvirtd",
    "lxd",
    "microk8s",
    "podman",
    "root",
    "shadow",
    "snap_microk8s",
    "sudo",
    "wheel",
];

/// The GID of `nogroup`. It replaces a dropped primary group.
const NOGROUP_GID: u32 = 65_534;

/// The groups of a process.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GroupMembership {
    pub(crate) primary_gid: u32,
    /// The supplementary GIDs, as the system's group database lists them: including the primary
    /// GID.
    pub(crate) supplementary_gids: Vec<u32>,
}

impl GroupMembership {
    /// Removes the groups with these names or GIDs. Returns those that the process was a member of.
    pub(crate) fn remove(&mut self, groups: &[String]) -> Result<Vec<String>, Errno> {
        let mut removed_groups = Vec::new();
        for group in groups {
            if gid_of(group)?.is_some_and(|gid| self.remove_gid(gid)) {
                removed_groups.push(group.clone());
            }
        }
        Ok(removed_groups)
    }

    /// Returns whether the process was a member of the group.
    fn remove_gid(&mut self, gid: u32) -> bool {
        let was_member = self.supplementary_gids.contains(&gid);
        self.supplementary_gids.retain(|member_gid| *member_gid != gid);
        if self.primary_gid == gid {
            self.primary_gid = NOGROUP_GID;
        }
        was_member
    }
}

/// Resolves a group name or numeric GID; `None` if the node has no group of that name.
fn gid_of(group: &str) -> Result<Option<u32>, Errno> {
    if let Ok(gid) = group.parse() {
        return Ok(Some(gid));
    }
    match Group::from_name(group) {
        Ok(entry) => Ok(entry.map(|group| group.gid.as_raw())),
        // Some name services report a missing entry as an error; see getgrnam(3).
        Err(Errno::ENOENT | Errno::ESRCH) => Ok(None),
        Err(errno) => Err(errno),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_are_removed_by_name_or_gid_even_if_they_are_primary() {
        let mut membership =
            GroupMembership { primary_gid: 0, supplementary_gids: vec![0, 44, 999] };
        let dropped_groups = ["no-such-group", "999", "998", "root"].map(String::from);
        assert_eq!(membership.remove(&dropped_groups).unwrap(), ["999", "root"]);
        assert_eq!(
            membership,
            GroupMembership { primary_gid: NOGROUP_GID, supplementary_gids: vec![44] }
        );
    }
}
