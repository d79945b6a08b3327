//! Lists, reads and writes the files of an attempt or a volume.

use super::attempt_ref::{AttemptPhase, AttemptRef};
use super::file_access::{BaseDir, FileRequest, Operation};
use super::safe_open::{EntryCreator, SafeRoot, proc_fd_path};
use super::temporary_mounts::{run_helper, run_on_volume};
use super::{DataError, Reply, ReplySender, ServeError, run_blocking};
use crate::limits::{FILE_ENTRIES_MAX, FILE_ENTRIES_SCAN_MAX, LOG_READ_BYTES_MAX};
use crate::session::SessionState;
use rustix::fs::{FileType, StatxFlags, readlinkat};
use std::collections::BTreeMap;
use std::ffi::OsStr;
use std::fs::File;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::sleep;
use tonic::Streaming;
use yard_agent_base::account::identity_of;
use yard_agent_base::paths::OUTPUTS_DIR;
use yard_agent_base::shim_dir::{CODE_LINK, NESTED_CODE_DIR};
use yard_agent_base::tree::stat_at;
use yard_agent_volumes::mounts::JOB_MOUNT_ROOT_DIR;
use yard_proto::internal::{
    CoordinatorDataMessage, FileContentsRequest, FileData, FileList, ListDirectoryRequest,
    StartUploadRequest,
};
use yard_proto::v1::{FileEntry, FileKind, FileRoot};
use yard_runtime::download::make_target_relative;

/// How often a followed file is checked for new data.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// A page of a listing ends once its symlink targets exceed this many bytes, so that it fits in one
/// message.
const PAGE_LINK_BYTES_MAX: usize = 256 * 1024;

/// Resolves a request's `path`, which is relative to the directory that `root` selects, such as the
/// attempt's logs or outputs. Returns the base directory, who creates the entries in it (the agent
/// or the job), and the path relative to the base directory.
pub(super) fn resolve_root(
    attempt_ref: &AttemptRef,
    root: FileRoot,
    path: &str,
) -> Result<(PathBuf, EntryCreator, String), DataError> {
    match root {
        // The log directory contains the outputs directory. The job controls the entries there, so
        // they need the checks of `FileRoot::Output`.
        FileRoot::Logs if is_in_outputs_directory(path) => Err(DataError::not_allowed(
            "outputs cannot be read through the log directory; use the output's name",
        )),
        FileRoot::Logs => Ok((attempt_ref.logs_dir(), EntryCreator::Agent, path.into())),
        // The API calls the scratch directory `Temp`, or the "temporary directory".
        FileRoot::Temp => {
            let scratch_dir = attempt_ref.scratch_dir();
            let path = resolve_code_link(&scratch_dir, path);
            Ok((scratch_dir, EntryCreator::Job, path))
        }
        // Each output is a directory of the job's user. Its parent, the outputs directory, belongs
        // to the root user.
        FileRoot::Output => {
            let path = path.trim_matches('/');
            if path.is_empty() {
                return Ok((attempt_ref.outputs_dir(), EntryCreator::Agent, String::new()));
            }
            let (output_name, path_in_output) = path.split_once('/').unwrap_or((path, ""));
            if matches!(output_name, "." | "..") {
                return Err(DataError::not_allowed("the path escapes its directory"));
            }
            Ok((
                attempt_ref.outputs_dir().join(output_name),
                EntryCreator::Job,
                path_in_output.into(),
            ))
        }
        // Coordinators serve the listings and reads of uploaded code, so only a write arrives here.
        FileRoot::Code => Err(DataError::not_allowed(
            "the uploaded code cannot be changed; the copy of a running job is in scratch/code",
        )),
        // `Unspecified` means the job's working directory. The job chooses that path, so an agent
        // that runs as the root user must not open it.
        FileRoot::Unspecified => Err(DataError::not_allowed(
            "this agent version can read only an attempt's logs, outputs and temporary \
             directory",
        )),
    }
}

