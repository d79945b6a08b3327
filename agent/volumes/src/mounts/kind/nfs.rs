//! NFS shares, mounted by the kernel.

use super::{Blame, Invocation, MountClient, MountableKind, mount_args, volume_option};
use crate::mounts::MountRequest;
use crate::mounts::bind::MountFailure;
use crate::mounts::volume::VolumeDirectory;

pub(super) static MOUNTABLE_KIND: MountableKind = MountableKind {
    name: "nfs",
    needs_mount_per_user: false,
    clients: &[MountClient {
        program: "mount.nfs",
        package: "nfs-common",
        needs_one_of_files: &[],
        supports_writes: true,
        may_stay_in_foreground: false,
        build_invocation: nfs_invocation,
        // All of these errors are blamed on the node, not on the volume, since several of them also
        // occur while a server is still starting.
        known_errors: &[
            (
                "access denied",
                Blame::Node,
                "access denied: export the path to this node on the server",
            ),
            ("No such file", Blame::Node, "the server does not export that path to this node"),
            ("No such device", Blame::Node, "this node's kernel has no NFS support"),
            ("Connection refused", Blame::Node, "no NFS server is listening at that address"),
            ("No route to host", Blame::Node, "the server is unreachable from this node"),
            ("rpc.statd", Blame::Node, "NFSv3 needs rpcbind and rpc.statd on this node"),
            (
                "not supported",
                Blame::Node,
                "the server does not support this NFS version, or is still starting",
            ),
            ("resolve server", Blame::Node, "this node cannot resolve the server name"),
        ],
    }],
};

/// Builds the invocation of `mount.nfs`. With `hard`, writes survive a server outage. With
/// `retry=0`, the program does not retry a failed mount. The cluster retries the task instead,
/// possibly on another node.
fn nfs_invocation(
    request: &MountRequest,
    volume: VolumeDirectory<'_>,
) -> Result<Invocation, MountFailure> {
    let mut options: Vec<String> = ["hard", "retry=0"].map(String::from).into();
    options.extend(volume_option(request, "version").map(|version| format!("vers={version}")));
    options.extend(volume_option(request, "port").map(|port| format!("port={port}")));
    options.extend(volume_option(request, "nconnect").map(|count| format!("nconnect={count}")));
    Ok(mount_args(request, volume, options).into())
}
