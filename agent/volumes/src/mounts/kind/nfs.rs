//! Shares of NFS servers, by the kernel.

use super::Whose::Node;
use super::{Client, Kind, Start, option, words};
use crate::mounts::MountRequest;
use crate::mounts::bind::Failure;
use crate::mounts::volume::Volume;

pub(super) static KIND: Kind = Kind {
    name: "nfs",
    is_of_user: false,
    clients: &[Client {
        program: "mount.nfs",
        package: "nfs-common",
        beside: &[],
        writes: true,
        stays: false,
        start,
        // A server that starts says some of it as well, until it serves all.
        fixes: &[
            ("access denied", Node, "access denied: export the path to this node on the server"),
            ("No such file", Node, "the server does not export that path to this node"),
            ("No such device", Node, "this node's kernel has no NFS support"),
            ("Connection refused", Node, "no NFS server is listening at that address"),
            ("No route to host", Node, "the server is unreachable from this node"),
            ("rpc.statd", Node, "NFSv3 needs rpcbind and rpc.statd on this node"),
            (
                "not supported",
                Node,
                "the server does not support this NFS version, or is still starting",
            ),
            ("resolve server", Node, "this node cannot resolve the server name"),
        ],
    }],
};

/// `hard`: what a server that is back for a while has not taken is no data that is lost. Tries are
/// the cluster's, on other nodes too.
fn start(wanted: &MountRequest, volume: Volume<'_>) -> Result<Start, Failure> {
    let mut options: Vec<String> = ["hard", "retry=0"].map(String::from).into();
    options.extend(option(wanted, "version").map(|version| format!("vers={version}")));
    options.extend(option(wanted, "port").map(|port| format!("port={port}")));
    options.extend(option(wanted, "nconnect").map(|count| format!("nconnect={count}")));
    Ok(words(wanted, volume, options).into())
}
