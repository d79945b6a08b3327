//! A directory of one task on all its nodes, or a volume, as the source of a download.

use super::checkpoint::{self, CHECKPOINT_TRIES_MAX};
use crate::cluster::Cluster;
use crate::error::{Error, ErrorKind};
use bytes::Bytes;
use futures_util::stream::{self, LocalBoxStream};
use futures_util::{Stream, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use std::collections::BTreeMap;
use yard_common::checkpoint_name::CheckpointName;
use yard_present::text;
use yard_proto::v1;
use yard_runtime::download::{
    DownloadProgress, FileAttributes, FileContent, FileContents, FileRequest, ListingPage,
    LocatedEntry, RemoteDirectory, RemoteEntry, RemoteEntryKind, RemoteError, join_relative,
    locate,
};

/// The entries of an attempt's log directory that hold its outputs and the node's record of them.
const OUTPUT_ENTRIES_IN_LOG_DIRECTORY: [&str; 2] = ["outputs", ".outputs"];
/// The path of the root directory, relative to itself.
const ROOT_PATH: &str = "";
/// The most entries of a root whose listing is requested only once.
const SMALL_ROOT_ENTRIES_MAX: u32 = 32;

/// The files of one task of a job.
#[derive(Debug)]
pub struct TaskFiles<'a> {
    /// The index of the task.
    pub index: u32,
    /// Whether it is the only selected task, so that its files need no directory of their own.
    pub is_alone: bool,
    /// The task's files, or an error if the task has not run.
    pub files: Result<RemoteFiles<'a>, Error>,
}

/// A path to download, below a root directory. That directory exists on one or more nodes.
#[derive(Debug)]
pub struct RemoteFiles<'a> {
    cluster: &'a Cluster,
    /// The location of the root directory. Its `path` is the name of an output or of a managed
    /// checkpoint, which the API addresses like an output. For any other root, `path` is empty.
    root_location: v1::FilePlace,
    /// The names of the nodes, in rank order. An empty name lets the coordinator choose the node.
    nodes: Vec<String>,
    /// The path that the user requested, relative to the root.
    path: String,
    /// For a managed checkpoint: the name by which API calls address the root. It starts as the
    /// name that the user gave. [`RemoteFiles::locate`] replaces it with a *pinned* name, which
    /// refers to the same checkpoint even after the job saves a newer one.
    checkpoint_name: Option<Mutex<String>>,
    /// The whole listing of the root, by the index of the node, if it is small. A download needs it
    /// several times, and for a small output each call takes as long as the transfer.
    small_roots: Mutex<BTreeMap<usize, ListingPage>>,
}

impl<'a> RemoteFiles<'a> {
    /// The files at `location` on `nodes`. If `nodes` is empty, uses the node that `location`
    /// names.
    pub(crate) fn new(cluster: &'a Cluster, location: v1::FilePlace, nodes: Vec<String>) -> Self {
        let (root_path, path) = match location.root() {
            v1::FileRoot::Output => location.path.split_once('/').unwrap_or((&location.path, "")),
            _ => ("", location.path.as_str()),
        };
        let root_path = root_path.to_string();
        let path = path.trim_matches('/').to_string();
        let nodes = if nodes.is_empty() { vec![location.node.clone()] } else { nodes };
        RemoteFiles {
            cluster,
            root_location: v1::FilePlace { path: root_path, ..location },
            nodes,
            path,
            checkpoint_name: None,
            small_roots: Mutex::default(),
        }
    }

    /// Treats the root as a managed checkpoint, which belongs to no node. Without `attempt`, any
    /// attempt may have saved it.
    pub(super) fn into_checkpoint(mut self, attempt: Option<u32>) -> Self {
        let any_attempt = 0;
        self.root_location.attempt = attempt.unwrap_or(any_attempt);
        self.nodes = vec![self.root_location.node.clone()];
        self.checkpoint_name = Some(Mutex::new(self.root_location.path.clone()));
        self
    }

    pub(super) fn is_volume(&self) -> bool {
        !self.root_location.volume.is_empty()
    }

    /// Whether the root is a managed checkpoint.
    pub(super) fn is_checkpoint(&self) -> bool {
        self.checkpoint_name.is_some()
    }

