//! Lists everything below a directory on one node.

use super::locate::{PAGE_ENTRIES_MAX, locate};
use super::{
    DownloadError, DownloadReport, FileAttributes, ListingPage, RemoteDirectory, RemoteEntry,
    RemoteEntryKind, RemoteError, join_relative,
};
use crate::links::resolve_target;
use futures_util::StreamExt;
use std::collections::BTreeMap;
use yard_common::limits::{TRANSFER_DEPTH_MAX, TRANSFER_FILES_MAX};

/// A directory entry that can be created locally.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum DownloadItem {
    Directory(FileAttributes),
    File(RemoteFile),
    Link {
        /// The path that the link resolves to, relative to the downloaded directory.
        resolved_path: String,
        /// The target as the job wrote it.
        target: String,
    },
}

/// A file on one node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RemoteFile {
    /// The index of the node.
    pub(super) node: usize,
    /// The path, relative to the remote root.
    pub(super) path: String,
    pub(super) len: u64,
    pub(super) is_executable: bool,
    pub(super) attributes: FileAttributes,
}

/// Returns the items below `base_directory` on a node, keyed by their paths relative to that
/// directory. Entries that cannot be downloaded are recorded in `report`.
pub(super) async fn scan<R: RemoteDirectory>(
    remote: &R,
    node: usize,
    base_directory: &str,
    report: &mut DownloadReport,
) -> Result<BTreeMap<String, DownloadItem>, DownloadError<R::Error>> {
    let entries = list_recursively(remote, node, base_directory, report).await?;
    let node_name = &remote.nodes()[node];
    let file_count =
        entries.values().filter(|(kind, _)| *kind != RemoteEntryKind::Directory).count();
    let file_counts_by_node = &mut report.by_node;
    file_counts_by_node.push((node_name.clone(), file_count as u64));
    let is_link = |path: &str| {
        strip_directory(base_directory, path)
            .is_some_and(|path| matches!(entries.get(path), Some((RemoteEntryKind::Link(_), _))))
    };
    let mut items = BTreeMap::new();
    for (path, (kind, attributes)) in &entries {
        let full_path = join_relative(base_directory, path);
        let display_path = || format!("{path}{}", node_suffix(remote, node));
        let item_result = match kind {
            RemoteEntryKind::Directory => Ok(DownloadItem::Directory(*attributes)),
            RemoteEntryKind::File { len, executable } => {
                Ok(file_item(node, full_path, *len, *executable, *attributes))
            }
            RemoteEntryKind::NotUtf8 => {
                Err("its name or symlink target is not valid UTF-8".to_string())
            }
            RemoteEntryKind::Special => {
                report
                    .notes
                    .push(format!("{} is skipped: it is a socket, pipe or device", display_path()));
                continue;
            }
            RemoteEntryKind::Link(target) => match resolve_target(&full_path, target, is_link) {
                Some(resolved_path) => {
                    resolve_link_item(remote, node, base_directory, &resolved_path, target).await
                }
                // The target is outside the remote root, or may be. A target that is only outside
                // the downloaded directory is handled above.
                None => {
                    let reason = format!("it is a symlink that points outside, to {target}");
                    report.notes.push(format!("{} is skipped: {reason}", display_path()));
                    continue;
                }
            },
        };
        match item_result {
            Ok(item) => drop(items.insert(path.clone(), item)),
            Err(reason) => report.missing.push(format!("{}: {reason}", display_path())),
        }
    }
    Ok(items)
}

/// Returns a suffix that names the node in a message, or nothing if there is only one node.
pub(super) fn node_suffix<R: RemoteDirectory>(remote: &R, node: usize) -> String {
    match remote.nodes() {
        [_] => String::new(),
        nodes => format!(" of node {}", nodes[node]),
    }
}

fn file_item(
    node: usize,
    path: String,
    len: u64,
    executable: Option<bool>,
    attributes: FileAttributes,
) -> DownloadItem {
    let is_executable = executable.unwrap_or(false);
    DownloadItem::File(RemoteFile { node, path, len, is_executable, attributes })
}

/// Returns the item for a symlink that resolves to `resolved_path`, which is relative to the remote
/// root. If that path is outside the downloaded directory, the item is the target file instead of
/// the link. For example, a Hugging Face snapshot links to blobs outside itself. The error is the
/// reason why the link cannot be downloaded.
async fn resolve_link_item<R: RemoteDirectory>(
    remote: &R,
    node: usize,
    base_directory: &str,
    resolved_path: &str,
    target: &str,
) -> Result<DownloadItem, String> {
    if let Some(relative_path) = strip_directory(base_directory, resolved_path) {
        return Ok(DownloadItem::Link {
            resolved_path: relative_path.into(),
            target: target.into(),
        });
    }
    let reason = match locate(remote, resolved_path).await {
        Ok(located) => {
            let source_node = if located.nodes.contains(&node) { node } else { located.nodes[0] };
            match super::locate::query_entry(remote, source_node, &located.path).await {
                Ok(Some(RemoteEntry {
                    kind: RemoteEntryKind::File { len, executable },
                    attributes,
                    ..
                })) => {
                    return Ok(file_item(source_node, located.path, len, executable, attributes));
                }
                // The target is a directory, or does not exist. Advise a download that includes
                // both the link and its target.
                Ok(_) => "download a directory that contains both".to_string(),
                Err(error) => error.cause().to_string(),
            }
        }
        Err(DownloadError::Remote(error)) => error.cause().to_string(),
        Err(error) => error.to_string(),
    };
    Err(format!("it is a symlink to {target}, outside this directory: {reason}"))
}

