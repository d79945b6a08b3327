//! Converts tasks and attempts to API messages.
//!
//! The state numbers tasks without gaps, by *position*; users know them by their *user index*. In
//! the array `0-3,8`, the task at position 4 has the user index 8. [`TaskIndices`] translates
//! between the two. Public messages always have user indices.
//!
//! A *run* is a range of consecutive tasks with the same status.

use crate::ToProto;
use std::collections::BTreeSet;
use yard_common::id::{AllocationId, TaskIndex, TaskRange};
use yard_common::spec::JobSpec;
use yard_common::state::AttemptState;
use yard_core::agent::Chain;
use yard_core::job::{CompiledJob, TaskShape};
use yard_core::retry::RetryCounts;
use yard_core::state::{Allocation, Assignment, Job, State, TaskPhase, TaskStatus};
use yard_proto::v1;

/// Translates between the positions and the user indices of one job's tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TaskIndices {
    /// The user indices in order. Empty if they equal the positions.
    user_ranges: Vec<TaskRange>,
}

impl TaskIndices {
    /// Returns the translation for a job.
    #[must_use]
    pub fn for_job(compiled: &CompiledJob) -> TaskIndices {
        TaskIndices {
            user_ranges: compiled
                .array
                .as_ref()
                .map_or_else(Vec::new, |array| array.user_indices.clone()),
        }
    }

    /// Converts a range of positions to ranges of user indices, in order.
    #[must_use]
    pub fn to_user_ranges(&self, positions: TaskRange) -> Vec<TaskRange> {
        if self.user_ranges.is_empty() {
            return vec![positions];
        }
        let mut user_ranges = Vec::new();
        let mut start_position: TaskIndex = 0;
        for range in &self.user_ranges {
            // The overlap of `range` with `positions`, expressed in positions.
            let end_position = start_position.saturating_add(range.len);
            let overlap_start = positions.first.max(start_position);
            let overlap_end = positions.end().min(end_position);
            if overlap_start < overlap_end {
                user_ranges.push(TaskRange {
                    first: range.first + (overlap_start - start_position),
                    len: overlap_end - overlap_start,
                });
            }
            start_position = end_position;
        }
        user_ranges
    }

    /// Converts a position to a user index.
    #[must_use]
    pub fn to_user_index(&self, position: TaskIndex) -> TaskIndex {
        self.to_user_ranges(TaskRange::one(position)).first().map_or(position, |range| range.first)
    }

    /// Converts a range of user indices to positions. Returns `None` if none of the job's user
    /// indices is in the range. If the job's user indices equal its positions, returns the range
    /// unchanged and unchecked.
    #[must_use]
    pub fn to_positions(&self, user_range: TaskRange) -> Option<TaskRange> {
        if self.user_ranges.is_empty() {
            return Some(user_range);
        }
        // User indices are sorted, so the tasks within a range have consecutive positions.
        let mut positions: Option<TaskRange> = None;
        let mut start_position: TaskIndex = 0;
        for range in &self.user_ranges {
            let overlap_start = user_range.first.max(range.first);
            let overlap_end = user_range.end().min(range.end());
            if overlap_start < overlap_end {
                let first = start_position + (overlap_start - range.first);
                let len = overlap_end - overlap_start;
                positions = Some(match positions {
                    Some(previous) => TaskRange { len: previous.len + len, ..previous },
                    None => TaskRange { first, len },
                });
            }
            start_position = start_position.saturating_add(range.len);
        }
        positions
    }
}

/// The parameters of a task, from its array row, sweep or search trial; empty if it has none.
#[must_use]
pub fn task_parameters(job: &Job, spec: &JobSpec, user_index: TaskIndex) -> Vec<v1::Parameter> {
    let search_parameters = spec.search.iter().flat_map(|search| search.params.iter());
    let search_names = search_parameters.map(|parameter| parameter.variable.as_str());
    let trial_values = job.trial(user_index).into_iter().flat_map(|trial| &trial.parameter_values);
    let trial_pairs = search_names.zip(trial_values.map(ToString::to_string));
    let pairs = spec.parameters(user_index).into_iter().chain(trial_pairs);
    pairs.map(|(key, value)| v1::Parameter { key: key.to_string(), value }).collect()
}

