//! Azure Files shares, mounted over SMB with the account name as user and its key as password.

use super::{
    Client, Invocation, Kind, config_error, mount_args_with_source, one_line, option,
    owner_options, smb,
};
use crate::mounts::MountRequest;
use crate::mounts::bind::Failure;
use crate::mounts::volume::Volume;

pub(super) static KIND: Kind = Kind {
    name: "azure-files",
    is_per_user: true,
    clients: &[Client {
        program: "mount.cifs",
        package: "cifs-utils",
        needs_one_of: &[],
        supports_writes: true,
        stays_in_foreground: false,
        invocation,
        known_errors: smb::KNOWN_ERRORS,
    }],
};

fn invocation(request: &MountRequest, volume: Volume<'_>) -> Result<Invocation, Failure> {
    let parts = request.spec.source.split_once('/');
    let (account, share) = parts.ok_or_else(|| config_error("write ACCOUNT/SHARE"))?;
    let key = one_line(request.credentials.as_deref().unwrap_or_default())?;
    let mut options = smb::options(volume, Some((account, key)))?;
    options.extend(owner_options(request));
    // From outside the share's region, Azure accepts only encrypted SMB 3.
    options.push("vers=3.1.1".into());
    options.extend(option(request, "port").map(|port| format!("port={port}")));
    let default_host = format!("{account}.file.core.windows.net");
    let host = option(request, "host").unwrap_or(&default_host);
    let source = format!("//{host}/{share}");
    Ok(mount_args_with_source(source, request, volume, options).into())
}
