//! Finds a path on the nodes. Agents never follow a job's symlinks, so this module resolves them,
//! one component at a time.

use super::{
    DownloadError, FileAttributes, RemoteDirectory, RemoteEntry, RemoteEntryKind, RemoteError,
    join_relative, split_parent,
};
use crate::links::path_components;
use futures_util::{StreamExt, stream};

/// The most symlinks that are followed for one path, as in Linux.
const LINKS_FOLLOWED_MAX: usize = 40;
/// The most nodes that are queried concurrently.
pub(super) const CONCURRENT_NODES_MAX: usize = 16;
/// The most entries that one listing call requests.
pub(super) const PAGE_ENTRIES_MAX: u32 = 1_000;

/// A file or directory, and the nodes that have it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LocatedEntry {
    /// The path, without symlinks.
    pub path: String,
    /// The kind of the entry on the first node that has it: a file or a directory.
    pub kind: RemoteEntryKind,
    /// The attributes of the entry on that node.
    pub attributes: FileAttributes,
    /// The indexes in [`RemoteDirectory::nodes`] of the nodes on which the entry is of that kind,
    /// in rank order. There is at least one.
    pub nodes: Vec<usize>,
    /// Describes the missing data: one message for each node whose files cannot be downloaded, with
    /// the cause.
    pub missing: Vec<String>,
}

/// Finds a path below the root of `remote`.
///
/// # Errors
/// If no node answers, no node has the path, or the path leaves the root.
pub async fn locate<R: RemoteDirectory>(
    remote: &R,
    path: &str,
) -> Result<LocatedEntry, DownloadError<R::Error>> {
    if path_components(path).any(|component| component == "..") {
        return Err(DownloadError::NotAllowed("the path points outside its directory".into()));
    }
    let mut lookup =
        PathLookup { remote, responsive_nodes: Vec::new(), failure_messages: Vec::new() };
    lookup.probe_nodes().await?;
    let mut remaining_components: Vec<String> =
        path_components(path).rev().map(String::from).collect();
    let mut resolved_path = String::new();
    let mut links_followed = 0;
    let not_allowed =
        |reason: &str| DownloadError::NotAllowed(format!("cannot read {path}: {reason}"));
    while let Some(name) = remaining_components.pop() {
        if name == ".." && resolved_path.is_empty() {
            return Err(not_allowed("a symlink on the path points outside the directory"));
        } else if name == ".." {
            let (parent, _) = split_parent(&resolved_path);
            resolved_path = parent.to_string();
            continue;
        }
        // The first node that has the entry decides its kind.
        let (_, first_entry) =
            lookup.query_entries(&join_relative(&resolved_path, &name)).await?.swap_remove(0);
        match first_entry.kind {
            RemoteEntryKind::Link(target) if target.starts_with('/') => {
                return Err(not_allowed(&format!("a symlink points outside, to {target}")));
            }
            RemoteEntryKind::Link(_) if links_followed >= LINKS_FOLLOWED_MAX => {
                return Err(not_allowed("too many symlinks"));
            }
            RemoteEntryKind::Link(target) => {
                links_followed += 1;
                remaining_components.extend(path_components(&target).rev().map(String::from));
            }
            RemoteEntryKind::Directory | RemoteEntryKind::File { .. } => {
                resolved_path = join_relative(&resolved_path, &name)
            }
            RemoteEntryKind::Special | RemoteEntryKind::NotUtf8 => {
                return Err(not_allowed("not a regular file"));
            }
        }
    }
    lookup.finish(resolved_path).await
}

/// The state of one call of [`locate`].
struct PathLookup<'a, R> {
    remote: &'a R,
    /// The indexes of the nodes that have answered every call so far.
    responsive_nodes: Vec<usize>,
    /// One message for each node that failed to answer.
    failure_messages: Vec<String>,
}

