//! Copies files of this machine to a job that runs, or to a volume.

use crate::args::FilesPutArgs;
use crate::failure::{Failure, exit};
use crate::output::say;
use crate::session::Session;
use bytes::Bytes;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt, PermissionsExt};
use std::path::Path;
use yard_client::{FileWriter, WriteError};
use yard_common::limits::{FILES_COPIED_MAX, LOG_READ_BYTES_MAX};
use yard_present::text;
use yard_proto::v1;
use yard_runtime::digest::Sha256;
use yard_sdk::files::{Place, is_directory};

/// What is refused for a job that does not run.
const WRONG_STATE: &str = "Y2004";

/// Copies a file into a directory that is there, else under the name that is given. A directory
/// becomes the place: so the same command goes on with one that broke off.
pub(super) async fn put(session: &Session, args: &FilesPutArgs) -> Result<u8, Failure> {
    let place = Place::read_all(std::slice::from_ref(&args.to))?;
    if place.is_whole_job() {
        let hint = format!("give one of the job's directories: {}scratch/", args.to);
        return Err(Failure::usage("cannot upload to the top level of a job", hint));
    }
    let local = |error: io::Error| {
        let message = format!("{}: {error}", args.from.display());
        Failure::new(exit::NOT_FOUND, message, "check the path")
    };
    let from = args.from.canonicalize().map_err(local)?;
    let is_tree = from.metadata().map_err(local)?.is_dir();
    // A link gives its own name; `.` has none.
    let own = args.from.file_name().or(from.file_name()).unwrap_or_default();
    let own = own.to_string_lossy().into_owned();
    let to = place.find(session, &args.spot.scope()).await?;
    let goes_into = args.to.ends_with('/') || args.to.ends_with("/.");
    let (directory, name) = if goes_into || (!is_tree && is_directory(session, &to).await?) {
        (to, own)
    } else if is_top(&to) {
        (to, String::new())
    } else {
        above(to)
    };
    let mut copy = Copy::new(session.client.write_files(directory));
    if is_tree {
        copy.directory(&from, name).await?
    } else {
        copy.file(&from, &name).await?
    }
    let Copy { files, bytes, left_out, .. } = copy;
    let noun = if files == 1 { "file" } else { "files" };
    say(&format!("{}: {files} {noun}, {}", args.to, text::bytes(bytes)));
    if left_out > 0 {
        say(&format!("note: skipped symlinks and special files: {left_out}"));
    }
    Ok(0)
}

/// Whether a place is a directory that is always there: a volume, an output, `scratch`.
fn is_top(place: &v1::FilePlace) -> bool {
    let path = place.path.trim_matches('/');
    path.is_empty() || (place.root() == v1::FileRoot::Output && !path.contains('/'))
}

/// The directory that a path is in, and its name there.
fn above(place: v1::FilePlace) -> (v1::FilePlace, String) {
    let path = place.path.trim_end_matches('/').to_string();
    let (above, name) = path.rsplit_once('/').unwrap_or(("", &path));
    (v1::FilePlace { path: above.into(), ..place }, name.to_string())
}

struct Copy {
    writer: FileWriter,
    files: usize,
    bytes: u64,
    /// Links, and what is neither file nor directory.
    left_out: usize,
}

impl Copy {
    fn new(writer: FileWriter) -> Copy {
        Copy { writer, files: 0, bytes: 0, left_out: 0 }
    }

    /// Copies a directory; without a name: what is in it.
    async fn directory(&mut self, from: &Path, to: String) -> Result<(), Failure> {
        let mut open = vec![(from.to_path_buf(), to)];
        let mut count = 0;
        while let Some((from, to)) = open.pop() {
            let local = |error: io::Error| unreadable(&from, &error);
            if !to.is_empty() {
                let mode = from.metadata().map_err(local)?.permissions().mode();
                let made = self.writer.make_directory(&to, mode).await;
                made.map_err(|error| refused(error, &from))?;
            }
            let entries: io::Result<Vec<_>> = from.read_dir().map_err(local)?.collect();
            let mut entries = entries.map_err(local)?;
            entries.sort_by_key(std::fs::DirEntry::file_name);
            count += entries.len();
            if count > FILES_COPIED_MAX {
                let message =
                    format!("cannot upload more than {FILES_COPIED_MAX} files and directories");
                return Err(Failure::usage(message, "upload the subdirectories one by one"));
            }
            for entry in entries {
                let kind = entry.file_type().map_err(local)?;
                // Names that are no text can be said by no path.
                let inside =
                    |name: &str| format!("{to}/{name}").trim_start_matches('/').to_string();
                match entry.file_name().to_str().map(inside) {
                    Some(to) if kind.is_dir() => open.push((entry.path(), to)),
                    Some(to) if kind.is_file() => self.file(&entry.path(), &to).await?,
                    Some(_) | None => self.left_out += 1,
                }
            }
        }
        Ok(())
    }

    async fn file(&mut self, from: &Path, to: &str) -> Result<(), Failure> {
        let local = |error: io::Error| unreadable(from, &error);
        let file = File::open(from).map_err(local)?;
        let found = file.metadata().map_err(local)?;
        let mode = found.permissions().mode();
        let mut bytes = 0;
        let mut read = |offset: u64| {
            let mut piece = vec![0; LOG_READ_BYTES_MAX];
            let count = file.read_at(&mut piece, offset)?;
            piece.truncate(count);
            bytes = offset + count as u64;
            Ok(Bytes::from(piece))
        };
        let id = id_of(from, &found);
        let written = self.writer.write((to, mode), id, &mut read).await;
        written.map_err(|error| refused(error, from))?;
        self.files += 1;
        self.bytes += bytes;
        Ok(())
    }
}

/// Names a file as it is now: a later try goes on only with the same.
fn id_of(path: &Path, found: &std::fs::Metadata) -> [u8; 16] {
    let mut hash = Sha256::default();
    hash.update(path.as_os_str().as_bytes());
    for mark in [found.len().cast_signed(), found.mtime(), found.mtime_nsec()] {
        hash.update(&mark.to_le_bytes());
    }
    hash.update(&found.ino().to_le_bytes());
    let mut id = [0; 16];
    id.copy_from_slice(&hash.finish()[..16]);
    id
}

fn refused(error: WriteError, from: &Path) -> Failure {
    match error {
        WriteError::Client(error) => {
            let mut failure = Failure::from(error);
            if failure.code.as_deref() == Some(WRONG_STATE) && failure.hint.is_empty() {
                failure.hint = "upload to a running job, or to a volume".into();
            }
            failure
        }
        WriteError::Source(error) => unreadable(from, &error),
    }
}

fn unreadable(path: &Path, error: &io::Error) -> Failure {
    Failure::new(exit::REFUSED, format!("cannot read {}: {error}", path.display()), "")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_that_is_always_there_gets_what_is_in_another() {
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
            let place = v1::FilePlace { root, path, ..v1::FilePlace::default() };
            assert_eq!(is_top(&place), expected, "{place:?}");
        }
    }
}
