//! Azure Files shares, mounted over SMB with the account name as user and its key as password.

use super::{
    Invocation, MountClient, MountableKind, definition_failure, mount_args_with_source,
    owner_options, require_single_line, smb, volume_option,
};
use crate::mounts::MountRequest;
use crate::mounts::bind::MountFailure;
use crate::mounts::volume::VolumeDirectory;

pub(super) static MOUNTABLE_KIND: MountableKind = MountableKind {
    name: "azure-files",
    needs_mount_per_user: true,
    clients: &[MountClient {
        program: "mount.cifs",
        package: "cifs-utils",
        needs_one_of_files: &[],
        supports_writes: true,
        may_stay_in_foreground: false,
        build_invocation: azure_files_invocation,
        known_errors: smb::KNOWN_ERRORS,
    }],
};

fn azure_files_invocation(
    request: &MountRequest,
    volume: VolumeDirectory<'_>,
) -> Result<Invocation, MountFailure> {
    let parts = request.spec.source.split_once('/');
    let (account, share) = parts.ok_or_else(|| definition_failure("write ACCOUNT/SHARE"))?;
    let key = require_single_line(request.credentials.as_deref().unwrap_or_default())?;
    let mut options = smb::write_credentials_and_build_options(volume, Some((account, key)))?;
    options.extend(owner_options(request));
    // From outside the share's region, Azure accepts only encrypted SMB 3.
    options.push("vers=3.1.1".into());
    options.extend(volume_option(request, "port").map(|port| format!("port={port}")));
    let default_host = format!("{account}.file.core.windows.net");
    let host = volume_option(request, "host").unwrap_or(&default_host);
    let source = format!("//{host}/{share}");
    Ok(mount_args_with_source(source, request, volume, options).into())
}
