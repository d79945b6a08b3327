//! Merges the directories of all nodes into one tree.
//!
//! Each path gets the version of the first node that has it. If nodes have different versions of a
//! path, which is called a collision here, each version is also stored as `NODE/PATH`, so that none
//! is lost.

use super::batches::{
    BatchResults, Comparisons, PlannedFile, compare_in_batches, download_in_batches, run_blocking,
};
use super::local_tree::{LocalTree, PARTIAL_SUFFIX, check_space, has_same_content};
use super::progress::ProgressMeter;
use super::scan::{DownloadItem, node_suffix, scan};
use super::{
    DownloadError, DownloadOptions, DownloadReport, LocatedEntry, RemoteDirectory, RemoteError,
    join_relative, split_parent,
};
use crate::links::safe_target;
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use yard_common::limits::{BATCHED_FILE_BYTES_MAX, TRANSFER_FILES_MAX};

/// The most files that are transferred concurrently. It is low because a node serves only a limited
/// number of concurrent calls for one user.
const CONCURRENT_FILES_MAX: usize = 4;

/// For each path, the nodes that have it, in rank order: each node's index, and its version of the
/// entry.
type VersionsByPath = BTreeMap<String, Vec<(usize, DownloadItem)>>;
/// The entries to create, by their paths.
type Items<'a> = BTreeMap<&'a str, &'a DownloadItem>;

/// Downloads `directory`, a remote path with the nodes that have it, into `local_directory`, which
/// is created if necessary. Existing files with the same names are replaced, unless they already
/// have the right content.
///
/// # Errors
/// If a node stops answering, the directory is too large, or the local disk cannot be written.
pub async fn download<R: RemoteDirectory>(
    remote: &R,
    directory: &LocatedEntry,
    local_directory: &Path,
    options: DownloadOptions,
) -> Result<DownloadReport, DownloadError<R::Error>> {
    Ok(download_and_list(remote, directory, local_directory, options, |_| Ok(())).await?.0)
}

/// Like [`download`], and also returns the paths of all entries that belong to the download,
/// relative to `local_directory`. `check_paths` gets all paths that it may have, before anything is
/// written.
///
/// # Errors
/// As for [`download`], or if `check_paths` fails.
pub async fn download_and_list<R: RemoteDirectory>(
    remote: &R,
    directory: &LocatedEntry,
    local_directory: &Path,
    options: DownloadOptions,
    check_paths: impl FnOnce(&BTreeSet<String>) -> Result<(), R::Error>,
) -> Result<(DownloadReport, BTreeSet<String>), DownloadError<R::Error>> {
    let mut report =
        DownloadReport { missing: directory.missing.clone(), ..DownloadReport::default() };
    let mut versions = VersionsByPath::new();
    for node in &directory.nodes {
        for (path, item) in scan(remote, *node, &directory.path, &mut report).await? {
            // Most paths have one version, and there may be a million of them.
            versions.entry(path).or_insert_with(|| Vec::with_capacity(1)).push((*node, item));
        }
        if versions.len() > TRANSFER_FILES_MAX {
            let message = format!("more than {TRANSFER_FILES_MAX} files and directories");
            return Err(DownloadError::TooMany(message));
        }
    }
    let merged_tree = select_first_versions(&versions);
    let file_len =
        |item: &DownloadItem| if let DownloadItem::File(file) = item { file.len } else { 0 };
    let total_bytes = merged_tree.values().copied().map(file_len).fold(0, u64::saturating_add);
    check_space(total_bytes, options)?;
    // If the listing is incomplete, a local file that seems foreign may be one of the missing ones.
    if report.missing.is_empty() {
        let may_collide = |(path, all): &(&String, &Vec<_>)| {
            all.len() > 1 || !merged_tree.contains_key(path.as_str())
        };
        let candidates: Vec<&String> =
            versions.iter().filter(may_collide).map(|(path, _)| path).collect();
        let mut paths = per_node_paths(remote.nodes(), &versions, &candidates);
        paths.extend(merged_tree.keys().copied().map(String::from));
        check_paths(&paths).map_err(DownloadError::Remote)?;
    }
    let local_tree = LocalTree::create(local_directory, options)?;
    let mut writer = TreeWriter {
        remote,
        local_tree,
        report,
        stored_paths: BTreeSet::new(),
        kept_file_count: 0,
    };
    writer.write_items(&merged_tree).await?;
    let comparisons = writer.compare_small_versions(&versions).await?;
    let mut colliding_paths = Vec::new();
    for (path, path_versions) in &versions {
        if !merged_tree.contains_key(path.as_str())
            || writer.versions_differ(path, path_versions, &comparisons).await?
        {
            colliding_paths.push(path);
        }
    }
    writer.write_collisions(&versions, &merged_tree, &colliding_paths).await?;
    if writer.kept_file_count > 0 {
        let note = format!("files that were already downloaded: {}", writer.kept_file_count);
        writer.report.notes.push(note);
    }
    let mut local_paths = per_node_paths(remote.nodes(), &versions, &colliding_paths);
    local_paths.extend(merged_tree.into_keys().map(String::from));
    Ok((writer.report, local_paths))
}

