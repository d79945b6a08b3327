//! The kinds of volumes. Each kind that needs a client program has a file with its clients, their
//! command lines, and the meaning of their errors. `cache`, `rclone` and `reload` are shared code.
//!
//! To add a kind, add a file to this directory and an entry to [`VOLUME_KINDS`]. The valid settings
//! of each kind are defined in `yard_common::spec::volume`.
//!
//! No argument passes through a shell, and options come from a fixed list. A value cannot inject
//! another option, since `yard_common::spec` rejects values with a comma. A volume's credentials
//! are passed in files that only root can read, never in arguments or environment variables.

mod azure_blob;
mod azure_files;
mod beegfs;
mod cache;
mod cephfs;
mod custom;
mod gcs;
mod glusterfs;
mod lustre;
mod nfs;
mod rclone;
mod reload;
mod s3;
mod smb;
mod ssh;
#[cfg(test)]
mod tests;

pub(super) use cache::{
    list_state_files, remove as remove_cache, remove_unlinked_caches, upload_states_dir,
    wait_for_uploads,
};
pub(super) use rclone::{clear_directory_cache, probe_server};
pub(super) use reload::find_reload_method;

use super::MountRequest;
use super::bind::MountFailure;
use super::client_log::quote_last_lines;
use super::client_record::ClientRecord;
use super::volume::VolumeDirectory;
use crate::proxy::Proxy;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;
use yard_agent_base::search_path::candidate_paths;
use yard_common::spec::volume::bucket;
use yard_core::launch::MountSpec;

/// The `PATH` on which clients are found and with which they run, regardless of the agent's own.
pub(super) const SEARCH_PATH: &str = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin";

/// The delay before each retry of a server check, if the server throttles requests. If it still
/// throttles after the last retry, the mount fails.
const THROTTLE_RETRY_DELAYS_S: [u64; 4] = [1, 2, 4, 8];

/// A kind of volume, with the clients that mount it.
pub struct MountableKind {
    /// The name of the kind in job files.
    pub name: &'static str,
    /// Whether the mount presents all files as owned by one user. If so, each Unix user gets a
    /// separate mount.
    pub needs_mount_per_user: bool,
    /// The clients, in order of preference. Empty for `local` and `tmpfs`, which need no client and
    /// are mounted separately for each job.
    clients: &'static [MountClient],
}

/// A program that mounts volumes.
struct MountClient {
    /// The program's name; empty for custom volumes, which each select their own program.
    program: &'static str,
    /// The package that provides the program.
    package: &'static str,
    /// Programs or files that the client depends on. Unless the list is empty, the client counts as
    /// installed only if at least one of them exists.
    needs_one_of_files: &'static [&'static str],
    /// Whether the client supports all write operations that are documented for its kind. If not,
    /// it is used only for read-only mounts.
    supports_writes: bool,
    /// Whether the program may stay in the foreground while its volume is mounted.
    may_stay_in_foreground: bool,
    /// Writes the client's configuration and credential files, and builds its command line.
    build_invocation: fn(&MountRequest, VolumeDirectory<'_>) -> Result<Invocation, MountFailure>,
    /// The errors that have an explanation. The first entry that matches is used.
    known_errors: &'static [KnownError],
}

/// A substring of a client's output, the side that is to blame, and the explanation for the user.
type KnownError = (&'static str, Blame, &'static str);

/// The side that is to blame for a client's error.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Blame {
    /// The volume's definition or secret is wrong, so the mount fails on every node.
    Volume,
    /// The node or the server has a problem, so another node may succeed.
    Node,
}

/// The command line and environment of a client.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Invocation {
    /// Overrides the client's program.
    program: Option<String>,
    /// The arguments with which the client checks the server. That check must succeed before the
    /// mount, since some clients mount even a missing bucket.
    server_check_args: Option<Vec<String>>,
    pub(super) args: Vec<String>,
    /// Environment variables in addition to those that [`client_command`] always sets.
    pub(super) variables: Vec<(String, String)>,
    /// Whether the invocation passes an Azure account key with a custom endpoint to rclone, which
    /// old versions of rclone do not support.
    has_azure_key_and_endpoint: bool,
}