/// Lists the runs within `positions` whose status `include_status` accepts. Each run yields one row
/// per range of user indices, and no further run is added once there are `rows_max` rows. Also
/// returns the position at which the next page starts, or `None` if this is the last page.
#[must_use]
pub fn task_runs(
    state: &State,
    job: &Job,
    positions: TaskRange,
    include_status: impl Fn(&TaskStatus) -> bool,
    rows_max: usize,
) -> (Vec<v1::TaskRun>, Option<TaskIndex>) {
    let indices = TaskIndices::for_job(&job.compiled);
    let spec = job.compiled.array.as_ref().and_then(|_| JobSpec::from_json(&job.spec).ok());
    let mut rows = Vec::new();
    let runs = job.tasks.within(positions).filter(|(_, status)| include_status(status));
    let runs = runs.flat_map(|(run, status)| split_by_source(job, run).map(move |it| (it, status)));
    for (run, status) in runs {
        if rows.len() >= rows_max {
            return (rows, Some(run.first));
        }
        for user_range in indices.to_user_ranges(run) {
            let mut row = task_run_to_proto(state, user_range, status);
            row.inherited_from_job_id = job.source_of_task(run.first).map(|id| id.0);
            if let Some(spec) = spec.as_ref().filter(|_| run.len == 1) {
                row.parameters = task_parameters(job, spec, user_range.first);
            }
            rows.push(row);
        }
    }
    (rows, None)
}

/// Splits a run where the job that has run its tasks changes.
fn split_by_source(job: &Job, run: TaskRange) -> impl Iterator<Item = TaskRange> {
    let inherited = job.inherited_tasks.as_deref().unwrap_or_default();
    let later = &inherited[inherited.partition_point(|it| it.tasks.end() <= run.first)..];
    let edges = later.iter().flat_map(|it| [it.tasks.first, it.tasks.end()]);
    let ends = edges.take_while(move |edge| *edge < run.end()).chain([run.end()]);
    let mut first = run.first;
    ends.filter(move |end| *end > run.first)
        .map(move |end| (std::mem::replace(&mut first, end), end))
        // Adjacent inherited ranges share an edge.
        .filter(|(first, end)| first < end)
        .map(|(first, end)| TaskRange::between(first, end))
}

fn task_run_to_proto(state: &State, user_range: TaskRange, status: &TaskStatus) -> v1::TaskRun {
    let allocation_id = status.phase.allocation();
    let allocation = allocation_id.and_then(|id| state.allocations.get(id));
    let assignments = allocation.map_or(&[][..], |allocation| &allocation.assignments);
    let mut row = v1::TaskRun {
        tasks: Some(user_range.into()),
        attempt: status.attempt.0,
        cause: status.cause.map(Into::into),
        tries: Some(status.retry_counts.to_proto()),
        // The end of the back-off.
        until_cluster_ms: match status.phase {
            TaskPhase::Backoff(until_ms) => Some(until_ms),
            TaskPhase::Blocked
            | TaskPhase::Queued
            | TaskPhase::Preparing(_)
            | TaskPhase::Running(_)
            | TaskPhase::Stopping(_)
            | TaskPhase::Succeeded
            | TaskPhase::Failed
            | TaskPhase::Cancelled => None,
        },
        allocation_id: allocation_id.map_or(0, |id| id.0),
        nodes: assignments
            .iter()
            .map(|assignment| crate::node_name(state, assignment.node))
            .collect(),
        // Since when all ranks have been stalled, that is, have shown no activity.
        silent_cluster_ms: match status.phase {
            TaskPhase::Running(_) => allocation.and_then(Allocation::stalled_since_ms),
            TaskPhase::Backoff(_)
            | TaskPhase::Blocked
            | TaskPhase::Queued
            | TaskPhase::Preparing(_)
            | TaskPhase::Stopping(_)
            | TaskPhase::Succeeded
            | TaskPhase::Failed
            | TaskPhase::Cancelled => None,
        },
        ..v1::TaskRun::default()
    };
    row.set_state(status.phase.state().into());
    row
}

/// In the API, the retry counts are named `Tries`, and the count of preemptions `reclaimed`.
impl ToProto for RetryCounts {
    type Proto = v1::Tries;

    fn to_proto(&self) -> v1::Tries {
        v1::Tries {
            infra: self.infra.into(),
            user: self.user.into(),
            reclaimed: self.preempted.into(),
            rules: self.rules.iter().map(|retries_used| u32::from(*retries_used)).collect(),
        }
    }
}

