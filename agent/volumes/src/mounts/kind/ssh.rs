//! Directories on SSH servers, mounted with `sshfs`.

use super::{
    Blame, Invocation, MountClient, MountableKind, definition_failure, mount_args, owner_options,
    volume_option,
};
use crate::mounts::MountRequest;
use crate::mounts::bind::MountFailure;
use crate::mounts::volume::VolumeDirectory;

pub(super) static MOUNTABLE_KIND: MountableKind = MountableKind {
    name: "ssh",
    needs_mount_per_user: true,
    clients: &[MountClient {
        program: "sshfs",
        package: "sshfs",
        needs_one_of_files: &[],
        supports_writes: true,
        may_stay_in_foreground: false,
        build_invocation: sshfs_invocation,
        known_errors: &[
            (
                "Permission denied",
                Blame::Volume,
                "the volume's secret must hold a private key authorized for that account",
            ),
            (
                "Host key verification",
                Blame::Volume,
                "host_key must be the server's key, as printed by ssh-keyscan",
            ),
            ("No such file", Blame::Volume, "the server has no such directory"),
            ("Connection refused", Blame::Node, "no SSH server is listening at that address"),
        ],
    }],
};

fn sshfs_invocation(
    request: &MountRequest,
    volume_dir: VolumeDirectory<'_>,
) -> Result<Invocation, MountFailure> {
    let host_key = volume_option(request, "host_key")
        .ok_or_else(|| definition_failure("the volume has no host_key; get it with ssh-keyscan"))?;
    let known_hosts_path = volume_dir.write_file("known_hosts", &format!("* {host_key}\n"))?;
    let private_key_path = write_private_key(request, volume_dir)?;
    let mut options = owner_options(request);
    let fixed_options = [
        "allow_other",
        "default_permissions",
        "reconnect",
        // Changes that other machines make on the server become visible after this many seconds.
        "dcache_timeout=5",
        // A process that waits for the server ignores signals, so a killed process exits only when
        // this keepalive drops the connection.
        "ServerAliveInterval=15",
        "ConnectTimeout=20",
        "BatchMode=yes",
        "IdentitiesOnly=yes",
        "StrictHostKeyChecking=yes",
        // Without this option, the errors of `ssh` are not shown.
        "sshfs_verbose",
    ];
    options.extend(fixed_options.map(String::from));
    options.extend([
        format!("UserKnownHostsFile={known_hosts_path}"),
        format!("IdentityFile={private_key_path}"),
    ]);
    options.extend(volume_option(request, "port").map(|port| format!("port={port}")));
    let mut args = mount_args(request, volume_dir, options);
    // Ignore root's own SSH configuration.
    args.extend(["-F", "/dev/null"].map(String::from));
    Ok(args.into())
}

/// Writes the private key, and returns its path. The file is replaced atomically, since `ssh` reads
/// it for each connection.
pub(super) fn write_private_key(
    request: &MountRequest,
    volume_dir: VolumeDirectory<'_>,
) -> Result<String, MountFailure> {
    let key = request.credentials.as_deref();
    let key = key.ok_or_else(|| {
        definition_failure("the volume has no secret; set one that holds a private key")
    })?;
    Ok(volume_dir.replace_file("credentials", format!("{}\n", key.trim_end()))?)
}
