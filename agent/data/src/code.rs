//! Two helper processes for bundles. One unpacks a bundle, such as a job's code. The other packs a
//! directory of outputs.
//!
//! - `yard unpack` runs as the job's user, and reads the bundle from standard input.
//! - `yard pack` switches to the job's user, and reads paths that each end with a NUL byte. For
//!   each, it prints the length of the bundle as a big-endian `u64`, and then the bundle. For a
//!   directory on its command line, it prints only the bundle.

use std::error::Error;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Write};
use std::io::{BufRead, BufWriter};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::path::Path;
use std::path::PathBuf;
use std::process::ExitCode;
use yard_agent_base::account::resolve_account_argument;
use yard_agent_sys::become_user;
use yard_common::limits::CODE_MANIFEST_BYTES_MAX;
use yard_runtime::archive::{DirectoryArchive, ScanMode, unpack};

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
pub fn pack_main(account: &str, directory: Option<PathBuf>) -> ExitCode {
    print_error_and_get_exit_code(
        "the directory cannot be read",
        pack_to_stdout(account, directory),
    )
}

fn pack_to_stdout(
    account_argument: &str,
    only_directory: Option<PathBuf>,
) -> Result<(), Box<dyn Error>> {
    if let Some(identity) = resolve_account_argument(account_argument)? {
        become_user(&identity)?;
    }
    let stdout = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    // The default size of a pipe would wake the agent 16 times as often.
    let _ = rustix::pipe::fcntl_setpipe_size(&stdout, 1 << 20);
    let mut stdout = BufWriter::new(stdout);
    let mut pack = |directory: PathBuf, has_length: bool| -> Result<(), Box<dyn Error>> {
        let archive = DirectoryArchive::scan(&directory, ScanMode::Output, &|_, _| {})?;
        if has_length {
            let content_bytes: u64 = archive.segments().iter().map(|segment| segment.len).sum();
            stdout.write_all(&(archive.prefix().len() as u64 + content_bytes).to_be_bytes())?;
        }
        stdout.write_all(archive.prefix())?;
        for position in 0..archive.segments().len() {
            stdout.write_all(&archive.read_segment(position)?)?;
        }
        Ok(stdout.flush()?)
    };
    if let Some(directory) = only_directory {
        return pack(directory, /* has_length */ false);
    }
    let mut paths = io::stdin().lock().split(0);
    paths.try_for_each(|path| pack(OsString::from_vec(path?).into(), /* has_length */ true))
}

/// Prints an error, if any, after `context`, and returns the exit code.
fn print_error_and_get_exit_code(context: &str, outcome: Result<(), Box<dyn Error>>) -> ExitCode {
    let Err(error) = outcome else { return ExitCode::SUCCESS };
    let cause = error.source().map_or(String::new(), |cause| format!(": {cause}"));
    eprintln!("{context}: {error}{cause}");
    ExitCode::FAILURE
}