/// The current attempts of an allocation: those of its chain that have neither finished nor been
/// recalled (taken back before their start). Consecutive tasks with the same attempt number form
/// one message.
#[must_use]
pub fn current_attempts(
    state: &State,
    id: AllocationId,
    allocation: &Allocation,
) -> Vec<v1::Attempt> {
    let job = state.jobs.get(allocation.job);
    let indices = job.map(|job| TaskIndices::for_job(&job.compiled)).unwrap_or_default();
    let task_shape =
        state.task_shapes.try_get(allocation.task_shape_id).map(|task_shape| &**task_shape);
    let rank_ranges = rank_ranges(task_shape, &allocation.assignments);
    let assignments: Vec<_> =
        rank_ranges.iter().map(|range| assignment_to_proto(state, task_shape, range)).collect();
    // The tasks of a chain run in turn. Those that wait for their turn are shown as preparing.
    let started_tasks =
        allocation.chain.slice(allocation.ended_task_count, allocation.started_task_count);
    let waiting_tasks = allocation.chain.slice(
        allocation.started_task_count.max(allocation.ended_task_count),
        allocation.unrecalled_chain_len,
    );
    let waiting_state = match allocation.state {
        AttemptState::Preparing | AttemptState::Running => AttemptState::Preparing,
        AttemptState::Stopping | AttemptState::Ended => allocation.state,
    };
    let nodes: Vec<_> = allocation.assignments.iter().map(|assignment| assignment.node).collect();
    let network = crate::detail::describe_network(state, allocation.job, &nodes);
    let network = network.unwrap_or_default();
    let spares = allocation.spares().iter().map(|spare| crate::node_name(state, spare.node));
    let spares: Vec<String> = spares.collect();
    // A stall concerns only the running task, so the waiting tasks of a running chain omit it.
    let stalled_since_ms = allocation.stalled_since_ms();
    let chain_to_proto = |chain: &Chain, attempt_state: AttemptState| {
        let mut messages = Vec::new();
        for link in &chain.0 {
            for user_range in indices.to_user_ranges(link.tasks) {
                let mut attempt = v1::Attempt {
                    tasks: Some(user_range.into()),
                    attempt: link.attempt.0,
                    allocation_id: id.0,
                    cause: allocation.stop_cause.map(Into::into),
                    granted_cluster_ms: Some(allocation.granted_at_ms),
                    deadline_cluster_ms: allocation.deadline_at_ms,
                    // In the API, assignments are named `shares`.
                    shares: assignments.clone(),
                    silent_cluster_ms: stalled_since_ms
                        .filter(|_| attempt_state == allocation.state),
                    network: network.clone(),
                    spares: spares.clone(),
                    ..v1::Attempt::default()
                };
                attempt.set_state(attempt_state.into());
                messages.push(attempt);
            }
        }
        messages
    };
    let mut messages = chain_to_proto(&started_tasks, allocation.state);
    messages.extend(chain_to_proto(&waiting_tasks, waiting_state));
    messages
}

/// An assignment, and the range of the attempt's ranks that it runs.
pub(super) struct RankRange<'a> {
    pub(super) assignment: &'a Assignment,
    pub(super) first_rank: u32,
    pub(super) rank_count: u32,
}

/// Numbers the ranks of a gang consecutively, in the order of its assignments.
pub(super) fn rank_ranges<'a>(
    task_shape: Option<&TaskShape>,
    assignments: &'a [Assignment],
) -> Vec<RankRange<'a>> {
    let mut next_rank = 0u32;
    let next_range = |assignment: &'a Assignment| {
        let group = task_shape
            .and_then(|task_shape| task_shape.groups.get(usize::from(assignment.group_index)));
        let rank_count = group.map_or(0, |group| group.ranks_per_node);
        let rank_range = RankRange { assignment, first_rank: next_rank, rank_count };
        next_rank = next_rank.saturating_add(rank_count);
        rank_range
    };
    assignments.iter().map(next_range).collect()
}

fn assignment_to_proto(
    state: &State,
    task_shape: Option<&TaskShape>,
    rank_range: &RankRange<'_>,
) -> v1::AttemptShare {
    let assignment = rank_range.assignment;
    let group = task_shape
        .and_then(|task_shape| task_shape.groups.get(usize::from(assignment.group_index)));
    let mut message = v1::AttemptShare {
        node: crate::node_name(state, assignment.node),
        node_id: assignment.node.0,
        group: group.map_or_else(String::new, |group| group.name.to_string()),
        amounts: Some((&assignment.amounts).into()),
        gpu_uuids: crate::node::gpu_uuids(state, assignment.node, &assignment.gpus),
        gpu_parts_each: assignment.gpus.parts.into(),
        exit: assignment.exit_cause.map(Into::into),
        ranks: rank_range.rank_count,
        first_rank: rank_range.first_rank,
        silent_cluster_ms: assignment.stalled_since_ms,
        ..v1::AttemptShare::default()
    };
    message.set_state(assignment.state.into());
    message
}

/// The ids of the allocations of the tasks in a job's first `runs_max` runs.
pub(super) fn allocation_ids(job: &Job, runs_max: usize) -> BTreeSet<AllocationId> {
    let runs = job.tasks.iter().take(runs_max);
    runs.filter_map(|(_, status)| status.phase.allocation()).collect()
}