/// If a path in the scratch directory begins with the symlink to the job's code, replaces that
/// symlink by its target. This is needed because paths are opened without following symlinks.
fn resolve_code_link(scratch_dir: &Path, path: &str) -> String {
    let links_to_nested_code = |_: &&str| {
        std::fs::read_link(scratch_dir.join(CODE_LINK))
            .is_ok_and(|target| target == Path::new(NESTED_CODE_DIR))
    };
    let rest = path.strip_prefix(CODE_LINK).filter(|rest| rest.is_empty() || rest.starts_with('/'));
    rest.filter(links_to_nested_code)
        .map_or_else(|| path.into(), |rest| format!("{NESTED_CODE_DIR}{rest}"))
}

/// Whether a path that is relative to the log directory leads into the outputs directory.
pub(super) fn is_in_outputs_directory(path: &str) -> bool {
    let first_component = Path::new(path).components().find(|part| *part != Component::CurDir);
    first_component.is_some_and(|part| part.as_os_str() == OUTPUTS_DIR)
}

/// Lists a directory, sorted by name.
pub(super) async fn handle_list(
    session: &Arc<SessionState>,
    request: ListDirectoryRequest,
    replies: &ReplySender,
) -> Result<(), ServeError> {
    if let Some(volume) = request.volume {
        let path = request.path;
        let after_name = request.after_name;
        let count_max = request.entries_max;
        let operation = Operation::List { path, after_name, count_max };
        return run_on_volume(session, volume, operation, replies, /* client_messages */ None)
            .await;
    }
    let attempt_ref = AttemptRef::new(session, request.assignment)?;
    let (base_path, creator, path) = resolve_root(&attempt_ref, request.root(), &request.path)?;
    attempt_ref.verify_output(request.root(), &request.path).await?;
    let read_directory = run_blocking(move || {
        let directory = SafeRoot::open(&base_path, creator)?.open_directory(&path)?;
        let mut list = list_entries(&directory, &request.after_name, request.entries_max as usize)?;
        for entry in &mut list.entries {
            // Jobs write symlinks with absolute paths, which would break once downloaded.
            if let Some(target) =
                make_target_relative(&base_path, path.as_ref(), entry.link_target.as_ref())
            {
                entry.link_target = target.to_string_lossy().into_owned();
            }
        }
        Ok(list)
    });
    let list = read_directory.await?;
    Ok(replies.send(Reply::FileList(list)).await?)
}

/// Lists up to `count_max` entries whose names sort after `after_name`. A `count_max` of 0 means
/// [`FILE_ENTRIES_MAX`]. Names that are not UTF-8 are escaped.
pub(super) fn list_entries(
    directory: &File,
    after_name: &str,
    count_max: usize,
) -> Result<FileList, DataError> {
    let count_max = if count_max == 0 { FILE_ENTRIES_MAX } else { count_max.min(FILE_ENTRIES_MAX) };
    let list_error =
        |error: std::io::Error| DataError::io(format!("cannot list the directory: {error}"));
    let directory_path = proc_fd_path(directory);
    let mut raw_names = BTreeMap::new();
    for (scanned_count, entry) in
        std::fs::read_dir(&directory_path).map_err(list_error)?.enumerate()
    {
        if scanned_count >= FILE_ENTRIES_SCAN_MAX {
            return Err(DataError::limit_exceeded(format!(
                "the directory has more than {FILE_ENTRIES_SCAN_MAX} entries"
            )));
        }
        let raw_name = entry.map_err(list_error)?.file_name();
        let name = escaped_name(&raw_name);
        if name.as_str() > after_name {
            raw_names.insert(name, raw_name);
            // Keep one name more than fits on the page, to detect that more names follow.
            if raw_names.len() > count_max + 1 {
                raw_names.pop_last();
            }
        }
    }
    let has_further_names = raw_names.len() > count_max;
    let mut list = FileList::default();
    let mut link_bytes = 0;
    for (name, raw_name) in raw_names {
        list.has_more = list.entries.len() >= count_max || link_bytes > PAGE_LINK_BYTES_MAX;
        if list.has_more {
            break;
        }
        // An entry that was removed in the meantime is left out.
        let Some(entry) = describe_entry(directory, name, &raw_name) else { continue };
        link_bytes += entry.link_target.len();
        list.entries.push(entry);
    }
    // If entries were deleted meanwhile, the page may not be full even though more names follow.
    list.has_more |= has_further_names;
    Ok(list)
}

