//! Finds a path on the nodes. Agents never follow a job's symlinks, so they are followed here.

use super::links::parts;
use super::{DownloadError, Kind, Remote, RemoteError, join, split};
use futures_util::{StreamExt, stream};

/// Symlinks that one path may lead through, as in Linux.
const LINKS_MAX: usize = 40;
/// Nodes that are asked concurrently.
pub(super) const NODES_AT_ONCE: usize = 16;
/// Entries that one call lists.
pub(super) const PAGE_ENTRIES: u32 = 1_000;

/// A file or directory, and the nodes that have it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Located {
    /// The path, without symlinks.
    pub path: String,
    /// What it is on the first node that has it: a file or a directory.
    pub kind: Kind,
    /// The nodes on which it is of that kind, in rank order. There is at least one.
    pub nodes: Vec<usize>,
    /// Nodes whose part of it cannot be delivered, with the cause. One line each.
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
    let mut search = Search { remote, live: Vec::new(), missing: Vec::new() };
    search.find_roots().await?;
    let mut rest: Vec<String> = parts(path).rev().map(String::from).collect();
    let (mut at, mut links) = (String::new(), 0);
    let outside = |why: &str| DownloadError::NotAllowed(format!("cannot read {path}: {why}"));
    while let Some(name) = rest.pop() {
        if name == ".." && at.is_empty() {
            return Err(outside("a symlink on the path points outside the directory"));
        } else if name == ".." {
            at = split(&at).0.to_string();
            continue;
        }
        match search.entries(&join(&at, &name)).await?.swap_remove(0).1 {
            Kind::Link(target) if target.is_empty() => return Err(outside(TARGET_UNKNOWN)),
            Kind::Link(target) if target.starts_with('/') => {
                return Err(outside(&format!("a symlink points outside, to {target}")));
            }
            Kind::Link(_) if links >= LINKS_MAX => return Err(outside("too many symlinks")),
            Kind::Link(target) => {
                links += 1;
                rest.extend(parts(&target).rev().map(String::from));
            }
            Kind::Directory | Kind::File { .. } => at = join(&at, &name),
            Kind::Special | Kind::NotUtf8 => return Err(outside("not a regular file")),
        }
    }
    let found = match at.is_empty() {
        true => search.live.iter().map(|node| (*node, Kind::Directory)).collect(),
        false => search.entries(&at).await?,
    };
    let (kind, mut nodes, mut missing) = (found[0].1.clone(), Vec::new(), search.missing);
    for (node, other) in found {
        if std::mem::discriminant(&other) == std::mem::discriminant(&kind) {
            nodes.push(node);
        } else {
            let node = &remote.nodes()[node];
            missing.push(format!("{at} of node {node}: it has a different file type on that node"));
        }
    }
    Ok(Located { path: at, kind, nodes, missing })
}

/// Why the target of a symlink is not known.
pub(super) const TARGET_UNKNOWN: &str =
    "the agent or coordinator is too old to report symlink targets; upgrade it";

struct Search<'a, R> {
    remote: &'a R,
    /// The nodes that have answered so far.
    live: Vec<usize>,
    missing: Vec<String>,
}

impl<R: Remote> Search<'_, R> {
    async fn find_roots(&mut self) -> Result<(), DownloadError<R::Error>> {
        let remote = self.remote;
        let ask = |node| async move { (node, remote.list(node, "", "", 1).await) };
        let asked = stream::iter(0..remote.nodes().len()).map(ask).buffered(NODES_AT_ONCE);
        self.live = self.answers(asked.collect().await)?.into_iter().map(|one| one.0).collect();
        Ok(())
    }

    /// What a path is on each node that has it; at least one does.
    async fn entries(&mut self, path: &str) -> Result<Vec<(usize, Kind)>, DownloadError<R::Error>> {
        let remote = self.remote;
        let ask = |node| async move { (node, entry(remote, node, path).await) };
        let asked = stream::iter(self.live.clone()).map(ask).buffered(NODES_AT_ONCE);
        let answers = self.answers(asked.collect().await)?;
        self.live = answers.iter().map(|(node, _)| *node).collect();
        let found: Vec<_> =
            answers.into_iter().filter_map(|(node, kind)| Some((node, kind?))).collect();
        if found.is_empty() {
            let unread = self.missing.iter().map(|line| format!("; not searched: {line}"));
            let unread: String = unread.collect();
            return Err(DownloadError::NotFound(format!("there is no {path}{unread}")));
        }
        Ok(found)
    }

    /// Keeps the answers, and records the nodes that gave none. Fails if none did.
    fn answers<T>(
        &mut self,
        results: Vec<(usize, Result<T, R::Error>)>,
    ) -> Result<Vec<(usize, T)>, DownloadError<R::Error>> {
        let (mut answers, mut first_error) = (Vec::new(), None);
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

/// What a path is on one node, from the listing of its directory; `None`: it does not exist.
pub(super) async fn entry<R: Remote>(
    remote: &R,
    node: usize,
    path: &str,
) -> Result<Option<Kind>, R::Error> {
    let (directory, name) = split(path);
    // A prefix of the name sorts shortly before it.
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
