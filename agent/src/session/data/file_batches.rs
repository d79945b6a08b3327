//! Lists a whole tree, or reads many files, in one request. See `FileService` in `files.proto`.
//!
//! **Invariant:** every path is opened through [`SafeRoot`], as in a request for that path alone.
//! A path that cannot be served is omitted, and the client requests it again to learn the cause.

use super::attempt_ref::AttemptRef;
use super::file_access::Operation;
use super::files::{describe_entry, escaped_name, is_in_outputs_directory, resolve_root};
use super::safe_open::{SafeRoot, proc_fd_path};
use super::temporary_mounts::run_on_volume;
use super::{DataError, Reply, ReplySender, ServeError, run_blocking};
use crate::limits::{BATCHED_FILE_BYTES_MAX, TRANSFER_DEPTH_MAX, TRANSFER_FILES_MAX};
use crate::session::SessionState;
use bytes::Bytes;
use prost::Message;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};
use yard_proto::file_batches::{MessageItems, directory_pages};
use yard_proto::internal::{FileBatchRequest, ListDirectoryRequest};
use yard_proto::v1::{
    DirectoryPage, FileKind, FileResult, FileRoot, ListTreeResponse, ReadFilesResponse,
    RequestedFile,
};
use yard_runtime::digest::Sha256;
use yard_runtime::download::{join_relative, make_target_relative};

/// The longest time between two replies, so that the reader does not time out while the disk is
/// slow or a large file is hashed.
const REPLY_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The limit on the total length of the subdirectory paths that one listing queues. The contents of
/// further subdirectories are omitted.
const QUEUED_PATH_BYTES_MAX: usize = 16 << 20;

/// The replies to a request. Each call of `next` performs blocking I/O.
pub(super) type Replies = Box<dyn Iterator<Item = Reply> + Send>;

/// The requested directory, below which all paths are resolved.
pub(super) struct Tree {
    root: SafeRoot,
    /// Relative to `root`.
    path: String,
    /// The absolute path of `root`; `None` for a volume. The targets of a job's symlinks may start
    /// with this path.
    root_path: Option<PathBuf>,
    is_log_directory: bool,
}

/// Lists the requested directory recursively if the request has no files, and otherwise reads them.
pub(super) async fn handle_request(
    session: &Arc<SessionState>,
    request: FileBatchRequest,
    replies: &ReplySender,
) -> Result<(), ServeError> {
    let FileBatchRequest { directory, files } = request;
    let directory = directory.unwrap_or_default();
    let root_kind = directory.root();
    let ListDirectoryRequest { assignment, volume, path, .. } = directory;
    if let Some(volume) = volume {
        let files = files.into_iter().map(|file| (file.path, file.known_sha256.to_vec())).collect();
        let operation = Operation::Batch { path, files };
        return run_on_volume(session, volume, operation, replies, /* client_messages */ None)
            .await;
    }
    let attempt_ref = AttemptRef::new(session, assignment)?;
    if root_kind == FileRoot::Output && path.trim_matches('/').is_empty() {
        // Each output has its own owner, whose identity is needed to open its files.
        return Err(DataError::not_allowed("the path must name an output").into());
    }
    attempt_ref.verify_output(root_kind, &path).await?;
    let (root_path, creator, path) = resolve_root(&attempt_ref, root_kind, &path)?;
    let open_tree = move || {
        let root = SafeRoot::open(&root_path, creator)?;
        let is_log_directory = root_kind == FileRoot::Logs;
        Tree { root, path, root_path: Some(root_path), is_log_directory }.serve(files)
    };
    let mut remaining_replies = run_blocking(open_tree).await?;
    loop {
        let next_reply = move || Ok((remaining_replies.next(), remaining_replies));
        let (Some(reply), rest) = run_blocking(next_reply).await? else { return Ok(()) };
        remaining_replies = rest;
        replies.send(reply).await?;
    }
}

impl Tree {
    pub(super) fn on_volume(root: SafeRoot, path: String) -> Tree {
        Tree { root, path, root_path: None, is_log_directory: false }
    }

