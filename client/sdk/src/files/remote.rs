//! A directory of one task on all its nodes, or a volume, as the source of a download.

use crate::failure::{Failure, chain, exit};
use crate::output::say;
use crate::session::Session;
use crate::text;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, LocalBoxStream};
use yard_proto::v1;
use yard_runtime::download::{
    DownloadError, Kind, Located, Page, Remote, RemoteError, join, locate,
};

/// The entries of an attempt's log directory that hold its outputs and the node's record of them.
const OUTPUTS_IN_LOGS: [&str; 2] = ["outputs", ".outputs"];

/// The files of one task of a job.
pub(super) struct TaskFiles<'a> {
    pub(super) index: u32,
    /// Whether it is the only selected task, so that its files need no directory of their own.
    pub(super) is_alone: bool,
    /// An error if the task has not run.
    pub(super) files: Result<RemoteFiles<'a>, Failure>,
}

/// A path below a root directory that one or more nodes have.
pub(super) struct RemoteFiles<'a> {
    session: &'a Session,
    /// The root. Its path is the name of an output, or empty.
    root: v1::FilePlace,
    /// In rank order. An empty name lets the coordinator choose.
    nodes: Vec<String>,
    /// What the user named, relative to the root.
    path: String,
}

impl<'a> RemoteFiles<'a> {
    /// The files at a place on these nodes; without any, on the node that the place names.
    pub(super) fn new(session: &'a Session, place: v1::FilePlace, nodes: Vec<String>) -> Self {
        let (root, path) = match place.root() {
            v1::FileRoot::Output => place.path.split_once('/').unwrap_or((&place.path, "")),
            _ => ("", place.path.as_str()),
        };
        let (root, path) = (root.to_string(), path.trim_matches('/').to_string());
        let nodes = if nodes.is_empty() { vec![place.node.clone()] } else { nodes };
        RemoteFiles { session, root: v1::FilePlace { path: root, ..place }, nodes, path }
    }

    /// Forgets the nodes that answer that they lack the root, and returns whether any is left.
    /// Undeclared files, unlike declared outputs, exist only on the nodes that had any.
    pub(super) async fn keep_nodes_with_root(&mut self) -> bool {
        let mut kept = Vec::new();
        for (node, name) in self.nodes.iter().enumerate() {
            // The refusal for a lost node has an error code, and that of an agent has none.
            let listed = self.list(node, "", "", 1).await;
            if !listed.is_err_and(|failure| failure.is_not_found() && failure.code.is_none()) {
                kept.push(name.clone());
            }
        }
        if kept.is_empty() {
            return false;
        }
        self.nodes = kept;
        true
    }

    /// Finds what the user named.
    pub(super) async fn locate(&self) -> Result<Located, Failure> {
        if self.root.volume.is_empty() {
            return Ok(locate(self, &self.path).await?);
        }
        // The node follows the links of a volume, and its directories need not be readable.
        let kind = match is_directory(self.session, &self.place(0, &self.path)).await? {
            true => Kind::Directory,
            false => {
                let listed = locate(self, &self.path).await.map(|found| found.kind);
                listed.unwrap_or(Kind::File { len: 0, executable: None })
            }
        };
        Ok(Located { path: self.path.clone(), kind, nodes: vec![0], missing: Vec::new() })
    }

    /// A path on a node, as the API names it.
    pub(super) fn place(&self, node: usize, path: &str) -> v1::FilePlace {
        let (node, path) = (self.nodes[node].clone(), join(&self.root.path, path));
        v1::FilePlace { node, path, ..self.root.clone() }
    }

    /// Says which node a file is read from, if other nodes have or may have one of that name.
    pub(super) fn note_other_versions(&self, file: &Located) {
        let names: Vec<&str> = file.nodes.iter().map(|node| self.nodes[*node].as_str()).collect();
        if let [first, others @ ..] = names.as_slice()
            && !others.is_empty()
        {
            let (path, others) = (text::harmless(&file.path), others.join(", "));
            say(&format!("note: this is {path} of {first}; also on {others}: choose with --node"));
        }
        for line in &file.missing {
            say(&format!("note: not searched: {}", text::harmless(line)));
        }
    }
}

