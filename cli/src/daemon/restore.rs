//! `yard coordinator restore`: restores a cluster from a backup or from a data directory.

use super::coordinator::{
    chown_directory, create_parent_directory, options_and_address, owner_for_new_files,
};
use super::restored_keys::KeyDirectory;
use crate::backup::progress::ProgressLine;
use crate::backup::source::Source;
use crate::backup::{unusable_backup_failure, view};
use std::path::Path;
use std::sync::Arc;
use yard_cli::args::CoordinatorRestoreArgs;
use yard_cli::failure::{Failure, exit};
use yard_cli::input::{confirm_by_typing, read_passphrase};
use yard_cli::output::print_message;
use yard_coordinator::backup::{self, RestoreContents, format_job_list, secrets_without_key};
use yard_coordinator::env::SystemEnv;
use yard_coordinator::{BuildInfo, RestoreError, RestoreOptions, RestoreOutcome};
use yard_present::text;
use yard_runtime::seal::SealingKey;
use yard_sdk::error::format_error_chain;
use yard_sdk::now_wall_ms;

/// The maximum number of running jobs that are listed by name.
const LISTED_JOBS_MAX: usize = 10;

/// Creates the data directory of a coordinator from a backup.
pub(crate) async fn restore(
    args: &CoordinatorRestoreArgs,
    build: BuildInfo,
) -> Result<u8, Failure> {
    let (options, address) = options_and_address(&args.new_coordinator)?;
    let mut size_bytes = 0;
    let backup = if args.file.is_dir() {
        read_data_directory(&args.file, build).await?
    } else {
        let key_files = (args.identity_file.as_deref(), args.passphrase_file.as_deref());
        let source = Source::open(&args.file, key_files, || Ok(options.bucket.clone()))?;
        size_bytes = source.size_bytes;
        if source.location != args.file {
            print_message(&format!("the newest backup is {}", source.location.display()));
        }
        backup::open((source.bytes, &source.location), build.feature_level_max)
            .map_err(|error| unusable_backup_failure(&error))?
    };
    let owner = owner_for_new_files(&options)?;
    let data_dir = options.data_dir;
    let keys_dir = options.keys_dir;
    print_consequences(&backup, args, &address);
    if !backup.header.has_sealing_keys || args.no_keys {
        report_missing_keys(&backup, &keys_dir);
    }
    let cluster = backup.header.cluster.to_string();
    confirm_by_typing("Restore this cluster from the backup?", &cluster, args.yes)?;
    let sealing_keys = decrypt_sealing_keys(&backup, args)?;
    let unreadable_secret_names = secrets_without_key(&backup, &sealing_keys, &keys_dir);
    create_parent_directory(&data_dir)?;
    let options = RestoreOptions {
        data_dir: data_dir.clone(),
        address: address.clone(),
        build,
        previous_data_dirs: args.copies_from.clone(),
        allows_truncated: args.allow_truncated,
    };
    let key_directory = KeyDirectory::prepare(&keys_dir, &sealing_keys, owner)?;
    // Nothing is left to fail once the data directory appears.
    let mut finish = |staging_dir: &Path| {
        let result = key_directory.store().and_then(|()| chown_directory(staging_dir, owner));
        result.map_err(|failure| failure.diagnostic.message)
    };
    let mut progress = ProgressLine::start();
    let mut on_read = |read_bytes| progress.show_bytes_read("restoring", read_bytes, size_bytes);
    let env = Arc::new(SystemEnv);
    let result = yard_coordinator::restore(options, backup, env, &mut on_read, &mut finish).await;
    drop(progress);
    let outcome = result.map_err(|error| {
        key_directory.undo();
        restore_failure(&error)
    })?;
    if !sealing_keys.is_empty() {
        print_message(&format!("the secret encryption keys are in {}", keys_dir.display()));
    }
    if !unreadable_secret_names.is_empty() {
        print_message(&format!(
            "warning: jobs cannot use these secrets until you copy their keys to {} or set them \
             again: {}",
            keys_dir.display(),
            unreadable_secret_names.join(", ")
        ));
    }
    report_outcome(&outcome, &data_dir, &address)
}

/// Reports the outcome. If data is missing, the cluster is usable, but the command fails.
fn report_outcome(outcome: &RestoreOutcome, data_dir: &Path, address: &str) -> Result<u8, Failure> {
    let RestoreOutcome { member: coordinator_id, incarnation, report, newer_jobs, .. } = outcome;
    let directory = data_dir.display();
    view::omission_warnings(report).iter().for_each(|line| print_message(line));
    if !newer_jobs.is_empty() {
        print_message(&format!(
            "note: kept the copies of {} until they expire. These jobs are newer than the backup, \
             so read their files with `yard coordinator extract {directory} --to DIR`",
            format_job_list(newer_jobs)
        ));
    }
    let description = format!(
        "{directory}: incarnation {incarnation}, coordinator {coordinator_id}, at {address}"
    );
    let start_command = super::command_to_start("yard-coordinator", "yard coordinator run");
    if report.missing.is_empty() {
        if let Some(offset) = report.first_damage_offset {
            print_message(&format!(
                "warning: the backup is damaged at byte {offset}, but nothing is lost"
            ));
        }
        print_message(&format!("restored in {description}"));
        print_message(&format!("with {}", view::stored_item_counts(report)));
        print_message(&format!(
            "next: {start_command}; then `yard cluster token` for each additional coordinator"
        ));
        return Ok(0);
    }
    print_message(&format!("partly restored in {description}"));
    print_message(&format!("with {}", view::stored_item_counts(report)));
    let hint = format!(
        "to use the cluster as it is: {start_command}, then cancel and resubmit the jobs without \
         code. Or delete {directory}, and restore another backup or add --copies-from"
    );
    let failure = view::incomplete_failure("the restored cluster is incomplete", report, &hint);
    Err(Failure { exit_code: exit::INCOMPLETE, ..failure })
}

