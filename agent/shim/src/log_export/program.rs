//! `yard deliver`, the internal subcommand of the log export. Without arguments, it is the
//! *writer*: it writes the exported logs that the agent sends to it. With arguments, it only
//! creates an attempt's subdirectory.
//!
//! **Invariant:** the bytes that the writer has acknowledged to the agent are on the network file
//! system, not only in this node's page cache. Such a file system may accept writes and fail them
//! later, and may lose one write but store the next. So every write is flushed, and a file never
//! extends past data that was lost. Flushing also means that a hung file system ties up the node's
//! memory for at most one write per export directory.

use super::ExportTarget;
use super::directory::ExportDirectory;
use super::message::{WriterReply, WriterRequest};
use crate::limits::LOG_EXPORT_OPEN_FILES_MAX;
use minicbor::Decode;
use nix::errno::Errno;
use nix::sys::stat::{Mode, umask};
use nix::unistd::{Pid, getppid};
use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::process::ExitCode;
use yard_agent_base::wire::{encode_frame, read_frame};
use yard_agent_sys::{UnixIdentity, become_user};
use yard_common::limits::LOG_EXPORT_MESSAGE_BYTES_MAX;

/// Creates the attempt's subdirectory, and prints any error. The shim runs this before the ranks
/// start, and a failure exit code fails the attempt. After a transient error, the exit code is 0:
/// the logs stay on the node in the meantime.
#[must_use]
pub fn create_subdirectory(directory_path: &str, subdirectory: &str, node: &str) -> ExitCode {
    let result = ExportDirectory::open(Path::new(directory_path))
        .and_then(|directory| directory.open_subdirectory(subdirectory).map(drop));
    let Err(error) = result else { return ExitCode::SUCCESS };
    let errno = Errno::from_raw(error.raw_os_error().unwrap_or(0));
    let is_transient = matches!(errno, Errno::ENOSPC | Errno::EDQUOT | Errno::EROFS);
    eprintln!(
        "logs.dir: cannot create {directory_path}/{subdirectory} on node {node}: {}",
        errno.desc()
    );
    if is_transient {
        eprintln!("the logs stay on the node, and are exported once the directory is writable");
        return ExitCode::SUCCESS;
    }
    let uid = nix::unistd::geteuid();
    eprintln!(
        "create {directory_path} on every node, writable by user {uid}, or choose another directory"
    );
    ExitCode::FAILURE
}

/// Serves the agent's requests until stdin is closed.
#[must_use]
pub fn run_writer() -> ExitCode {
    match serve() {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("cannot export logs: {error}");
            ExitCode::FAILURE
        }
    }
}

fn serve() -> io::Result<()> {
    let mut input = io::stdin().lock();
    let mut output = io::stdout().lock();
    let agent_pid = getppid();
    let Some(target) = next_message::<ExportTarget>(&mut input)? else { return Ok(()) };
    if let Some((uid, gid, groups)) = target.identity {
        become_user(&UnixIdentity { uid, gid, groups })?;
    }
    umask(Mode::from_bits_truncate(target.umask));
    let mut files = ExportFiles {
        agent_pid,
        directory_path: target.dir,
        directory: None,
        open_files: BTreeMap::new(),
        access_clock: 0,
    };
    while let Some(request) = next_message::<WriterRequest>(&mut input)? {
        let reply = files.handle_request(&request).unwrap_or_else(|error| {
            // Reopen the directory for the next request: its file system may have been unmounted.
            files.directory = None;
            WriterReply::Failed(error.raw_os_error().unwrap_or(nix::libc::EIO))
        });
        output.write_all(&encode_frame(&reply))?;
        output.flush()?;
    }
    Ok(())
}

/// Reads the agent's next message; `None` once the agent has closed the pipe.
fn next_message<T: for<'b> Decode<'b, ()>>(input: &mut dyn Read) -> io::Result<Option<T>> {
    let body = read_frame(input, LOG_EXPORT_MESSAGE_BYTES_MAX)?;
    body.map(|body| minicbor::decode(&body).map_err(io::Error::other)).transpose()
}

/// Fails if the agent that started this process has exited. A new agent may have continued the
/// export while this process was blocked. Both writers would write the same bytes, but this process
/// must not truncate the other's data.
fn ensure_parent_is(agent_pid: Pid) -> io::Result<()> {
    if getppid() == agent_pid { Ok(()) } else { Err(Errno::ESRCH.into()) }
}

/// Truncates a file to `len` and flushes it, unless the agent has exited.
fn truncate_file(file: &File, len: u64, agent_pid: Pid) -> io::Result<()> {
    ensure_parent_is(agent_pid)?;
    file.set_len(len)?;
    file.sync_all()
}

/// A file that is kept open.
struct OpenFile {
    file: File,
    /// The value of `ExportFiles::access_clock` at the file's last access.
    last_access_tick: u64,
}

/// The files being written. The most recently used ones stay open.
struct ExportFiles {
    /// The agent that started this process.
    agent_pid: Pid,
    directory_path: String,
    /// The open directory; `None` until it is first needed, and after an error.
    directory: Option<ExportDirectory>,
    /// Open files by path.
    open_files: BTreeMap<String, OpenFile>,
    /// A logical clock that ticks at each file access, to find the least recently used file.
    access_clock: u64,
}