/// A file name, escaped if it is not UTF-8.
pub(super) fn escaped_name(raw_name: &OsStr) -> String {
    let escape = || raw_name.as_encoded_bytes().escape_ascii().to_string();
    raw_name.to_str().map_or_else(escape, String::from)
}

pub(super) fn describe_entry(
    directory: &File,
    name: String,
    raw_name: &OsStr,
) -> Option<FileEntry> {
    let stat = stat_at(directory.as_fd(), raw_name, StatxFlags::BASIC_STATS).ok()?;
    let kind = match FileType::from_raw_mode(stat.stx_mode.into()) {
        FileType::RegularFile => FileKind::File,
        FileType::Directory => FileKind::Directory,
        FileType::Symlink => FileKind::Link,
        _ => FileKind::Other,
    };
    let seconds = u64::try_from(stat.stx_mtime.tv_sec).unwrap_or(0);
    let millis = u64::from(stat.stx_mtime.tv_nsec) / 1_000_000;
    let link_target = match kind {
        FileKind::Link => readlinkat(directory, raw_name, Vec::new()).ok()?.into_string().ok(),
        _ => Some(String::new()),
    };
    Some(FileEntry {
        name,
        executable: (kind == FileKind::File).then_some(stat.stx_mode & 0o111 != 0),
        not_utf8: raw_name.to_str().is_none() || link_target.is_none(),
        link_target: link_target.unwrap_or_default(),
        kind: kind.into(),
        size_bytes: stat.stx_size,
        modified_wall_ms: seconds.saturating_mul(1_000).saturating_add(millis),
        mode: Some(u32::from(stat.stx_mode & 0o777)),
    })
}

/// Reads a file sequentially, even while it grows.
pub(super) struct FileReader {
    root: SafeRoot,
    path: String,
    file: File,
    /// The offset of the next byte to read.
    pub(super) offset: u64,
}

impl FileReader {
    pub(super) fn open(root: SafeRoot, path: String, offset: u64) -> Result<FileReader, DataError> {
        let file = root.open_file(&path)?;
        Ok(FileReader { root, path, file, offset })
    }

    /// Returns up to `len` bytes, and the size of the file. The bytes are empty at the current end
    /// of the file.
    pub(super) fn read_chunk(&mut self, len: usize) -> Result<(Vec<u8>, u64), DataError> {
        let read_error =
            |error: std::io::Error| DataError::io(format!("cannot read the file: {error}"));
        let size = self.file.metadata().map_err(read_error)?.len();
        let mut bytes = vec![0; len];
        let read_len = self.file.read_at(&mut bytes, self.offset).map_err(read_error)?;
        bytes.truncate(read_len);
        self.offset += read_len as u64;
        Ok((bytes, size))
    }

    /// Reopens the file and restarts at offset 0, if it was truncated or replaced by another one.
    pub(super) fn reopen_if_replaced_or_truncated(&mut self) -> Result<(), DataError> {
        // A missing file may be about to be replaced.
        let Ok(current_file) = self.root.open_file(&self.path) else { return Ok(()) };
        let read_error =
            |error: std::io::Error| DataError::io(format!("cannot read the file: {error}"));
        let old_metadata = self.file.metadata().map_err(read_error)?;
        let new_metadata = current_file.metadata().map_err(read_error)?;
        if (old_metadata.dev(), old_metadata.ino()) != (new_metadata.dev(), new_metadata.ino())
            || new_metadata.len() < self.offset
        {
            self.file = current_file;
            self.offset = 0;
        }
        Ok(())
    }
}