    /// The replies that list the tree if `files` is empty, and otherwise those that read the files.
    pub(super) fn serve(self, files: Vec<RequestedFile>) -> Result<Replies, DataError> {
        self.root.open_directory(&self.path)?;
        if files.is_empty() {
            let mut lister = TreeLister {
                tree: self,
                pending_directories: vec![(String::new(), 0)],
                current_pages: Box::new(std::iter::empty()),
                current_depth: 0,
                entry_count: 0,
                queued_path_bytes: 0,
            };
            let steps = std::iter::from_fn(move || lister.step());
            return Ok(pack(steps, |pages| Reply::FileTree(ListTreeResponse { pages })));
        }
        let mut reader = BatchReader {
            tree: self,
            files: (0..).zip(files),
            buffer: vec![0; BATCHED_FILE_BYTES_MAX + 1],
            large_file: None,
        };
        let steps = std::iter::from_fn(move || reader.step());
        Ok(pack(steps, |files| Reply::FileBatch(ReadFilesResponse { files })))
    }

    /// A path of the tree as a path below the root. `None` if the path may not be read.
    fn path_below_root(&self, path: &str) -> Option<String> {
        let path = join_relative(&self.path, path);
        (!(self.is_log_directory && is_in_outputs_directory(&path))).then_some(path)
    }
}

/// The result of a short piece of work.
enum Step<T> {
    /// The work produced an item for a reply.
    Produced(T),
    /// The work produced no item yet.
    Continued,
}

/// Packs the items that `steps` produce into replies.
fn pack<T: Message + Default + 'static>(
    steps: impl Iterator<Item = Step<T>> + Send + 'static,
    to_reply: fn(Vec<T>) -> Reply,
) -> Replies {
    let mut steps = steps.fuse();
    Box::new(std::iter::from_fn(move || {
        let started_at = Instant::now();
        let mut message = MessageItems::default();
        while !message.is_full() && started_at.elapsed() < REPLY_INTERVAL_MAX {
            match steps.next() {
                Some(Step::Produced(item)) => message.push(item),
                Some(Step::Continued) => {}
                None if message.items.is_empty() => return None,
                None => break,
            }
        }
        Some(to_reply(message.items))
    }))
}

/// Lists a tree recursively, one page of a directory at a time.
struct TreeLister {
    tree: Tree,
    /// The path and the depth of each directory that is not yet opened.
    pending_directories: Vec<(String, usize)>,
    current_pages: Box<dyn Iterator<Item = DirectoryPage> + Send>,
    current_depth: usize,
    entry_count: usize,
    /// The total length of the paths of all subdirectories so far.
    queued_path_bytes: usize,
}

impl TreeLister {
    /// Lists one page, or opens the next directory. Returns `None` at the end.
    fn step(&mut self) -> Option<Step<DirectoryPage>> {
        if let Some(page) = self.current_pages.next() {
            self.entry_count += page.entries.len();
            let subdirectories = page.entries.iter().filter(|entry| {
                entry.kind() == FileKind::Directory
                    && !entry.not_utf8
                    && self.current_depth < TRANSFER_DEPTH_MAX
            });
            for entry in subdirectories {
                let path = join_relative(&page.path, &entry.name);
                self.queued_path_bytes += path.len();
                if self.queued_path_bytes <= QUEUED_PATH_BYTES_MAX {
                    self.pending_directories.push((path, self.current_depth + 1));
                }
            }
            return Some(Step::Produced(page));
        }
        if self.entry_count > TRANSFER_FILES_MAX {
            return None;
        }
        let (path, depth) = self.pending_directories.pop()?;
        self.current_depth = depth;
        if let Some(pages) = self.open_directory(path) {
            self.current_pages = pages;
        }
        Some(Step::Continued)
    }