    /// Whether the job has replaced the pinned checkpoint: the pinned name is no longer found, but
    /// the name that the user gave still refers to a checkpoint.
    pub(super) async fn is_checkpoint_replaced(&self) -> bool {
        let pinned_root = self.location_on_node(/* node_index */ 0, ROOT_PATH);
        let pinned = checkpoint::describe(self.cluster, pinned_root).await;
        pinned.is_err_and(|error| error.is_not_found())
            && checkpoint::describe(self.cluster, self.root_location.clone()).await.is_ok()
    }

    fn lock_checkpoint_name(&self) -> Option<MutexGuard<'_, String>> {
        Some(self.checkpoint_name.as_ref()?.lock())
    }

    /// Pins the checkpoint that the user's name refers to now, and finds the requested path in it.
    async fn locate_in_checkpoint(&self) -> Result<LocatedEntry, Error> {
        let mut try_count = 1;
        loop {
            let root = checkpoint::describe(self.cluster, self.root_location.clone()).await?;
            let step = CheckpointName::parse(&root.pinned_name).and_then(|name| name.step);
            if let Some(mut name) = self.lock_checkpoint_name() {
                *name = root.pinned_name;
            }
            let result = locate(self, &self.path).await;
            if result.is_ok()
                || try_count == CHECKPOINT_TRIES_MAX
                || !self.is_checkpoint_replaced().await
            {
                let noun = if root.is_snapshot { "snapshot" } else { "the checkpoint of step" };
                let step_note = step.map(|step| format!("reading {noun} {step}"));
                for note in step_note.iter().chain(&root.notes) {
                    self.cluster.emit_note(text::sanitize(note));
                }
                return Ok(result?);
            }
            try_count += 1;
        }
    }

    /// Lists the first `count_max` entries of the root on one node.
    async fn list_root(&self, node_index: usize, count_max: u32) -> Result<ListingPage, Error> {
        let start_after = "";
        self.list(node_index, ROOT_PATH, start_after, count_max).await
    }

    /// Makes `name` the path to download, if on some node it is the only entry of the root and is
    /// not a directory.
    pub(super) async fn select_only_file(&mut self, name: &str) {
        for node_index in 0..self.nodes.len() {
            let count_max = 2;
            let Ok(page) = self.list_root(node_index, count_max).await else { continue };
            if let [entry] = page.entries.as_slice()
                && entry.name == name
                && entry.kind != RemoteEntryKind::Directory
            {
                self.path = name.into();
                return;
            }
        }
    }

    /// Removes the nodes on which the root does not exist: unlike declared outputs, undeclared
    /// files have a root only on the nodes that wrote some. If no node has the root, changes
    /// nothing and returns false.
    pub(crate) async fn retain_nodes_with_files(&mut self) -> bool {
        let mut nodes_with_root = Vec::new();
        for (node_index, name) in self.nodes.iter().enumerate() {
            let count_max = 1;
            let listing = self.list_root(node_index, count_max).await;
            // "Not found" with an error code means that the node is lost. Such a node is kept, so
            // that the download reports it. The agent's own "not found" has no code.
            let lacks_root =
                listing.is_err_and(|error| error.is_not_found() && error.code.is_none());
            if !lacks_root {
                nodes_with_root.push(name.clone());
            }
        }
        if nodes_with_root.is_empty() {
            return false;
        }
        self.nodes = nodes_with_root;
        true
    }

    /// Finds the type of the requested path, and the nodes that have it.
    ///
    /// # Errors
    /// If no node has the path, or none answers.
    pub async fn locate(&self) -> Result<LocatedEntry, Error> {
        if self.is_checkpoint() {
            return self.locate_in_checkpoint().await;
        }
        if self.root_location.volume.is_empty() {
            return Ok(locate(self, &self.path).await?);
        }
        // On a volume, the node follows symlinks itself, and the parent directory may not be
        // readable. So a path that its parent's listing does not show may still exist, and is
        // assumed to be a file.
        let location = self.location_on_node(/* node_index */ 0, &self.path);
        let (kind, attributes) = if is_directory(self.cluster, &location).await? {
            (RemoteEntryKind::Directory, FileAttributes::default())
        } else if let Ok(located) = locate(self, &self.path).await {
            (located.kind, located.attributes)
        } else {
            (RemoteEntryKind::File { len: 0, executable: None }, FileAttributes::default())
        };
        let path = self.path.clone();
        Ok(LocatedEntry { path, kind, attributes, nodes: vec![0], missing: Vec::new() })
    }

    /// The API's location of `path`, which is relative to the root, on the node with this index.
    pub fn location_on_node(&self, node_index: usize, path: &str) -> v1::FilePlace {
        let node = self.nodes[node_index].clone();
        let checkpoint_name = self.lock_checkpoint_name();
        let path =
            join_relative(checkpoint_name.as_deref().unwrap_or(&self.root_location.path), path);
        v1::FilePlace { node, path, ..self.root_location.clone() }
    }

    /// The listing of `path`, if that is a small root that was listed before.
    fn known_listing(&self, node_index: usize, path: &str) -> Option<ListingPage> {
        self.small_roots.lock().get(&node_index).filter(|_| path == ROOT_PATH).cloned()
    }

    /// Converts a page of the listing of the directory `path`.
    fn listing_page(&self, path: &str, mut entries: Vec<v1::FileEntry>, more: bool) -> ListingPage {
        if self.root_location.root() == v1::FileRoot::Logs && path.is_empty() {
            // Hide the outputs here: users address them by their own names, not below `logs`.
            entries.retain(|entry| !OUTPUT_ENTRIES_IN_LOG_DIRECTORY.contains(&entry.name.as_str()));
        }
        ListingPage { entries: entries.into_iter().map(remote_entry).collect(), more }
    }

    /// Sends the user a note if other nodes have a file at the same path, or could not be checked
    /// for one.
    pub fn note_other_versions(&self, file: &LocatedEntry) {
        let node_names: Vec<&str> =
            file.nodes.iter().map(|node| self.nodes[*node].as_str()).collect();
        if let [first_node, other_nodes @ ..] = node_names.as_slice()
            && !other_nodes.is_empty()
        {
            let path = text::sanitize(&file.path);
            let other_nodes = other_nodes.join(", ");
            self.cluster.emit_note(format!(
                "this is {path} of {first_node}; also on {other_nodes}: choose with --node"
            ));
        }
        for node_problem in &file.missing {
            self.cluster.emit_note(format!("not searched: {}", text::sanitize(node_problem)));
        }
    }
}

