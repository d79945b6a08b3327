//! BeeGFS, mounted by the kernel.

use super::Blame::Node;
use super::{Client, Invocation, Kind, mount_args, option};
use crate::mounts::MountRequest;
use crate::mounts::bind::Failure;
use crate::mounts::volume::Volume;

pub(super) static KIND: Kind = Kind {
    name: "beegfs",
    is_per_user: false,
    clients: &[Client {
        program: "mount",
        package: "beegfs-client",
        needs_one_of: &[CONFIG],
        supports_writes: true,
        stays_in_foreground: false,
        invocation,
        known_errors: &[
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

/// The default client configuration, with which the node authenticates to the servers.
const CONFIG: &str = "/etc/beegfs/beegfs-client.conf";

fn invocation(request: &MountRequest, volume: Volume<'_>) -> Result<Invocation, Failure> {
    let config = option(request, "config").unwrap_or(CONFIG);
    let options =
        vec![format!("cfgFile={config}"), format!("sysMgmtdHost={}", request.spec.source)];
    let mut args = mount_args(request, volume, options);
    args[0] = "beegfs_nodev".into();
    // `mount` uses the client's mount helper if one is installed.
    args.splice(0..0, ["-t", "beegfs"].map(String::from));
    Ok(args.into())
}
