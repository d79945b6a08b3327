//! `rclone`, which speaks with most stores of objects. The other clients of a kind come first where
//! they are: they are made for it alone.

use super::cache;
use super::{Client, Fix, MountRequest, Start, Volume, Whose, mistake};
use crate::mounts::bind::Failure;

pub(super) const PROGRAM: &str = "rclone";
/// With which it mounts, also as root.
pub(super) const MOUNTERS: &[&str] = &["fusermount3", "fusermount"];

/// What the store is called in the configuration.
const REMOTE: &str = "volume";
/// A directory that nobody has. To list it tells whether the store is there and takes the key,
/// however much is in it.
const NOTHING: &str = ".yard-looks";

/// What it says of a store.
pub(super) const FIXES: &[Fix] = &[
    ("directory not found", Whose::Volume, "there is no such bucket or container"),
    ("NoSuchBucket", Whose::Volume, "there is no such bucket"),
    ("connection refused", Whose::Node, "no server is listening at that address"),
    (".https", Whose::Node, "rclone 1.60 needs a SAS token with a custom endpoint: upgrade rclone"),
    ("no such host", Whose::Node, "this node cannot resolve the server name"),
    ("i/o timeout", Whose::Node, "the server is unreachable from this node"),
    ("InvalidAccessKeyId", Whose::Volume, "the server does not recognize the key in the secret"),
    ("SignatureDoesNotMatch", Whose::Volume, "the key in the secret is wrong"),
    ("AccessDenied", Whose::Volume, "the key in the secret lacks permission to list the bucket"),
    ("AuthenticationFailed", Whose::Volume, "the key or token in the secret is wrong"),
    (
        "AuthorizationFailure",
        Whose::Volume,
        "the key or token in the secret lacks the required permissions",
    ),
    ("invalid_grant", Whose::Volume, "the service account in the secret is not valid"),
    ("403 Forbidden", Whose::Volume, "the credentials in the secret lack the required permissions"),
    ("Error 403", Whose::Volume, "the credentials in the secret lack the required permissions"),
    (
        "status code: 403",
        Whose::Volume,
        "the credentials in the secret lack the required permissions",
    ),
    ("Error 401", Whose::Volume, "the server rejected the credentials in the secret"),
];

pub(super) const fn client(
    start: fn(&MountRequest, Volume<'_>) -> Result<Start, Failure>,
) -> Client {
    Client {
        program: PROGRAM,
        package: "rclone and fuse3",
        beside: MOUNTERS,
        writes: true,
        stays: true,
        start,
        fixes: FIXES,
    }
}

/// Starts it for what lies at a path of a store, which is configured so.
pub(super) fn start(
    wanted: &MountRequest,
    volume: Volume<'_>,
    store: &[(&str, &str)],
    path: &str,
) -> Result<Start, Failure> {
    let mut text = format!("[{REMOTE}]\n");
    for (name, value) in store {
        // It would read quotes and references as such.
        if value.starts_with(['"', '`']) || value.contains("%(") || value.contains(char::is_control)
        {
            return Err(mistake(format!("the volume's secret is not a valid {name}")));
        }
        text.push_str(&format!("{name} = {value}\n"));
    }
    let config = volume.write("credentials", &text)?;
    let (uid, gid) = wanted.owner;
    let mut words: Vec<String> = vec![
        "mount".into(),
        format!("{REMOTE}:{path}"),
        volume.at().to_string_lossy().into_owned(),
        format!("--config={config}"),
        format!("--cache-dir={}", cache::make(wanted, volume)?),
        format!("--uid={uid}"),
        format!("--gid={gid}"),
    ];
    let own = [
        "--allow-other",
        "--default-permissions",
        "--umask=077",
        // Programs can be started from it.
        "--file-perms=0700",
        // Files can be written as on a disk. They are uploaded a second after they are closed.
        "--vfs-cache-mode=writes",
        "--vfs-write-back=1s",
        "--vfs-cache-max-age=1m",
        // What others have changed is seen after so long.
        "--dir-cache-time=8s",
        "--poll-interval=0",
        // It would ask for each file of a list.
        "--use-server-modtime",
        "--contimeout=20s",
        "--timeout=30s",
        "--log-level=ERROR",
    ];
    words.extend(own.map(String::from));
    if wanted.spec.read_only {
        words.push("--read-only".into());
    }
    Ok(Start { words, look: Some(look(&config, path)), ..Start::default() })
}

/// Tells whether the store is there: a mount would show an empty directory in its place.
fn look(config: &str, path: &str) -> Vec<String> {
    let own = ["--retries=1", "--low-level-retries=2", "--contimeout=15s", "--timeout=20s"];
    let mut words = vec!["lsf".into(), format!("{REMOTE}:{path}/{NOTHING}")];
    words.push(format!("--config={config}"));
    words.extend(own.map(String::from));
    words
}
