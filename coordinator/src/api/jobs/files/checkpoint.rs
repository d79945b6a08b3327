//! Serves a task's managed checkpoints as the virtual output `checkpoint`
//! (docs/adr/checkpoints.md).
//!
//! A checkpoint is one directory tree, the union of its parts, and belongs to no node. A listing
//! returns its *pinned* name. Clients use that name in all later calls, so that a download never
//! mixes the files of two checkpoints.
//!
//! - `part_reader` reads a part from durable storage, or from a node that holds it.
//! - `archive` serves the checkpoint to nodes as one archive.

mod archive;
mod part_reader;

use super::page_of;
use crate::api::Api;
use crate::api::jobs::task_position;
use crate::api::shared::read::View;
use crate::api::shared::refusal::Refusal;
use crate::api::shared::stored_batches::{list_manifest, read_batch};
use crate::api::shared::stored_files::directory_entries;
use crate::checkpoint_tree::{ArchivedFile, CheckpointTree};
use crate::env::run_blocking;
use crate::limits::CHECKPOINT_ENTRIES_MAX;
use crate::sessions::ResponseStream;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use part_reader::PartReader;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use tonic::{Code, Status};
use yard_common::ErrorCode;
use yard_common::checkpoint_name::CheckpointName;
use yard_common::id::{PrincipalId, TaskId};
use yard_common::spec::JobSpec;
use yard_common::spec::producer::split_output_and_path;
use yard_convert::TaskIndices;
use yard_core::checkpoints::{ManagedCheckpoint, PartLocation};
use yard_core::state::{Job, State};
use yard_proto::convert::page;
use yard_proto::v1;
use yard_runtime::archive::Manifest;
use yard_runtime::download::join_relative;

/// How many parts are asked for their file lists concurrently.
const CONCURRENT_PARTS_MAX: usize = 4;

/// A requested path in one checkpoint. The user's permission to read it has been checked.
pub(crate) struct CheckpointFiles {
    api: Api,
    user: PrincipalId,
    /// The name that refers to this checkpoint even after newer ones are saved.
    pub(crate) pinned_name: CheckpointName,
    is_snapshot: bool,
    /// The archives of all parts. A file's `part_index` is an index into this list.
    parts: Vec<PartLocation>,
    pub(crate) tree: Arc<CheckpointTree>,
    /// The requested path, relative to the checkpoint's root.
    path: String,
}

impl Api {
    /// Resolves `place` to a path in a managed checkpoint; `None` if `place` is not in one.
    pub(crate) async fn checkpoint_files_at(
        &self,
        view: &View,
        place: &v1::FilePlace,
    ) -> Result<Option<CheckpointFiles>, Refusal> {
        let (output_name, path) = split_output_and_path(place.path.trim_matches('/'));
        let is_output = super::job_of(place).is_some() && place.root() == v1::FileRoot::Output;
        if !is_output || CheckpointName::parse(output_name).is_none() {
            return Ok(None);
        }
        self.check_not_archived(view, place.job_id).await?;
        let (job_id, job) = view.job(place.job_id)?;
        let Some(name) = checkpoint_name_in(job, output_name) else { return Ok(None) };
        view.check_may_access_files(job)?;
        if !place.node.is_empty() {
            let problem = "a checkpoint has the files of all nodes; name no node";
            return Err(Refusal::invalid("place.node", problem));
        }
        let task = TaskId { job: job_id, index: task_position(job, place.task, place.task_index)? };
        let checkpoint = select_checkpoint(&view.state, task, name, place.attempt)?;
        let mut parts: Vec<PartLocation> = Vec::new();
        for (part_id, part) in checkpoint.identified_parts(task) {
            let location = view.state.part_location(part_id, part);
            parts.extend(location.iter().flat_map(PartLocation::archives));
        }
        Ok(Some(CheckpointFiles {
            api: self.clone(),
            user: view.user,
            pinned_name: CheckpointName {
                step: checkpoint.step(),
                number: Some(checkpoint.number),
            },
            is_snapshot: checkpoint.snapshot_facts().is_some(),
            tree: self.checkpoint_tree(view.user, checkpoint, &parts).await?,
            parts,
            path: path.into(),
        }))
    }

