//! `yard flush-results ACCOUNT PATH...`: flushes the results that a job has written to directories
//! of the user. It runs as that user, and in its own process, since such a path may hang.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use yard_agent_base::account::resolve_account_argument;
use yard_agent_base::flush::FlushBatch;
use yard_agent_sys::become_user;

/// Runs `yard flush-results`.
#[must_use]
pub fn main(account: &str, paths: &[PathBuf]) -> ExitCode {
    match flush_as_user(account, paths) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}

fn flush_as_user(account: &str, paths: &[PathBuf]) -> Result<(), Box<dyn Error>> {
    if let Some(identity) = resolve_account_argument(account)? {
        become_user(&identity)?;
    }
    for path in paths {
        if let Some(error) = flush(path).err().filter(is_lost_write) {
            return Err(format!("cannot write {} to disk: {error}", path.display()).into());
        }
    }
    Ok(())
}

/// Other errors mean that the job has not created the path, or that it exists only in the job's
/// own mounts.
fn is_lost_write(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(nix::libc::EIO | nix::libc::ENOSPC | nix::libc::EDQUOT))
}

fn flush(path: &Path) -> io::Result<()> {
    let path = path.canonicalize()?;
    let mut batch = FlushBatch::default();
    // With the path as its first file, the batch flushes the right file system if the path is a
    // mount point or a file.
    batch.add_path(&path);
    batch.add_tree(&path);
    batch.flush()?;
    // Any ancestor may be new. Those that the user cannot open are not.
    for directory in path.ancestors().skip(1).filter_map(|path| std::fs::File::open(path).ok()) {
        // Read-only file systems may refuse the call.
        let _ = directory.sync_all();
    }
    Ok(())
}
