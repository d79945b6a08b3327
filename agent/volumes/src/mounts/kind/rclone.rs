//! `rclone`, a mount client (a program that mounts volumes) for most object stores. It is the
//! fallback: if a client for the specific store is installed, that one is preferred.

use super::cache;
use super::{Blame, Invocation, KnownError, MountClient, MountRequest, VolumeDirectory};
use super::{client_command, configured_cache_time_s, definition_failure, run_server_check};
use crate::mounts::bind::MountFailure;
use crate::mounts::client_record::{CLIENT_RECORD_FILE, ClientRecord};
use crate::mounts::volume::{PROBLEM_CREDENTIALS_REJECTED, PROBLEM_UNRESPONSIVE};
use std::fs;
use std::time::Duration;
use yard_agent_base::process;
use yard_common::spec::volume::bucket::READ_ONLY_CACHE_TIME_S;

pub(super) const PROGRAM: &str = "rclone";
/// rclone needs one of these programs to mount, even as root.
pub(super) const FUSE_HELPERS: &[&str] = &["fusermount3", "fusermount"];

/// The name of the remote in rclone's configuration.
const REMOTE: &str = "volume";
/// An arbitrary directory name that is not expected to exist in any bucket. Listing it checks the
/// bucket and the credentials, at a cost that does not depend on the bucket's size.
const PROBE_DIRECTORY: &str = ".yard-looks";

/// How long rclone caches the directory listings of a writable mount, unless the volume sets
/// `cache_time`.
const WRITABLE_CACHE_TIME_S: u32 = 8;
/// How long rclone may take after mounting to install its `SIGHUP` handler.
const SIGHUP_HANDLER_DELAY: Duration = Duration::from_secs(2);
/// Substrings of the responses with which S3, Azure and Google throttle requests.
const THROTTLE_PATTERNS: [&str; 4] = ["SlowDown", "ServerBusy", "Error 429", "Error 503"];

/// The errors that rclone reports for object stores.
pub(super) const KNOWN_ERRORS: &[KnownError] = &[
    ("proxyconnect", Blame::Node, "cannot reach the proxy: check volumes.proxy in agent.toml"),
    ("Proxy Authentication Required", Blame::Node, "the proxy rejected this node's credentials"),
    ("directory not found", Blame::Volume, "there is no such bucket or container"),
    ("NoSuchBucket", Blame::Volume, "there is no such bucket"),
    ("connection refused", Blame::Node, "no server is listening at that address"),
    ("no such host", Blame::Node, "this node cannot resolve the server name"),
    ("i/o timeout", Blame::Node, "the server is unreachable from this node"),
    ("InvalidAccessKeyId", Blame::Volume, "the server does not recognize the key in the secret"),
    ("SignatureDoesNotMatch", Blame::Volume, "the key in the secret is wrong"),
    ("AccessDenied", Blame::Volume, "the key in the secret lacks permission to list the bucket"),
    ("AuthenticationFailed", Blame::Volume, "the key or token in the secret is wrong"),
    (
        "AuthorizationFailure",
        Blame::Volume,
        "the key or token in the secret lacks the required permissions",
    ),
    ("invalid_grant", Blame::Volume, "the service account in the secret is not valid"),
    ("403 Forbidden", Blame::Volume, "the credentials in the secret lack the required permissions"),
    ("Error 403", Blame::Volume, "the credentials in the secret lack the required permissions"),
    (
        "status code: 403",
        Blame::Volume,
        "the credentials in the secret lack the required permissions",
    ),
    ("Error 401", Blame::Volume, "the server rejected the credentials in the secret"),
];

