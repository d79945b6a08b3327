//! Restores the files of a managed checkpoint: downloads their contents into the agent's store, and
//! has `yard checkpoint-archive` move them into the job's directory.

use super::StagedAssignment;
use super::checkpoint_selection::select;
use crate::checkpoints::CheckpointDirectory;
use crate::checkpoints::download::{
    Destination, Download, DownloadError, Index, Progress, Requests, download_archives,
};
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::sync::Arc;
use yard_agent_shim::checkpoints::program::Request;
use yard_agent_shim::checkpoints::{
    Directories, MANIFEST_SUFFIX, UnpackInput, Unpacked, unpack_order,
};
use yard_common::id::TaskId;
use yard_core::checkpoints::{Holder, PartLocation, ResumePoint};
use yard_runtime::archive::{CHUNK_BYTES, Manifest};
use yard_runtime::digest::{Hash, hex};

/// A restore in progress. It continues where it has stopped, if it is run again after a failure.
pub(super) struct FileRestore<'a> {
    staged: &'a StagedAssignment,
    directory: &'a CheckpointDirectory,
    progress: &'a Arc<Progress>,
    /// `None` until the manifests are read.
    planned: Option<Planned>,
}

struct Planned {
    /// The hash of each part, in the order of the plan.
    part_hashes: Vec<Hash>,
    destination: Arc<Destination>,
    requests: Requests,
    omitted_paths: Vec<String>,
}

