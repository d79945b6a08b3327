//! `yard cluster snapshot save`.
//!
//! **Invariant.** The file gets its final name only after it was flushed, read back and verified.

use super::progress::ProgressLine;
use super::view;
use futures_util::TryStreamExt;
use rustix::fs::{Advice, fadvise};
use std::fs::File;
use std::io::{Seek, Write};
use std::path::Path;
use yard_cli::args::SnapshotSaveArgs;
use yard_cli::failure::{Failure, exit};
use yard_cli::output::print_message;
use yard_cli::session::Session;
use yard_client::ClientError;
use yard_common::ErrorCode;
use yard_coordinator::BuildInfo;
use yard_coordinator::backup::{self, BackupHeader, Encryption, Report};
use yard_present::text;
use yard_proto::v1;
use yard_runtime::atomic_file::AtomicFile;
use yard_runtime::files;
use yard_runtime::passphrase::KdfParams;
use yard_runtime::shutdown::{Signal, SignalReceiver};

const RETRY_HINT: &str = "no backup was saved; run the command again";
const INCOMPLETE_HINT: &str = "no backup was saved. Start any coordinator that is down, submit \
    lost code again, `yard rm` jobs with lost outputs, or pass --allow-incomplete";

/// Saves a backup, and reports any data that is missing from it.
pub(super) async fn save(session: &Session, args: &SnapshotSaveArgs) -> Result<u8, Failure> {
    let path = &args.file;
    let hint = "give the path of a new file in an existing directory";
    let to_failure = |error: files::FileError| Failure::local(&error, hint);
    if path.file_name().is_none() {
        return Err(Failure::usage("the backup path has no file name", hint));
    }
    if path.symlink_metadata().is_ok() {
        let message = format!("{} already exists", path.display());
        return Err(Failure::new(exit::FAILED, message, hint));
    }
    let directory = path.parent().filter(|directory| !directory.as_os_str().is_empty());
    let request = build_request(args)?;
    let temp_file = AtomicFile::create(directory.unwrap_or(Path::new(".")), files::PRIVATE_MODE);
    let mut temp_file = temp_file.map_err(to_failure)?;
    let has_temp_name = temp_file.has_temporary_name();
    let write_backup = async {
        let (encryption, key_description) = super::key::choose(session, args).await?;
        let contents = download_and_verify(session, (temp_file.file(), path), request, &encryption);
        Ok::<_, Failure>((contents.await?, key_description))
    };
    let ((header, report, size_bytes), key_description) = tokio::select! {
        biased;
        // A signal must not leave the temporary file behind. An unnamed file (`O_TMPFILE`) needs no
        // cleanup: it disappears with the process.
        failure = wait_for_stop_signal(), if has_temp_name => return Err(failure),
        result = write_backup => result?,
    };
    if !report.missing.is_empty() && !args.allow_incomplete {
        return Err(view::incomplete_failure(
            "the backup would be incomplete",
            &report,
            INCOMPLETE_HINT,
        ));
    }
    temp_file.commit(path).map_err(to_failure)?;
    print_message(&view::summary_line(&header, path));
    print_message(&format!(
        "verified {}: {}",
        text::bytes(size_bytes),
        view::stored_item_counts(&report)
    ));
    print_message(&format!(
        "the backup is encrypted, and a restore needs {key_description}: keep a copy of that \
         outside the cluster"
    ));
    view::all_warnings(&header, &report).iter().for_each(|line| print_message(line));
    if !report.missing.is_empty() {
        print_message(&format!(
            "warning: {}",
            view::append_missing_data_list("the backup is incomplete", &report)
        ));
    }
    Ok(0)
}

/// Builds the request, which asks for the sealing keys too.
fn build_request(args: &SnapshotSaveArgs) -> Result<v1::SaveBackupRequest, Failure> {
    let kdf_params = KdfParams::generate();
    let key = kdf_params
        .derive_key(backup::INNER_PASSPHRASE)
        .map_err(|error| Failure::local(&error, /* fix */ ""))?;
    Ok(v1::SaveBackupRequest {
        omit_code: args.no_code,
        omit_copies: args.no_copies,
        allow_incomplete: args.allow_incomplete,
        seal_keys_with: Some(v1::Secret::from(key.to_text().to_string())),
        seal_recipe: kdf_params.to_string(),
    })
}

/// Waits for a signal that would kill the process, and returns the failure to report for it.
async fn wait_for_stop_signal() -> Failure {
    let mut signals = match SignalReceiver::install() {
        Ok(signals) => signals,
        Err(error) => return Failure::local(&error, RETRY_HINT),
    };
    while signals.next().await != Signal::Stop {}
    Failure::new(exit::FAILED, "the backup was interrupted by a signal", RETRY_HINT)
}

/// Writes the backup to `file`, and verifies the bytes that reached the disk. `path` is the file's
/// final name, for messages. Returns the backup's header, the verification report, and the size in
/// bytes.
async fn download_and_verify(
    session: &Session,
    (file, path): (&mut File, &Path),
    request: v1::SaveBackupRequest,
    encryption: &Encryption,
) -> Result<(BackupHeader, Report, u64), Failure> {
    let write_failure = |error: std::io::Error| {
        let message = format!("cannot write {}: {error}", path.display());
        let hint = "no backup was saved; if the disk is full, free space or pass --no-copies";
        Failure::new(exit::FAILED, message, hint)
    };
    let mut chunks = session.client.save_backup(request).await?.map_err(ClientError::from);
    let mut progress = ProgressLine::start();
    let mut size_bytes = 0;
    let mut writer = encryption.encrypt_to(&*file).map_err(write_failure)?;
    while let Some(chunk) = chunks.try_next().await.map_err(stream_failure)? {
        let v1::BackupPiece { data, items_done, items_total } = chunk;
        writer.write_all(&data).map_err(write_failure)?;
        size_bytes += data.len() as u64;
        progress.update(|| {
            format!(
                "saving: {}, {items_done} of {items_total} stored items",
                text::bytes(size_bytes)
            )
        });
    }
    writer.finish().map_err(write_failure)?;
    file.sync_all().and_then(|()| file.rewind()).map_err(write_failure)?;
    // Drop the cached pages, so that the verification reads from the disk.
    let _ = fadvise(&*file, 0, None, Advice::DontNeed);
    let mut on_read = |read_bytes| progress.show_bytes_read("verifying", read_bytes, size_bytes);
    let bytes = encryption.decrypt(&*file).map_err(|error| Failure::local(&error, RETRY_HINT))?;
    let result =
        backup::verify((bytes, path), BuildInfo::CURRENT.feature_level_max, &mut on_read).await;
    let (header, report) = result.map_err(|error| Failure::local(&error, RETRY_HINT))?;
    if let Some(offset) = report.first_damage_offset {
        let message = format!("{} is damaged at byte {offset} after writing it", path.display());
        return Err(Failure::new(exit::FAILED, message, "no backup was saved; check the disk"));
    }
    Ok((header, report, size_bytes))
}

/// The failure for an error in the middle of the backup stream.
fn stream_failure(error: ClientError) -> Failure {
    let mut failure = Failure::from(error);
    let is_incomplete = failure.error_code() == Some(ErrorCode::IncompleteBackup);
    failure.fix = if is_incomplete { INCOMPLETE_HINT } else { RETRY_HINT }.into();
    failure
}
