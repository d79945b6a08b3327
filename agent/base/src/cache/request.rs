//! The messages between a prepare step and the program that fills cache entries, which runs as the
//! job's user.
//!
//! The step's request and the program's response use one file in the shim's directory, which the
//! program receives as its standard input. The job has no other access to that file.

use super::{CacheKind, is_entry_key};
use crate::paths::Paths;
use crate::prepare_error::PrepareError;
use minicbor::{Decode, Encode};
use std::collections::BTreeSet;
use std::fs::{File, OpenOptions};
use std::io::{self, Read, Seek, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// The size limit for reading a response. A valid response is far smaller: it has only a few lines
/// for each input or package environment.
const RESPONSE_BYTES_MAX: u64 = 256 * 1024;

/// Writes a request into a shim's directory. Returns the file for the program's standard input.
pub fn write_request(
    shim_dir: &Path,
    kind: CacheKind,
    request: &impl Encode<()>,
) -> Result<File, PrepareError> {
    write_request_file(shim_dir.join(kind.name()), request)
}

/// Like [`write_request`], for a program that fills no cache.
pub fn write_request_file(path: PathBuf, request: &impl Encode<()>) -> Result<File, PrepareError> {
    let bytes = minicbor::to_vec(request).expect("writing to memory does not fail");
    let mut options = OpenOptions::new();
    let file = options.read(true).write(true).create(true).truncate(true).mode(0o600).open(&path);
    let write_result = file.and_then(|mut file| file.write_all(&bytes).map(|()| file));
    write_result.map_err(|source| PrepareError::FileAccess { path, source })
}

/// Reads this program's request from standard input. Also returns the writer for the response.
pub fn read_request<T: for<'b> Decode<'b, ()>>() -> io::Result<(T, ResponseWriter)> {
    let mut file = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    let mut bytes = Vec::new();
    file.rewind()?;
    file.read_to_end(&mut bytes)?;
    let request = minicbor::decode(&bytes).map_err(io::Error::other)?;
    Ok((request, ResponseWriter { file, still_holds_request: true }))
}

/// Writes a program's response, line by line. The first line overwrites the request.
#[derive(Debug)]
pub struct ResponseWriter {
    file: File,
    /// Whether the file still contains the request, because no line has been written yet.
    still_holds_request: bool,
}

impl ResponseWriter {
    /// Appends a line. If the line is an entry's key, that entry is protected from eviction from
    /// now on. For a key, the caller must hold the entry's lock during this call.
    pub fn write_line(&mut self, line: &str) -> io::Result<()> {
        if std::mem::take(&mut self.still_holds_request) {
            self.file.set_len(0)?;
            self.file.rewind()?;
        }
        self.file.write_all(format!("{line}\n").as_bytes())
    }
}

/// The lines of a program's response; empty if it cannot be read. They are untrusted, since the
/// program ran as the job's user.
pub fn read_response(shim_dir: &Path, kind: CacheKind) -> Vec<String> {
    try_read_response(shim_dir, kind).unwrap_or_default()
}

fn try_read_response(shim_dir: &Path, kind: CacheKind) -> io::Result<Vec<String>> {
    let mut bytes = Vec::new();
    match File::open(shim_dir.join(kind.name())) {
        Ok(file) => drop(file.take(RESPONSE_BYTES_MAX).read_to_end(&mut bytes)?),
        Err(error) if is_missing(&error) => {}
        Err(error) => return Err(error),
    }
    // The file may still contain the binary request, which counts as an empty response.
    let text = String::from_utf8(bytes).unwrap_or_default();
    Ok(text.lines().map(str::to_string).collect())
}

/// The keys of all entries that assignments on this node use. Fails if a response cannot be read,
/// since that response could list any entry.
pub fn keys_in_use(paths: &Paths) -> io::Result<BTreeSet<String>> {
    let mut keys = BTreeSet::new();
    let shim_dirs = match std::fs::read_dir(paths.shim_dirs_root()) {
        Err(error) if is_missing(&error) => return Ok(keys),
        shim_dirs => shim_dirs?,
    };
    for shim_dir in shim_dirs {
        let shim_dir = shim_dir?.path();
        for kind in CacheKind::ALL {
            keys.extend(
                try_read_response(&shim_dir, kind)?.into_iter().filter(|line| is_entry_key(line)),
            );
        }
    }
    Ok(keys)
}

fn is_missing(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_not_mistaken_for_a_response() {
        let shim_dir = tempfile::tempdir().unwrap();
        let request = ("/cache/packages/1000", vec![200u8; 32]);
        let file = write_request(shim_dir.path(), CacheKind::Packages, &request).unwrap();
        assert!(
            !read_response(shim_dir.path(), CacheKind::Packages)
                .iter()
                .any(|line| is_entry_key(line))
        );
        let mut response = ResponseWriter { file, still_holds_request: true };
        let key = super::super::compute_key([&b"a"[..]]);
        response.write_line(&key).unwrap();
        response.write_line("../../../etc").unwrap();
        assert_eq!(read_response(shim_dir.path(), CacheKind::Packages), [&*key, "../../../etc"]);
        assert!(is_entry_key(&key) && !is_entry_key("../../../etc"));
        assert_eq!(read_response(shim_dir.path(), CacheKind::Inputs), [""; 0]);
    }
}
