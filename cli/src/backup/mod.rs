//! `yard cluster snapshot`: saves and verifies backups.

mod json;
mod key;
pub(crate) mod progress;
mod save;
pub(crate) mod source;
pub(crate) mod view;

use progress::ProgressLine;
use source::Source;
use yard_cli::args::{CoordinatorPathArgs, GlobalArgs, SnapshotCommand, SnapshotShowArgs};
use yard_cli::failure::{Failure, exit};
use yard_cli::output::{print_message, print_to_stdout};
use yard_cli::session::Session;
use yard_coordinator::BuildInfo;
use yard_coordinator::backup::{self, BackupError};
use yard_sdk::error::format_error_chain;

/// Runs a subcommand of `yard cluster snapshot`.
pub(crate) async fn run(global: &GlobalArgs, command: &SnapshotCommand) -> Result<u8, Failure> {
    match command {
        SnapshotCommand::Show(args) => show(global, args).await,
        SnapshotCommand::Save(args) => {
            let session = Session::open(global).await?;
            let result = save::save(&session, args).await;
            session.cache_coordinators();
            result
        }
    }
}

/// Verifies a backup, and prints its description. Returns an error if the backup is damaged or
/// incomplete, after printing the description if it is readable.
async fn show(global: &GlobalArgs, args: &SnapshotShowArgs) -> Result<u8, Failure> {
    let paths = CoordinatorPathArgs { config: args.config.clone(), folder: None };
    let bucket_settings = || Ok(crate::daemon::coordinator::load_options(&paths)?.bucket);
    let key_files = (args.identity_file.as_deref(), args.passphrase_file.as_deref());
    let Source { location, size_bytes, bytes } =
        Source::open(&args.file, key_files, bucket_settings)?;
    let mut progress = ProgressLine::start();
    let mut on_read = |read_bytes| progress.show_bytes_read("verifying", read_bytes, size_bytes);
    let result =
        backup::verify((bytes, &location), BuildInfo::CURRENT.feature_level_max, &mut on_read)
            .await;
    drop(progress);
    let (header, report) = result.map_err(|error| unusable_backup_failure(&error))?;
    let item = view::verified_backup_item(&header, &report, &location);
    print_to_stdout(&item.render(global.output.unwrap_or_default()))?;
    view::all_warnings(&header, &report).iter().for_each(|line| print_message(line));
    let hint = "save another backup; `yard coordinator restore` can restore the rest of this one";
    if let Some(offset) = report.first_damage_offset {
        let error = BackupError::Damaged { part: format!("the stored files, at byte {offset}") };
        let message = view::append_missing_data_list(&error.to_string(), &report);
        let mut failure = unusable_backup_failure(&error);
        (failure.message, failure.fix) = (message, hint.into());
        return Err(failure);
    }
    if !report.is_intact() {
        let failure = view::incomplete_failure("the backup is incomplete", &report, hint);
        return Err(Failure { exit_code: exit::INCOMPLETE, ..failure });
    }
    Ok(0)
}

/// The failure for a backup that cannot be used.
pub(crate) fn unusable_backup_failure(error: &BackupError) -> Failure {
    let hint = match error {
        BackupError::NeedsPrivateKey | BackupError::WrongPrivateKey(_) => {
            "pass --identity-file KEY; `yard deploy` or `yard cluster snapshot save` has put the \
             key in ~/.config/yard/backup-keys on the administrator's machine"
        }
        _ if error.is_state_intact() => {
            "use another backup, or restore the intact part with `yard coordinator restore \
             --allow-truncated`; nothing was changed"
        }
        _ => "use another backup; nothing was changed",
    };
    let mut failure = Failure::new(exit::FAILED, format_error_chain(error), hint);
    failure.code = error.code().map(|code| code.to_string());
    failure
}
