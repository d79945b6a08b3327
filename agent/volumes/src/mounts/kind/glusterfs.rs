//! GlusterFS volumes, mounted with the native client.

use super::{Blame, Client, Invocation, Kind, mount_args, option};
use crate::mounts::MountRequest;
use crate::mounts::bind::Failure;
use crate::mounts::volume::Volume;

pub(super) static KIND: Kind = Kind {
    name: "glusterfs",
    is_per_user: false,
    clients: &[Client {
        program: "mount.glusterfs",
        package: "glusterfs-client",
        needs_one_of: &[],
        supports_writes: true,
        stays_in_foreground: false,
        invocation,
        known_errors: &[
            ("failed to get the 'volume file'", Blame::Volume, "the server has no such volume"),
            ("subdirectory for mount", Blame::Volume, "the volume has no such directory"),
            // The client prints nothing more specific for a server that is down.
            ("Mounting glusterfs on", Blame::Node, "no Gluster server responds at that address"),
        ],
    }],
};

fn invocation(request: &MountRequest, volume: Volume<'_>) -> Result<Invocation, Failure> {
    let mut options = vec!["log-level=WARNING".into(), "log-file=/dev/stderr".into()];
    let backup_server = option(request, "backup");
    options.extend(backup_server.map(|server| format!("backup-volfile-servers={server}")));
    Ok(mount_args(request, volume, options).into())
}