impl<'a> FileRestore<'a> {
    pub(super) fn new(
        staged: &'a StagedAssignment,
        directory: &'a CheckpointDirectory,
        progress: &'a Arc<Progress>,
    ) -> FileRestore<'a> {
        FileRestore { staged, directory, progress, planned: None }
    }

    /// Restores a checkpoint into `target`.
    pub(super) async fn run(
        &mut self,
        point: &ResumePoint,
        target: PathBuf,
    ) -> Result<Unpacked, DownloadError> {
        let context = &self.staged.context;
        let mut parts = point.parts.clone();
        parts.sort_by_key(|part| unpack_order(part.id.position, self.position()));
        let part_hashes: Vec<Hash> = parts.iter().map(|part| part.hash.0).collect();
        let only_own = self.restores_own_part(point);
        let relay_of = |part: &PartLocation| self.relay_of(part).filter(|_| !only_own);
        let download = Download::new(&context.cluster, &context.checkpoints, &parts, relay_of);
        let mut planned = match self.planned.take().filter(|it| it.part_hashes == part_hashes) {
            Some(planned) => planned,
            None => self.plan(&download, &parts, point).await?,
        };
        if let Err(error) = download.fetch(&mut planned.requests).await {
            self.planned = Some(planned);
            return Err(error);
        }
        if let Some(path) = planned.omitted_paths.first().filter(|_| self.position() == 0) {
            self.directory.note(&format!(
                "with restore: own, each node lacks the large files of the others, such as {path}"
            ));
        }
        let request = Request::Unpack(UnpackInput {
            directory: target,
            parts: parts.iter().map(|part| (part.hash.0, part.id.position)).collect(),
            may_omit_files: only_own,
            checkpoint: (*point.path).into(),
            needs_last_ckpt: self.directory.first_snapshot_name.is_none()
                && self.directory.format.as_deref() == Some("lightning"),
        });
        let downloads = context.checkpoints.store.hand_over(&planned.destination.partial)?;
        Ok(self.directory.run(&request, Some(&downloads.handle)).await?)
    }

    /// Reads the manifests, and copies the chunks that this node has.
    async fn plan(
        &self,
        download: &Download<'_>,
        parts: &[PartLocation],
        point: &ResumePoint,
    ) -> Result<Planned, DownloadError> {
        let only_own = self.restores_own_part(point);
        let own_part = parts.first().filter(|part| part.id.position == self.position());
        if let Some(part) = own_part.filter(|part| !only_own && self.relay_of(part).is_some()) {
            self.download_for_gang(part).await;
        }
        let archives: Vec<PartLocation> = parts.iter().flat_map(PartLocation::archives).collect();
        let mut indexes = download.read_indexes(&archives).await?;
        let own_archives = || indexes.iter().filter(|index| !index.archive.is_shared);
        let manifests: Vec<&Manifest> = own_archives().map(|index| &index.manifest).collect();
        let mut selection = select(&manifests, only_own, own_part.is_some());
        let destination = Arc::new(self.claim_destination().await?);
        for Index { archive, manifest_bytes, .. } in own_archives() {
            let name = hex(&archive.hash.0) + MANIFEST_SUFFIX;
            destination.open_file(&name)?.write_all(manifest_bytes)?;
        }
        // Each node begins with another part, so that they do not all read from the same holders.
        indexes.sort_by_key(|index| index.archive.id.position.wrapping_sub(self.position()));
        let mut items = Vec::new();
        for index in indexes {
            let mut chunks = index.chunks();
            chunks.retain(|it| selection.contents.contains(&it.chunk.content.sha256));
            for it in &chunks {
                selection.contents.remove(&it.chunk.content.sha256);
            }
            items.push((index.archive, chunks, Arc::clone(&destination)));
        }
        let total_bytes =
            items.iter().flat_map(|(_, chunks, _)| chunks).map(|it| it.chunk.len).sum();
        self.staged.context.checkpoints.store.check_space(total_bytes, &[&destination.partial])?;
        Ok(Planned {
            part_hashes: parts.iter().map(|part| part.hash.0).collect(),
            requests: download.plan(items, self.progress).await?,
            destination,
            omitted_paths: selection.omitted_paths,
        })
    }

    /// Stores the archives of this position's part, so that only this node reads them from durable
    /// storage. If that fails, each node reads them there.
    async fn download_for_gang(&self, part: &PartLocation) {
        let context = &self.staged.context;
        let store = &context.checkpoints.store;
        let retain = || part.hashes().for_each(|hash| store.retain_for_peers(&hash.0));
        retain();
        if part.hashes().any(|hash| store.open(&hash.0).is_err()) {
            let download =
                download_archives(&context.cluster, &context.checkpoints, part, self.progress);
            if let Err(error) = download.await {
                tracing::warn!(task = %part.id.task, %error, "cannot download a part for the gang");
            }
            retain();
        }
    }

    async fn claim_destination(&self) -> io::Result<Destination> {
        let shim_input = &self.staged.shim_input;
        let index = shim_input.chain.tasks().next().map_or(0, |(index, _)| index);
        let task = TaskId { job: shim_input.assignment.job, index };
        let store = &self.staged.context.checkpoints.store;
        let root = Directories::root_on_node(&self.staged.shim_dir).symlink_metadata()?;
        let partial = store.claim_restore(task, self.position()).await?;
        Ok(Destination { partial, owner: Some((root.uid(), root.gid())) })
    }

    /// The node that downloads a large part for its gang, if only durable storage has it.
    fn relay_of(&self, part: &PartLocation) -> Option<Holder> {
        let size_bytes: u64 = part.archives().map(|archive| archive.size_bytes).sum();
        let nodes = &self.staged.shim_input.assignment.nodes;
        let is_needed = part.holders.is_empty() && nodes.len() > 1 && size_bytes > CHUNK_BYTES;
        let node = nodes
            .get(part.id.position as usize)
            .filter(|node| is_needed && node.agent_port != 0)?;
        let address =
            if node.agent_address.is_empty() { &node.address } else { &node.agent_address };
        Some(Holder {
            node: node.node_id?,
            name: node.name.as_str().into(),
            address: address.clone(),
            port: node.agent_port,
        })
    }

    /// A gang of another size needs other shards than its positions have saved, and so gets all.
    fn restores_own_part(&self, point: &ResumePoint) -> bool {
        let settings = self.staged.launch.managed_checkpoints();
        settings.is_some_and(|settings| settings.restores_own_part)
            && point.node_count as usize == self.directory.node_count()
    }

    fn position(&self) -> u32 {
        self.staged.shim_input.assignment.node_rank
    }
}
