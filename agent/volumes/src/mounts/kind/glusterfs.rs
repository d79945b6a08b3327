//! Volumes of Gluster servers, by their own client.

use super::Whose::{Node, Volume as OfVolume};
use super::{Client, Kind, Start, option, words};
use crate::mounts::MountRequest;
use crate::mounts::bind::Failure;
use crate::mounts::volume::Volume;

pub(super) static KIND: Kind = Kind {
    name: "glusterfs",
    is_of_user: false,
    clients: &[Client {
        program: "mount.glusterfs",
        package: "glusterfs-client",
        beside: &[],
        writes: true,
        stays: false,
        start,
        fixes: &[
            ("failed to get the 'volume file'", OfVolume, "the server has no such volume"),
            ("subdirectory for mount", OfVolume, "the volume has no such directory"),
            // It says no more of a server that is down.
            ("Mounting glusterfs on", Node, "no Gluster server responds at that address"),
        ],
    }],
};

fn start(wanted: &MountRequest, volume: Volume<'_>) -> Result<Start, Failure> {
    let mut options = vec!["log-level=WARNING".into(), "log-file=/dev/stderr".into()];
    let backup = option(wanted, "backup");
    options.extend(backup.map(|server| format!("backup-volfile-servers={server}")));
    Ok(words(wanted, volume, options).into())
}
