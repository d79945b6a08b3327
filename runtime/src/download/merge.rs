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
const FILES_AT_ONCE: usize = 4;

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
    for (path, all) in &versions {
        if !merged.contains_key(path) || writer.differ(path, all).await? {
            collisions.push(path);
        }
    }
    writer.write_by_node(&versions, &merged, &collisions).await?;
    Ok(writer.report)
}

/// The first version of each path, unless its directory is something else in the merged tree.
fn merged(versions: &Versions) -> BTreeMap<String, Item> {
    let mut merged = BTreeMap::new();
    // A directory sorts before its entries.
    for (path, all) in versions {
        let directory = split(path).0;
        if directory.is_empty() || merged.get(directory) == Some(&Item::Directory) {
            merged.insert(path.clone(), all[0].1.clone());
        }
    }
    merged
}

/// The directory for a node's own versions: its name, unless the job used that name.
fn directory_of(node: &str, versions: &Versions) -> String {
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
    /// Creates items, whose directories are among them or exist.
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
        let (late, early): (Vec<_>, Vec<_>) = files.into_iter().partition(|f| f.0.ends_with(PART));
        self.write_files(early, FILES_AT_ONCE).await?;
        self.write_files(late, 1).await?;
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
        at_once: usize,
    ) -> Result<(), DownloadError<R::Error>> {
        let (remote, target) = (self.remote, &self.target);
        let mut results = stream::iter(files)
            .map(|(path, file)| async move { (path, file, target.file(remote, file, path).await) })
            .buffer_unordered(at_once);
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

    /// Whether the versions of a path differ. The first one has been written.
    async fn differ(
        &self,
        path: &str,
        all: &[(usize, Item)],
    ) -> Result<bool, DownloadError<R::Error>> {
        for (_, other) in &all[1..] {
            let is_same = match (&all[0].1, other) {
                (Item::Directory, Item::Directory) => true,
                (Item::Link { destination: a, .. }, Item::Link { destination: b, .. }) => a == b,
                (Item::File(a), Item::File(b)) => {
                    (a.len, a.executable) == (b.len, b.executable)
                        && self.written.contains(path)
                        && is_same(self.remote, b, &self.target.path(path)).await?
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
        let own =
            |node: usize, path: &str| join(&directory_of(&remote.nodes()[node], versions), path);
        let all = collisions.iter().flat_map(|path| {
            versions[*path].iter().map(move |(node, item)| ((*node, path.as_str()), item))
        });
        let all: BTreeMap<(usize, &str), &Item> = all.collect();
        let mut items = BTreeMap::new();
        for (&(node, path), &item) in &all {
            let to = own(node, path);
            self.target.directory(split(&to).0)?;
            let is_first = merged.contains_key(path) && versions[path][0].0 == node;
            match item {
                Item::File(_) if is_first && !self.written.contains(path) => {}
                Item::File(_) if is_first => self.target.duplicate(path, &to)?,
                Item::Link { destination, target } => {
                    let destination = match all.contains_key(&(node, destination.as_str())) {
                        true => own(node, destination),
                        false => destination.clone(),
                    };
                    self.target.link(&to, &target_text(&to, &destination, target))?;
                    self.report.files += u64::from(!is_first);
                }
                Item::Directory | Item::File(_) => drop(items.insert(to, item.clone())),
            }
        }
        self.write(&items).await?;
        for path in collisions.iter().filter(|path| merged.contains_key(**path)) {
            let all = &versions[*path];
            let (first, last) = (all[0].0, all[all.len() - 1].0);
            self.report.notes.push(format!(
                "{path} differs between nodes: {path} is the version of {}, and each node's \
                 version is in its own directory, such as {}",
                remote.nodes()[first],
                own(last, path)
            ));
        }
        Ok(())
    }
}
