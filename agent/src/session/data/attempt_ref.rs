//! The attempt that a data request refers to: its directories, its ranks, and whether they have
//! exited.

use super::DataError;
use crate::session::SessionState;
use crate::uncopied_outputs::AttemptKey;
use std::fs::{DirBuilder, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::timeout;
use yard_agent_base::logs::{AttemptLogs, LogError, StreamInfo, WriterId};
use yard_agent_base::output_record::OutputRecord;
use yard_agent_base::paths::{Paths, assignment_tag};
use yard_agent_base::shim_dir::SHIM_INPUT_FILE;
use yard_agent_base::tree::WalkRoot;
use yard_agent_shim::launch::{AssignmentDetails, ShimInput};
use yard_common::id::{AllocationId, AttemptNumber, JobId, TaskIndex};
use yard_common::limits::{ASSIGNMENT_DETAIL_BYTES_MAX, RANKS_PER_NODE_MAX};
use yard_common::state::AssignmentState;
use yard_core::agent::AssignmentId;
use yard_proto::internal::AssignmentRef;
use yard_proto::v1::FileRoot;
use yard_runtime::files;

/// The size limit of a *first-rank file*, which holds the gang-wide number of an assignment's first
/// rank. See [`needs_first_rank_file`].
const FIRST_RANK_BYTES_MAX: usize = 32;

/// How long a request waits for the verification of a large output. Coordinators wait longer.
const VERIFY_TIMEOUT: Duration = Duration::from_secs(60);

/// One attempt of a task, in one assignment of this node.
#[derive(Clone, Debug)]
pub(super) struct AttemptRef {
    session: Arc<SessionState>,
    pub(super) assignment_id: AssignmentId,
    pub(super) job: JobId,
    pub(super) task: TaskIndex,
    pub(super) attempt: AttemptNumber,
    /// The task's position in the assignment's chain, once that is known.
    chain_position: Option<u32>,
}

/// The state of an attempt on this node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AttemptPhase {
    /// The node has neither the assignment nor its logs.
    Unknown,
    /// The attempt has not finished.
    Active,
    /// The attempt's ranks on this node have exited.
    Finished,
}

impl AttemptRef {
    pub(super) fn new(
        session: &Arc<SessionState>,
        reference: Option<AssignmentRef>,
    ) -> Result<AttemptRef, DataError> {
        let reference = reference
            .ok_or_else(|| DataError::not_found("the request does not specify an assignment"))?;
        let group_index = u8::try_from(reference.group_index).map_err(|_| {
            DataError::not_found(format!("group {} does not exist", reference.group_index))
        })?;
        let allocation = AllocationId(reference.allocation_id);
        Ok(AttemptRef {
            session: session.clone(),
            assignment_id: AssignmentId { allocation, group_index },
            job: JobId(reference.job_id),
            task: reference.task_index,
            attempt: AttemptNumber(reference.attempt),
            chain_position: None,
        })
    }

    /// The directory of the attempt's logs.
    pub(super) fn logs_dir(&self) -> PathBuf {
        self.session.paths.attempt_logs(self.job, self.task, self.attempt)
    }

    /// The directory of the attempt's outputs.
    pub(super) fn outputs_dir(&self) -> PathBuf {
        self.session.paths.outputs(self.job, self.task, self.attempt)
    }

    /// The key of the attempt's outputs.
    pub(super) fn key(&self) -> AttemptKey {
        AttemptKey { job: self.job, task: self.task, attempt: self.attempt }
    }

    /// Checks that the output at `path` still has the contents that the job wrote. Any other root
    /// than that of the outputs passes.
    pub(super) async fn verify_output(&self, root: FileRoot, path: &str) -> Result<(), DataError> {
        if root != FileRoot::Output {
            return Ok(());
        }
        let key = self.key();
        let names = match path.split('/').find(|component| !component.is_empty()) {
            Some(name) => vec![name.to_string()],
            // The list of all outputs is wrong only if a directory has vanished.
            None => {
                let (logs_dir, outputs_dir) = (self.logs_dir(), self.outputs_dir());
                let list_missing = move || {
                    let seals = OutputRecord::read(&logs_dir).into_iter().flat_map(|it| it.seals);
                    let names = seals.map(|seal| seal.name);
                    Ok(names.filter(|name| !outputs_dir.join(name).exists()).collect())
                };
                super::run_blocking(list_missing).await?
            }
        };
        let node = &self.session.node_name;
        for name in names {
            let verification = timeout(VERIFY_TIMEOUT, self.session.outputs.verify(key, &name));
            let verdict = verification.await.map_err(|_| {
                DataError::busy(format!("node {node} is verifying the output {name}; try again"))
            })?;
            verdict.map_err(|damage| {
                DataError::damaged(format!("the output {name} is damaged on node {node}: {damage}"))
            })?;
        }
        Ok(())
    }

    /// The scratch directory of the assignment.
    pub(super) fn scratch_dir(&self) -> PathBuf {
        self.session.paths.scratch(self.job, self.assignment_id)
    }