/// Reports whether the sealing keys that are already in `keys_dir` can decrypt the secrets. Called
/// if no keys are restored from the backup.
fn report_missing_keys(backup: &RestoreContents, keys_dir: &Path) {
    if backup.secret_count() == 0 {
        return;
    }
    let secrets = text::count(backup.secret_count(), "secret");
    let directory = keys_dir.display();
    let situation = format!("restoring {secrets} without the encryption keys");
    print_message(&match secrets_without_key(backup, &[], keys_dir).len() {
        0 => format!("note: {situation}; {directory} has them"),
        count => format!(
            "warning: {situation}, and {directory} cannot decrypt {count} of them. Copy the \
             key files there, or restore a backup that has them"
        ),
    });
}

/// Decrypts the sealing keys in a backup, with its passphrase if it has one. The result is empty if
/// the backup has no keys, or with `--no-keys`.
fn decrypt_sealing_keys(
    backup: &RestoreContents,
    args: &CoordinatorRestoreArgs,
) -> Result<Vec<SealingKey>, Failure> {
    if args.no_keys {
        return Ok(Vec::new());
    }
    if let Ok(keys) = backup.decrypt_sealing_keys(backup::INNER_PASSPHRASE) {
        return Ok(keys);
    }
    // Before 0.27.0, a passphrase protected only the keys.
    let hint = "--no-keys restores everything except the secret encryption keys";
    let passphrase =
        read_passphrase(args.passphrase_file.as_deref(), "the passphrase of the backup").map_err(
            |mut failure| {
                failure.fix = format!("{}; {hint}", failure.fix);
                failure
            },
        )?;
    let keys = backup.decrypt_sealing_keys(&passphrase);
    keys.map_err(|error| Failure::new(exit::FAILED, format_error_chain(&error), hint))
}

/// Reads the data directory of a stopped coordinator as a backup, without changing it.
async fn read_data_directory(
    data_dir: &Path,
    build: BuildInfo,
) -> Result<RestoreContents, Failure> {
    let result =
        yard_coordinator::read_offline_contents(data_dir, Arc::new(SystemEnv), build).await;
    result.map_err(|error| {
        let hint = "give a backup file, or the data directory of a stopped coordinator";
        Failure::new(exit::FAILED, format_error_chain(&error), hint)
    })
}

/// Prints the backup's header, and the consequences of restoring it.
fn print_consequences(backup: &RestoreContents, args: &CoordinatorRestoreArgs, address: &str) {
    let header = &backup.header;
    let header_text = view::format_header(header, backup.secret_count());
    print_message(header_text.trim_end());
    let age_ms = now_wall_ms().saturating_sub(header.created_wall_ms);
    let listed_jobs: Vec<String> = backup
        .running_jobs()
        .take(LISTED_JOBS_MAX)
        .map(|(id, name)| format!("{id} ({name})"))
        .collect();
    let running_count = backup.running_jobs().count();
    if running_count > 0 {
        let others_suffix = if running_count > listed_jobs.len() { ", and others" } else { "" };
        let noun = if running_count == 1 { "job" } else { "jobs" };
        print_message(&format!(
            "{running_count} {noun} had running tasks: {}{others_suffix}",
            listed_jobs.join(", ")
        ));
    }
    print_message(&format!(
        "all changes since the backup, {} ago, will be lost",
        text::duration(age_ms)
    ));
    print_message("running jobs will be stopped, and unfinished tasks will run again");
    print_message(
        "jobs resume from their newest surviving checkpoints; `yard cluster status` will list \
         those that cannot be used",
    );
    print_message("the previous coordinators must not run again: stop and reset them");
    // Code, output copies and logs are each stored on at least two coordinators, so warn only if
    // two or more data directories are missing.
    let given_directory_count = 1 + args.copies_from.len();
    if args.file.is_dir() && header.coordinators.len() > given_directory_count + 1 {
        print_message(
            "warning: each coordinator has only some of the code, output copies and logs. If \
             other data directories have survived, add --copies-from DIR for each",
        );
    }
    if !header.coordinators.iter().any(|(_, previous_address)| previous_address == address) {
        print_message(&format!(
            "no previous coordinator was at {address}; agents connect only to the \
             previous addresses"
        ));
    }
}

fn restore_failure(error: &RestoreError) -> Failure {
    let hint = match error {
        RestoreError::Backup(error) => return unusable_backup_failure(error),
        RestoreError::OtherCluster(..) => "give --copies-from a previous data directory",
        RestoreError::Address(_) => "write --address HOST:PORT",
        RestoreError::UnusableDataDir(_) => "give an empty or new directory with `--folder`",
        RestoreError::Finish(_) => "nothing was restored; fix the cause, and try again",
        _ => "",
    };
    Failure::new(exit::FAILED, format_error_chain(error), hint)
}
