//! Makes a job's output a version of named data.
//!
//! If one node wrote the whole output, its stored tree only gets a second label. Otherwise the
//! version has a new manifest, and shares the segments of its large files with the output.

use super::{copy_of, describe_tree};
use crate::api::Api;
use crate::api::auth::ApiCaller;
use crate::api::jobs::files::checkpoint::checkpoint_name_in;
use crate::api::jobs::task_position;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::api::shared::stored_batches::ForwardReader;
use crate::api::shared::stored_files::{StoredTreeReader, output_request};
use crate::api::shared::tree_uploads::storage_refusal;
use crate::replication;
use bytes::Bytes;
use std::collections::{BTreeMap, HashMap};
use std::io;
use std::sync::Arc;
use tonic::Code;
use yard_common::ErrorCode;
use yard_common::id::{AttemptNumber, JobId, PrincipalId};
use yard_common::spec::producer::split_output_and_path;
use yard_coordinator_files::bundles::{CopyLabel, FileList};
use yard_coordinator_storage::env::run_blocking;
use yard_core::state::DataTree;
use yard_proto::v1;
use yard_runtime::archive::{Attributes, CHUNK_BYTES, Entry, EntryKind, Manifest};
use yard_runtime::digest::Hash;

/// The files that one node wrote.
struct Source {
    label: CopyLabel,
    list: Arc<FileList>,
    reader: ForwardReader,
}

impl Api {
    pub(super) async fn name_job_output(
        &self,
        caller: &ApiCaller,
        request: v1::NameOutputRequest,
    ) -> Result<v1::PutDataResponse, Refusal> {
        let view = self.view(caller, None).await?;
        let destination = view.destination(request.name.clone().unwrap_or_default())?;
        let (_, job) = view.job(request.job_id)?;
        let path = request.path.trim_matches('/');
        let (output, inner_path) = split_output_and_path(path);
        let task = request.task.map(|task| format!("[{task}]")).unwrap_or_default();
        let origin = format!("{}{task}:{path}", request.job_id);
        let mut sources = self.sources_of(&view, &request, output).await?;
        sources.retain(|source| !source.list.manifest.entries().is_empty());
        let (mut tree, source, holders, object);
        if let ([only], "") = (&sources[..], inner_path) {
            tree = describe_tree(job.owner, only.list.hash(), &only.list.manifest);
            source = only.label.clone();
            (holders, object) = replication::find_holders(self, &source).await;
        } else {
            tree = self.store_merged(job.owner, &mut sources, inner_path, &origin).await?;
            (source, holders, object) = (copy_of(&tree).label, vec![self.id], None);
        }
        tree.origin = Some(origin.into());
        let mut copy = copy_of(&tree);
        copy.retention.object = object;
        self.replicate_and_commit(caller, destination, tree, (&source, &holders), &copy).await
    }

    /// Authorizes access to the output, and opens the stored tree of each node.
    async fn sources_of(
        &self,
        view: &View,
        request: &v1::NameOutputRequest,
        output: &str,
    ) -> Result<Vec<Source>, Refusal> {
        let (id, job) = view.job(request.job_id)?;
        view.check_may_access_files(job)?;
        let wrong_state =
            |message| Refusal::new(Code::FailedPrecondition, ErrorCode::WrongState, message);
        if output.is_empty() || checkpoint_name_in(job, output).is_some() {
            let problem = format!(
                "name an output, as in {id}:model; to name a checkpoint, download it and put that"
            );
            return Err(Refusal::invalid("path", &problem));
        }
        let default_task = job.batch_results_task();
        if request.task.or(default_task).is_none() && job.tasks.range().len > 1 {
            let problem = format!("job {id} has several tasks; name one, as in {id}[0]:{output}");
            return Err(Refusal::invalid("task", &problem));
        }
        let task = task_position(job, request.task, default_task.unwrap_or(0))?;
        if job.tasks.get(task).is_some_and(|status| !status.phase.state().is_terminal()) {
            return Err(wrong_state(format!("job {id} has not finished; run `yard wait {id}`")));
        }
        let location = self.locate_files(view, id, job, task, AttemptNumber(0)).await?;
        let mut sources: Vec<Source> = Vec::new();
        for place in &location.assignments {
            let (node, assignment) = (place.node, &place.assignment);
            if sources.iter().any(|source| source.label.node == node) {
                continue;
            }
            let mut reader = StoredTreeReader::new(self, output_request(node, assignment, output));
            let list = reader.file_list().await.ok_or_else(|| {
                let node = location.node_names.name_of(&view.state, node);
                wrong_state(format!(
                    "the cluster stores no output {output} of job {id} from node {node}; \
                     `yard show {id}` lists the outputs and their copies"
                ))
            })?;
            let (job, attempt) = (JobId(assignment.job_id), location.attempt);
            let label = CopyLabel { job, task, attempt, node, name: output.into() };
            sources.push(Source { label, list, reader: ForwardReader::new(reader) });
        }
        Ok(sources)
    }