    /// Reads the input of the assignment's shim; `None` once the assignment is released.
    pub(super) fn read_shim_input(&self) -> Option<ShimInput> {
        let path = self.session.paths.shim_dir(self.assignment_id).join(SHIM_INPUT_FILE);
        let bytes = files::read(&path, 2 * ASSIGNMENT_DETAIL_BYTES_MAX).ok()?;
        ShimInput::from_bytes(&bytes).ok()
    }

    /// The uid of the job's user, who owns the scratch directory; `None` if it is unknown. It is
    /// also `None` if the ranks have mounted a file system over that directory, because accessing
    /// that file system could hang.
    pub(super) fn owner_uid(&self) -> Option<u32> {
        let scratch_fd = WalkRoot::open(&self.scratch_dir())
            .and_then(|root| root.entry().open_directory())
            .ok()?;
        Some(File::from(scratch_fd).metadata().ok()?.uid())
    }

    /// The gang-wide number of the assignment's first rank; `None` if that is not known yet.
    ///
    /// The shim's input is deleted when the assignment is released. If this node has several
    /// assignments of the attempt, a first-rank file for each stays with the logs. Otherwise all
    /// logs here belong to one assignment, so the lowest rank that has a log is the first.
    pub(super) fn first_rank(&self) -> Result<Option<u32>, DataError> {
        if let Some(shim_input) = self.read_shim_input() {
            return Ok(Some(shim_input.assignment.first_rank()));
        }
        let path = first_rank_path(&self.session.paths, self.assignment_id, self.job);
        if let Ok(text) = files::read_text(&path, FIRST_RANK_BYTES_MAX)
            && let Ok(first_rank) = text.trim().parse()
        {
            return Ok(Some(first_rank));
        }
        let logs = AttemptLogs::new(&self.session.paths, self.job, self.task, self.attempt);
        let streams = match logs.streams() {
            Ok(streams) => streams,
            Err(LogError::Missing) => return Ok(None),
            Err(error) => return Err(DataError::io(error.to_string())),
        };
        let rank_of_stream = |stream: &StreamInfo| match stream.writer {
            WriterId::Rank(rank) => Some(rank),
            WriterId::Launcher | WriterId::Prepare => None,
        };
        Ok(streams.iter().filter_map(rank_of_stream).min())
    }

    /// Asks the driver for the state of the attempt.
    pub(super) async fn fetch_phase(&mut self) -> Result<AttemptPhase, DataError> {
        let statuses = self.session.driver.statuses().await;
        let (_fence, statuses) = statuses.map_err(|error| DataError::io(error.to_string()))?;
        let Some(status) = statuses.into_iter().find(|status| status.id == self.assignment_id)
        else {
            let has_logs = self.logs_dir().exists();
            return Ok(if has_logs { AttemptPhase::Finished } else { AttemptPhase::Unknown });
        };
        let has_assignment_exited = match status.state {
            AssignmentState::Exited | AssignmentState::Gone | AssignmentState::Reaped => true,
            AssignmentState::Preparing | AssignmentState::Ready | AssignmentState::Running => false,
        };
        if has_assignment_exited {
            return Ok(AttemptPhase::Finished);
        }
        if self.chain_position.is_none() {
            let attempt_ref = self.clone();
            self.chain_position =
                super::run_blocking(move || Ok(attempt_ref.find_chain_position())).await?;
        }
        let exited_task_count = status.exited_count;
        let has_task_exited =
            self.chain_position.is_some_and(|position| exited_task_count > position);
        Ok(if has_task_exited { AttemptPhase::Finished } else { AttemptPhase::Active })
    }

    fn find_chain_position(&self) -> Option<u32> {
        let shim_input = self.read_shim_input()?;
        let chain_position = shim_input
            .chain
            .tasks()
            .position(|chained_attempt| chained_attempt == (self.task, self.attempt))?;
        u32::try_from(chain_position).ok()
    }

    /// A local rank's number in the gang.
    pub(super) fn global_rank(first_rank: u32, local_rank: u32) -> Result<u32, DataError> {
        if local_rank >= RANKS_PER_NODE_MAX {
            return Err(DataError::not_found(format!("local rank {local_rank} is out of range")));
        }
        Ok(first_rank.saturating_add(local_rank))
    }
}

fn first_rank_path(paths: &Paths, id: AssignmentId, job: JobId) -> PathBuf {
    paths.logs_root().join(job.to_string()).join(format!("{}.first", assignment_tag(id)))
}

/// Whether this node has several assignments of the gang. Their logs share a directory, so the logs
/// alone do not show the first rank of each.
pub(in crate::session) fn needs_first_rank_file(assignment: &AssignmentDetails) -> bool {
    let this_node_name = assignment.this_node().map(|node| &node.name);
    assignment.nodes.iter().filter(|node| Some(&node.name) == this_node_name).count() > 1
}

/// Saves an assignment's first rank, for reading its logs after it is released.
pub(in crate::session) fn save_first_rank(
    paths: &Paths,
    id: AssignmentId,
    job: JobId,
    first_rank: u32,
) -> io::Result<()> {
    let path = first_rank_path(paths, id, job);
    if let Some(directory) = path.parent() {
        // The same mode as the shim uses: ranks traverse the directory to reach their logs.
        DirBuilder::new().recursive(true).mode(0o711).create(directory)?;
    }
    std::fs::write(path, first_rank.to_string())
}
