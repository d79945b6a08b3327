//! `yard cluster snapshot save`.
//!
//! **Invariant.** The file gets its name only after it was flushed, read back and verified.

use super::progress::Progress;
use super::view;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt};
use rustix::fs::{Advice, fadvise};
use std::fs::File;
use std::io::{Seek, Write};
use std::path::Path;
use yard_cli::args::SnapshotSaveArgs;
use yard_cli::failure::{Failure, exit};
use yard_cli::output::say;
use yard_cli::session::Session;
use yard_client::ClientError;
use yard_common::ErrorCode;
use yard_coordinator::Build;
use yard_coordinator::backup::{self, BackupHead, FORMAT, Report};
use yard_present::text;
use yard_proto::v1;
use yard_runtime::atomic_file::AtomicFile;
use yard_runtime::files;
use yard_runtime::passphrase::Recipe;
use yard_runtime::shutdown::{Signal, Signals};

const RETRY: &str = "no backup was saved; run the command again";
const INCOMPLETE: &str = "no backup was saved. Start any coordinator that is down, submit lost \
                          code again, `yard rm` jobs with lost outputs, or pass --allow-incomplete";

/// Saves a backup, and reports what it lacks.
pub(super) async fn save(
    session: &Session,
    args: &SnapshotSaveArgs,
    passphrase: Option<&[u8]>,
) -> Result<u8, Failure> {
    let file = &args.file;
    let hint = "give the path of a new file in an existing directory";
    let failed = |error: files::FileError| Failure::local(&error, hint);
    if file.file_name().is_none() {
        return Err(Failure::usage("the backup path has no file name", hint));
    }
    if file.symlink_metadata().is_ok() {
        let message = format!("{} already exists", file.display());
        return Err(Failure::new(exit::REFUSED, message, hint));
    }
    let folder = file.parent().filter(|folder| !folder.as_os_str().is_empty());
    let request = request(args, passphrase)?;
    let fresh = AtomicFile::create(folder.unwrap_or(Path::new(".")), files::PRIVATE);
    let mut fresh = fresh.map_err(failed)?;
    let has_name = fresh.has_a_name();
    let (head, report, size) = tokio::select! {
        biased;
        // It holds keys: a signal must not leave it behind.
        stopped = stopped(), if has_name => return Err(stopped),
        saved = download(session, (fresh.file(), file), request) => saved?,
    };
    if !report.missing.is_empty() && !args.allow_incomplete {
        return Err(view::incomplete("the backup would be incomplete", &report, INCOMPLETE));
    }
    fresh.put(file).map_err(failed)?;
    say(&view::line(&head, file));
    say(&format!("verified {}: {}", text::bytes(size), view::stored(&report)));
    say("the backup contains the cluster's CA keys: anyone who can read it can impersonate \
         any user or node");
    if report.format < Some(FORMAT) {
        say("note: the coordinator is too old to include outputs and logs; upgrade it");
    }
    view::warnings(&head, &report).iter().for_each(|line| say(line));
    if !report.missing.is_empty() {
        say(&format!("warning: {}", view::missing("the backup is incomplete", &report)));
    }
    if passphrase.is_some() && !head.has_secret_keys {
        let hint =
            "upgrade the coordinators; until then, copy their keys manually: docs/secrets.md";
        let message = "the backup was saved without the secret encryption keys: this cluster \
                       cannot export them";
        return Err(Failure::new(exit::REFUSED, message, hint));
    }
    Ok(0)
}

/// The cluster gets a key that is derived from the passphrase, and never the passphrase.
fn request(
    args: &SnapshotSaveArgs,
    passphrase: Option<&[u8]>,
) -> Result<v1::SaveBackupRequest, Failure> {
    let request = v1::SaveBackupRequest {
        omit_code: args.no_code,
        omit_copies: args.no_copies,
        allow_incomplete: args.allow_incomplete,
        ..v1::SaveBackupRequest::default()
    };
    let Some(passphrase) = passphrase else { return Ok(request) };
    let recipe = Recipe::generate();
    let key = recipe.key(passphrase).map_err(|error| Failure::local(&error, ""))?;
    let seal_keys_with = Some(v1::Secret::from(key.to_text().to_string()));
    Ok(v1::SaveBackupRequest { seal_keys_with, seal_recipe: recipe.to_string(), ..request })
}

/// Waits for a signal that would kill the process.
async fn stopped() -> Failure {
    let mut signals = match Signals::install() {
        Ok(signals) => signals,
        Err(error) => return Failure::local(&error, RETRY),
    };
    while signals.next().await != Signal::Stop {}
    Failure::new(exit::REFUSED, "the backup was interrupted by a signal", RETRY)
}

/// Writes the backup, and verifies the bytes that reached the disk. Also returns its size.
async fn download(
    session: &Session,
    (file, path): (&mut File, &Path),
    request: v1::SaveBackupRequest,
) -> Result<(BackupHead, Report, u64), Failure> {
    let unwritten = |error: std::io::Error| {
        let message = format!("cannot write {}: {error}", path.display());
        let hint = "no backup was saved; if the disk is full, free space or pass --no-copies";
        Failure::new(exit::REFUSED, message, hint)
    };
    let mut pieces = open(session, request).await?;
    let mut progress = Progress::start();
    let mut size = 0;
    while let Some(piece) = pieces.try_next().await.map_err(interrupted)? {
        let v1::BackupPiece { data, items_done, items_total } = piece;
        file.write_all(&data).map_err(unwritten)?;
        size += data.len() as u64;
        progress.update(|| {
            format!("saving: {}, {items_done} of {items_total} stored items", text::bytes(size))
        });
    }
    file.sync_all().and_then(|()| file.rewind()).map_err(unwritten)?;
    // Otherwise, the check would read the page cache.
    let _ = fadvise(&*file, 0, None, Advice::DontNeed);
    let mut on_read = |bytes| progress.read("verifying", bytes, size);
    let verified =
        backup::verify((&*file, path), Build::CURRENT.feature_level_max, &mut on_read).await;
    let (head, report) = verified.map_err(|error| Failure::local(&error, RETRY))?;
    if let Some(offset) = report.damage {
        let message = format!("{} is damaged at byte {offset} after writing it", path.display());
        return Err(Failure::new(exit::REFUSED, message, "no backup was saved; check the disk"));
    }
    Ok((head, report, size))
}

/// Falls back to the call of earlier versions, so that a cluster can be saved before its upgrade.
async fn open(
    session: &Session,
    request: v1::SaveBackupRequest,
) -> Result<BoxStream<'static, Result<v1::BackupPiece, ClientError>>, Failure> {
    match session.client.save_backup(request.clone()).await {
        Err(ClientError::Refused(refusal)) if refusal.status == yard_client::UNIMPLEMENTED => {}
        pieces => return Ok(pieces?.map_err(ClientError::from).boxed()),
    }
    let v1::SaveBackupRequest { omit_code, seal_keys_with, seal_recipe, .. } = request;
    let request = v1::SaveSnapshotRequest { with_code: !omit_code, seal_keys_with, seal_recipe };
    let pieces = session.client.save_snapshot(request).await?.map_err(ClientError::from);
    Ok(pieces.map_ok(|piece| v1::BackupPiece { data: piece.data, ..Default::default() }).boxed())
}

fn interrupted(error: ClientError) -> Failure {
    let failure = Failure::from(error);
    let is_incomplete = failure.code == Some(ErrorCode::IncompleteBackup.to_string());
    Failure { hint: if is_incomplete { INCOMPLETE } else { RETRY }.into(), ..failure }
}