impl<R: RemoteDirectory> PathLookup<'_, R> {
    /// Lists the root directory on every node, to find the nodes that answer.
    async fn probe_nodes(&mut self) -> Result<(), DownloadError<R::Error>> {
        let remote = self.remote;
        let list_root = |node| async move {
            let root_path = "";
            let start_after = "";
            let count_max = 1;
            (node, remote.list(node, root_path, start_after, count_max).await)
        };
        let results =
            stream::iter(0..remote.nodes().len()).map(list_root).buffered(CONCURRENT_NODES_MAX);
        let answers = self.record_failures_and_keep_answers(results.collect().await)?;
        self.responsive_nodes = answers.into_iter().map(|(node, _)| node).collect();
        Ok(())
    }

    /// Finds the nodes that have `path`, which contains no symlinks.
    async fn finish(mut self, path: String) -> Result<LocatedEntry, DownloadError<R::Error>> {
        if path.is_empty() {
            return Ok(LocatedEntry {
                path,
                kind: RemoteEntryKind::Directory,
                attributes: FileAttributes::default(),
                nodes: self.responsive_nodes,
                missing: self.failure_messages,
            });
        }
        let entries_by_node = self.query_entries(&path).await?;
        let (_, RemoteEntry { kind, attributes, .. }) = entries_by_node[0].clone();
        let mut nodes = Vec::new();
        let mut missing = self.failure_messages;
        for (node, entry) in entries_by_node {
            if std::mem::discriminant(&entry.kind) == std::mem::discriminant(&kind) {
                nodes.push(node);
            } else {
                let node_name = &self.remote.nodes()[node];
                missing.push(format!(
                    "{path} of node {node_name}: it has a different file type on that node"
                ));
            }
        }
        Ok(LocatedEntry { path, kind, attributes, nodes, missing })
    }

    /// Returns the entry at `path` on each node that has it. Fails if no node has it.
    async fn query_entries(
        &mut self,
        path: &str,
    ) -> Result<Vec<(usize, RemoteEntry)>, DownloadError<R::Error>> {
        let remote = self.remote;
        let query = |node| async move { (node, query_entry(remote, node, path).await) };
        let results =
            stream::iter(self.responsive_nodes.clone()).map(query).buffered(CONCURRENT_NODES_MAX);
        let answers = self.record_failures_and_keep_answers(results.collect().await)?;
        self.responsive_nodes = answers.iter().map(|(node, _)| *node).collect();
        let entries_by_node: Vec<_> =
            answers.into_iter().filter_map(|(node, entry)| Some((node, entry?))).collect();
        if entries_by_node.is_empty() {
            let notes =
                self.failure_messages.iter().map(|message| format!("; not searched: {message}"));
            let unsearched_suffix: String = notes.collect();
            return Err(DownloadError::NotFound(format!("there is no {path}{unsearched_suffix}")));
        }
        Ok(entries_by_node)
    }

    /// Records the nodes that failed, and returns the answers of the others. Fails if all nodes
    /// failed.
    fn record_failures_and_keep_answers<T>(
        &mut self,
        results: Vec<(usize, Result<T, R::Error>)>,
    ) -> Result<Vec<(usize, T)>, DownloadError<R::Error>> {
        let mut answers = Vec::new();
        let mut first_error = None;
        for (node, result) in results {
            match result {
                Ok(answer) => answers.push((node, answer)),
                Err(error) => {
                    let node_name = &self.remote.nodes()[node];
                    self.failure_messages
                        .push(format!("the files of node {node_name}: {}", error.cause()));
                    first_error.get_or_insert(error);
                }
            }
        }
        match first_error {
            Some(error) if answers.is_empty() => Err(DownloadError::Remote(error)),
            _ => Ok(answers),
        }
    }
}

/// Returns the entry at `path` on one node, from the listing of its parent directory, or `None` if
/// the path does not exist.
pub(super) async fn query_entry<R: RemoteDirectory>(
    remote: &R,
    node: usize,
    path: &str,
) -> Result<Option<RemoteEntry>, R::Error> {
    let (directory, name) = split_parent(path);
    // A listing begins after `start_after`, exclusively. So use the name without its last
    // character, which sorts shortly before the entry.
    let mut start_after = name.to_string();
    start_after.pop();
    loop {
        let page = match remote.list(node, directory, &start_after, PAGE_ENTRIES_MAX).await {
            Err(error) if error.is_not_found() => return Ok(None),
            page => page?,
        };
        if let Some(entry) = page.entries.iter().find(|entry| entry.name == name) {
            return Ok(Some(entry.clone()));
        }
        match page.entries.into_iter().next_back() {
            // Continue if the listing has advanced, and has not passed the name yet.
            Some(RemoteEntry { name: last_name, .. })
                if page.more && start_after < last_name && last_name.as_str() < name =>
            {
                start_after = last_name;
            }
            _ => return Ok(None),
        }
    }
}
