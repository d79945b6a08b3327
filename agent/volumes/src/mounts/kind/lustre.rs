//! Lustre, by the kernel.

use super::Whose::{Node, Volume as OfVolume};
use super::{Client, Kind, Start, option, words};
use crate::mounts::MountRequest;
use crate::mounts::bind::Failure;
use crate::mounts::volume::Volume;

pub(super) static KIND: Kind = Kind {
    name: "lustre",
    is_of_user: false,
    clients: &[Client {
        program: "mount.lustre",
        package: "lustre-client",
        beside: &[],
        writes: true,
        stays: false,
        start,
        fixes: &[
            ("No such file or directory", OfVolume, "the servers have no such file system"),
            ("Is the MGS specification correct", OfVolume, "the servers have no such file system"),
            (
                "No such device",
                Node,
                "this node's kernel has no Lustre module loaded: run `modprobe lustre`",
            ),
            ("Input/output error", Node, "no Lustre server responds at that address"),
            ("Connection timed out", Node, "no Lustre server responds at that address"),
        ],
    }],
};

/// Locks hold on all nodes unless somebody wants them quick.
fn start(wanted: &MountRequest, volume: Volume<'_>) -> Result<Start, Failure> {
    let locks = if option(wanted, "flock") == Some("false") { "localflock" } else { "flock" };
    Ok(words(wanted, volume, vec![locks.into()]).into())
}
