//! `yard file-access`: a helper process that reads and writes files as another user. It reads its
//! request from the first frame of stdin, and writes replies to stdout for the agent to forward.
//!
//! **Invariants:** the process has one thread, and switches to that user before it accesses any
//! path that is not the agent's own. An upload gets its final name only when it is complete and its
//! hash matches. Until then it is a partial file in the same directory, from which an interrupted
//! upload resumes.

use super::DataError;
use super::file_batches::Tree;
use super::files::{FileReader, list_entries};
use super::safe_open::{EntryCreator, SafeRoot};
use bytes::Bytes;
use minicbor::{Decode, Encode};
use nix::errno::Errno;
use nix::fcntl::{OFlag, openat, renameat};
use nix::sys::stat::{Mode, fchmod, mkdirat, umask};
use nix::unistd::{UnlinkatFlags, geteuid, unlinkat};
use prost::Message;
use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use yard_agent_base::wire::{frame_of, read_frame, read_message};
use yard_agent_sys::{UnixIdentity, become_user};
use yard_common::limits::{INTERNAL_FRAME_BYTES_MAX, LOG_READ_BYTES_MAX};
use yard_proto::internal::agent_data_message::Payload as Reply;
use yard_proto::internal::{AgentDataMessage, FileData};
use yard_proto::v1::write_files_request::What as UploadMessage;
use yard_proto::v1::write_files_response::What as UploadReply;
use yard_proto::v1::{FileBegin, FileStored, RequestedFile, WriteFilesRequest, WriteFilesResponse};
use yard_runtime::digest::{Hash, Sha256, hex};

/// How often a followed file is checked for new data.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How often an empty frame is sent while a followed file does not grow, to show the agent that
/// this process is alive.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(5);
/// New files and directories are writable only by their owner.
const UMASK: u32 = 0o022;
/// Files are read in chunks of the same size as logs.
const CHUNK_BYTES: usize = LOG_READ_BYTES_MAX;
const UPLOAD_ID_BYTES: usize = 16;

/// The request that the helper process executes.
#[derive(Encode, Decode)]
pub(super) struct FileRequest {
    #[n(0)]
    pub(super) base: BaseDir,
    /// The uid, gid and supplementary groups to switch to. If `None`, the process switches to the
    /// directory's owner for `BaseDir::Attempt`, and otherwise keeps its user.
    #[n(1)]
    pub(super) identity: Option<(u32, u32, Vec<u32>)>,
    #[n(2)]
    pub(super) operation: Operation,
}