    /// The union of the parts' file lists.
    async fn checkpoint_tree(
        &self,
        user: PrincipalId,
        checkpoint: &ManagedCheckpoint,
        parts: &[PartLocation],
    ) -> Result<Arc<CheckpointTree>, Refusal> {
        let part_hashes: Vec<_> = parts.iter().map(|part| part.hash.0).collect();
        let key = Manifest::hash_of(part_hashes.as_flattened());
        if let Some(tree) = self.checkpoint_trees.get(&key) {
            return Ok(tree);
        }
        let archives = checkpoint.parts.iter().filter_map(|part| part.archive.as_ref());
        let entry_count: u64 = archives.map(|archive| u64::from(archive.entry_count)).sum();
        if entry_count > CHECKPOINT_ENTRIES_MAX {
            let message = format!(
                "the nodes saved {entry_count} files of the checkpoint, and a download may have \
                 at most {CHECKPOINT_ENTRIES_MAX}; a job can still start from it with \
                 checkpoint.from"
            );
            return Err(Refusal::without_error_code(Code::FailedPrecondition, message));
        }
        let reads: Vec<_> =
            parts.iter().map(|part| PartReader::new(self, user, part).read_manifest()).collect();
        let manifests: Vec<_> =
            stream::iter(reads).buffered(CONCURRENT_PARTS_MAX).try_collect().await?;
        let manifests: Vec<_> =
            manifests.into_iter().zip(parts.iter().map(|it| it.is_shared)).collect();
        let merge = move || CheckpointTree::merge(&manifests).map_err(io::Error::other);
        let tree = run_blocking(&*self.env, merge).await.map_err(|error| {
            let message = format!("cannot read the checkpoint's list of files: {error}");
            Refusal::without_error_code(Code::DataLoss, message)
        })?;
        Ok(self.checkpoint_trees.insert(key, tree))
    }
}

impl CheckpointFiles {
    /// Lists the requested directory.
    pub(crate) fn list(
        &self,
        view: &View,
        page: Option<&v1::Page>,
    ) -> Result<v1::ListFilesResponse, Refusal> {
        let entries = directory_entries(&self.tree.list.manifest, &self.path)
            .ok_or_else(|| Refusal::not_found("directory", &self.path))?;
        let list = page_of(entries, page::after_key(page), page::rows_max(page));
        let next_key = list.entries.last().filter(|_| list.has_more).map(|last| last.name.clone());
        Ok(v1::ListFilesResponse {
            entries: list.entries,
            page: Some(view.page_info(next_key)),
            pinned_name: self.pinned_name.to_string(),
            notes: self.notes(),
            is_snapshot: self.is_snapshot,
        })
    }

    /// Lists the requested directory recursively.
    pub(crate) fn list_tree(self) -> Result<ResponseStream<v1::ListTreeResponse>, Refusal> {
        list_manifest(self.tree, |tree: &CheckpointTree| &tree.list.manifest, &self.path)
    }

    /// Reads files below the requested directory.
    pub(crate) fn read_files(
        &self,
        files: &[v1::RequestedFile],
    ) -> ResponseStream<v1::ReadFilesResponse> {
        let locate = |path: &str| {
            let ArchivedFile { part_index, offset, content } =
                self.tree.file(&join_relative(&self.path, path))?;
            Some((part_index, content.sha256, offset..offset + content.len))
        };
        read_batch(files, locate, |index| PartReader::new(&self.api, self.user, &self.parts[index]))
    }

    /// Notes for the user about the checkpoint as a whole.
    pub(crate) fn notes(&self) -> Vec<String> {
        Vec::from_iter(self.tree.conflict_note())
    }

    /// Streams `len` bytes of the requested file from `offset` on. A length of 0 reads to its end.
    pub(crate) fn read(
        &self,
        offset: u64,
        len: u64,
    ) -> Result<ResponseStream<v1::ReadFileResponse>, Refusal> {
        let file =
            self.tree.file(&self.path).ok_or_else(|| Refusal::not_found("file", &self.path))?;
        let size_bytes = file.content.len;
        let start = offset.min(size_bytes);
        let end = if len == 0 { size_bytes } else { size_bytes.min(start.saturating_add(len)) };
        let response = move |offset, data| v1::ReadFileResponse { offset, data, size_bytes };
        if start == end {
            // Even an empty range gets one message, which carries the file's size.
            return Ok(Box::pin(stream::iter([Ok(response(start, Bytes::new()))])));
        }
        let range = file.offset + start..file.offset + end;
        let mut next_offset = start;
        Ok(Box::pin(self.read_part(file.part_index, range, Some(file)).map_ok(move |data| {
            let offset = next_offset;
            next_offset += data.len() as u64;
            response(offset, data)
        })))
    }