/// The paths at which each node's versions of the colliding paths are stored, and their parents.
fn per_node_paths(
    nodes: &[String],
    versions: &VersionsByPath,
    colliding_paths: &[&String],
) -> BTreeSet<String> {
    let mut paths = BTreeSet::new();
    for path in colliding_paths {
        for (node, _) in &versions[*path] {
            let mut ancestor = join_relative(&node_directory_name(&nodes[*node], versions), path);
            while !ancestor.is_empty() && paths.insert(ancestor.clone()) {
                ancestor = split_parent(&ancestor).0.to_string();
            }
        }
    }
    paths
}

/// Builds the merged tree from the first version of each path. Omits a path whose parent is not a
/// directory in that tree, because an earlier node has a file or link there.
fn select_first_versions(versions: &VersionsByPath) -> Items<'_> {
    let mut merged_tree = Items::new();
    // A directory sorts before its entries.
    for (path, path_versions) in versions {
        let (parent, _) = split_parent(path);
        if parent.is_empty() || matches!(merged_tree.get(parent), Some(DownloadItem::Directory(_)))
        {
            let (_, first_version) = &path_versions[0];
            merged_tree.insert(path, first_version);
        }
    }
    merged_tree
}

/// The name of the directory for a node's own versions: the node's name, with underscores appended
/// if the job has a file or directory of that name.
fn node_directory_name(node_name: &str, versions: &VersionsByPath) -> String {
    let mut name = node_name.replace(['/', '\0'], "_");
    while matches!(name.as_str(), "" | "." | "..") || versions.contains_key(&name) {
        name.push('_');
    }
    name
}

/// Writes the merged tree to the local disk, and records the results in a report.
struct TreeWriter<'a, R> {
    remote: &'a R,
    local_tree: LocalTree,
    report: DownloadReport,
    /// The paths of the files that are now on the local disk, from this download or an earlier one.
    stored_paths: BTreeSet<String>,
    /// How many of those files were kept from an earlier download, and not transferred again.
    kept_file_count: usize,
}