/// The directory that all paths of a request are relative to.
#[derive(Encode, Decode)]
pub(super) enum BaseDir {
    /// A directory of an attempt. Only the agent can change its ancestors.
    #[n(0)]
    Attempt(#[n(0)] String),
    /// The mount point of a volume, in a directory that only root can access.
    #[n(1)]
    Volume(#[n(0)] String),
    /// A volume that is a directory of this node and needs no mount. The user must be able to
    /// access it.
    #[n(2)]
    Local(#[n(0)] String),
}

#[derive(Encode, Decode)]
pub(super) enum Operation {
    #[n(0)]
    List {
        /// The directory to list.
        #[n(0)]
        path: String,
        /// Only names that sort after this one are listed.
        #[n(1)]
        after_name: String,
        #[n(2)]
        count_max: u32,
    },
    #[n(1)]
    Read {
        #[n(0)]
        path: String,
        #[n(1)]
        offset: u64,
        /// The number of bytes to read; 0 reads to the end of the file.
        #[n(2)]
        len: u64,
        #[n(3)]
        should_follow: bool,
    },
    /// Writes files into this directory. Their contents arrive on stdin, after the request.
    #[n(2)]
    Write(#[n(0)] String),
    /// Reads `files` below a directory or, if `files` is empty, lists that directory recursively.
    #[n(3)]
    Batch {
        #[n(0)]
        path: String,
        /// The path of each file, and the hash of the client's copy, which may be empty.
        #[n(1)]
        files: Vec<(String, Vec<u8>)>,
    },
}

/// The entry point of `yard file-access`.
#[must_use]
pub(crate) fn main() -> ExitCode {
    umask(Mode::from_bits_truncate(UMASK));
    let mut input = io::stdin().lock();
    let mut output = io::stdout().lock();
    let request = read_message::<FileRequest>(&mut input, INTERNAL_FRAME_BYTES_MAX);
    let result = match request {
        Ok(request) => request.execute(&mut input, &mut output),
        Err(error) => Err(DataError::io(error.to_string()).into()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(AccessError::Request(DataError { kind, message })) => {
            let error = yard_proto::internal::DataError { kind: kind.into(), message };
            match send_reply(&mut output, Reply::Error(error)) {
                Ok(()) => ExitCode::SUCCESS,
                Err(_) => ExitCode::FAILURE,
            }
        }
        // The agent cannot receive an error message.
        Err(AccessError::AgentDisconnected) => ExitCode::FAILURE,
    }
}

/// Why a request did not complete.
enum AccessError {
    /// The request failed, and the agent receives this error.
    Request(DataError),
    /// The agent has exited or abandoned the request, so its pipes are closed.
    AgentDisconnected,
}

impl From<DataError> for AccessError {
    fn from(error: DataError) -> AccessError {
        AccessError::Request(error)
    }
}

impl From<io::Error> for AccessError {
    fn from(_: io::Error) -> AccessError {
        AccessError::AgentDisconnected
    }
}

fn send_reply(output: &mut dyn Write, reply: Reply) -> io::Result<()> {
    output.write_all(&frame_of(&AgentDataMessage { payload: Some(reply) }.encode_to_vec()))?;
    output.flush()
}

impl FileRequest {
    fn execute(self, input: &mut dyn Read, output: &mut dyn Write) -> Result<(), AccessError> {
        let is_volume = !matches!(self.base, BaseDir::Attempt(_));
        let base_dir = open_base_and_switch_user(self.base, self.identity)?;
        match self.operation {
            Operation::List { path, after_name, count_max } => {
                let list = list_entries(
                    &base_dir.open_directory(&path)?,
                    &after_name,
                    count_max as usize,
                )?;
                Ok(send_reply(output, Reply::FileList(list))?)
            }
            Operation::Read { path, offset, len, should_follow } => {
                send_file(FileReader::open(base_dir, path, offset)?, len, should_follow, output)
            }
            Operation::Batch { path, files } => {
                let files = files
                    .into_iter()
                    .map(|(path, hash)| RequestedFile { path, known_sha256: hash.into() });
                // The agent requests `Batch` only for volumes. It reads batches from an attempt's
                // directories itself.
                let mut replies = Tree::on_volume(base_dir, path).serve(files.collect())?;
                Ok(replies.try_for_each(|reply| send_reply(output, reply))?)
            }
            Operation::Write(path) => {
                UploadWriter { base_dir, destination_dir: path, is_volume, current_upload: None }
                    .run(input, output)
            }
        }
    }
}

/// Opens the base directory and switches to the user. The directory of an attempt and a mount point
/// are opened before the switch, since only root may be able to reach them. A local volume is
/// opened after it.
fn open_base_and_switch_user(
    base: BaseDir,
    identity: Option<(u32, u32, Vec<u32>)>,
) -> Result<SafeRoot, DataError> {
    let switch_user = |identity: Option<(u32, u32, Vec<u32>)>| {
        let Some((uid, gid, groups)) = identity.filter(|_| geteuid().is_root()) else {
            return Ok(());
        };
        let switch_result = become_user(&UnixIdentity { uid, gid, groups });
        switch_result
            .map_err(|error| DataError::io(format!("cannot switch to user {uid}: {error}")))
    };
    match base {
        BaseDir::Attempt(base_path) => {
            // The job does create files in this directory. But the owner checks that
            // `EntryCreator::Job` adds are not needed, because this process switches to the job's
            // user below.
            let base_dir = SafeRoot::open(base_path.as_ref(), EntryCreator::Agent)?;
            let metadata = base_dir.open_directory("")?.metadata();
            let metadata = metadata.map_err(|error| DataError::io(error.to_string()))?;
            let uid = metadata.uid();
            let gid = metadata.gid();
            // Root owns the directory until the shim has prepared it. Only then does it belong to
            // the job's user.
            if identity.as_ref().is_some_and(|(requested_uid, ..)| *requested_uid != uid) {
                return Err(DataError::busy(
                    "the job's directory is still being prepared; try again later",
                ));
            }
            let owner_identity = (uid != 0).then(|| (uid, gid, vec![gid]));
            switch_user(identity.or(owner_identity))?;
            Ok(base_dir)
        }
        BaseDir::Volume(base_path) => {
            let base_dir = SafeRoot::open_volume(base_path.as_ref())?;
            switch_user(identity)?;
            Ok(base_dir)
        }
        BaseDir::Local(base_path) => {
            switch_user(identity)?;
            SafeRoot::open_volume(base_path.as_ref())
        }
    }
}

/// Sends up to `len` bytes of a file, or all if `len` is 0. With `should_follow`, also sends
/// appended data until the agent closes the pipe.
fn send_file(
    mut reader: FileReader,
    len: u64,
    should_follow: bool,
    output: &mut dyn Write,
) -> Result<(), AccessError> {
    let end_offset = if len == 0 { u64::MAX } else { reader.offset.saturating_add(len) };
    let mut is_first_reply = true;
    let mut last_sent_at = Instant::now();
    loop {
        let remaining_bytes =
            usize::try_from(end_offset.saturating_sub(reader.offset)).unwrap_or(usize::MAX);
        let offset = reader.offset;
        let (data, size_bytes) = reader.read_chunk(remaining_bytes.min(CHUNK_BYTES))?;
        let is_empty = data.is_empty();
        if !is_empty || is_first_reply {
            send_reply(output, Reply::File(FileData { offset, data: data.into(), size_bytes }))?;
            is_first_reply = false;
            last_sent_at = Instant::now();
        }
        let is_at_end = is_empty || reader.offset >= end_offset;
        if !is_at_end {
            continue;
        }
        if !should_follow {
            return Ok(());
        }
        if last_sent_at.elapsed() >= HEARTBEAT_INTERVAL {
            output.write_all(&frame_of(&[])).and_then(|()| output.flush())?;
            last_sent_at = Instant::now();
        }
        std::thread::sleep(POLL_INTERVAL);
        reader.reopen_if_replaced_or_truncated()?;
    }
}

/// Writes uploaded files below a directory.
struct UploadWriter {
    base_dir: SafeRoot,
    /// The destination directory, relative to `base_dir`.
    destination_dir: String,
    /// Whether the destination is a volume, which may be a network file system.
    is_volume: bool,
    current_upload: Option<PartialFile>,
}

/// An upload in progress.
struct PartialFile {
    parent: File,
    temporary_name: String,
    final_name: String,
    /// The path for error messages.
    display_path: String,
    file: File,
    hasher: Sha256,
    mode: u32,
}

impl UploadWriter {
    fn run(mut self, input: &mut dyn Read, output: &mut dyn Write) -> Result<(), AccessError> {
        let mut respond = |response| {
            send_reply(output, Reply::FileWritten(WriteFilesResponse { what: Some(response) }))
        };
        // An interrupted upload leaves its partial file, so that a retry can resume from it.
        while let Some(bytes) = read_frame(input, INTERNAL_FRAME_BYTES_MAX)? {
            let message = WriteFilesRequest::decode(&*bytes).map_err(io::Error::other)?;
            match message.what {
                Some(UploadMessage::Begin(begin)) if begin.is_directory => {
                    self.make_directory(&begin)?;
                    respond(UploadReply::Stored(FileStored {}))?;
                }
                Some(UploadMessage::Begin(begin)) => {
                    respond(UploadReply::Offset(self.begin_upload(&begin)?))?
                }
                Some(UploadMessage::Data(data)) => self.append_to_upload(&data)?,
                Some(UploadMessage::End(end)) => {
                    self.finish_upload(&end.sha256)?;
                    respond(UploadReply::Stored(FileStored {}))?;
                }
                // Ignore a message from a newer version, and the first message, which names the
                // destination directory and which the agent has already handled.
                Some(UploadMessage::Directory(_)) | None => {}
            }
        }
        Ok(())
    }

    /// Opens the parent of `path`, which is relative to the destination directory. Returns the
    /// parent, the file name, and the file's path relative to `base_dir`.
    fn open_parent(&self, path: &str) -> Result<(File, String, String), DataError> {
        let parts = [self.destination_dir.trim_matches('/'), path.trim_matches('/')];
        let parts: Vec<&str> = parts.into_iter().filter(|part| !part.is_empty()).collect();
        let full_path = parts.join("/");
        let (parent, name) = full_path.rsplit_once('/').unwrap_or(("", &full_path));
        if matches!(name, "" | "." | "..") {
            return Err(DataError::not_allowed(format!("{path:?} is not a file name")));
        }
        let name = name.to_string();
        Ok((self.base_dir.open_directory(parent)?, name, full_path))
    }

    fn make_directory(&self, header: &FileBegin) -> Result<(), DataError> {
        let (parent, name, full_path) = self.open_parent(&header.path)?;
        let mode = if header.is_private { 0o700 } else { 0o777 };
        match mkdirat(&parent, &*name, Mode::from_bits_truncate(mode)) {
            Ok(()) => Ok(()),
            // Fails if the existing entry is not a directory.
            Err(Errno::EEXIST) => self.base_dir.open_directory(&full_path).map(drop),
            Err(errno) => Err(write_error_from_errno(&full_path, errno)),
        }
    }

    /// Starts or resumes an upload. Returns the number of bytes that are already stored.
    fn begin_upload(&mut self, header: &FileBegin) -> Result<u64, DataError> {
        if header.id.len() != UPLOAD_ID_BYTES {
            return Err(DataError::not_allowed(format!(
                "an upload id must be {UPLOAD_ID_BYTES} bytes long"
            )));
        }
        let (parent, final_name, display_path) = self.open_parent(&header.path)?;
        let upload_id = yard_runtime::digest::hex(&header.id);
        let temporary_name = format!(".yard-{upload_id}.part");
        let flags = OFlag::O_RDWR | OFlag::O_CREAT | OFlag::O_NOFOLLOW | OFlag::O_NONBLOCK;
        let mode = Mode::from_bits_truncate(0o600);
        let open_result = openat(&parent, &*temporary_name, flags | OFlag::O_CLOEXEC, mode);
        let mut file =
            File::from(open_result.map_err(|errno| write_error_from_errno(&display_path, errno))?);
        if !file.metadata().is_ok_and(|metadata| metadata.is_file()) {
            return Err(DataError::not_allowed(format!("{temporary_name} is not a regular file")));
        }
        // Fail only if another process holds the lock. Other errors are ignored, because some
        // network file systems do not support locks.
        if let Err(std::fs::TryLockError::WouldBlock) = file.try_lock() {
            return Err(DataError::busy(format!("{display_path} is already being written")));
        }
        let mut hasher = Sha256::default();
        let mut stored_bytes = 0;
        let mut buffer = vec![0; CHUNK_BYTES];
        loop {
            match file
                .read(&mut buffer)
                .map_err(|error| write_error_from_io(&display_path, &error))?
            {
                0 => break,
                read_bytes => {
                    hasher.update(&buffer[..read_bytes]);
                    stored_bytes += read_bytes as u64;
                }
            }
        }
        let mode = if header.is_executable { 0o777 } else { 0o666 };
        let mode = if header.is_private { mode & 0o700 } else { mode };
        self.current_upload = Some(PartialFile {
            parent,
            temporary_name,
            final_name,
            display_path,
            file,
            hasher,
            mode,
        });
        Ok(stored_bytes)
    }

    fn append_to_upload(&mut self, data: &Bytes) -> Result<(), DataError> {
        let upload = self
            .current_upload
            .as_mut()
            .ok_or_else(|| DataError::not_allowed("no upload is in progress"))?;
        upload.hasher.update(data);
        upload
            .file
            .write_all(data)
            .map_err(|error| write_error_from_io(&upload.display_path, &error))
    }

    /// Verifies the hash of the upload, and renames it to its final name.
    fn finish_upload(&mut self, expected_sha256: &[u8]) -> Result<(), DataError> {
        let upload = self
            .current_upload
            .take()
            .ok_or_else(|| DataError::not_allowed("no upload is in progress"))?;
        let PartialFile { parent, temporary_name, final_name, display_path, file, hasher, mode } =
            upload;
        let actual_sha256: Hash = hasher.finish();
        if actual_sha256[..] != *expected_sha256 {
            let _ = unlinkat(&parent, &*temporary_name, UnlinkatFlags::NoRemoveDir);
            let actual_sha256 = hex(&actual_sha256);
            return Err(DataError::io(format!(
                "{display_path} was damaged in transit: its SHA-256 is {actual_sha256}"
            )));
        }
        let mode = Mode::from_bits_truncate(mode & !UMASK);
        fchmod(file.as_fd(), mode).or_else(|errno| match errno {
            // Some network file systems do not support permission modes.
            Errno::EPERM | Errno::EOPNOTSUPP | Errno::ENOSYS => Ok(()),
            errno => Err(write_error_from_errno(&display_path, errno)),
        })?;
        if self.is_volume {
            // A network file system may report a write error only on a flush.
            file.sync_all().map_err(|error| write_error_from_io(&display_path, &error))?;
        }
        drop(file);
        renameat(&parent, &*temporary_name, &parent, &*final_name).map_err(|errno| {
            let _ = unlinkat(&parent, &*temporary_name, UnlinkatFlags::NoRemoveDir);
            match errno {
                Errno::EISDIR | Errno::ENOTEMPTY | Errno::EEXIST => {
                    DataError::not_allowed(format!("{display_path} is a directory"))
                }
                errno => write_error_from_errno(&display_path, errno),
            }
        })
    }
}

fn write_error_from_errno(display_path: &str, errno: Errno) -> DataError {
    match errno {
        Errno::EACCES | Errno::EPERM => {
            DataError::not_allowed(format!("cannot write {display_path}: permission denied"))
        }
        Errno::EROFS => DataError::not_allowed(format!("{display_path}: the volume is read-only")),
        Errno::ENOSPC | Errno::EDQUOT => {
            DataError::limit_exceeded(format!("{display_path}: {}", errno.desc()))
        }
        errno => DataError::io(format!("cannot write {display_path}: {}", errno.desc())),
    }
}

fn write_error_from_io(display_path: &str, error: &io::Error) -> DataError {
    let errno = error.raw_os_error().map(Errno::from_raw);
    errno.map_or_else(
        || DataError::io(format!("{display_path}: {error}")),
        |errno| write_error_from_errno(display_path, errno),
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::{PermissionsExt, symlink};
    use yard_proto::internal::DataErrorKind;

    /// Runs a write request with these messages in a directory, and returns the replies.
    fn run_upload(
        base_path: &std::path::Path,
        messages: &[UploadMessage],
    ) -> Result<Vec<UploadReply>, DataErrorKind> {
        let encode_message = |message: &UploadMessage| {
            frame_of(&WriteFilesRequest { what: Some(message.clone()) }.encode_to_vec())
        };
        let input: Vec<u8> = messages.iter().flat_map(encode_message).collect();
        let request = FileRequest {
            base: BaseDir::Attempt(base_path.display().to_string()),
            identity: None,
            operation: Operation::Write(String::new()),
        };
        let mut output = Vec::new();
        match request.execute(&mut &*input, &mut output) {
            Ok(()) => {}
            Err(AccessError::Request(error)) => return Err(error.kind),
            Err(AccessError::AgentDisconnected) => panic!("the request was aborted"),
        }
        let mut output = &*output;
        let mut replies = Vec::new();
        while let Some(bytes) = read_frame(&mut output, INTERNAL_FRAME_BYTES_MAX).unwrap() {
            match AgentDataMessage::decode(&*bytes).unwrap().payload {
                Some(Reply::FileWritten(WriteFilesResponse { what: Some(response) })) => {
                    replies.push(response);
                }
                unexpected_reply => panic!("{unexpected_reply:?}"),
            }
        }
        Ok(replies)
    }

    fn begin_message(path: &str) -> UploadMessage {
        UploadMessage::Begin(FileBegin {
            path: path.into(),
            id: vec![7; UPLOAD_ID_BYTES].into(),
            ..Default::default()
        })
    }

    fn data_message(text: &'static str) -> UploadMessage {
        UploadMessage::Data(Bytes::from_static(text.as_bytes()))
    }

    fn end_message(text: &str) -> UploadMessage {
        let mut hasher = Sha256::default();
        hasher.update(text.as_bytes());
        UploadMessage::End(yard_proto::v1::FileEnd { sha256: hasher.finish().to_vec().into() })
    }

    #[test]
    fn an_interrupted_upload_resumes_and_appears_atomically() {
        let temp = tempfile::tempdir().unwrap();
        let base_path = temp.path().join("root");
        std::fs::create_dir(&base_path).unwrap();
        assert_eq!(
            run_upload(&base_path, &[begin_message("a"), data_message("abc")]),
            Ok(vec![UploadReply::Offset(0)])
        );
        assert!(!base_path.join("a").exists());
        let stored_reply = UploadReply::Stored(FileStored {});
        let resumed_upload = [begin_message("a"), data_message("de"), end_message("abcde")];
        assert_eq!(
            run_upload(&base_path, &resumed_upload),
            Ok(vec![UploadReply::Offset(3), stored_reply])
        );
        assert_eq!(std::fs::read_to_string(base_path.join("a")).unwrap(), "abcde");
        assert_eq!(base_path.join("a").metadata().unwrap().permissions().mode() & 0o777, 0o644);
        let path = "b".into();
        let id = vec![8; UPLOAD_ID_BYTES].into();
        let private_file = FileBegin { path, id, is_private: true, ..FileBegin::default() };
        run_upload(&base_path, &[UploadMessage::Begin(private_file), end_message("")]).unwrap();
        assert_eq!(base_path.join("b").metadata().unwrap().permissions().mode() & 0o777, 0o600);
        std::fs::remove_file(base_path.join("b")).unwrap();
        // A damaged upload does not replace the existing file.
        let damaged_upload = [begin_message("a"), data_message("xy"), end_message("x")];
        assert_eq!(run_upload(&base_path, &damaged_upload), Err(DataErrorKind::Io));
        assert_eq!(std::fs::read_to_string(base_path.join("a")).unwrap(), "abcde");
        assert_eq!(std::fs::read_dir(&base_path).unwrap().count(), 1, "no partial file remains");
    }

    #[test]
    fn writes_cannot_escape_the_base_directory() {
        let temp = tempfile::tempdir().unwrap();
        let base_path = temp.path().join("root");
        std::fs::create_dir_all(base_path.join("sub")).unwrap();
        symlink(temp.path(), base_path.join("out")).unwrap();
        symlink("sub", base_path.join("dir")).unwrap();
        for path in ["../a", "out/a", "dir/a", "sub/../../a", "", "..", "sub/.."] {
            assert_eq!(
                run_upload(&base_path, &[begin_message(path)]),
                Err(DataErrorKind::NotAllowed),
                "{path:?}"
            );
        }
        assert_eq!(
            run_upload(&base_path, &[begin_message("missing/a")]),
            Err(DataErrorKind::NotFound)
        );
        assert_eq!(
            run_upload(&base_path, &[begin_message("sub"), end_message("")]),
            Err(DataErrorKind::NotAllowed)
        );
        // A symlink at the destination is replaced, not followed.
        std::fs::write(temp.path().join("outside"), "unchanged").unwrap();
        symlink("../outside", base_path.join("link")).unwrap();
        run_upload(&base_path, &[begin_message("link"), data_message("new"), end_message("new")])
            .unwrap();
        assert_eq!(std::fs::read_to_string(base_path.join("link")).unwrap(), "new");
        assert_eq!(std::fs::read_to_string(temp.path().join("outside")).unwrap(), "unchanged");
    }
}