/// A client that is ready to be started.
pub(super) struct PreparedClient {
    client: &'static MountClient,
    pub(super) invocation: Invocation,
    /// A known defect of the installed version of the client, as a message for the user.
    known_defect: Option<String>,
}

/// All kinds of volumes, sorted by name.
pub static VOLUME_KINDS: &[&MountableKind] = &[
    &azure_blob::MOUNTABLE_KIND,
    &azure_files::MOUNTABLE_KIND,
    &beegfs::MOUNTABLE_KIND,
    &cephfs::MOUNTABLE_KIND,
    &custom::MOUNTABLE_KIND,
    &gcs::MOUNTABLE_KIND,
    &glusterfs::MOUNTABLE_KIND,
    &MountableKind { name: "local", needs_mount_per_user: false, clients: &[] },
    &lustre::MOUNTABLE_KIND,
    &nfs::MOUNTABLE_KIND,
    &s3::MOUNTABLE_KIND,
    &smb::MOUNTABLE_KIND,
    &ssh::MOUNTABLE_KIND,
    &MountableKind { name: "tmpfs", needs_mount_per_user: false, clients: &[] },
];

impl MountableKind {
    /// Whether a client mounts the volume on the node, from where it is bind-mounted into jobs.
    /// Otherwise the volume is mounted only in each job's own mount namespace.
    pub fn has_node_level_mount(&self) -> bool {
        !self.clients.is_empty()
    }

    /// Returns the path of an installed client that supports writes. The path is empty if the kind
    /// needs no client, or is `custom`. The error lists the packages to install.
    pub fn find_read_write_mount_program(&self) -> Result<String, String> {
        if self.clients.is_empty() {
            return Ok(String::new());
        }
        let writing_clients = || self.clients.iter().filter(|client| client.supports_writes);
        writing_clients().find_map(MountClient::installed_path).ok_or_else(|| {
            let packages: Vec<&str> = writing_clients().map(|client| client.package).collect();
            format!(
                "this node has no client for this volume type: install {}",
                packages.join(" or ")
            )
        })
    }

    /// Whether files are uploaded some time after they are closed. If so, each job that writes gets
    /// its own mount: otherwise its pending uploads could not be distinguished from the files that
    /// other jobs have open.
    pub fn is_write_back(&self, spec: &MountSpec) -> bool {
        !spec.read_only
            && self.choose_client(spec).is_some_and(|client| client.program == rclone::PROGRAM)
    }

    /// The client that the volume's `client` option selects, or else the most preferred one. Only
    /// installed clients are considered, and for a writable mount only those that support writes.
    fn choose_client(&self, spec: &MountSpec) -> Option<&'static MountClient> {
        let requested_program = client_option(spec);
        let candidates =
            self.clients.iter().filter(|client| client.supports_writes || spec.read_only);
        let mut candidates =
            candidates.filter(|client| requested_program.is_none_or(|name| name == client.program));
        candidates.find(|client| client.installed_path().is_some())
    }
}

impl MountClient {
    /// The program's path, if it and its dependencies are installed.
    fn installed_path(&self) -> Option<String> {
        if self.program.is_empty() {
            return Some(String::new());
        }
        let find_file = |program: &str| {
            candidate_paths(program, SEARCH_PATH).into_iter().find(|path| Path::new(path).is_file())
        };
        let has_dependencies = self.needs_one_of_files.is_empty()
            || self.needs_one_of_files.iter().any(|candidate| find_file(candidate).is_some());
        find_file(self.program).filter(|_| has_dependencies)
    }
}

/// Finds a kind by name. A custom kind is written `custom.PROGRAM`.
pub fn find_kind(name: &str) -> Result<&'static MountableKind, String> {
    let kind_name = name.split_once('.').map_or(name, |(kind, _)| kind);
    let kind = VOLUME_KINDS.iter().copied().find(|kind| kind.name == kind_name);
    kind.ok_or_else(|| format!("this agent does not support {name} volumes; upgrade the agent"))
}