/// Returns `path` relative to `directory`, or `None` if it is not inside that directory.
fn strip_directory<'a>(directory: &str, path: &'a str) -> Option<&'a str> {
    match path.strip_prefix(directory)? {
        rest if directory.is_empty() || rest.is_empty() => Some(rest),
        rest => rest.strip_prefix('/'),
    }
}

/// Lists `base_directory` recursively, and returns each entry by its relative path.
async fn list_recursively<R: RemoteDirectory>(
    remote: &R,
    node: usize,
    base_directory: &str,
    report: &mut DownloadReport,
) -> Result<BTreeMap<String, (RemoteEntryKind, FileAttributes)>, DownloadError<R::Error>> {
    let mut prefetched_listings = list_in_one_call(remote, node, base_directory).await?;
    let mut entries = BTreeMap::new();
    // For each page to request: its directory, the name to start after, and the directory's depth.
    let mut pending_pages = vec![(String::new(), String::new(), 0)];
    let node_suffix = node_suffix(remote, node);
    while let Some((directory, start_after, depth)) = pending_pages.pop() {
        let full_path = join_relative(base_directory, &directory);
        let page = match prefetched_listings.remove(&directory) {
            Some(listing) => Ok(listing),
            None => remote.list(node, &full_path, &start_after, PAGE_ENTRIES_MAX).await,
        };
        let page = match page {
            Ok(page) => page,
            Err(error) if error.is_unreachable() => return Err(DownloadError::Remote(error)),
            Err(error) => {
                let display_path = if directory.is_empty() { "." } else { &directory };
                report.missing.push(format!("{display_path}/{node_suffix}: {}", error.cause()));
                continue;
            }
        };
        if let Some(RemoteEntry { name: last_name, .. }) = page.entries.last()
            && page.more
            && *last_name > start_after
        {
            pending_pages.push((directory.clone(), last_name.clone(), depth));
        }
        for RemoteEntry { name, kind, attributes } in page.entries {
            let path = join_relative(&directory, &name);
            if !is_path_component(&name) || entries.contains_key(&path) {
                report.missing.push(format!("{path:?}{node_suffix}: the name is not valid"));
                continue;
            } else if kind == RemoteEntryKind::Directory && depth >= TRANSFER_DEPTH_MAX {
                let reason = format!("it is nested more than {TRANSFER_DEPTH_MAX} levels deep");
                report.missing.push(format!("{path}/{node_suffix}: {reason}"));
                continue;
            } else if kind == RemoteEntryKind::Directory {
                pending_pages.push((path.clone(), String::new(), depth + 1));
            }
            entries.insert(path, (kind, attributes));
        }
        if entries.len() + report.missing.len() > TRANSFER_FILES_MAX {
            let message =
                format!("more than {TRANSFER_FILES_MAX} files and directories{node_suffix}");
            return Err(DownloadError::TooMany(message));
        }
    }
    Ok(entries)
}

/// Returns the directory listings that one call of `list_tree` yields, by their relative paths. The
/// result may be incomplete: it may omit a directory, or have only the directory's first entries.
async fn list_in_one_call<R: RemoteDirectory>(
    remote: &R,
    node: usize,
    base_directory: &str,
) -> Result<BTreeMap<String, ListingPage>, DownloadError<R::Error>> {
    let mut listings: BTreeMap<String, ListingPage> = BTreeMap::new();
    let mut pages = match remote.list_tree(node, base_directory).await {
        Ok(pages) => pages,
        Err(error) if error.is_unreachable() => return Err(DownloadError::Remote(error)),
        Err(_) => return Ok(listings),
    };
    let mut entry_count = 0;
    while entry_count.max(listings.len()) <= TRANSFER_FILES_MAX
        && let Some((directory, page)) = pages.next().await
    {
        entry_count += page.entries.len();
        let listing = listings.entry(directory).or_default();
        listing.entries.extend(page.entries);
        listing.more = page.more;
    }
    // Drop incomplete listings without entries: they have no last name to continue after.
    listings.retain(|_, listing| !listing.more || !listing.entries.is_empty());
    Ok(listings)
}

/// Whether a name is a single component of a path.
fn is_path_component(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && !name.contains(['/', '\0'])
}
