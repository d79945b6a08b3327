//! BeeGFS, mounted by the kernel.

use super::{Blame, Invocation, MountClient, MountableKind, mount_args_with_source, volume_option};
use crate::mounts::MountRequest;
use crate::mounts::bind::MountFailure;
use crate::mounts::volume::VolumeDirectory;

pub(super) static MOUNTABLE_KIND: MountableKind = MountableKind {
    name: "beegfs",
    needs_mount_per_user: false,
    clients: &[MountClient {
        program: "mount",
        package: "beegfs-client",
        // The client counts as installed only if this file exists.
        needs_one_of_files: &[DEFAULT_CONFIG_PATH],
        supports_writes: true,
        may_stay_in_foreground: false,
        build_invocation: beegfs_invocation,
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
const DEFAULT_CONFIG_PATH: &str = "/etc/beegfs/beegfs-client.conf";

fn beegfs_invocation(
    request: &MountRequest,
    volume_dir: VolumeDirectory<'_>,
) -> Result<Invocation, MountFailure> {
    let config_path = volume_option(request, "config").unwrap_or(DEFAULT_CONFIG_PATH);
    let options =
        vec![format!("cfgFile={config_path}"), format!("sysMgmtdHost={}", request.spec.source)];
    // BeeGFS takes its server from the options, so the source is a placeholder.
    let mut args = mount_args_with_source("beegfs_nodev".into(), request, volume_dir, options);
    // With this file system type, `mount` runs the BeeGFS mount helper if one is installed.
    args.splice(0..0, ["-t", "beegfs"].map(String::from));
    Ok(args.into())
}