/// Chooses a client for the volume, writes the client's files, and checks the server.
pub(super) fn prepare_client(
    request: &MountRequest,
    volume_dir: VolumeDirectory<'_>,
) -> Result<PreparedClient, MountFailure> {
    let kind = find_kind(&request.spec.kind)?;
    let Some(client) = kind.choose_client(&request.spec) else {
        let describe_missing =
            |name| format!("the volume has client={name}: install {name} on this node");
        let reason = client_option(&request.spec)
            .map(describe_missing)
            .or_else(|| kind.find_read_write_mount_program().err());
        return Err(reason
            .unwrap_or_else(|| format!("{} volumes cannot be mounted node-wide", kind.name))
            .into());
    };
    let mut invocation = (client.build_invocation)(request, volume_dir)?;
    if bucket::is_bucket(kind.name) {
        invocation.variables.extend(request.proxy.iter().flat_map(Proxy::variables));
    }
    let known_defect = match client.program {
        rclone::PROGRAM => rclone::check_version(&rclone::installed_version(), &invocation)?,
        _ => None,
    };
    let prepared_client = PreparedClient { client, invocation, known_defect };
    prepared_client.check_server()?;
    Ok(prepared_client)
}

/// Builds the command that runs a client, with nothing from the agent's environment.
pub(super) fn client_command(
    program: &str,
    args: &[String],
    variables: &[(String, String)],
) -> Command {
    let mut command = Command::new(program);
    command.args(args).env_clear().env("PATH", SEARCH_PATH).env("LANG", "C.UTF-8");
    // The AWS SDKs would otherwise query the instance metadata service for credentials and the
    // region.
    command.env("AWS_EC2_METADATA_DISABLED", "true");
    command.envs(variables.iter().map(|(name, value)| (name, value)));
    command.current_dir("/").stdin(Stdio::null());
    command
}

/// Runs a client's check of its server. The error is the client's output.
fn run_server_check(
    program: &str,
    args: &[String],
    variables: &[(String, String)],
) -> Result<(), String> {
    let output = client_command(program, args, variables).stdout(Stdio::null()).output();
    let output = output.map_err(|error| error.to_string())?;
    if output.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).into_owned())
    }
}

impl PreparedClient {
    pub(super) fn program(&self) -> &str {
        self.invocation.program.as_deref().unwrap_or(self.client.program)
    }

    /// Runs the client's check of the server, if it has one. Retries while the server throttles.
    fn check_server(&self) -> Result<(), MountFailure> {
        let Some(args) = &self.invocation.server_check_args else { return Ok(()) };
        let run_once = || run_server_check(self.program(), args, &self.invocation.variables);
        let mut result = run_once();
        for delay_s in THROTTLE_RETRY_DELAYS_S {
            if !result.as_ref().is_err_and(|output| rclone::is_throttled(output)) {
                break;
            }
            std::thread::sleep(Duration::from_secs(delay_s));
            result = run_once();
        }
        result.map_err(|output| self.explain_failure(&output))
    }

    /// Builds the record of the client, which runs as the process `pid`.
    pub(super) fn to_record(&self, request: &MountRequest, pid: u32) -> ClientRecord {
        ClientRecord {
            request: request.clone(),
            program: self.client.program.into(),
            pid,
            server_check_args: self.invocation.server_check_args.clone(),
            variables: self.invocation.variables.clone(),
            known_defect: self.known_defect.clone(),
        }
    }

    /// Whether the client may stay in the foreground while its volume is mounted.
    pub(super) fn may_stay_in_foreground(&self) -> bool {
        self.client.may_stay_in_foreground
    }

    /// Explains the client's failure from its output.
    pub(super) fn explain_failure(&self, output: &str) -> MountFailure {
        explain_output(self.program(), self.client.known_errors, output)
    }
}

