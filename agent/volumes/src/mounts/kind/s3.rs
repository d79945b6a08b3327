//! Buckets of S3, and of servers that speak like it: by `mount-s3` for jobs that only read, else by
//! `s3fs`, or `rclone`.

use super::Whose::{Node, Volume as OfVolume};
use super::{Client, Kind, Start, cache, of_owner, option, pair, rclone, words};
use crate::mounts::MountRequest;
use crate::mounts::bind::Failure;
use crate::mounts::volume::Volume;

pub(super) static KIND: Kind = Kind {
    name: "s3",
    is_of_user: true,
    clients: &[
        Client {
            program: "mount-s3",
            package: "mount-s3",
            beside: &[],
            // It changes no file that is there, and renames none.
            writes: false,
            stays: true,
            start: by_mountpoint,
            fixes: &[
                ("does not exist", OfVolume, "there is no such bucket"),
                ("orbidden", OfVolume, "the key in the secret is wrong, or cannot list the bucket"),
                ("onnection refused", Node, "no S3 server is listening at that address"),
            ],
        },
        Client {
            program: "s3fs",
            package: "s3fs",
            beside: &[],
            writes: true,
            // In the background it would say nothing of a wrong key.
            stays: true,
            start: by_s3fs,
            fixes: &[
                ("nvalid credentials", OfVolume, "the server rejected the key in the secret"),
                ("ucket or key not found", OfVolume, "there is no such bucket"),
                ("nable to connect", Node, "no S3 server responds at that address"),
            ],
        },
        rclone::client(by_rclone),
    ],
};

const SECRET: &str = "KEY_ID:SECRET_KEY";

/// The key, if the bucket is not public.
fn key(wanted: &MountRequest) -> Result<Option<(&str, &str)>, Failure> {
    wanted.credentials.as_deref().map(|secret| pair(secret, SECRET)).transpose()
}

fn by_mountpoint(wanted: &MountRequest, volume: Volume<'_>) -> Result<Start, Failure> {
    let (bucket, directory) = match wanted.spec.source.split_once('/') {
        Some((bucket, directory)) => (bucket, Some(directory)),
        None => (&*wanted.spec.source, None),
    };
    let own = ["--foreground", "--read-only", "--allow-other", "--file-mode=0500"];
    let mut words = vec![bucket.to_string(), volume.at().to_string_lossy().into_owned()];
    words.extend(own.map(String::from));
    words.push("--dir-mode=0500".into());
    words.extend(of_owner(wanted).into_iter().map(|option| format!("--{option}")));
    words.extend(directory.map(|at| format!("--prefix={}/", at.trim_end_matches('/'))));
    if let Some(endpoint) = option(wanted, "endpoint") {
        words.extend([format!("--endpoint-url={endpoint}"), "--force-path-style".into()]);
    }
    words.extend(option(wanted, "region").map(|region| format!("--region={region}")));
    let mut variables = vec![("AWS_CONFIG_FILE".into(), "/dev/null".into())];
    match key(wanted)? {
        Some((id, key)) => {
            let text = format!("[default]\naws_access_key_id={id}\naws_secret_access_key={key}\n");
            let path = volume.write("credentials", &text)?;
            variables.push(("AWS_SHARED_CREDENTIALS_FILE".into(), path));
        }
        None => words.push("--no-sign-request".into()),
    }
    Ok(Start { words, variables, ..Start::default() })
}

/// Files are uploaded when they are closed: what a process has closed is there for others.
fn by_s3fs(wanted: &MountRequest, volume: Volume<'_>) -> Result<Start, Failure> {
    let mut options = of_owner(wanted);
    let own = [
        "allow_other",
        "umask=0077",
        // What others have changed is seen after so long.
        "stat_cache_expire=10",
        // A process that waits for an answer hears no signal: what is killed ends by these.
        "retries=2",
        "connect_timeout=20",
        "readwrite_timeout=30",
    ];
    options.extend(own.map(String::from));
    options.push(format!("tmpdir={}", cache::make(wanted, volume)?));
    match key(wanted)? {
        Some((id, key)) => {
            let path = volume.write("credentials", &format!("{id}:{key}\n"))?;
            options.push(format!("passwd_file={path}"));
        }
        None => options.push("public_bucket=1".into()),
    }
    if let Some(endpoint) = option(wanted, "endpoint") {
        options.extend([format!("url={endpoint}"), "use_path_request_style".into()]);
    }
    options.extend(option(wanted, "region").map(|region| format!("endpoint={region}")));
    let mut words = words(wanted, volume, options);
    // A directory of the bucket stands behind a colon.
    words[0] = wanted.spec.source.replacen('/', ":/", 1);
    words.push("-f".into());
    Ok(words.into())
}

fn by_rclone(wanted: &MountRequest, volume: Volume<'_>) -> Result<Start, Failure> {
    let (endpoint, region) = (option(wanted, "endpoint"), option(wanted, "region"));
    let provider = if endpoint.is_some() { "Other" } else { "AWS" };
    let mut store = vec![
        ("type", "s3"),
        ("provider", provider),
        ("env_auth", "false"),
        ("no_check_bucket", "true"),
    ];
    if let Some((id, key)) = key(wanted)? {
        store.extend([("access_key_id", id), ("secret_access_key", key)]);
    }
    store.extend(
        endpoint.into_iter().flat_map(|url| [("endpoint", url), ("force_path_style", "true")]),
    );
    store.extend(region.map(|region| ("region", region)));
    rclone::start(wanted, volume, &store, &wanted.spec.source)
}
