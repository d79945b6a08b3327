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
            ("access denied", Node, "have the server export it to this node"),
            ("No such file", Node, "the server exports no such path to this node"),
            ("No such device", Node, "the kernel of this node has no NFS"),
            ("Connection refused", Node, "no NFS server listens there"),
            ("No route to host", Node, "the server is not reached from this node"),
            ("rpc.statd", Node, "version 3 needs rpcbind and rpc.statd on this node"),
            ("not supported", Node, "the server does not speak this version of NFS, or not yet"),
            ("resolve server", Node, "this node finds no server of that name"),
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
