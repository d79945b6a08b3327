//! Finds a path on the nodes. Agents never follow a job's symlinks, so they are followed here.

use super::links::parts;
use super::{DownloadError, Kind, Remote, RemoteError, join, split};
use futures_util::{StreamExt, stream};

/// The most symlinks that are followed for one path, as in Linux.
const LINKS_MAX: usize = 40;
/// The most nodes that are queried concurrently.
pub(super) const CONCURRENT_NODES_MAX: usize = 16;
/// The most entries that one listing call returns.
pub(super) const PAGE_ENTRIES: u32 = 1_000;

/// A file or directory, and the nodes that have it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Located {
    /// The path, without symlinks.
    pub path: String,
    /// The type of the entry on the first node that has it: a file or a directory.
    pub kind: Kind,
    /// The nodes on which the path has that type, in rank order. There is at least one.
    pub nodes: Vec<usize>,
    /// One line for each node whose part cannot be downloaded, with the cause.
    pub missing: Vec<String>,
}

/// Finds a path below the root.
///
/// # Errors
/// If no node answers, none has the path, or it leaves the root.
pub async fn locate<R: Remote>(remote: &R, path: &str) -> Result<Located, DownloadError<R::Error>> {
    if parts(path).any(|part| part == "..") {
        return Err(DownloadError::NotAllowed("the path points outside its directory".into()));
    }
    let mut search = Search { remote, live_nodes: Vec::new(), missing: Vec::new() };
    search.find_roots().await?;
    let mut remaining: Vec<String> = parts(path).rev().map(String::from).collect();
    let mut resolved = String::new();
    let mut links_followed = 0;
    let not_allowed =
        |reason: &str| DownloadError::NotAllowed(format!("cannot read {path}: {reason}"));
    while let Some(name) = remaining.pop() {
        if name == ".." && resolved.is_empty() {
            return Err(not_allowed("a symlink on the path points outside the directory"));
        } else if name == ".." {
            resolved = split(&resolved).0.to_string();
            continue;
        }
        match search.entries(&join(&resolved, &name)).await?.swap_remove(0).1 {
            Kind::Link(target) if target.is_empty() => return Err(not_allowed(TARGET_UNKNOWN)),
            Kind::Link(target) if target.starts_with('/') => {
                return Err(not_allowed(&format!("a symlink points outside, to {target}")));
            }
            Kind::Link(_) if links_followed >= LINKS_MAX => {
                return Err(not_allowed("too many symlinks"));
            }
            Kind::Link(target) => {
                links_followed += 1;
                remaining.extend(parts(&target).rev().map(String::from));
            }
            Kind::Directory | Kind::File { .. } => resolved = join(&resolved, &name),
            Kind::Special | Kind::NotUtf8 => return Err(not_allowed("not a regular file")),
        }
    }
    let kinds_by_node = if resolved.is_empty() {
        search.live_nodes.iter().map(|node| (*node, Kind::Directory)).collect()
    } else {
        search.entries(&resolved).await?
    };
    let kind = kinds_by_node[0].1.clone();
    let mut nodes = Vec::new();
    let mut missing = search.missing;
    for (node, node_kind) in kinds_by_node {
        if std::mem::discriminant(&node_kind) == std::mem::discriminant(&kind) {
            nodes.push(node);
        } else {
            let node = &remote.nodes()[node];
            missing.push(format!(
                "{resolved} of node {node}: it has a different file type on that node"
            ));
        }
    }
    Ok(Located { path: resolved, kind, nodes, missing })
}

/// Why the target of a symlink is not known.
pub(super) const TARGET_UNKNOWN: &str =
    "the agent or coordinator is too old to report symlink targets; upgrade it";

struct Search<'a, R> {
    remote: &'a R,
    /// The nodes that have answered so far.
    live_nodes: Vec<usize>,
    missing: Vec<String>,
}

impl<R: Remote> Search<'_, R> {
    async fn find_roots(&mut self) -> Result<(), DownloadError<R::Error>> {
        let remote = self.remote;
        let query = |node| async move { (node, remote.list(node, "", "", 1).await) };
        let replies =
            stream::iter(0..remote.nodes().len()).map(query).buffered(CONCURRENT_NODES_MAX);
        self.live_nodes =
            self.answers(replies.collect().await)?.into_iter().map(|(node, _)| node).collect();
        Ok(())
    }

    /// Returns the type of `path` on each node that has it. Fails if no node has it.
    async fn entries(&mut self, path: &str) -> Result<Vec<(usize, Kind)>, DownloadError<R::Error>> {
        let remote = self.remote;
        let query = |node| async move { (node, entry(remote, node, path).await) };
        let replies =
            stream::iter(self.live_nodes.clone()).map(query).buffered(CONCURRENT_NODES_MAX);
        let answers = self.answers(replies.collect().await)?;
        self.live_nodes = answers.iter().map(|(node, _)| *node).collect();
        let kinds_by_node: Vec<_> =
            answers.into_iter().filter_map(|(node, kind)| Some((node, kind?))).collect();
        if kinds_by_node.is_empty() {
            let unsearched = self.missing.iter().map(|line| format!("; not searched: {line}"));
            let unsearched: String = unsearched.collect();
            return Err(DownloadError::NotFound(format!("there is no {path}{unsearched}")));
        }
        Ok(kinds_by_node)
    }

    /// Returns the successful answers, and records the nodes that failed. Fails if all nodes did.
    fn answers<T>(
        &mut self,
        results: Vec<(usize, Result<T, R::Error>)>,
    ) -> Result<Vec<(usize, T)>, DownloadError<R::Error>> {
        let mut answers = Vec::new();
        let mut first_error = None;
        for (node, result) in results {
            match result {
                Ok(answer) => answers.push((node, answer)),
                Err(error) => {
                    let node = &self.remote.nodes()[node];
                    self.missing.push(format!("the files of node {node}: {}", error.cause()));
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

/// Returns the type of `path` on one node, from the listing of its parent directory, or `None` if
/// the path does not exist.
pub(super) async fn entry<R: Remote>(
    remote: &R,
    node: usize,
    path: &str,
) -> Result<Option<Kind>, R::Error> {
    let (directory, name) = split(path);
    // Start the listing at a prefix of the name, which sorts shortly before the name.
    let mut after = name.to_string();
    after.pop();
    loop {
        let page = match remote.list(node, directory, &after, PAGE_ENTRIES).await {
            Err(error) if error.is_not_found() => return Ok(None),
            page => page?,
        };
        if let Some((_, kind)) = page.entries.iter().find(|(other, _)| other == name) {
            return Ok(Some(kind.clone()));
        }
        match page.entries.into_iter().next_back() {
            Some((last, _)) if page.more && after < last && last.as_str() < name => after = last,
            _ => return Ok(None),
        }
    }
}