/// Sends `len` bytes of a file from `offset` on, or the rest of the file if `len` is 0. With
/// `follow`, also sends appended data until the attempt finishes.
pub(super) async fn handle_read(
    session: &Arc<SessionState>,
    request: FileContentsRequest,
    replies: &ReplySender,
) -> Result<(), ServeError> {
    let FileContentsRequest { offset, len, follow: should_follow, .. } = request;
    if let Some(volume) = request.volume {
        let operation = Operation::Read { path: request.path, offset, len, should_follow };
        return run_on_volume(session, volume, operation, replies, /* client_messages */ None)
            .await;
    }
    let mut attempt_ref = AttemptRef::new(session, request.assignment)?;
    let (base_path, creator, path) = resolve_root(&attempt_ref, request.root(), &request.path)?;
    attempt_ref.verify_output(request.root(), &request.path).await?;
    let open_reader = move || FileReader::open(SafeRoot::open(&base_path, creator)?, path, offset);
    let mut reader = run_blocking(open_reader).await?;
    let end_offset = if len == 0 { u64::MAX } else { offset.saturating_add(len) };
    let mut is_first_reply = true;
    let mut has_attempt_finished = false;
    loop {
        let chunk_offset = reader.offset;
        let remaining_bytes = end_offset.saturating_sub(reader.offset);
        let chunk_len =
            usize::try_from(remaining_bytes).unwrap_or(usize::MAX).min(LOG_READ_BYTES_MAX);
        let read_chunk = move || {
            let chunk = reader.read_chunk(chunk_len)?;
            Ok((reader, chunk))
        };
        let (returned_reader, (data, size_bytes)) = run_blocking(read_chunk).await?;
        reader = returned_reader;
        let is_empty = data.is_empty();
        // The first reply is sent even if it is empty, to report the size.
        if !is_empty || is_first_reply {
            let data = data.into();
            replies.send(Reply::File(FileData { offset: chunk_offset, data, size_bytes })).await?;
            is_first_reply = false;
        }
        if !is_empty && reader.offset < end_offset {
            continue;
        }
        // The file is read once more after the attempt finishes, so that no data is missed.
        if !should_follow || has_attempt_finished {
            return Ok(());
        }
        has_attempt_finished = attempt_ref.fetch_phase().await? != AttemptPhase::Active;
        if !has_attempt_finished {
            sleep(POLL_INTERVAL).await;
        }
        let reopen = move || reader.reopen_if_replaced_or_truncated().map(|()| reader);
        reader = run_blocking(reopen).await?;
    }
}

