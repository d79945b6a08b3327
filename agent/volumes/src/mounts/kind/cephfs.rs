//! Ceph file systems, by the kernel.

use super::Whose::{Node, Volume as OfVolume};
use super::{Client, Kind, Start, one_line, option, words};
use crate::mounts::MountRequest;
use crate::mounts::bind::Failure;
use crate::mounts::volume::Volume;

pub(super) static KIND: Kind = Kind {
    name: "cephfs",
    is_of_user: false,
    clients: &[Client {
        program: "mount.ceph",
        package: "ceph-common",
        beside: &[],
        writes: true,
        stays: false,
        start,
        fixes: &[
            ("error 13", OfVolume, "the file system rejected the volume's user and key"),
            ("error 1 ", OfVolume, "the file system rejected the volume's user and key"),
            ("error 2 ", OfVolume, "the file system has no such directory"),
            ("error 110", Node, "no Ceph monitor responds at that address"),
        ],
    }],
};

/// Without a secret, the key is that of the node's own keyring.
fn start(wanted: &MountRequest, volume: Volume<'_>) -> Result<Start, Failure> {
    let mut options = Vec::new();
    options.extend(option(wanted, "user").map(|user| format!("name={user}")));
    options.extend(option(wanted, "fs").map(|name| format!("fs={name}")));
    if let Some(key) = &wanted.credentials {
        options.push(format!("secretfile={}", volume.write("credentials", one_line(key)?)?));
    }
    Ok(words(wanted, volume, options).into())
}
