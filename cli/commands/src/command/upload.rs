//! `yard files put`: uploads local files to a running job, or to a volume.

use crate::args::FilesPutArgs;
use crate::failure::{Failure, exit};
use crate::output::print_message;
use crate::session::Session;
use bytes::Bytes;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use yard_client::{FileWriter, WriteError};
use yard_common::limits::{LOG_READ_BYTES_MAX, TRANSFER_FILES_MAX};
use yard_present::text;
use yard_proto::v1;
use yard_runtime::digest::Sha256;
use yard_sdk::files::{FileLocation, is_directory};

/// The error code for an upload to a job that is not running.
const WRONG_STATE_CODE: &str = "Y2004";
/// The most bytes that are read from a file and sent in one chunk. Logs have the same limit.
const CHUNK_BYTES_MAX: usize = LOG_READ_BYTES_MAX;

/// Runs `yard files put`.
///
/// - A file is uploaded into the destination if that is an existing directory, and otherwise under
///   the destination's name.
/// - A directory is uploaded under the destination's name, even if the destination exists. So
///   repeating the command resumes an interrupted upload, instead of creating a subdirectory.
/// - If the destination ends with a slash, a file or a directory is always uploaded into it.
pub(super) async fn put(session: &Session, args: &FilesPutArgs) -> Result<u8, Failure> {
    let location = FileLocation::parse(std::slice::from_ref(&args.to))?;
    if location.is_whole_job() {
        let hint = format!("give one of the job's directories: {}scratch/", args.to);
        return Err(Failure::usage("cannot upload to the top level of a job", hint));
    }
    let to_failure = |error: io::Error| {
        let message = format!("{}: {error}", args.from.display());
        Failure::new(exit::NOT_FOUND, message, "check the path")
    };
    let source = args.from.canonicalize().map_err(to_failure)?;
    let is_source_directory = source.metadata().map_err(to_failure)?.is_dir();
    // Prefer the name as typed, so that a symlink keeps its name. A path such as `.` has a name
    // only once it is resolved.
    let source_name = args.from.file_name().or(source.file_name()).unwrap_or_default();
    let source_name = source_name.to_string_lossy().into_owned();
    let scope = args.scope.to_file_scope();
    let destination = location.resolve(session, &scope).await?;
    let has_trailing_slash = args.to.ends_with('/') || args.to.ends_with("/.");
    let (directory, name) = if has_trailing_slash
        || (!is_source_directory && is_directory(session, &destination).await?)
    {
        (destination, source_name)
    } else if is_top_level_directory(&destination) {
        // With an empty name, only the contents of the source directory are uploaded.
        (destination, String::new())
    } else {
        split_parent(destination)
    };
    let mut uploader = Uploader::new(session.client.write_files(directory));
    if is_source_directory {
        uploader.upload_directory(&source, name).await?
    } else {
        uploader.upload_file(&source, &name).await?
    }
    let Uploader { file_count, byte_count, skipped_count, .. } = uploader;
    let noun = if file_count == 1 { "file" } else { "files" };
    print_message(&format!("{}: {file_count} {noun}, {}", args.to, text::bytes(byte_count)));
    if skipped_count > 0 {
        print_message(&format!("note: skipped symlinks and special files: {skipped_count}"));
    }
    Ok(0)
}

/// Whether a remote path is a top-level directory, which always exists: a volume, an output or
/// `scratch`.
fn is_top_level_directory(remote_path: &v1::FilePlace) -> bool {
    let path = remote_path.path.trim_matches('/');
    path.is_empty() || (remote_path.root() == v1::FileRoot::Output && !path.contains('/'))
}

/// Splits a remote path into its parent directory and its file name.
fn split_parent(remote_path: v1::FilePlace) -> (v1::FilePlace, String) {
    let path = remote_path.path.trim_end_matches('/').to_string();
    let (parent, name) = path.rsplit_once('/').unwrap_or(("", &path));
    (v1::FilePlace { path: parent.into(), ..remote_path }, name.to_string())
}

/// Uploads files, and counts them.
struct Uploader {
    writer: FileWriter,
    file_count: usize,
    byte_count: u64,
    /// The number of skipped entries: symlinks, special files, and names that are not UTF-8.
    skipped_count: usize,
}

impl Uploader {
    fn new(writer: FileWriter) -> Uploader {
        Uploader { writer, file_count: 0, byte_count: 0, skipped_count: 0 }
    }

