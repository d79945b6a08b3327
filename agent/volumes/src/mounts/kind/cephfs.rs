//! CephFS, mounted by the kernel.

use super::{
    Blame, Invocation, MountClient, MountableKind, mount_args, require_single_line, volume_option,
};
use crate::mounts::MountRequest;
use crate::mounts::bind::MountFailure;
use crate::mounts::volume::VolumeDirectory;

/// How the agent mounts volumes of the kind `cephfs`.
pub(super) static MOUNTABLE_KIND: MountableKind = MountableKind {
    name: "cephfs",
    needs_mount_per_user: false,
    clients: &[MountClient {
        program: "mount.ceph",
        package: "ceph-common",
        needs_one_of_files: &[],
        supports_writes: true,
        may_stay_in_foreground: false,
        build_invocation: cephfs_invocation,
        // `mount.ceph` reports errno values: 13 is EACCES, 1 EPERM, 2 ENOENT and 110 ETIMEDOUT. A
        // trailing space keeps a one-digit number from matching a longer one.
        known_errors: &[
            ("error 13", Blame::Volume, "the file system rejected the volume's user and key"),
            ("error 1 ", Blame::Volume, "the file system rejected the volume's user and key"),
            ("error 2 ", Blame::Volume, "the file system has no such directory"),
            ("error 110", Blame::Node, "no Ceph monitor responds at that address"),
        ],
    }],
};

/// Builds the invocation of `mount.ceph`. If the request has no credentials, the key comes from the
/// node's keyring.
fn cephfs_invocation(
    request: &MountRequest,
    volume: VolumeDirectory<'_>,
) -> Result<Invocation, MountFailure> {
    let mut options = Vec::new();
    options.extend(volume_option(request, "user").map(|user| format!("name={user}")));
    options.extend(volume_option(request, "fs").map(|name| format!("fs={name}")));
    if let Some(key) = &request.credentials {
        options.push(format!(
            "secretfile={}",
            volume.write_file("credentials", require_single_line(key)?)?
        ));
    }
    Ok(mount_args(request, volume, options).into())
}