/// Explains a client's output by the first of `known_errors` that occurs in it, and quotes the
/// matching line. If none occurs, quotes the last lines.
fn explain_output(program: &str, known_errors: &[KnownError], output: &str) -> MountFailure {
    // Some clients already prefix their lines with their name.
    let prefix_with_program =
        |line: &str| format!("{program}: {}", line.trim_start_matches(&format!("{program}: ")));
    let first_match = known_errors.iter().find_map(|(pattern, blame, explanation)| {
        let line = output.lines().find(|line| line.contains(*pattern))?;
        Some((line, blame, explanation))
    });
    match first_match {
        Some((line, blame, explanation)) => {
            let reason =
                format!("{explanation} ({})", prefix_with_program(&quote_last_lines(line)));
            MountFailure { reason, is_job_fault: *blame == Blame::Volume }
        }
        None => prefix_with_program(&quote_last_lines(output)).into(),
    }
}

/// A failure caused by the volume's definition or secret. It counts as the job's fault, since it
/// would recur on every node.
fn definition_failure(reason: impl Into<String>) -> MountFailure {
    MountFailure { reason: reason.into(), is_job_fault: true }
}

/// Returns the trimmed credentials, and fails unless they are a single line. Further lines could
/// inject settings into a client's configuration file.
fn require_single_line(credentials: &str) -> Result<&str, MountFailure> {
    let line = credentials.trim();
    if line.is_empty() || line.contains(char::is_control) {
        return Err(definition_failure("the volume's secret must hold one line of text"));
    }
    Ok(line)
}

/// Splits credentials at the first colon. `expected_format` appears in the error message.
fn split_credentials<'a>(
    credentials: &'a str,
    expected_format: &str,
) -> Result<(&'a str, &'a str), MountFailure> {
    let parts = require_single_line(credentials)?.split_once(':');
    parts
        .ok_or_else(|| definition_failure(format!("the volume's secret must be {expected_format}")))
}

/// The value of one of the volume's options.
fn volume_option<'a>(request: &'a MountRequest, name: &str) -> Option<&'a str> {
    let mut options = request.spec.options.iter();
    options.find(|(key, _)| **key == *name).map(|(_, value)| &**value)
}

/// The value of a bucket's option `client`. Other kinds have none: on a custom volume, an option of
/// that name belongs to the custom program.
fn client_option(spec: &MountSpec) -> Option<&str> {
    let entry = spec.options.iter().find(|(name, _)| **name == *bucket::CLIENT_OPTION);
    entry.filter(|_| bucket::is_bucket(&spec.kind)).map(|(_, value)| &**value)
}

/// The value of the volume's option `cache_time`, in seconds.
fn configured_cache_time_s(request: &MountRequest) -> Option<u32> {
    volume_option(request, bucket::CACHE_TIME_OPTION).and_then(bucket::parse_cache_time_s)
}

/// The arguments of a `mount`-style program: source, mount point, `-o` and the options.
fn mount_args(
    request: &MountRequest,
    volume_dir: VolumeDirectory<'_>,
    options: Vec<String>,
) -> Vec<String> {
    mount_args_with_source(request.spec.source.to_string(), request, volume_dir, options)
}

/// Like [`mount_args`], for a program that expects the source in a different format from that of
/// the volume's definition.
fn mount_args_with_source(
    source: String,
    request: &MountRequest,
    volume_dir: VolumeDirectory<'_>,
    mut options: Vec<String>,
) -> Vec<String> {
    options.extend(["nosuid", "nodev"].map(String::from));
    if request.spec.read_only {
        options.push("ro".into());
    }
    let mount_point = volume_dir.mount_point().to_string_lossy().into_owned();
    vec![source, mount_point, "-o".into(), options.join(",")]
}

/// The options that present all files as owned by the job's user.
fn owner_options(request: &MountRequest) -> Vec<String> {
    let (uid, gid) = request.owner;
    vec![format!("uid={uid}"), format!("gid={gid}")]
}

impl From<Vec<String>> for Invocation {
    fn from(args: Vec<String>) -> Invocation {
        Invocation { args, ..Invocation::default() }
    }
}
