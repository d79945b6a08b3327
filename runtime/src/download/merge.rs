//! Merges the directories of all nodes into one tree.
//!
//! Each path gets the version of the first node that has it. Where nodes have different versions
//! of a path, each of them is also stored as `NODE/PATH`, so that none is lost.

use super::links::target_text;
use super::scan::{Item, RemoteFile, of_node, scan};
use super::target::{PART, Target, check_space, is_same};
use super::{DownloadError, Located, Options, Remote, RemoteError, Report, join, split};
use futures_util::{StreamExt, stream};
use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use yard_common::limits::FILES_COPIED_MAX;

/// Files that are transferred concurrently. A node serves a limited number of calls for one user.
const CONCURRENT_FILES_MAX: usize = 4;

/// The versions of each path by node, in rank order.
type Versions = BTreeMap<String, Vec<(usize, Item)>>;

/// Downloads a directory into `to`, which is created if necessary. Existing files with the same
/// names are replaced.
///
/// # Errors
/// If a node stops answering, the directory is too large, or the local disk cannot be written.
pub async fn download<R: Remote>(
    remote: &R,
    directory: &Located,
    to: &Path,
    options: Options,
) -> Result<Report, DownloadError<R::Error>> {
    let mut report = Report { missing: directory.missing.clone(), ..Report::default() };
    let mut versions = Versions::new();
    for node in &directory.nodes {
        for (path, item) in scan(remote, *node, &directory.path, &mut report).await? {
            versions.entry(path).or_default().push((*node, item));
        }
        if versions.len() > FILES_COPIED_MAX {
            let message = format!("more than {FILES_COPIED_MAX} files and directories");
            return Err(DownloadError::TooMany(message));
        }
    }
    let merged = merged(&versions);
    let len = |item: &Item| if let Item::File(file) = item { file.len } else { 0 };
    check_space(merged.values().map(len).fold(0, u64::saturating_add), options)?;
    let target = Target::create(to, options)?;
    let mut writer = Writer { remote, target, report, written: BTreeSet::new() };
    writer.write(&merged).await?;
    let mut collisions = Vec::new();
    for (path, path_versions) in &versions {
        if !merged.contains_key(path) || writer.differ(path, path_versions).await? {
            collisions.push(path);
        }
    }
    writer.write_by_node(&versions, &merged, &collisions).await?;
    Ok(writer.report)
}

/// Selects the first version of each path, unless its parent is not a directory in the merged tree.
fn merged(versions: &Versions) -> BTreeMap<String, Item> {
    let mut merged = BTreeMap::new();
    // A directory sorts before its entries.
    for (path, path_versions) in versions {
        let directory = split(path).0;
        if directory.is_empty() || merged.get(directory) == Some(&Item::Directory) {
            merged.insert(path.clone(), path_versions[0].1.clone());
        }
    }
    merged
}

/// The directory for a node's own versions: its name, unless the job used that name.
fn node_directory(node: &str, versions: &Versions) -> String {
    let mut name = node.replace(['/', '\0'], "_");
    while matches!(name.as_str(), "" | "." | "..") || versions.contains_key(&name) {
        name.push('_');
    }
    name
}

struct Writer<'a, R> {
    remote: &'a R,
    target: Target,
    report: Report,
    /// The files that were downloaded.
    written: BTreeSet<String>,
}

