//! BeeGFS, by the kernel.

use super::Whose::Node;
use super::{Client, Kind, Start, option, words};
use crate::mounts::MountRequest;
use crate::mounts::bind::Failure;
use crate::mounts::volume::Volume;

pub(super) static KIND: Kind = Kind {
    name: "beegfs",
    is_of_user: false,
    clients: &[Client {
        program: "mount",
        package: "beegfs-client",
        beside: &[CONFIG],
        writes: true,
        stays: false,
        start,
        fixes: &[
            ("unknown filesystem", Node, "this node's kernel has no BeeGFS module"),
            (
                "Can not open config",
                Node,
                "the BeeGFS client configuration file is missing on this node",
            ),
            ("Can not resolve", Node, "this node cannot resolve the server name"),
        ],
    }],
};

/// Where the client's package has it: with it, the node tells its servers that it is one of theirs.
const CONFIG: &str = "/etc/beegfs/beegfs-client.conf";

fn start(wanted: &MountRequest, volume: Volume<'_>) -> Result<Start, Failure> {
    let config = option(wanted, "config").unwrap_or(CONFIG);
    let options = vec![format!("cfgFile={config}"), format!("sysMgmtdHost={}", wanted.spec.source)];
    let mut words = words(wanted, volume, options);
    words[0] = "beegfs_nodev".into();
    // It takes the helper of the client where there is one.
    words.splice(0..0, ["-t", "beegfs"].map(String::from));
    Ok(words.into())
}