    /// Opens a directory, and returns the pages of its listing. Returns `None` if the directory
    /// cannot be listed, or has too many entries for a download.
    fn open_directory(
        &self,
        path: String,
    ) -> Option<Box<dyn Iterator<Item = DirectoryPage> + Send>> {
        let path_below_root = self.tree.path_below_root(&path)?;
        let directory = self.tree.root.open_directory(&path_below_root).ok()?;
        let mut names: Vec<(String, OsString)> = Vec::new();
        for entry in std::fs::read_dir(proc_fd_path(&directory)).ok()? {
            if names.len() >= TRANSFER_FILES_MAX {
                return None;
            }
            let raw_name = entry.ok()?.file_name();
            names.push((escaped_name(&raw_name), raw_name));
        }
        names.sort_unstable();
        let root_path = self.tree.root_path.clone();
        let entries = names.into_iter().filter_map(move |(name, raw_name)| {
            let mut entry = describe_entry(&directory, name, &raw_name)?;
            // Jobs write symlinks with absolute paths, which would break once downloaded.
            if let Some(root_path) = &root_path
                && let Some(target) = make_target_relative(
                    root_path,
                    path_below_root.as_ref(),
                    entry.link_target.as_ref(),
                )
            {
                entry.link_target = target.to_string_lossy().into_owned();
            }
            Some(entry)
        });
        Some(Box::new(directory_pages(path, entries)))
    }
}

/// Reads the requested files, one at a time.
struct BatchReader {
    tree: Tree,
    /// The files that are not yet opened, with their positions in the request.
    files: std::iter::Zip<std::ops::RangeFrom<u32>, std::vec::IntoIter<RequestedFile>>,
    /// One byte longer than the largest file that can be sent, so a file that fills the buffer is
    /// too large.
    buffer: Vec<u8>,
    large_file: Option<LargeFile>,
}

/// A file that is too large to send. It is hashed to find out whether the client's copy is current.
struct LargeFile {
    index: u32,
    file: File,
    hasher: Sha256,
    known_sha256: Bytes,
}

impl BatchReader {
    /// Reads one small file, or one piece of a large one. Returns `None` at the end.
    fn step(&mut self) -> Option<Step<FileResult>> {
        if let Some(large_file) = self.large_file.take() {
            return Some(self.hash_next_piece(large_file));
        }
        let (index, RequestedFile { path, known_sha256 }) = self.files.next()?;
        let Some((file, len)) = self.open_and_read(&path) else {
            return Some(Step::Produced(FileResult::omitted(index)));
        };
        let data = &self.buffer[..len];
        let is_small = len <= BATCHED_FILE_BYTES_MAX;
        if !known_sha256.is_empty() {
            let mut hasher = Sha256::default();
            hasher.update(data);
            if !is_small {
                self.large_file = Some(LargeFile { index, file, hasher, known_sha256 });
                return Some(Step::Continued);
            }
            if hasher.finish()[..] == known_sha256[..] {
                return Some(Step::Produced(FileResult::unchanged(index)));
            }
        }
        Some(Step::Produced(if is_small {
            FileResult::read(index, Bytes::copy_from_slice(data))
        } else {
            FileResult::omitted(index)
        }))
    }

    /// Opens a file, and reads its beginning into the buffer. Returns the file and the number of
    /// bytes read.
    fn open_and_read(&mut self, path: &str) -> Option<(File, usize)> {
        let mut file = self.tree.root.open_file(&self.tree.path_below_root(path)?).ok()?;
        let len = fill_buffer(&mut file, &mut self.buffer).ok()?;
        Some((file, len))
    }

    fn hash_next_piece(&mut self, mut large_file: LargeFile) -> Step<FileResult> {
        let index = large_file.index;
        match fill_buffer(&mut large_file.file, &mut self.buffer) {
            Ok(0) => {
                let is_unchanged = large_file.hasher.finish()[..] == large_file.known_sha256[..];
                let result = if is_unchanged { FileResult::unchanged } else { FileResult::omitted };
                Step::Produced(result(index))
            }
            Ok(len) => {
                large_file.hasher.update(&self.buffer[..len]);
                self.large_file = Some(large_file);
                Step::Continued
            }
            Err(_) => Step::Produced(FileResult::omitted(index)),
        }
    }
}

/// Reads until the buffer is full or the file ends. Returns the number of bytes read.
fn fill_buffer(file: &mut File, buffer: &mut [u8]) -> io::Result<usize> {
    let mut len = 0;
    while len < buffer.len() {
        match file.read(&mut buffer[len..])? {
            0 => break,
            read_bytes => len += read_bytes,
        }
    }
    Ok(len)
}