/// Receives files for a running attempt or a volume.
pub(super) async fn handle_write(
    session: &Arc<SessionState>,
    request: StartUploadRequest,
    replies: &ReplySender,
    upload_stream: &mut Streaming<CoordinatorDataMessage>,
) -> Result<(), ServeError> {
    if let Some(volume) = request.volume {
        return run_on_volume(
            session,
            volume,
            Operation::Write(request.path),
            replies,
            Some(upload_stream),
        )
        .await;
    }
    let attempt_ref = AttemptRef::new(session, request.assignment)?;
    if request.root() == FileRoot::Logs {
        return Err(
            DataError::not_allowed("only the job's ranks can write to the log directory").into()
        );
    }
    let (base_path, creator, path) = resolve_root(&attempt_ref, request.root(), &request.path)?;
    let first_component = Path::new(&path).components().find(|part| *part != Component::CurDir);
    if request.root() == FileRoot::Temp
        && first_component.is_some_and(|part| part.as_os_str() == JOB_MOUNT_ROOT_DIR)
    {
        let message = "volumes are mounted there only inside the job: write to mount:NAME/PATH";
        return Err(DataError::not_allowed(message).into());
    }
    if creator == EntryCreator::Agent {
        return Err(DataError::not_allowed("the destination must be an output or scratch").into());
    }
    let Some(shim_input) = attempt_ref.read_shim_input() else {
        return Err(DataError::not_found("cannot write to an attempt that has finished").into());
    };
    let login = shim_input.assignment.login;
    let dropped_groups = shim_input.settings.dropped_groups;
    // The user lookup (NSS) may block.
    let look_up_identity = move || {
        let identity = login.map_or(Ok(None), |login| identity_of(&login, &dropped_groups));
        identity.map_err(|error| DataError::not_allowed(error.to_string()))
    };
    let identity = run_blocking(look_up_identity)
        .await?
        .map(|identity| (identity.uid, identity.gid, identity.groups));
    let base = BaseDir::Attempt(base_path.to_string_lossy().into_owned());
    let file_request = FileRequest { base, identity, operation: Operation::Write(path) };
    let volume_dir_to_flush = None;
    run_helper(
        &session.agent_executable,
        &file_request,
        volume_dir_to_flush,
        replies,
        Some(upload_stream),
    )
    .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_replaced_or_truncated_file_is_read_from_its_start() {
        let temp = tempfile::tempdir().unwrap();
        let root = temp.path().join("root");
        std::fs::create_dir(&root).unwrap();
        let file = root.join("a");
        std::fs::write(&file, "abc").unwrap();
        let mut reader =
            FileReader::open(SafeRoot::open(&root, EntryCreator::Job).unwrap(), "a".into(), 1)
                .unwrap();
        let read_next = |reader: &mut FileReader| {
            reader.reopen_if_replaced_or_truncated().unwrap();
            let offset = reader.offset;
            let (bytes, _) = reader.read_chunk(9).unwrap();
            (offset, String::from_utf8(bytes).unwrap())
        };
        assert_eq!(read_next(&mut reader), (1, "bc".into()));
        assert_eq!(read_next(&mut reader), (3, String::new()));
        std::fs::write(root.join("b"), "other").unwrap();
        std::fs::remove_file(&file).unwrap();
        assert_eq!(read_next(&mut reader), (3, String::new()), "the file is briefly missing");
        std::fs::rename(root.join("b"), &file).unwrap();
        assert_eq!(read_next(&mut reader), (0, "other".into()));
        std::fs::write(&file, "x").unwrap();
        assert_eq!(read_next(&mut reader), (0, "x".into()));
    }

    #[test]
    fn a_directory_is_listed_in_pages() {
        let directory = tempfile::tempdir().unwrap();
        for name in ["b", "a", "d"] {
            std::fs::write(directory.path().join(name), "12").unwrap();
        }
        std::fs::create_dir(directory.path().join("c")).unwrap();
        std::os::unix::fs::symlink("a", directory.path().join("e")).unwrap();
        let directory_file = File::open(directory.path()).unwrap();
        let page_after = |after_name: &str| {
            let list = list_entries(&directory_file, after_name, 2).unwrap();
            let names: Vec<_> =
                list.entries.iter().map(|entry| (entry.name.clone(), entry.kind())).collect();
            (names, list.has_more)
        };
        let file = |name: &str| (name.to_string(), FileKind::File);
        let subdirectory = ("c".to_string(), FileKind::Directory);
        let link = ("e".to_string(), FileKind::Link);
        let has_more = true;
        assert_eq!(page_after(""), (vec![file("a"), file("b")], has_more));
        assert_eq!(page_after("b"), (vec![subdirectory, file("d")], has_more));
        assert_eq!(page_after("d"), (vec![link], !has_more));
        assert_eq!(page_after("e"), (vec![], !has_more));
        assert_eq!(list_entries(&directory_file, "", 9).unwrap().entries[0].size_bytes, 2);
    }
}