impl Remote for RemoteFiles<'_> {
    type Error = Failure;

    fn nodes(&self) -> &[String] {
        &self.nodes
    }

    async fn list(&self, node: usize, path: &str, after: &str, size: u32) -> Result<Page, Failure> {
        let page = Some(v1::Page { size, after_key: after.into(), ..v1::Page::default() });
        let request = v1::ListFilesRequest { place: Some(self.place(node, path)), page };
        let mut answer = self.session.client.list_files(request).await?;
        if self.root.root() == v1::FileRoot::Logs && path.is_empty() {
            // Outputs are read by their own names.
            answer.entries.retain(|entry| !OUTPUTS_IN_LOGS.contains(&entry.name.as_str()));
        }
        let more = answer.page.is_some_and(|page| !page.next_key.is_empty());
        Ok(Page { entries: answer.entries.into_iter().map(named_kind).collect(), more })
    }

    fn read(
        &self,
        node: usize,
        path: &str,
        offset: u64,
    ) -> LocalBoxStream<'_, Result<Bytes, Failure>> {
        let place = Some(self.place(node, path));
        let request = v1::ReadFileRequest { place, offset, ..v1::ReadFileRequest::default() };
        let next = |mut file: yard_client::FileBytes| async move {
            Ok::<_, Failure>(file.next().await?.map(|piece| (piece.data, file)))
        };
        stream::try_unfold(self.session.client.read_file(request), next).boxed_local()
    }
}

fn named_kind(entry: v1::FileEntry) -> (String, Kind) {
    let kind = match entry.kind() {
        _ if entry.not_utf8 => Kind::NotUtf8,
        v1::FileKind::Directory => Kind::Directory,
        v1::FileKind::File => Kind::File { len: entry.size_bytes, executable: entry.executable },
        v1::FileKind::Link => Kind::Link(entry.link_target),
        v1::FileKind::Other | v1::FileKind::Unspecified => Kind::Special,
    };
    (entry.name, kind)
}

/// Whether a place is a directory. A file is none, and neither is a path that does not exist.
pub(super) async fn is_directory(
    session: &Session,
    place: &v1::FilePlace,
) -> Result<bool, Failure> {
    if place.path.is_empty() {
        return Ok(true);
    }
    let page = Some(v1::Page { size: 1, ..v1::Page::default() });
    let request = v1::ListFilesRequest { place: Some(place.clone()), page };
    match session.client.list_files(request).await.map_err(Failure::from) {
        Ok(_) => Ok(true),
        Err(failure) if failure.exit == exit::NOT_FOUND => Ok(false),
        Err(failure) => Err(failure),
    }
}

impl RemoteError for Failure {
    fn is_not_found(&self) -> bool {
        self.exit == exit::NOT_FOUND
    }

    fn is_unreachable(&self) -> bool {
        self.exit == exit::UNREACHABLE
    }

    fn cause(&self) -> &str {
        &self.message
    }
}

impl From<DownloadError<Failure>> for Failure {
    fn from(error: DownloadError<Failure>) -> Failure {
        match error {
            DownloadError::Remote(failure) => failure,
            DownloadError::NotFound(message) => Failure::new(exit::NOT_FOUND, message, ""),
            DownloadError::NotAllowed(message) => Failure::new(exit::DENIED, message, ""),
            DownloadError::NoSpace(message) => Failure::new(exit::REFUSED, message, ""),
            DownloadError::TooMany(message) => {
                Failure::usage(message, "download its subdirectories one by one")
            }
            DownloadError::Local(path, error) => {
                let message = format!("cannot write {}: {}", path.display(), chain(&error));
                Failure::new(exit::REFUSED, message, "")
            }
        }
    }
}