impl ExportFiles {
    fn handle_request(&mut self, request: &WriterRequest) -> io::Result<WriterReply> {
        match request {
            WriterRequest::Open { path, acknowledged_len } => {
                self.open_files.remove(path);
                let agent_pid = self.agent_pid;
                let file = self.ensure_file_open(path)?;
                let len = file.metadata()?.len();
                let acknowledged_len = acknowledged_len.unwrap_or(len);
                if len > acknowledged_len {
                    truncate_file(file, acknowledged_len, agent_pid)?;
                }
                Ok(WriterReply::Size(len.min(acknowledged_len)))
            }
            WriterRequest::Write { path, offset, data } => {
                let agent_pid = self.agent_pid;
                let file = self.ensure_file_open(path)?;
                ensure_parent_is(agent_pid)?;
                let write_result = file.write_all_at(data, *offset).and_then(|()| file.sync_data());
                if let Err(error) = write_result {
                    // Remove the partial write, since the file system may have stored its end
                    // without its beginning. If this truncation fails, the next `Open` repeats it.
                    let _ = truncate_file(file, *offset, agent_pid);
                    return Err(error);
                }
                Ok(WriterReply::Done)
            }
            WriterRequest::Close(path) => {
                let file = match self.open_files.remove(path) {
                    Some(OpenFile { file, .. }) => file,
                    None => self.ensure_directory_open()?.open_file(path)?,
                };
                file.sync_all()?;
                Ok(WriterReply::Done)
            }
        }
    }

    fn ensure_directory_open(&mut self) -> io::Result<&ExportDirectory> {
        if self.directory.is_none() {
            self.directory = Some(ExportDirectory::open(Path::new(&self.directory_path))?);
        }
        self.directory.as_ref().ok_or_else(|| Errno::ENOENT.into())
    }

    fn ensure_file_open(&mut self, path: &str) -> io::Result<&File> {
        self.access_clock += 1;
        if !self.open_files.contains_key(path) {
            let file = self.ensure_directory_open()?.open_file(path)?;
            self.open_files.insert(path.to_string(), OpenFile { file, last_access_tick: 0 });
        }
        if let Some(open_file) = self.open_files.get_mut(path) {
            open_file.last_access_tick = self.access_clock;
        }
        while self.open_files.len() > LOG_EXPORT_OPEN_FILES_MAX {
            let oldest =
                self.open_files.iter().min_by_key(|(_, open_file)| open_file.last_access_tick);
            let Some(oldest_path) = oldest.map(|(path, _)| path.clone()) else { break };
            self.open_files.remove(&oldest_path);
        }
        let file = self.open_files.get(path).map(|open_file| &open_file.file);
        file.ok_or_else(|| Errno::ENOENT.into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn export_files(directory_path: &Path, agent_pid: Pid) -> ExportFiles {
        let directory_path = directory_path.display().to_string();
        ExportFiles {
            agent_pid,
            directory_path,
            directory: None,
            open_files: BTreeMap::new(),
            access_clock: 0,
        }
    }

    fn write_request(offset: u64, data: &[u8]) -> WriterRequest {
        WriterRequest::Write { path: "8/0.out".into(), offset, data: data.into() }
    }

    fn open_request(acknowledged_len: Option<u64>) -> WriterRequest {
        WriterRequest::Open { path: "8/0.out".into(), acknowledged_len }
    }

    #[test]
    fn unacknowledged_bytes_are_truncated() {
        let directory = tempfile::tempdir().unwrap();
        let mut files = export_files(directory.path(), getppid());
        assert_eq!(files.handle_request(&open_request(None)).unwrap(), WriterReply::Size(0));
        assert_eq!(files.handle_request(&write_request(0, b"abc")).unwrap(), WriterReply::Done);
        // Simulate a write of which the file system stored the end, but not the beginning.
        let path = directory.path().join("8/0.out");
        std::fs::write(&path, b"abc\0\0\0gh").unwrap();
        assert_eq!(files.handle_request(&open_request(Some(3))).unwrap(), WriterReply::Size(3));
        assert_eq!(std::fs::read(&path).unwrap(), b"abc");
        // A file that is shorter than the acknowledged length is not extended.
        assert_eq!(files.handle_request(&open_request(Some(9))).unwrap(), WriterReply::Size(3));
        assert_eq!(files.handle_request(&open_request(None)).unwrap(), WriterReply::Size(3));
    }

    #[test]
    fn a_writer_whose_agent_has_exited_changes_no_file() {
        let directory = tempfile::tempdir().unwrap();
        let mut files = export_files(directory.path(), getppid());
        files.handle_request(&write_request(0, b"abcdef")).unwrap();
        files.agent_pid = nix::unistd::getpid();
        for request in [write_request(2, b"xx"), open_request(Some(2))] {
            let error = files.handle_request(&request).unwrap_err();
            assert_eq!(error.raw_os_error(), Some(nix::libc::ESRCH), "{request:?}");
        }
        assert_eq!(std::fs::read(directory.path().join("8/0.out")).unwrap(), b"abcdef");
    }
}
