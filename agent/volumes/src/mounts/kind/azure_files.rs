//! Shares of Azure Files: SMB, with the name of the account as user, and its key as password.

use super::{Client, Kind, Start, mistake, of_owner, one_line, option, smb, words};
use crate::mounts::MountRequest;
use crate::mounts::bind::Failure;
use crate::mounts::volume::Volume;

pub(super) static KIND: Kind = Kind {
    name: "azure-files",
    is_of_user: true,
    clients: &[Client {
        program: "mount.cifs",
        package: "cifs-utils",
        beside: &[],
        writes: true,
        stays: false,
        start,
        fixes: smb::FIXES,
    }],
};

fn start(wanted: &MountRequest, volume: Volume<'_>) -> Result<Start, Failure> {
    let parts = wanted.spec.source.split_once('/');
    let (account, share) = parts.ok_or_else(|| mistake("write ACCOUNT/SHARE"))?;
    let key = one_line(wanted.credentials.as_deref().unwrap_or_default())?;
    let mut options = smb::options(volume, Some((account, key)))?;
    options.extend(of_owner(wanted));
    // Its shares take nothing else from outside of their region.
    options.push("vers=3.1.1".into());
    options.extend(option(wanted, "port").map(|port| format!("port={port}")));
    let usual = format!("{account}.file.core.windows.net");
    let host = option(wanted, "host").unwrap_or(&usual);
    let mut words = words(wanted, volume, options);
    words[0] = format!("//{host}/{share}");
    Ok(words.into())
}
