//! Brings a backup and its key to the host of the restored coordinator, and verifies the backup.

use super::messages::unusable_backup;
use super::source::{self, LATEST, Source};
use super::{RestoreOptions, run};
use crate::apply::{BACKUP_DIR, scripts};
use crate::file::Role;
use crate::host::STATE_DIR;
use crate::plan::DaemonChange;
use crate::shell::{self, command_that_prints, quote};
use crate::ssh::RemoteError;
use crate::{Deployment, Error, Password, backup_key, preflight};
use serde::Deserialize;
use std::fs::File;
use yard_common::limits::CONFIG_FILE_BYTES_MAX;
use zeroize::Zeroizing;

/// The beginning of every file that age has encrypted.
pub(super) const AGE_HEADER: &str = "age-encryption.org/";
/// The first bytes of a backup that is encrypted with a passphrase.
pub(super) const PASSPHRASE_HEADER: &str = "age-encryption.org/v1\n-> scrypt";

/// The result of `yard cluster snapshot show`.
#[derive(Debug, Deserialize)]
pub(super) struct Summary {
    pub(super) cluster_id: String,
    /// The path or URL that was read. For a bucket, it names the backup that was chosen.
    #[serde(default)]
    source: String,
    pub(super) made: String,
    pub(super) jobs_live: u64,
    pub(super) nodes: u64,
    pub(super) secrets: u64,
    pub(super) complete: bool,
    has_secret_keys: bool,
    pub(super) members: Vec<Member>,
}

/// A coordinator at the time of the backup.
#[derive(Debug, Deserialize)]
pub(super) struct Member {
    pub(super) id: u64,
    pub(super) address: String,
}

/// A verified backup that the target host can read.
pub(super) struct Backup {
    pub(super) summary: Summary,
    /// The commands that write the private key or the passphrase to the script's directory, which
    /// is in memory and is deleted afterwards.
    pub(super) write_secret: Zeroizing<String>,
    /// The backup's path or URL and the flag for that secret, quoted for the shell.
    pub(super) arguments: String,
}

/// Finds the backup. `target` is the planned creation of the restored coordinator.
pub(super) fn locate(
    deployment: &Deployment<'_>,
    target: &DaemonChange,
    text: &str,
) -> Result<Source, Error> {
    if text != LATEST {
        let source = Source::parse(text, &deployment.states)?;
        if let Source::Local(path) = &source {
            open_local(path)?;
        }
        return Ok(source);
    }
    let bucket = planned_bucket(deployment, target);
    if let Some(url) = bucket.as_ref().and_then(|bucket| bucket.get("url")?.as_str()) {
        return Ok(Source::Bucket(url.into()));
    }
    let directory = deployment.file.backup.directory.as_deref().unwrap_or(BACKUP_DIR);
    let listings = deployment.on_hosts("list the backups", &deployment.all_hosts(), |index| {
        run(deployment, index, &shell::join(["list_backups", directory]))
    })?;
    source::choose_latest(
        &listings,
        directory,
        super::known_clusters(&deployment.states).next().map(|(id, _)| id),
    )
}

/// The table `bucket` in the configuration that the restored coordinator gets.
pub(super) fn planned_bucket(
    deployment: &Deployment<'_>,
    target: &DaemonChange,
) -> Option<toml::Value> {
    let current = deployment.states[target.host_index].installation.daemon(Role::Coordinator);
    let config = target.config.as_ref().map(|config| &config.text).or(current.config_text.as_ref());
    config?.parse::<toml::Table>().ok()?.remove("bucket")
}

/// Where the target host gets its copy of a backup file: on the disk of its data directory.
pub(super) fn upload_path(deployment: &Deployment<'_>, target: &DaemonChange) -> String {
    let state = &deployment.states[target.host_index];
    let directory = preflight::data_directory(deployment.file, state, Role::Coordinator);
    let path = format!("{}.yard-upload", directory.trim_end_matches('/'));
    if quote(&path) == path { path } else { format!("{STATE_DIR}/backup.yard-upload") }
}