    /// Streams a range of a part. A node verifies it only if it is in one `file`.
    fn read_part(
        &self,
        part_index: usize,
        range: Range<u64>,
        file: Option<ArchivedFile>,
    ) -> ResponseStream<Bytes> {
        let mut reader = PartReader::new(&self.api, self.user, &self.parts[part_index]);
        reader.seek(range, file.map(|file| (Arc::clone(&self.tree), file)));
        Box::pin(stream::try_unfold(reader, |mut reader| async move {
            Ok::<_, Status>(reader.next_piece().await?.map(|data| (data, reader)))
        }))
    }
}

/// The checkpoint that the name of an output selects. `None` if the name selects none, if the job
/// has no managed checkpoints, or if it declares an output with that name.
pub(crate) fn checkpoint_name_in(job: &Job, output_name: &str) -> Option<CheckpointName> {
    let name = CheckpointName::parse(output_name)?;
    let is_declared = || {
        output_name == CheckpointName::NEWEST
            && JobSpec::from_json(&job.spec).is_ok_and(|spec| {
                spec.outputs.0.keys().any(|declared_name| declared_name.as_str() == output_name)
            })
    };
    (job.compiled.has_managed_checkpoints() && !is_declared()).then_some(name)
}

/// Names a task in a message, as `job 5` or `job 5[3]`.
pub(crate) fn describe_task(state: &State, task: TaskId) -> String {
    match state.jobs.get(task.job).filter(|job| job.compiled.array.is_some()) {
        Some(job) => {
            let user_index = TaskIndices::for_job(&job.compiled).to_user_index(task.index);
            format!("job {}[{user_index}]", task.job)
        }
        None => format!("job {}", task.job),
    }
}

/// The newest readable checkpoint that matches `name` and was saved by `attempt`. An `attempt` of 0
/// matches every attempt.
fn select_checkpoint(
    state: &State,
    task: TaskId,
    name: CheckpointName,
    attempt: u32,
) -> Result<&ManagedCheckpoint, Refusal> {
    let all = state.checkpoints.tasks.get(&task).into_iter().flat_map(|record| &record.checkpoints);
    let kept: Vec<&ManagedCheckpoint> = all
        .filter(|checkpoint| checkpoint.is_complete)
        .filter(|checkpoint| attempt == 0 || checkpoint.attempt.0 == attempt)
        .collect();
    let mut matches = kept.iter().copied().filter(|checkpoint| {
        name.number.is_none_or(|number| number == checkpoint.number)
            && name.step.is_none_or(|step| Some(step) == checkpoint.step())
    });
    let has_match = matches.clone().next().is_some();
    if let Some(checkpoint) = matches.find(|checkpoint| checkpoint.is_available(state)) {
        return Ok(checkpoint);
    }
    let mut owner = describe_task(state, task);
    if attempt > 0 {
        owner = format!("attempt {attempt} of {owner}");
    }
    let mut steps: Vec<String> =
        kept.iter().filter_map(|checkpoint| Some(checkpoint.step()?.to_string())).collect();
    steps.dedup();
    let details = format!("`yard show {}` has details", task.job);
    let message = if has_match {
        format!("cannot read the {name} of {owner}: the nodes that have it are lost; {details}")
    } else if kept.is_empty() {
        format!("{owner} has no checkpoint: none is complete yet, or all were lost; {details}")
    } else if steps.is_empty() {
        // A checkpoint without a step holds only files that the job left unreported, such as a
        // final model.
        format!("{owner} has no {name}; its saved files belong to no step: omit the step")
    } else {
        format!("{owner} does not keep {name}; the kept steps are {}", steps.join(", "))
    };
    Err(Refusal::new(Code::NotFound, ErrorCode::NotFound, message))
}