    /// Stores the union of the sources' files below `path` on this coordinator.
    async fn store_merged(
        &self,
        owner: PrincipalId,
        sources: &mut [Source],
        path: &str,
        origin: &str,
    ) -> Result<DataTree, Refusal> {
        let lists: Vec<_> = sources.iter().map(|source| Arc::clone(&source.list)).collect();
        let path = path.to_string();
        let build = move || {
            let manifest = merge(&lists, path.as_bytes()).map_err(io::Error::other)?;
            Ok::<_, io::Error>((
                manifest.to_bytes(),
                manifest.segments(),
                manifest,
                locate_parts(&lists),
            ))
        };
        let refuse = |error| Refusal::invalid("path", &format!("cannot name {origin}: {error}"));
        let (bytes, segments, manifest, locations) =
            run_blocking(&*self.env, build).await.map_err(refuse)?;
        let tree = describe_tree(owner, Manifest::hash_of(&bytes), &manifest);
        let mut upload = self.begin_new_tree(copy_of(&tree), Bytes::from(bytes), manifest).await?;
        let missing_positions = upload.missing_positions().to_vec();
        for part in missing_positions.iter().flat_map(|index| &segments[*index as usize].parts) {
            let (source, start) = locations[&part.sha256];
            let end = start + part.len;
            for offset in (start..end).step_by(CHUNK_BYTES as usize) {
                let data = sources[source].reader.read(offset..end.min(offset + CHUNK_BYTES)).await;
                let data =
                    data.ok_or_else(|| Refusal::unavailable(format!("cannot read {origin}")))?;
                upload.write(data).await.map_err(storage_refusal)?;
            }
        }
        upload.finish().await.map_err(storage_refusal)?;
        Ok(tree)
    }
}

/// The manifest of everything below `path` in any of the lists. If `path` is a file, it is the only
/// entry.
fn merge(lists: &[Arc<FileList>], path: &[u8]) -> Result<Manifest, String> {
    let mut merged = BTreeMap::<&[u8], (&EntryKind, Option<Attributes>)>::new();
    let mut chunk_hashes = HashMap::new();
    for list in lists {
        for (index, Entry { path: full_path, kind }) in list.manifest.entries().iter().enumerate() {
            let new_path = match full_path.strip_prefix(path) {
                _ if path.is_empty() => full_path,
                Some([b'/', below @ ..]) => below,
                Some([]) if *kind != EntryKind::Directory => {
                    path.rsplit(|byte| *byte == b'/').next().unwrap_or(path)
                }
                Some(_) | None => continue,
            };
            let name = || String::from_utf8_lossy(full_path);
            match kind {
                EntryKind::File { content, .. } if content.is_chunked() => {
                    chunk_hashes.insert(*content, list.chunk_hashes(&content.sha256).to_vec());
                }
                EntryKind::Link(target) if !path.is_empty() && leaves_root(new_path, target) => {
                    return Err(format!("the symlink {} leaves it; name the whole output", name()));
                }
                EntryKind::File { .. } | EntryKind::Link(_) | EntryKind::Directory => {}
            }
            if merged.entry(new_path).or_insert((kind, list.manifest.attributes(index))).0 != kind {
                return Err(format!(
                    "{} differs between its nodes; download it, and put that",
                    name()
                ));
            }
        }
    }
    if merged.values().all(|(kind, _)| **kind == EntryKind::Directory) {
        return Err("it has no files".into());
    }
    let to_entry = |(path, (kind, _)): (&&[u8], &(&EntryKind, _))| Entry {
        path: path.to_vec(),
        kind: (*kind).clone(),
    };
    let mut manifest =
        Manifest::new(merged.iter().map(to_entry).collect()).map_err(|error| error.to_string())?;
    if let Some(attributes) = merged.values().map(|(_, attributes)| *attributes).collect() {
        manifest = manifest.with_attributes(attributes);
    }
    Ok(manifest.with_chunk_hashes(&chunk_hashes))
}

/// Whether the symlink at `path` may point outside its tree.
fn leaves_root(path: &[u8], target: &[u8]) -> bool {
    let depth = path.split(|byte| *byte == b'/').count() - 1;
    let parent_count = target.split(|byte| *byte == b'/').filter(|name| *name == b"..").count();
    target.starts_with(b"/") || parent_count > depth
}

/// For the hash of each small file and of each chunk, the index of a list and its offset there.
fn locate_parts(lists: &[Arc<FileList>]) -> HashMap<Hash, (usize, u64)> {
    let mut locations = HashMap::new();
    for (index, list) in lists.iter().enumerate() {
        let mut offset = list.data_offset();
        for chunk in list.manifest.chunks() {
            locations.entry(chunk.hash).or_insert((index, offset));
            offset += chunk.len;
        }
    }
    locations
}