    /// Uploads the directory `source` recursively as `target`. If `target` is empty, uploads only
    /// its contents.
    async fn upload_directory(&mut self, source: &Path, target: String) -> Result<(), Failure> {
        let mut pending_directories = vec![(source.to_path_buf(), target)];
        let mut entry_count = 0;
        while let Some((source, target)) = pending_directories.pop() {
            let to_failure = |error: io::Error| read_failure(&source, &error);
            if !target.is_empty() {
                let mode = source.metadata().map_err(to_failure)?.permissions().mode();
                let result = self.writer.make_directory(&target, mode).await;
                result.map_err(|error| upload_failure(error, &source))?;
            }
            let entries: io::Result<Vec<_>> = source.read_dir().map_err(to_failure)?.collect();
            let mut entries = entries.map_err(to_failure)?;
            entries.sort_by_key(std::fs::DirEntry::file_name);
            entry_count += entries.len();
            if entry_count > TRANSFER_FILES_MAX {
                let message =
                    format!("cannot upload more than {TRANSFER_FILES_MAX} files and directories");
                return Err(Failure::usage(message, "upload the subdirectories one by one"));
            }
            for entry in entries {
                let file_type = entry.file_type().map_err(to_failure)?;
                let target_path =
                    |name: &str| format!("{target}/{name}").trim_start_matches('/').to_string();
                // A name that is not UTF-8 is skipped: it cannot be part of a path in the API.
                match entry.file_name().to_str().map(target_path) {
                    Some(target) if file_type.is_dir() => {
                        pending_directories.push((entry.path(), target))
                    }
                    Some(target) if file_type.is_file() => {
                        self.upload_file(&entry.path(), &target).await?
                    }
                    Some(_) | None => self.skipped_count += 1,
                }
            }
        }
        Ok(())
    }

    async fn upload_file(&mut self, source: &Path, target: &str) -> Result<(), Failure> {
        let to_failure = |error: io::Error| read_failure(source, &error);
        let file = File::open(source).map_err(to_failure)?;
        let metadata = file.metadata().map_err(to_failure)?;
        let mode = metadata.permissions().mode();
        let mut bytes_read = 0;
        let mut read_chunk = |offset: u64| {
            let mut chunk = vec![0; CHUNK_BYTES_MAX];
            let read_len = file.read_at(&mut chunk, offset)?;
            chunk.truncate(read_len);
            bytes_read = offset + read_len as u64;
            Ok(Bytes::from(chunk))
        };
        let upload_id = file_version_id(source, &metadata);
        let result = self.writer.write((target, mode), upload_id, &mut read_chunk).await;
        result.map_err(|error| upload_failure(error, source))?;
        self.file_count += 1;
        self.byte_count += bytes_read;
        Ok(())
    }
}

/// Identifies the current version of a file, so that an upload resumes only if the file is
/// unchanged.
fn file_version_id(path: &Path, metadata: &std::fs::Metadata) -> [u8; 16] {
    let mut hasher = Sha256::default();
    hasher.update(path.as_os_str().as_bytes());
    for attribute in [metadata.len().cast_signed(), metadata.mtime(), metadata.mtime_nsec()] {
        hasher.update(&attribute.to_le_bytes());
    }
    hasher.update(&metadata.ino().to_le_bytes());
    let mut id = [0; 16];
    id.copy_from_slice(&hasher.finish()[..16]);
    id
}

fn upload_failure(error: WriteError, source: &Path) -> Failure {
    match error {
        WriteError::Client(error) => {
            let mut failure = Failure::from(error);
            if failure.code.as_deref() == Some(WRONG_STATE_CODE) && failure.fix.is_empty() {
                failure.fix = "upload to a running job, or to a volume".into();
            }
            failure
        }
        WriteError::Source(error) => read_failure(source, &error),
    }
}

fn read_failure(path: &Path, error: &io::Error) -> Failure {
    Failure::new(
        exit::FAILED,
        format!("cannot read {}: {error}", path.display()),
        /* fix */ "",
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn roots_and_whole_outputs_are_top_level_directories() {
        let scratch = v1::FileRoot::Temp;
        let output = v1::FileRoot::Output;
        for (root, path, expected) in [
            (scratch, "", true),
            (scratch, "in", false),
            (output, "model", true),
            (output, "model/", true),
            (output, "model/in", false),
        ] {
            let root = root.into();
            let path = path.into();
            let remote_path = v1::FilePlace { root, path, ..v1::FilePlace::default() };
            assert_eq!(is_top_level_directory(&remote_path), expected, "{remote_path:?}");
        }
    }
}