/// Describes rclone as a mount client. Each kind of volume supplies its own `build_invocation`,
/// which chooses the remote's settings, and passes them to [`build_rclone_invocation`].
pub(super) const fn mount_client(
    build_invocation: fn(&MountRequest, VolumeDirectory<'_>) -> Result<Invocation, MountFailure>,
) -> MountClient {
    MountClient {
        program: PROGRAM,
        package: "rclone and fuse3",
        needs_one_of_files: FUSE_HELPERS,
        supports_writes: true,
        may_stay_in_foreground: true,
        build_invocation,
        known_errors: KNOWN_ERRORS,
    }
}

/// Writes the configuration of the rclone remote, and builds the command line that mounts
/// `remote_path`, a bucket or a directory in one.
pub(super) fn build_rclone_invocation(
    request: &MountRequest,
    volume: VolumeDirectory<'_>,
    remote_config: &[(&str, &str)],
    remote_path: &str,
) -> Result<Invocation, MountFailure> {
    let mut config_text = format!("[{REMOTE}]\n");
    for (name, value) in remote_config {
        // rclone would interpret quotes and `%(name)s` references.
        if value.starts_with(['"', '`']) || value.contains("%(") || value.contains(char::is_control)
        {
            return Err(definition_failure(format!("the volume's secret is not a valid {name}")));
        }
        config_text.push_str(&format!("{name} = {value}\n"));
    }
    let config_path = volume.write_file("credentials", &config_text)?;
    let (uid, gid) = request.owner;
    let default_cache_time_s =
        if request.spec.read_only { READ_ONLY_CACHE_TIME_S } else { WRITABLE_CACHE_TIME_S };
    let mut args: Vec<String> = vec![
        "mount".into(),
        format!("{REMOTE}:{remote_path}"),
        volume.mount_point().to_string_lossy().into_owned(),
        format!("--config={config_path}"),
        format!("--cache-dir={}", cache::create(request, volume)?),
        format!("--uid={uid}"),
        format!("--gid={gid}"),
        format!(
            "--dir-cache-time={}s",
            configured_cache_time_s(request).unwrap_or(default_cache_time_s)
        ),
    ];
    let fixed_args = [
        "--allow-other",
        "--default-permissions",
        "--umask=077",
        // Files must be executable.
        "--file-perms=0700",
        // Files can be written as on a disk. They are uploaded a second after they are closed.
        "--vfs-cache-mode=writes",
        "--vfs-write-back=1s",
        "--vfs-cache-max-age=1m",
        "--poll-interval=0",
        // Otherwise a listing makes one request per file.
        "--use-server-modtime",
        "--contimeout=20s",
        "--timeout=30s",
        "--log-level=ERROR",
    ];
    args.extend(fixed_args.map(String::from));
    if request.spec.read_only {
        args.push("--read-only".into());
    }
    Ok(Invocation {
        args,
        server_check_args: Some(build_server_check_args(&config_path, remote_path)),
        ..Invocation::default()
    })
}

/// The installed version, such as `v1.60.1-DEV`; empty if it is unknown.
pub(super) fn installed_version() -> String {
    let output =
        client_command(PROGRAM, &["version".into(), "--config=/dev/null".into()], &[]).output();
    let text = output.map(|output| String::from_utf8_lossy(&output.stdout).into_owned());
    text.unwrap_or_default().split_whitespace().nth(1).unwrap_or_default().into()
}

/// Fails if this version of rclone cannot run `invocation`. Otherwise returns the version's known
/// defect, if it has one, as a message for the user.
pub(super) fn check_version(
    version: &str,
    invocation: &Invocation,
) -> Result<Option<String>, MountFailure> {
    let minor_version = version.strip_prefix("v1.").and_then(|rest| rest.split('.').next());
    let minor_version: Option<u32> =
        minor_version.and_then(|minor_version| minor_version.parse().ok());
    // For Azure, versions up to 1.60 append a custom endpoint to the storage account's name, as if
    // it were a domain.
    if invocation.has_azure_key_and_endpoint
        && minor_version.is_some_and(|minor_version| minor_version <= 60)
    {
        return Err(format!(
            "rclone {version} needs a SAS token with a custom endpoint, but the volume's secret \
             holds an account key: store a SAS token in it, or upgrade rclone on this node"
        )
        .into());
    }
    // Distributions' packages of 1.60, whose version ends in `-DEV`, use a FUSE library that turns
    // rclone's ENOSYS for extended attributes into EIO.
    let has_xattr_defect = minor_version == Some(60) && version.ends_with("-DEV");
    Ok(has_xattr_defect.then(|| {
        format!(
            "with this node's rclone {version}, shutil.copy2 and copytree fail with an I/O error \
             on extended attributes: use shutil.copy, or ask an operator to upgrade rclone"
        )
    }))
}

/// Whether rclone's output shows that the server is up, but throttles requests.
pub(super) fn is_throttled(output: &str) -> bool {
    THROTTLE_PATTERNS.iter().any(|pattern| output.contains(pattern))
}

/// Checks, with one request, that the object store behind a mounted volume responds. The check
/// bypasses the mount, where a lookup would either list the whole root directory, or be answered
/// from the cache. The error is a phrase from [`describe_check_failure`].
pub(in crate::mounts) fn probe_server(record: &ClientRecord) -> Result<(), String> {
    let Some(args) = &record.server_check_args else { return Ok(()) };
    match run_server_check(PROGRAM, args, &record.variables) {
        Err(output) if !is_throttled(&output) => Err(describe_check_failure(&output).into()),
        Ok(()) | Err(_) => Ok(()),
    }
}

/// Clears rclone's directory cache when another job begins to use a read-only mount, so that the
/// new job sees the files that earlier jobs wrote. Does nothing if the volume sets `cache_time`.
pub(in crate::mounts) fn clear_directory_cache(volume: VolumeDirectory<'_>) {
    let Some(ClientRecord { request, program, pid, .. }) = volume.client_record() else {
        return;
    };
    if program != PROGRAM || !request.spec.read_only || configured_cache_time_s(&request).is_some()
    {
        return;
    }
    // `SIGHUP` makes rclone clear the cache, but would kill an rclone that has not installed its
    // handler yet. The record file was written when rclone started.
    let started_at =
        fs::metadata(volume.file_path(CLIENT_RECORD_FILE)).and_then(|metadata| metadata.modified());
    let is_starting = started_at
        .is_ok_and(|started_at| started_at.elapsed().is_ok_and(|age| age < SIGHUP_HANDLER_DELAY));
    // The client may have exited, and its pid may have been reused.
    let command_line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let is_client_process = command_line.contains(&*volume.mount_point().to_string_lossy());
    if is_client_process
        && !is_starting
        && let Ok(pid) = i32::try_from(pid)
    {
        process::send_signal(pid, nix::libc::SIGHUP);
    }
}

/// Describes why the check of a mounted volume failed, as a phrase that follows the volume's name.
/// All users can see the phrase, so it quotes nothing from the output.
pub(super) fn describe_check_failure(output: &str) -> &'static str {
    match KNOWN_ERRORS.iter().find(|(pattern, ..)| output.contains(pattern)) {
        Some(("directory not found" | "NoSuchBucket", ..)) => "has lost its bucket",
        Some((_, Blame::Volume, _)) => PROBLEM_CREDENTIALS_REJECTED,
        Some((_, Blame::Node, _)) | None => PROBLEM_UNRESPONSIVE,
    }
}

/// The arguments with which rclone checks that the credentials work and that the bucket exists.
/// Without this check, a missing bucket would be mounted as an empty one.
fn build_server_check_args(config_path: &str, remote_path: &str) -> Vec<String> {
    let fixed_args = ["--retries=1", "--low-level-retries=2", "--contimeout=15s", "--timeout=20s"];
    let mut args = vec!["lsf".into(), format!("{REMOTE}:{remote_path}/{PROBE_DIRECTORY}")];
    args.push(format!("--config={config_path}"));
    args.extend(fixed_args.map(String::from));
    args
}