impl RemoteDirectory for RemoteFiles<'_> {
    type Error = Error;

    fn nodes(&self) -> &[String] {
        &self.nodes
    }

    async fn list(
        &self,
        node_index: usize,
        path: &str,
        start_after: &str,
        count_max: u32,
    ) -> Result<ListingPage, Error> {
        if let Some(mut page) = self.known_listing(node_index, path) {
            page.entries.retain(|entry| entry.name.as_str() > start_after);
            return Ok(page);
        }
        // A checkpoint's root changes when another checkpoint is pinned.
        let is_reusable = path == ROOT_PATH && start_after.is_empty() && !self.is_checkpoint();
        let page = Some(v1::Page {
            size: if is_reusable { count_max.max(SMALL_ROOT_ENTRIES_MAX) } else { count_max },
            after_key: start_after.into(),
            ..v1::Page::default()
        });
        let request =
            v1::ListFilesRequest { place: Some(self.location_on_node(node_index, path)), page };
        let response = self.cluster.client.list_files(request).await?;
        let has_more = response.page.is_some_and(|page| !page.next_key.is_empty());
        let page = self.listing_page(path, response.entries, has_more);
        if is_reusable && !has_more && page.entries.len() <= SMALL_ROOT_ENTRIES_MAX as usize {
            self.small_roots.lock().insert(node_index, page.clone());
        }
        Ok(page)
    }

    fn read(
        &self,
        node_index: usize,
        path: &str,
        offset: u64,
    ) -> LocalBoxStream<'_, Result<Bytes, Error>> {
        let place = Some(self.location_on_node(node_index, path));
        let request = v1::ReadFileRequest { place, offset, ..v1::ReadFileRequest::default() };
        let next_chunk = |mut file: yard_client::FileStream| async move {
            Ok::<_, Error>(file.next().await?.map(|chunk| (chunk.data, file)))
        };
        stream::try_unfold(self.cluster.client.read_file(request), next_chunk).boxed_local()
    }

    async fn list_tree(
        &self,
        node_index: usize,
        path: &str,
    ) -> Result<LocalBoxStream<'_, (String, ListingPage)>, Error> {
        if let Some(page) = self.known_listing(node_index, path)
            && page.entries.iter().all(|entry| entry.kind != RemoteEntryKind::Directory)
        {
            return Ok(stream::iter([(ROOT_PATH.to_string(), page)]).boxed_local());
        }
        let request = v1::ListTreeRequest { place: Some(self.location_on_node(node_index, path)) };
        let responses = until_error(self.cluster.client.list_tree(request).await?);
        let base_path = path.to_string();
        let pages = responses.flat_map(|response| stream::iter(response.pages)).map(move |page| {
            let full_path = join_relative(&base_path, &page.path);
            (page.path, self.listing_page(&full_path, page.entries, !page.is_last))
        });
        Ok(pages.boxed_local())
    }

    async fn read_files(
        &self,
        node_index: usize,
        files: Vec<FileRequest>,
    ) -> Result<FileContents<'_>, Error> {
        let place = Some(self.location_on_node(node_index, ROOT_PATH));
        let files = files.into_iter().map(requested_file).collect();
        let responses =
            self.cluster.client.read_files(v1::ReadFilesRequest { place, files }).await?;
        let contents = until_error(responses)
            .map(|response| response.files.into_iter().map(index_and_content).collect());
        Ok(contents.boxed_local())
    }

    fn report_progress(&self, progress: &DownloadProgress) {
        (self.cluster.on_download_progress)(progress);
    }
}

