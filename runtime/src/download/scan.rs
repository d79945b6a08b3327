//! Lists everything below a directory on one node.

use super::links::destination;
use super::locate::{PAGE_ENTRIES, TARGET_UNKNOWN, locate};
use super::{DownloadError, Kind, Remote, RemoteError, Report, join};
use std::collections::BTreeMap;
use yard_common::limits::{FILES_COPIED_MAX, FILES_DEPTH_MAX};

/// Something that can be created locally.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Item {
    Directory,
    File(RemoteFile),
    Link {
        /// Relative to the downloaded directory.
        destination: String,
        /// As the job wrote it.
        target: String,
    },
}

/// Where the bytes of a file are read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct RemoteFile {
    pub(super) node: usize,
    /// Relative to the root.
    pub(super) path: String,
    pub(super) len: u64,
    pub(super) executable: bool,
}

/// The items below `base` on a node, by their paths relative to `base`. What cannot be delivered
/// goes into the report.
pub(super) async fn scan<R: Remote>(
    remote: &R,
    node: usize,
    base: &str,
    report: &mut Report,
) -> Result<BTreeMap<String, Item>, DownloadError<R::Error>> {
    let found = walk(remote, node, base, report).await?;
    let name = &remote.nodes()[node];
    let count = found.values().filter(|kind| **kind != Kind::Directory).count();
    report.by_node.push((name.clone(), count as u64));
    if found.values().any(|kind| matches!(kind, Kind::File { executable: None, .. })) {
        report.notes.push(format!(
            "executable bits{} are not set: the agent or coordinator is too old to report them",
            of_node(remote, node)
        ));
    }
    let is_link = |path: &str| {
        below(base, path).is_some_and(|path| matches!(found.get(path), Some(Kind::Link(_))))
    };
    let mut items = BTreeMap::new();
    for (path, kind) in &found {
        let (whole, shown) = (join(base, path), format!("{path}{}", of_node(remote, node)));
        let item = match kind {
            Kind::Directory => Ok(Item::Directory),
            Kind::File { len, executable } => Ok(file(node, whole, *len, *executable)),
            Kind::NotUtf8 => Err("its name or symlink target is not valid UTF-8".to_string()),
            Kind::Special => {
                report.notes.push(format!("{shown} is skipped: it is a socket, pipe or device"));
                continue;
            }
            Kind::Link(target) if target.is_empty() => Err(TARGET_UNKNOWN.to_string()),
            Kind::Link(target) => match destination(&whole, target, is_link) {
                Some(to) => link(remote, node, base, &to, target).await,
                None => {
                    let why = format!("it is a symlink that points outside, to {target}");
                    report.notes.push(format!("{shown} is skipped: {why}"));
                    continue;
                }
            },
        };
        match item {
            Ok(item) => drop(items.insert(path.clone(), item)),
            Err(why) => report.missing.push(format!("{shown}: {why}")),
        }
    }
    Ok(items)
}

/// Names the node in a message, if there are several.
pub(super) fn of_node<R: Remote>(remote: &R, node: usize) -> String {
    match remote.nodes() {
        [_] => String::new(),
        nodes => format!(" of node {}", nodes[node]),
    }
}

fn file(node: usize, path: String, len: u64, executable: Option<bool>) -> Item {
    Item::File(RemoteFile { node, path, len, executable: executable.unwrap_or(false) })
}

/// A link to `to`, a path below the root. If that is outside the downloaded directory, as the
/// blobs of a Hugging Face snapshot are, the file itself takes the place of the link.
async fn link<R: Remote>(
    remote: &R,
    node: usize,
    base: &str,
    to: &str,
    target: &str,
) -> Result<Item, String> {
    if let Some(destination) = below(base, to) {
        return Ok(Item::Link { destination: destination.into(), target: target.into() });
    }
    let why = match locate(remote, to).await {
        Ok(found) => {
            let node = if found.nodes.contains(&node) { node } else { found.nodes[0] };
            match super::locate::entry(remote, node, &found.path).await {
                Ok(Some(Kind::File { len, executable })) => {
                    return Ok(file(node, found.path, len, executable));
                }
                Ok(_) => "download a directory that contains both".to_string(),
                Err(error) => error.cause().to_string(),
            }
        }
        Err(DownloadError::Remote(error)) => error.cause().to_string(),
        Err(error) => error.to_string(),
    };
    Err(format!("it is a symlink to {target}, outside this directory: {why}"))
}

/// A path relative to a directory that contains it.
fn below<'a>(directory: &str, path: &'a str) -> Option<&'a str> {
    match path.strip_prefix(directory)? {
        rest if directory.is_empty() || rest.is_empty() => Some(rest),
        rest => rest.strip_prefix('/'),
    }
}

async fn walk<R: Remote>(
    remote: &R,
    node: usize,
    base: &str,
    report: &mut Report,
) -> Result<BTreeMap<String, Kind>, DownloadError<R::Error>> {
    let mut found = BTreeMap::new();
    let mut open = vec![(String::new(), String::new(), 0)];
    let of_node = of_node(remote, node);
    while let Some((directory, after, depth)) = open.pop() {
        let page = match remote.list(node, &join(base, &directory), &after, PAGE_ENTRIES).await {
            Ok(page) => page,
            Err(error) if error.is_unreachable() => return Err(DownloadError::Remote(error)),
            Err(error) => {
                let shown = if directory.is_empty() { "." } else { &directory };
                report.missing.push(format!("{shown}/{of_node}: {}", error.cause()));
                continue;
            }
        };
        if let Some((last, _)) = page.entries.last().filter(|last| page.more && last.0 > after) {
            open.push((directory.clone(), last.clone(), depth));
        }
        for (name, kind) in page.entries {
            let path = join(&directory, &name);
            if !is_name(&name) || found.contains_key(&path) {
                report.missing.push(format!("{path:?}{of_node}: the name is not valid"));
                continue;
            } else if kind == Kind::Directory && depth >= FILES_DEPTH_MAX {
                let why = format!("it is nested more than {FILES_DEPTH_MAX} levels deep");
                report.missing.push(format!("{path}/{of_node}: {why}"));
                continue;
            } else if kind == Kind::Directory {
                open.push((path.clone(), String::new(), depth + 1));
            }
            found.insert(path, kind);
        }
        if found.len() + report.missing.len() > FILES_COPIED_MAX {
            let message = format!("more than {FILES_COPIED_MAX} files and directories{of_node}");
            return Err(DownloadError::TooMany(message));
        }
    }
    Ok(found)
}

/// Whether a name is a single component of a path.
fn is_name(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && !name.contains(['/', '\0'])
}