/// Copies the backup to the target host if necessary, and reads all of it there.
pub(super) fn fetch_and_verify(
    deployment: &Deployment<'_>,
    target: &DaemonChange,
    source: &Source,
    options: &RestoreOptions,
) -> Result<Backup, Error> {
    let name = source.describe(&deployment.states);
    let failed = |error: RemoteError| unusable_backup(&name, &error.0);
    let on_target = |commands: &str| run(deployment, target.host_index, commands).map_err(failed);
    deployment.console.step(&format!("verifying the backup {name}"));
    let location = quote(&copy_to_target(deployment, target, source).map_err(failed)?);
    // A backup that is not encrypted is binary.
    let print_header =
        format!("head -c {} {location} | tr -cd '\\12\\40-\\176'", PASSPHRASE_HEADER.len());
    let is_in_bucket = matches!(source, Source::Bucket(_));
    let header = if is_in_bucket { AGE_HEADER.into() } else { on_target(&print_header)? };
    let (mut write_secret, mut arguments) = (Zeroizing::default(), location);
    let use_passphrase = |arguments: &mut String| {
        *arguments += " --passphrase-file passphrase";
        Ok::<_, Error>(write_secret_commands(
            "./passphrase",
            &read_passphrase(deployment, options)?,
        ))
    };
    let is_encrypted = header.starts_with(AGE_HEADER);
    if header == PASSPHRASE_HEADER {
        write_secret = use_passphrase(&mut arguments)?;
    } else if is_encrypted {
        let (name, key) = read_private_key(deployment)?;
        write_secret = write_secret_commands(&name, &key);
        arguments += &format!(" --identity-file {}", quote(&name));
    }
    let show = format!(
        "{}allowing_incomplete messages \"$programs\"/{}/yard cluster snapshot show {arguments} \
         -o json",
        *write_secret, target.program_sha256
    );
    let summary: Summary = serde_json::from_str(&on_target(&Zeroizing::new(show))?)
        .map_err(|error| failed(RemoteError(format!("its description is invalid: {error}"))))?;
    if summary.source != name && is_in_bucket {
        deployment.console.line(&format!("the newest backup is {}", summary.source));
    }
    if summary.has_secret_keys && !is_encrypted {
        write_secret = use_passphrase(&mut arguments)?;
    }
    Ok(Backup { summary, write_secret, arguments })
}

/// Returns the path or URL at which the target host reads the backup.
fn copy_to_target(
    deployment: &Deployment<'_>,
    target: &DaemonChange,
    source: &Source,
) -> Result<String, RemoteError> {
    let index = target.host_index;
    let destination = upload_path(deployment, target);
    let upload = |contents: &mut (dyn std::io::Read + Send)| {
        run(deployment, index, &format!("write_file {destination} 600 </dev/null"))?;
        deployment.connections[index].upload(contents, &destination)?;
        Ok(destination.clone())
    };
    match source {
        Source::Bucket(url) => {
            // The settings name the bucket's endpoint and its credentials.
            run(deployment, index, &scripts::write_settings(target))?;
            Ok(url.clone())
        }
        Source::OnHost { host_index, path } if *host_index == index => Ok(path.clone()),
        Source::OnHost { host_index, path } => {
            upload(&mut deployment.connections[*host_index].download(path)?)
        }
        Source::Local(path) => {
            upload(&mut open_local(path).map_err(|error| RemoteError(error.message))?)
        }
    }
}

pub(super) fn open_local(path: &std::path::Path) -> Result<File, Error> {
    let failed = |cause: String| {
        Error::failed(
            format!("cannot read the backup {}: {cause}", path.display()),
            "pass `latest`, a file on this computer, HOST:/PATH, or a bucket URL",
        )
    };
    if path.is_dir() {
        return Err(failed("it is a directory".into()));
    }
    File::open(path).map_err(|error| failed(error.to_string()))
}

/// Returns a path for the key on the host, and the key. The path has the local file's name, which
/// the host's messages then show.
pub(super) fn read_private_key(deployment: &Deployment<'_>) -> Result<(String, Password), Error> {
    let path = backup_key::path(deployment)?;
    let key = yard_runtime::files::read(&path, CONFIG_FILE_BYTES_MAX).map_err(|error| {
        let cause =
            std::error::Error::source(&error).map_or(error.to_string(), ToString::to_string);
        Error::failed(
            format!("cannot read the backup's private key {}: {cause}", path.display()),
            "pass --identity-file with the key that the first `yard deploy` has created",
        )
    })?;
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    Ok((format!("backup-keys/{name}"), Zeroizing::new(key)))
}

pub(super) fn read_passphrase(
    deployment: &Deployment<'_>,
    options: &RestoreOptions,
) -> Result<Password, Error> {
    let console = deployment.console;
    let ask = || console.is_interactive.then(|| (console.read_password)("the backup's passphrase"));
    options.passphrase.clone().or_else(|| ask()?).ok_or_else(|| {
        let message = "the backup needs its passphrase";
        Error::failed(message, "pass --passphrase-file")
    })
}

fn write_secret_commands(path: &str, secret: &[u8]) -> Zeroizing<String> {
    let print = Zeroizing::new(command_that_prints(secret));
    Zeroizing::new(format!("{} | write_file {} 600\n", *print, quote(path)))
}