impl<R: RemoteDirectory> TreeWriter<'_, R> {
    /// Creates `items`. The parent directory of each must exist, or be one of the items.
    async fn write_items(&mut self, items: &Items<'_>) -> Result<(), DownloadError<R::Error>> {
        let mut files = Vec::new();
        for (&path, &item) in items {
            match item {
                DownloadItem::Directory(_) => self.local_tree.create_directory(path)?,
                DownloadItem::File(file) => {
                    files.push(PlannedFile { relative_path: path.into(), remote: file.clone() });
                }
                DownloadItem::Link { .. } => {}
            }
        }
        self.write_files(files).await?;
        for (&path, &item) in items {
            if let DownloadItem::Link { resolved_path, target } = item {
                self.local_tree.create_symlink(path, &safe_target(path, resolved_path, target))?;
                self.report.files += 1;
            }
        }
        // Creating an entry changes the time of its directory, so directories come last.
        for (&path, &item) in items {
            if let DownloadItem::Directory(attributes) = item {
                self.local_tree.finish_directory(path, *attributes)?;
            }
        }
        Ok(())
    }

    /// Downloads small files in batches, and then the others with a call each.
    async fn write_files(
        &mut self,
        files: Vec<PlannedFile>,
    ) -> Result<(), DownloadError<R::Error>> {
        let total_bytes = files.iter().map(|file| file.remote.len).fold(0, u64::saturating_add);
        let meter = ProgressMeter::start(self.remote, files.len() as u64, total_bytes);
        // A job's file named `x.yard-part` has the name that the download of `x` uses temporarily.
        // So such files are written last, one at a time and in sorted order.
        let (files_with_partial_suffix, other_files): (Vec<_>, Vec<_>) =
            files.into_iter().partition(|file| file.relative_path.ends_with(PARTIAL_SUFFIX));
        let BatchResults { written, kept, remaining } =
            download_in_batches(self.remote, &self.local_tree, other_files, &meter).await?;
        self.kept_file_count += kept.len();
        // Kept files are flushed too: the download that stored them may have been interrupted.
        let mut unflushed_paths = Vec::new();
        for (path, len) in written.into_iter().chain(kept) {
            unflushed_paths.push(path.clone());
            self.record_file(path, len);
        }
        self.write_files_separately(remaining, CONCURRENT_FILES_MAX, &meter).await?;
        self.write_files_separately(files_with_partial_suffix, /* concurrency */ 1, &meter).await?;
        let local_tree = self.local_tree.clone();
        let flush_result = run_blocking(move || local_tree.flush_files(&unflushed_paths)).await;
        flush_result.map_err(|error| DownloadError::Local(self.local_tree.local_path(""), error))
    }

    /// Downloads each file with a call of its own. A file that its node cannot read is reported as
    /// missing.
    async fn write_files_separately(
        &mut self,
        files: Vec<PlannedFile>,
        concurrency: usize,
        meter: &ProgressMeter<'_, R>,
    ) -> Result<(), DownloadError<R::Error>> {
        let remote = self.remote;
        let local_tree = &self.local_tree.clone();
        let mut results = stream::iter(files)
            .map(|file| async move {
                let result =
                    local_tree.fetch_file(remote, &file.remote, &file.relative_path, meter).await;
                (file, result)
            })
            .buffer_unordered(concurrency);
        while let Some((file, result)) = results.next().await {
            match result {
                Ok(len) => self.record_file(file.relative_path, len),
                Err(DownloadError::Remote(error)) if !error.is_unreachable() => {
                    let node_suffix = node_suffix(remote, file.remote.node);
                    let message = format!("{}{node_suffix}: {}", file.relative_path, error.cause());
                    self.report.missing.push(message);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn record_file(&mut self, path: String, len: u64) {
        self.report.files += 1;
        self.report.bytes = self.report.bytes.saturating_add(len);
        self.stored_paths.insert(path);
    }

    /// Compares the downloaded version of each small file with the other nodes' versions, in
    /// batches.
    async fn compare_small_versions(
        &self,
        versions: &VersionsByPath,
    ) -> Result<Comparisons, DownloadError<R::Error>> {
        let mut candidates = Vec::new();
        for (path, path_versions) in versions {
            let [(_, DownloadItem::File(first_file)), later_versions @ ..] = &path_versions[..]
            else {
                continue;
            };
            for (node, item) in later_versions {
                // Large files are left to `has_same_content`, which stops at the first difference,
                // whereas a hash needs the whole file. `file.node` differs from `node` if the entry
                // is a symlink whose target exists only on another node.
                if let DownloadItem::File(file) = item
                    && file.node == *node
                    && file.len == first_file.len
                    && file.len <= BATCHED_FILE_BYTES_MAX as u64
                    && self.stored_paths.contains(path)
                {
                    candidates
                        .push(PlannedFile { relative_path: path.clone(), remote: file.clone() });
                }
            }
        }
        compare_in_batches(self.remote, &self.local_tree, candidates).await
    }

    /// Whether the versions of a path differ. Must be called after the first version was written.
    async fn versions_differ(
        &self,
        path: &str,
        path_versions: &[(usize, DownloadItem)],
        comparisons: &Comparisons,
    ) -> Result<bool, DownloadError<R::Error>> {
        let (_, first_version) = &path_versions[0];
        for (node, other_version) in &path_versions[1..] {
            let is_equal = match (first_version, other_version) {
                (DownloadItem::Directory(_), DownloadItem::Directory(_)) => true,
                (
                    DownloadItem::Link { resolved_path: first_resolved, .. },
                    DownloadItem::Link { resolved_path: other_resolved, .. },
                ) => first_resolved == other_resolved,
                (DownloadItem::File(first_file), DownloadItem::File(other_file)) => {
                    let local_path = self.local_tree.local_path(path);
                    first_file.len == other_file.len
                        && first_file.is_executable == other_file.is_executable
                        && self.stored_paths.contains(path)
                        && match comparisons.get(&(*node, path.to_string())) {
                            Some(is_equal) => *is_equal,
                            None => has_same_content(self.remote, other_file, &local_path).await?,
                        }
                }
                _ => false,
            };
            if !is_equal {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Stores every version of the colliding paths in the directory of its node.
    async fn write_collisions(
        &mut self,
        versions: &VersionsByPath,
        merged_tree: &Items<'_>,
        colliding_paths: &[&String],
    ) -> Result<(), DownloadError<R::Error>> {
        let remote = self.remote;
        let path_in_node_directory = |node: usize, path: &str| {
            join_relative(&node_directory_name(&remote.nodes()[node], versions), path)
        };
        let colliding_versions = colliding_paths.iter().flat_map(|path| {
            versions[*path].iter().map(move |(node, item)| ((*node, path.as_str()), item))
        });
        let colliding_versions: BTreeMap<(usize, &str), &DownloadItem> =
            colliding_versions.collect();
        let mut items_to_write = BTreeMap::new();
        let mut hard_links = Vec::new();
        let mut symlinks = Vec::new();
        for (&(node, path), &item) in &colliding_versions {
            let per_node_path = path_in_node_directory(node, path);
            let (parent, _) = split_parent(&per_node_path);
            self.local_tree.create_directory(parent)?;
            let (first_node, _) = versions[path][0];
            let is_in_merged_tree = merged_tree.contains_key(path) && first_node == node;
            match item {
                // This version could not be downloaded, which is already in the report.
                DownloadItem::File(_) if is_in_merged_tree && !self.stored_paths.contains(path) => {
                }
                DownloadItem::File(_) if is_in_merged_tree => {
                    hard_links.push((path, per_node_path))
                }
                DownloadItem::Link { resolved_path, target } => {
                    // If the link's target collides too, point to this node's version of the
                    // target.
                    let resolved_path =
                        if colliding_versions.contains_key(&(node, resolved_path.as_str())) {
                            path_in_node_directory(node, resolved_path)
                        } else {
                            resolved_path.clone()
                        };
                    let target = safe_target(&per_node_path, &resolved_path, target);
                    symlinks.push((per_node_path, target));
                    self.report.files += u64::from(!is_in_merged_tree);
                }
                DownloadItem::Directory(_) | DownloadItem::File(_) => {
                    items_to_write.insert(per_node_path, item);
                }
            }
        }
        let items = items_to_write.iter().map(|(path, item)| (path.as_str(), *item));
        self.write_items(&items.collect()).await?;
        // Links come last, because the download of `x` would replace a link named `x.yard-part`.
        for (path, per_node_path) in hard_links {
            self.local_tree.link_or_copy(path, &per_node_path)?;
        }
        for (per_node_path, target) in symlinks {
            self.local_tree.create_symlink(&per_node_path, &target)?;
        }
        self.note_collisions(versions, merged_tree, colliding_paths);
        Ok(())
    }

    /// Adds a note to the report for each colliding path of the merged tree.
    fn note_collisions(
        &mut self,
        versions: &VersionsByPath,
        merged_tree: &Items<'_>,
        colliding_paths: &[&String],
    ) {
        let nodes = self.remote.nodes();
        for path in colliding_paths.iter().filter(|path| merged_tree.contains_key(path.as_str())) {
            let path_versions = &versions[*path];
            let (first_node, _) = path_versions[0];
            let (last_node, _) = path_versions[path_versions.len() - 1];
            self.report.notes.push(format!(
                "{path} differs between nodes: {path} is the version of {}, and each node's \
                 version is in its own directory, such as {}",
                nodes[first_node],
                join_relative(&node_directory_name(&nodes[last_node], versions), path)
            ));
        }
    }
}
