//! Verifies a backup and its key for `--dry-run`.
//!
//! **Invariant.** Nothing is uploaded or written to a host. So the backup is read on this computer,
//! unless the target host already has the program, and the backup or the bucket's settings.

use super::RestoreOptions;
use super::backup::{self, AGE_HEADER, PASSPHRASE_HEADER, Summary};
use super::messages::unusable_backup;
use super::source::Source;
use crate::apply::file_path;
use crate::plan::DaemonChange;
use crate::{Deployment, Error, backup_key, local, process};
use std::io::{self, Cursor, Read};
use std::path::PathBuf;
use std::time::Duration;
use yard_runtime::files::{PRIVATE_MODE, write_durably};
use zeroize::Zeroizing;

/// How long the largest backup may take to read.
const VERIFICATION_TIMEOUT: Duration = Duration::from_secs(12 * 3_600);
/// The exit code of `yard cluster snapshot show` for an intact backup that lacks data.
const INCOMPLETE_EXIT_CODE: i32 = 74;

/// Returns the backup's summary, or `None` if only a real run can read the backup.
pub(super) fn verify(
    deployment: &Deployment<'_>,
    target: &DaemonChange,
    source: &Source,
    options: &RestoreOptions,
) -> Result<Option<Summary>, Error> {
    let installation = &deployment.states[target.host_index].installation;
    let is_readable_on_target = match source {
        Source::Bucket(_) => !target.changes_settings(),
        Source::OnHost { host_index, .. } => *host_index == target.host_index,
        Source::Local(_) => false,
    };
    if is_readable_on_target && installation.stored_programs.contains(&target.program_sha256) {
        let backup = backup::fetch_and_verify(deployment, target, source, options)?;
        return Ok(Some(backup.summary));
    }
    // On this computer, the metadata service would be that of another VM, or of none.
    let bucket = backup::planned_bucket(deployment, target);
    let uses_identity = bucket.is_some_and(|bucket| bucket.get("metadata_endpoint").is_some());
    if uses_identity && matches!(source, Source::Bucket(_)) {
        let reason = "only the coordinator's host has credentials for the bucket";
        deployment.console.warn(&format!("the backup and its key are not verified: {reason}"));
        return Ok(None);
    }
    // Only the Linux build can read backups.
    if !cfg!(target_os = "linux") {
        deployment.console.warn("the backup and its key are not verified: that needs Linux");
        return Ok(None);
    }
    let name = source.describe(&deployment.states);
    deployment.console.step(&format!("verifying the backup {name} on this computer"));
    verify_locally(deployment, target, (source, &name), options).map(Some)
}

fn verify_locally(
    deployment: &Deployment<'_>,
    target: &DaemonChange,
    (source, name): (&Source, &str),
    options: &RestoreOptions,
) -> Result<Summary, Error> {
    let failed = |error: io::Error| unusable_backup(name, &error.to_string());
    let mut command = local::command(&deployment.options.own_program);
    command.env("YARD_ERROR_FORMAT", "json").args(["cluster", "snapshot", "show", "-o", "json"]);
    let mut contents: Box<dyn Read + Send> = match source {
        Source::Local(path) => Box::new(backup::open_local(path)?),
        Source::OnHost { host_index, path } => {
            Box::new(download(deployment, *host_index, path).map_err(failed)?)
        }
        Source::Bucket(_) => Box::new(io::empty()),
    };
    let mut header = Vec::new();
    contents
        .by_ref()
        .take(PASSPHRASE_HEADER.len() as u64)
        .read_to_end(&mut header)
        .map_err(failed)?;
    if let Source::Bucket(url) = source {
        let config_path = write_bucket_config(deployment, target).map_err(failed)?;
        command.arg(url).arg("--config").arg(config_path);
    } else {
        // With a pipe, a killed run leaves no copy of an unencrypted backup behind.
        command.arg("/dev/stdin");
    }
    if header == PASSPHRASE_HEADER.as_bytes() {
        let path = deployment.scratch_dir.join("passphrase");
        let passphrase = backup::read_passphrase(deployment, options)?;
        write_durably(&path, &passphrase, PRIVATE_MODE)
            .map_err(io::Error::other)
            .map_err(failed)?;
        command.arg("--passphrase-file").arg(path);
    } else if matches!(source, Source::Bucket(_)) || header.starts_with(AGE_HEADER.as_bytes()) {
        backup::read_private_key(deployment)?;
        command.arg("--identity-file").arg(backup_key::path(deployment)?);
    }
    let input = Cursor::new(header).chain(contents);
    let output = process::run(&mut command, input, VERIFICATION_TIMEOUT).map_err(failed)?;
    if !matches!(output.exit_code, Some(0 | INCOMPLETE_EXIT_CODE)) {
        return Err(unusable_backup(name, output.stderr.trim()));
    }
    serde_json::from_str(&output.stdout).map_err(|error| failed(error.into()))
}

/// Writes a local configuration with the target's bucket and its credentials. Returns its path.
fn write_bucket_config(deployment: &Deployment<'_>, target: &DaemonChange) -> io::Result<PathBuf> {
    let write = |name: &str, contents: &[u8]| {
        let path = deployment.scratch_dir.join(name);
        write_durably(&path, contents, PRIVATE_MODE).map(|()| path).map_err(io::Error::other)
    };
    let mut bucket = backup::planned_bucket(deployment, target);
    if let Some(setting) = bucket.as_mut().and_then(|bucket| bucket.get_mut("credentials_file")) {
        let path = setting.as_str().unwrap_or_default();
        let mut credentials = Zeroizing::new(Vec::new());
        match target.files.iter().find(|(name, _)| file_path(name) == path) {
            Some((_, contents)) => credentials.extend_from_slice(contents),
            None => {
                download(deployment, target.host_index, path)?.read_to_end(&mut credentials)?;
            }
        }
        *setting = write("bucket-credentials", &credentials)?.display().to_string().into();
    }
    let config = toml::Table::from_iter(bucket.map(|bucket| ("bucket".to_string(), bucket)));
    write("bucket.toml", config.to_string().as_bytes())
}

fn download(
    deployment: &Deployment<'_>,
    index: usize,
    path: &str,
) -> io::Result<impl Read + Send + use<>> {
    deployment.connections[index].download(path).map_err(|error| io::Error::other(error.0))
}