/// The messages of a stream up to its first error. That error can be dropped, because the download
/// requests the remaining data again, and reports the error if that request fails too.
fn until_error<T, E>(messages: impl Stream<Item = Result<T, E>>) -> impl Stream<Item = T> {
    messages.scan((), |(), message| std::future::ready(message.ok()))
}

fn requested_file(file: FileRequest) -> v1::RequestedFile {
    let known_sha256 = file.known_sha256.map_or_else(Bytes::new, Bytes::from_owner);
    v1::RequestedFile { path: file.path, known_sha256 }
}

fn index_and_content(file: v1::FileResult) -> (usize, FileContent) {
    let content = match file.outcome() {
        v1::FileOutcome::Read => FileContent::Data(file.data),
        v1::FileOutcome::Unchanged => FileContent::Unchanged,
        v1::FileOutcome::Omitted | v1::FileOutcome::Unspecified => FileContent::Omitted,
    };
    (file.index as usize, content)
}

fn remote_entry(entry: v1::FileEntry) -> RemoteEntry {
    let kind = match entry.kind() {
        _ if entry.not_utf8 => RemoteEntryKind::NotUtf8,
        v1::FileKind::Directory => RemoteEntryKind::Directory,
        v1::FileKind::File => {
            RemoteEntryKind::File { len: entry.size_bytes, executable: entry.executable }
        }
        v1::FileKind::Link => RemoteEntryKind::Link(entry.link_target),
        v1::FileKind::Other | v1::FileKind::Unspecified => RemoteEntryKind::Special,
    };
    let attributes = FileAttributes { mode: entry.mode, modified_wall_ms: entry.modified_wall_ms };
    RemoteEntry { name: entry.name, kind, attributes }
}

/// Follows the symlinks in the path of `location`, as a download does. Returns the location without
/// symlinks, and the file or directory there.
///
/// # Errors
/// If the path does not exist or leaves its output, or a call fails.
pub async fn follow_symlinks(
    cluster: &Cluster,
    location: v1::FilePlace,
) -> Result<(v1::FilePlace, LocatedEntry), Error> {
    let files = RemoteFiles::new(cluster, location, Vec::new());
    let located = locate(&files, &files.path).await?;
    Ok((files.location_on_node(/* node_index */ 0, &located.path), located))
}

/// Whether `location` is a directory. Returns false for a file, and for a path that does not exist.
///
/// # Errors
/// If the call fails.
pub async fn is_directory(cluster: &Cluster, location: &v1::FilePlace) -> Result<bool, Error> {
    if location.path.is_empty() {
        return Ok(true);
    }
    let page = Some(v1::Page { size: 1, ..v1::Page::default() });
    let request = v1::ListFilesRequest { place: Some(location.clone()), page };
    match cluster.client.list_files(request).await.map_err(Error::from) {
        Ok(_) => Ok(true),
        Err(error) if error.kind == ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}
