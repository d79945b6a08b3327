//! SMB shares of Windows and Samba servers, mounted by the kernel.

use super::{
    Blame, Invocation, KnownError, MountClient, MountableKind, definition_failure, mount_args,
    owner_options, split_credentials, volume_option,
};
use crate::mounts::MountRequest;
use crate::mounts::bind::MountFailure;
use crate::mounts::volume::VolumeDirectory;

pub(super) static MOUNTABLE_KIND: MountableKind = MountableKind {
    name: "smb",
    needs_mount_per_user: true,
    clients: &[MountClient {
        program: "mount.cifs",
        package: "cifs-utils",
        needs_one_of_files: &[],
        supports_writes: true,
        may_stay_in_foreground: false,
        build_invocation: smb_invocation,
        known_errors: KNOWN_ERRORS,
    }],
};

/// The errors of `mount.cifs`, most of which are identified only by their errno.
pub(super) const KNOWN_ERRORS: &[KnownError] = &[
    ("error(13)", Blame::Volume, "the server rejected the user and password in the secret"),
    ("error(2)", Blame::Volume, "the server has no such share"),
    ("error(19)", Blame::Node, "this node's kernel has no SMB support"),
    ("error(111)", Blame::Node, "no SMB server is listening at that address"),
    ("error(113)", Blame::Node, "the server is unreachable from this node"),
    ("error(95)", Blame::Volume, "the server does not support this SMB version"),
    ("could not resolve", Blame::Node, "this node cannot resolve the server name"),
];

/// Builds the invocation of `mount.cifs`. The secret is `USER:PASSWORD`, and is passed in a file,
/// never on the command line.
fn smb_invocation(
    request: &MountRequest,
    volume: VolumeDirectory<'_>,
) -> Result<Invocation, MountFailure> {
    let secret = request.credentials.as_deref();
    let login = secret.map(|secret| split_credentials(secret, "USER:PASSWORD")).transpose()?;
    let mut options = write_credentials_and_build_options(volume, login)?;
    options.extend(owner_options(request));
    options.extend(volume_option(request, "version").map(|version| format!("vers={version}")));
    options.extend(volume_option(request, "port").map(|port| format!("port={port}")));
    // The option `seal` turns on SMB encryption.
    if volume_option(request, "seal") == Some("true") {
        options.push("seal".into());
    }
    Ok(mount_args(request, volume, options).into())
}

/// Writes the credentials file for `login` (user and password), and returns the mount options that
/// all SMB mounts have in common. Without a login, the share is mounted as a guest.
///
/// The options make the job's user the owner of all files, make the files executable, and enable
/// symlinks. The option `hard` makes I/O wait for an unreachable server instead of failing.
pub(super) fn write_credentials_and_build_options(
    volume: VolumeDirectory<'_>,
    login: Option<(&str, &str)>,
) -> Result<Vec<String>, MountFailure> {
    let fixed_options =
        ["hard", "forceuid", "forcegid", "file_mode=0700", "dir_mode=0700", "mfsymlinks"];
    let mut options: Vec<String> = fixed_options.map(String::from).into();
    options.push(match login {
        // The kernel would treat the comma as the end of the option.
        Some((user, _)) if user.contains(',') => {
            return Err(definition_failure(
                "the user name in the volume's secret must not contain a comma",
            ));
        }
        Some((user, password)) => {
            let text = format!("username={user}\npassword={password}\n");
            format!("credentials={}", volume.write_file("credentials", &text)?)
        }
        None => "guest".into(),
    });
    Ok(options)
}
