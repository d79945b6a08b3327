//! Lustre, mounted by the kernel.

use super::{Blame, Invocation, MountClient, MountableKind, mount_args, volume_option};
use crate::mounts::MountRequest;
use crate::mounts::bind::MountFailure;
use crate::mounts::volume::VolumeDirectory;

pub(super) static MOUNTABLE_KIND: MountableKind = MountableKind {
    name: "lustre",
    needs_mount_per_user: false,
    clients: &[MountClient {
        program: "mount.lustre",
        package: "lustre-client",
        needs_one_of_files: &[],
        supports_writes: true,
        may_stay_in_foreground: false,
        build_invocation: lustre_invocation,
        known_errors: &[
            ("No such file or directory", Blame::Volume, "the servers have no such file system"),
            (
                "Is the MGS specification correct",
                Blame::Volume,
                "the servers have no such file system",
            ),
            (
                "No such device",
                Blame::Node,
                "this node's kernel has no Lustre module loaded: run `modprobe lustre`",
            ),
            ("Input/output error", Blame::Node, "no Lustre server responds at that address"),
            ("Connection timed out", Blame::Node, "no Lustre server responds at that address"),
        ],
    }],
};

/// Builds the invocation of `mount.lustre`. File locks are cluster-wide, unless the volume's option
/// `flock=false` selects the faster node-local locks.
fn lustre_invocation(
    request: &MountRequest,
    volume: VolumeDirectory<'_>,
) -> Result<Invocation, MountFailure> {
    let lock_option =
        if volume_option(request, "flock") == Some("false") { "localflock" } else { "flock" };
    Ok(mount_args(request, volume, vec![lock_option.into()]).into())
}
