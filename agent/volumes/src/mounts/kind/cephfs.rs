//! CephFS, mounted by the kernel.

use super::{Blame, Client, Invocation, Kind, mount_args, one_line, option};
use crate::mounts::MountRequest;
use crate::mounts::bind::Failure;
use crate::mounts::volume::Volume;

pub(super) static KIND: Kind = Kind {
    name: "cephfs",
    is_per_user: false,
    clients: &[Client {
        program: "mount.ceph",
        package: "ceph-common",
        needs_one_of: &[],
        supports_writes: true,
        stays_in_foreground: false,
        invocation,
        // `mount.ceph` reports errno values: 13 is EACCES, 1 EPERM, 2 ENOENT and 110 ETIMEDOUT.
        known_errors: &[
            ("error 13", Blame::Volume, "the file system rejected the volume's user and key"),
            ("error 1 ", Blame::Volume, "the file system rejected the volume's user and key"),
            ("error 2 ", Blame::Volume, "the file system has no such directory"),
            ("error 110", Blame::Node, "no Ceph monitor responds at that address"),
        ],
    }],
};

/// Builds the invocation of `mount.ceph`. Without a secret, the key comes from the node's keyring.
fn invocation(request: &MountRequest, volume: Volume<'_>) -> Result<Invocation, Failure> {
    let mut options = Vec::new();
    options.extend(option(request, "user").map(|user| format!("name={user}")));
    options.extend(option(request, "fs").map(|name| format!("fs={name}")));
    if let Some(key) = &request.credentials {
        options.push(format!("secretfile={}", volume.write("credentials", one_line(key)?)?));
    }
    Ok(mount_args(request, volume, options).into())
}