impl<R: Remote> Writer<'_, R> {
    /// Creates `items`. The parent directory of each must exist, or be one of the items.
    async fn write(
        &mut self,
        items: &BTreeMap<String, Item>,
    ) -> Result<(), DownloadError<R::Error>> {
        let mut files = Vec::new();
        for (path, item) in items {
            match item {
                Item::Directory => self.target.directory(path)?,
                Item::File(file) => files.push((path, file)),
                Item::Link { .. } => {}
            }
        }
        // `x.part` is also the temporary name of `x`, so it must be written after `x`.
        let (part_files, other_files): (Vec<_>, Vec<_>) =
            files.into_iter().partition(|(path, _)| path.ends_with(PART));
        self.write_files(other_files, CONCURRENT_FILES_MAX).await?;
        self.write_files(part_files, 1).await?;
        for (path, item) in items {
            if let Item::Link { destination, target } = item {
                self.target.link(path, &target_text(path, destination, target))?;
                self.report.files += 1;
            }
        }
        Ok(())
    }

    async fn write_files(
        &mut self,
        files: Vec<(&String, &RemoteFile)>,
        concurrency: usize,
    ) -> Result<(), DownloadError<R::Error>> {
        let remote = self.remote;
        let target = &self.target;
        let mut results = stream::iter(files)
            .map(|(path, file)| async move { (path, file, target.file(remote, file, path).await) })
            .buffer_unordered(concurrency);
        while let Some((path, file, result)) = results.next().await {
            match result {
                Ok(len) => {
                    self.report.files += 1;
                    self.report.bytes = self.report.bytes.saturating_add(len);
                    self.written.insert(path.clone());
                }
                Err(DownloadError::Remote(error)) if !error.is_unreachable() => {
                    let of_node = of_node(remote, file.node);
                    self.report.missing.push(format!("{path}{of_node}: {}", error.cause()));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Whether the versions of a path differ. Must be called after the first version was written.
    async fn differ(
        &self,
        path: &str,
        path_versions: &[(usize, Item)],
    ) -> Result<bool, DownloadError<R::Error>> {
        for (_, other) in &path_versions[1..] {
            let is_same = match (&path_versions[0].1, other) {
                (Item::Directory, Item::Directory) => true,
                (Item::Link { destination: first, .. }, Item::Link { destination: second, .. }) => {
                    first == second
                }
                (Item::File(first), Item::File(second)) => {
                    (first.len, first.executable) == (second.len, second.executable)
                        && self.written.contains(path)
                        && is_same(self.remote, second, &self.target.path(path)).await?
                }
                _ => false,
            };
            if !is_same {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Stores every version of the colliding paths in the directory of its node.
    async fn write_by_node(
        &mut self,
        versions: &Versions,
        merged: &BTreeMap<String, Item>,
        collisions: &[&String],
    ) -> Result<(), DownloadError<R::Error>> {
        let remote = self.remote;
        let node_path =
            |node: usize, path: &str| join(&node_directory(&remote.nodes()[node], versions), path);
        let colliding = collisions.iter().flat_map(|path| {
            versions[*path].iter().map(move |(node, item)| ((*node, path.as_str()), item))
        });
        let colliding: BTreeMap<(usize, &str), &Item> = colliding.collect();
        let mut items = BTreeMap::new();
        for (&(node, path), &item) in &colliding {
            let to = node_path(node, path);
            self.target.directory(split(&to).0)?;
            let is_first = merged.contains_key(path) && versions[path][0].0 == node;
            match item {
                Item::File(_) if is_first && !self.written.contains(path) => {}
                Item::File(_) if is_first => self.target.duplicate(path, &to)?,
                Item::Link { destination, target } => {
                    let destination = if colliding.contains_key(&(node, destination.as_str())) {
                        node_path(node, destination)
                    } else {
                        destination.clone()
                    };
                    self.target.link(&to, &target_text(&to, &destination, target))?;
                    self.report.files += u64::from(!is_first);
                }
                Item::Directory | Item::File(_) => drop(items.insert(to, item.clone())),
            }
        }
        self.write(&items).await?;
        for path in collisions.iter().filter(|path| merged.contains_key(**path)) {
            let path_versions = &versions[*path];
            let first = path_versions[0].0;
            let last = path_versions[path_versions.len() - 1].0;
            self.report.notes.push(format!(
                "{path} differs between nodes: {path} is the version of {}, and each node's \
                 version is in its own directory, such as {}",
                remote.nodes()[first],
                node_path(last, path)
            ));
        }
        Ok(())
    }
}
