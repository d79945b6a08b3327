//! GlusterFS volumes, mounted with the native client.

use super::{Blame, Invocation, MountClient, MountableKind, mount_args, volume_option};
use crate::mounts::MountRequest;
use crate::mounts::bind::MountFailure;
use crate::mounts::volume::VolumeDirectory;

pub(super) static MOUNTABLE_KIND: MountableKind = MountableKind {
    name: "glusterfs",
    needs_mount_per_user: false,
    clients: &[MountClient {
        program: "mount.glusterfs",
        package: "glusterfs-client",
        needs_one_of_files: &[],
        supports_writes: true,
        may_stay_in_foreground: false,
        build_invocation: glusterfs_invocation,
        known_errors: &[
            ("failed to get the 'volume file'", Blame::Volume, "the server has no such volume"),
            ("subdirectory for mount", Blame::Volume, "the volume has no such directory"),
            // The client prints nothing more specific for a server that is down.
            ("Mounting glusterfs on", Blame::Node, "no Gluster server responds at that address"),
        ],
    }],
};

fn glusterfs_invocation(
    request: &MountRequest,
    volume_dir: VolumeDirectory<'_>,
) -> Result<Invocation, MountFailure> {
    let mut options = vec!["log-level=WARNING".into(), "log-file=/dev/stderr".into()];
    let backup_server = volume_option(request, "backup");
    options.extend(backup_server.map(|server| format!("backup-volfile-servers={server}")));
    Ok(mount_args(request, volume_dir, options).into())
}
