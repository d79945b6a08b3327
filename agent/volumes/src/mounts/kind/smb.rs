//! Shares of Windows and Samba servers, by the kernel.

use super::Whose::{Node, Volume as OfVolume};
use super::{Client, Fix, Kind, Start, mistake, of_owner, option, pair, words};
use crate::mounts::MountRequest;
use crate::mounts::bind::Failure;
use crate::mounts::volume::Volume;

pub(super) static KIND: Kind = Kind {
    name: "smb",
    is_of_user: true,
    clients: &[Client {
        program: "mount.cifs",
        package: "cifs-utils",
        beside: &[],
        writes: true,
        stays: false,
        start,
        fixes: FIXES,
    }],
};

/// What the kernel's client says. It knows of no server by another name than its number.
pub(super) const FIXES: &[Fix] = &[
    ("error(13)", OfVolume, "the server rejected the user and password in the secret"),
    ("error(2)", OfVolume, "the server has no such share"),
    ("error(19)", Node, "this node's kernel has no SMB support"),
    ("error(111)", Node, "no SMB server is listening at that address"),
    ("error(113)", Node, "the server is unreachable from this node"),
    ("error(95)", OfVolume, "the server does not support this SMB version"),
    ("could not resolve", Node, "this node cannot resolve the server name"),
];

/// The secret is `USER:PASSWORD`, which no command line shows.
fn start(wanted: &MountRequest, volume: Volume<'_>) -> Result<Start, Failure> {
    let secret = wanted.credentials.as_deref();
    let login = secret.map(|secret| pair(secret, "USER:PASSWORD")).transpose()?;
    let mut options = options(volume, login)?;
    options.extend(of_owner(wanted));
    options.extend(option(wanted, "version").map(|version| format!("vers={version}")));
    options.extend(option(wanted, "port").map(|port| format!("port={port}")));
    if option(wanted, "seal") == Some("true") {
        options.push("seal".into());
    }
    Ok(words(wanted, volume, options).into())
}

/// Those of every share: as whom it is mounted, and that its files are those of the job's user, who
/// can start programs from it and make links. `hard`: who uses it waits for a server that is away.
pub(super) fn options(
    volume: Volume<'_>,
    login: Option<(&str, &str)>,
) -> Result<Vec<String>, Failure> {
    let own = ["hard", "forceuid", "forcegid", "file_mode=0700", "dir_mode=0700", "mfsymlinks"];
    let mut options: Vec<String> = own.map(String::from).into();
    options.push(match login {
        // The kernel would read it as the end of an option.
        Some((user, _)) if user.contains(',') => {
            return Err(mistake("the user name in the volume's secret must not contain a comma"));
        }
        Some((user, password)) => {
            let text = format!("username={user}\npassword={password}\n");
            format!("credentials={}", volume.write("credentials", &text)?)
        }
        None => "guest".into(),
    });
    Ok(options)
}
