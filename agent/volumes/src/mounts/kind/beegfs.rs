//! BeeGFS, mounted by the kernel.

use super::{Blame, Client, Invocation, Kind, mount_args_with_source, option};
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
            ("unknown filesystem", Blame::Node, "this node's kernel has no BeeGFS module"),
            (
                "Can not open config",
                Blame::Node,
                "the BeeGFS client configuration file is missing on this node",
            ),
            ("Can not resolve", Blame::Node, "this node cannot resolve the server name"),
        ],
    }],
};

/// The default client configuration, with which the node authenticates to the servers.
const CONFIG: &str = "/etc/beegfs/beegfs-client.conf";

fn invocation(request: &MountRequest, volume: Volume<'_>) -> Result<Invocation, Failure> {
    let config_path = option(request, "config").unwrap_or(CONFIG);
    let options =
        vec![format!("cfgFile={config_path}"), format!("sysMgmtdHost={}", request.spec.source)];
    // BeeGFS takes its server from the options, so the source is a placeholder.
    let mut args = mount_args_with_source("beegfs_nodev".into(), request, volume, options);
    // With this file system type, `mount` runs the BeeGFS mount helper if one is installed.
    args.splice(0..0, ["-t", "beegfs"].map(String::from));
    Ok(args.into())
}
