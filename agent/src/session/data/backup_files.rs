//! Stores the scheduled backups of a cluster that has no bucket. They arrive encrypted.
//!
//! **Invariants.** A file appears only when it is complete. Only files with the name of a scheduled
//! backup are listed, created or deleted, and an existing directory keeps its owner and mode.

use super::{DataError, Reply, ReplySender, Request, ServeError, run_blocking};
use crate::limits::BACKUP_FILES_LISTED_MAX;
use std::fs::{self, DirBuilder};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use tonic::Streaming;
use yard_proto::internal::{
    BackupFile, BackupFileList, BackupFilesRequest, CoordinatorDataMessage,
};
use yard_runtime::atomic_file::AtomicFile;
use yard_runtime::files::{FileError, PRIVATE_MODE};

/// The form of a backup's name: `x` is a hexadecimal digit of the cluster id, and `9` is a digit.
const NAME_PATTERN: &str = "xxxxxxxxxxxxxxxxxxxxxxxxxxxxxxxx-99999999T999999Z.backup.age";

pub(super) async fn handle_request(
    request: BackupFilesRequest,
    replies: &ReplySender,
    inputs: &mut Streaming<CoordinatorDataMessage>,
) -> Result<(), ServeError> {
    let BackupFilesRequest { directory, store_name, delete_names } = request;
    let directory = PathBuf::from(directory);
    let store_name = Some(store_name).filter(|name| !name.is_empty());
    let are_names_valid = store_name.iter().chain(&delete_names).all(|name| is_backup_name(name));
    if !directory.is_absolute() || !are_names_valid {
        return Err(DataError::not_allowed("the path is not that of a scheduled backup").into());
    }
    if let Some(name) = store_name {
        receive_file(directory.clone(), name, inputs).await?;
    }
    let list = run_blocking(move || {
        create_directory(&directory)?;
        for path in delete_names.iter().map(|name| directory.join(name)) {
            fs::remove_file(&path).map_err(|error| io_error("delete", &path, &error))?;
        }
        list_files(&directory).map_err(|error| io_error("list", &directory, &error))
    });
    Ok(replies.send(Reply::BackupFiles(list.await?)).await?)
}

async fn receive_file(
    directory: PathBuf,
    name: String,
    inputs: &mut Streaming<CoordinatorDataMessage>,
) -> Result<(), ServeError> {
    let path = directory.join(name);
    let mut file = run_blocking(move || {
        create_directory(&directory)?;
        AtomicFile::create(&directory, PRIVATE_MODE).map_err(|error| file_error(&error))
    })
    .await?;
    loop {
        let message = inputs.message().await.ok().flatten();
        let Some(Request::BackupPiece(piece)) = message.and_then(|message| message.payload) else {
            return Err(ServeError::Disconnected);
        };
        let path = path.clone();
        if piece.is_empty() {
            let commit = move || file.commit(&path).map_err(|error| file_error(&error));
            return Ok(run_blocking(commit).await?);
        }
        file = run_blocking(move || {
            file.file().write_all(&piece).map_err(|error| io_error("write", &path, &error))?;
            Ok(file)
        })
        .await?;
    }
}

fn create_directory(directory: &Path) -> Result<(), DataError> {
    let create = || {
        directory.parent().map_or(Ok(()), fs::create_dir_all)?;
        DirBuilder::new().recursive(true).mode(0o700).create(directory)
    };
    create().map_err(|error| io_error("create", directory, &error))
}

fn list_files(directory: &Path) -> io::Result<BackupFileList> {
    let backups = fs::read_dir(directory)?.flatten().filter_map(|entry| {
        let name = entry.file_name().into_string().ok().filter(|name| is_backup_name(name))?;
        let metadata = entry.metadata().ok().filter(fs::Metadata::is_file)?;
        Some(BackupFile { name, size_bytes: metadata.len() })
    });
    let disk = rustix::fs::statvfs(directory)?;
    Ok(BackupFileList {
        files: backups.take(BACKUP_FILES_LISTED_MAX).collect(),
        disk_bytes: disk.f_blocks.saturating_mul(disk.f_frsize),
        free_bytes: disk.f_bavail.saturating_mul(disk.f_frsize),
    })
}

fn is_backup_name(name: &str) -> bool {
    let is_match = |(byte, pattern): (u8, u8)| match pattern {
        b'x' => byte.is_ascii_hexdigit(),
        b'9' => byte.is_ascii_digit(),
        literal => byte == literal,
    };
    name.len() == NAME_PATTERN.len() && name.bytes().zip(NAME_PATTERN.bytes()).all(is_match)
}

fn io_error(verb: &str, path: &Path, error: &io::Error) -> DataError {
    DataError::io(format!("cannot {verb} {}: {error}", path.display()))
}

fn file_error(error: &FileError) -> DataError {
    let cause = std::error::Error::source(error).map(|cause| format!(": {cause}"));
    DataError::io(format!("{error}{}", cause.unwrap_or_default()))
}
