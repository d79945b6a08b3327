//! Two helper processes for bundles. One unpacks a bundle, such as a job's code. The other packs a
//! directory of outputs.
//!
//! - `yard unpack` runs as the job's user, and reads the bundle from standard input.
//! - `yard pack` switches to the job's user, and writes the bundle to standard output.

use std::collections::HashMap;
use std::error::Error;
use std::ffi::OsStr;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;
use std::process::ExitCode;
use yard_agent_base::account::resolve_account_argument;
use yard_agent_base::subprogram::PackMode;
use yard_agent_sys::become_user;
use yard_common::limits::{
    BATCHED_FILE_BYTES_MAX, CODE_BYTES_MAX, CODE_FILES_MAX, CODE_MANIFEST_BYTES_MAX,
    EVACUATED_FILES_MAX,
};
use yard_runtime::archive::{
    Entry, EntryKind, Manifest, ManifestError, build_manifest, hash_file, hash_files, unpack,
    write_contents,
};
use yard_runtime::download::make_target_relative;

/// Runs `yard unpack`.
#[must_use]
pub fn unpack_main(directory: &Path) -> ExitCode {
    print_error_and_get_exit_code("cannot unpack the job's code", unpack_stdin_to(directory))
}

fn unpack_stdin_to(directory: &Path) -> Result<(), Box<dyn Error>> {
    // Bypasses the small buffer of `Stdin`.
    let stream = File::from(io::stdin().as_fd().try_clone_to_owned()?);
    unpack(stream, directory, CODE_MANIFEST_BYTES_MAX)?;
    Ok(())
}

/// Runs `yard pack`.
#[must_use]
pub fn pack_main(account: &str, directory: &Path, mode: PackMode) -> ExitCode {
    print_error_and_get_exit_code(
        "the directory cannot be read",
        pack_to_stdout(account, directory, mode),
    )
}

fn pack_to_stdout(
    account_argument: &str,
    directory: &Path,
    mode: PackMode,
) -> Result<(), Box<dyn Error>> {
    let (files_max, bytes_max) = match mode {
        PackMode::Copy => (CODE_FILES_MAX, CODE_BYTES_MAX),
        PackMode::Evacuate | PackMode::EvacuateInChunks => (EVACUATED_FILES_MAX, u64::MAX),
    };
    let uses_chunks = mode == PackMode::EvacuateInChunks;
    if let Some(identity) = resolve_account_argument(account_argument)? {
        become_user(&identity)?;
    }
    let mut stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let mut total_bytes = 0u64;
    let mut chunk_hashes = HashMap::new();
    let manifest = build_manifest(directory, files_max, |path| {
        let len = path.metadata()?.len();
        total_bytes = total_bytes.saturating_add(len);
        if total_bytes > bytes_max {
            let limit_mib = bytes_max >> 20;
            return Err(io::Error::other(format!(
                "the directory exceeds the copy limit of {limit_mib} MiB"
            )));
        }
        if !uses_chunks || len <= BATCHED_FILE_BYTES_MAX as u64 {
            return hash_file(path);
        }
        let hash =
            hash_files(&[len], &|_| File::open(path), &|_, _, _| Ok(()), uses_chunks)?.remove(0);
        chunk_hashes.insert(hash.content, hash.chunk_hashes);
        Ok(hash.content)
    })?;
    let manifest = with_relative_links(&manifest, directory)?.with_chunk_hashes(&chunk_hashes);
    // A bundle starts with a header and the manifest, followed by the contents of the files.
    stdout.write_all(&Manifest::stream_prefix(&manifest.to_bytes()))?;
    let include_every_file = |_: &_| true;
    write_contents(directory, &manifest, include_every_file, &mut stdout)?;
    Ok(())
}

/// Rewrites absolute symlinks that point into `root` as relative ones, which also work in a copy.
fn with_relative_links(manifest: &Manifest, root: &Path) -> Result<Manifest, ManifestError> {
    let mut entries = manifest.entries().to_vec();
    for Entry { path, kind } in &mut entries {
        let EntryKind::Link(target) = kind else { continue };
        let link_directory = Path::new(OsStr::from_bytes(path)).parent().unwrap_or(Path::new(""));
        if let Some(relative_target) =
            make_target_relative(root, link_directory, OsStr::from_bytes(target).as_ref())
        {
            *target = relative_target.as_os_str().as_bytes().to_vec();
        }
    }
    Manifest::new(entries)
}

/// Prints an error, if any, after `context`, and returns the exit code.
fn print_error_and_get_exit_code(context: &str, outcome: Result<(), Box<dyn Error>>) -> ExitCode {
    let Err(error) = outcome else { return ExitCode::SUCCESS };
    let cause = error.source().map_or(String::new(), |cause| format!(": {cause}"));
    eprintln!("{context}: {error}{cause}");
    ExitCode::FAILURE
}
