//! Messages about surviving checkpoints, for `yard why` and `yard cluster status`.

use super::expiry_wall_ms;
use crate::member::LocalCoordinator;
use std::collections::BTreeSet;
use yard_common::id::{JobId, NodeId, TaskId};
use yard_common::limits::CHECKPOINT_NOTE_PREFIX;
use yard_convert::TaskIndices;
use yard_coordinator_files::backup::format_job_list;
use yard_core::checkpoints::{
    DurableStorage, Survivor, SurvivorSearch, SurvivorVerdict, UnusableReason,
};
use yard_core::state::State;
use yard_present::text;
use yard_present::view::remark;
use yard_proto::v1;

/// How many nodes a message names.
const NAMED_NODES_MAX: usize = 8;
/// How many tasks the cluster's status describes.
const DESCRIBED_TASKS_MAX: usize = 20;

/// Why the attempts of the restored jobs have not started yet.
pub(crate) fn wait_reason(coordinator: &LocalCoordinator, state: &State) -> String {
    let found = coordinator.survivors.found.lock();
    let mut reason = "waiting while the restored cluster searches for checkpoints that are newer \
                      than its backup"
        .to_string();
    if !found.awaited_nodes.is_empty() {
        let nodes = describe_nodes(state, found.awaited_nodes.iter().copied());
        reason += &format!("; no report yet from {nodes}");
    }
    if let Some(problem) = &found.scan_problem {
        reason += &format!("; {problem}");
    }
    reason
}

/// A note for a user who names a job that the state lacks, if a recent restore may have lost it.
pub(crate) fn missing_job_note(state: &State, job: JobId) -> Option<String> {
    let is_recent = state.clock.wall_ms < expiry_wall_ms(state.incarnation);
    (is_recent && job < state.jobs.next_id()).then(|| {
        "the cluster was restored from a backup; `yard cluster status` lists the checkpoints of \
         newer jobs"
            .into()
    })
}

/// The remarks of `yard why` about a task.
pub(crate) fn task_remarks(
    coordinator: &LocalCoordinator,
    state: &State,
    task: TaskId,
) -> Vec<v1::Remark> {
    let job = state.jobs.get(task.job);
    let Some(job) = job.filter(|job| job.attempt_floor.is_some()) else { return Vec::new() };
    let is_waiting = state.awaits_survivor_search(job) && !job.state.is_terminal();
    let wait = is_waiting.then(|| wait_reason(coordinator, state));
    let mut unused = describe_unused(coordinator, state);
    // While the search runs, the missing parts of a checkpoint may still be found.
    unused.retain(|(other_task, _)| *other_task == task && !is_waiting);
    let with_prefix = |text: String| format!("{CHECKPOINT_NOTE_PREFIX}{text}");
    let warnings = unused.into_iter().map(|(_, text)| remark::warning(with_prefix(text)));
    wait.map(with_prefix).map(remark::note).into_iter().chain(warnings).collect()
}

/// The notes of `yard cluster status`. Only the leader has any.
pub(crate) fn cluster_notes(coordinator: &LocalCoordinator) -> Vec<String> {
    let (_, state) = coordinator.raft.state();
    let unused = describe_unused(coordinator, &state);
    let describe = |(task, text): &(TaskId, String)| {
        let job = state.jobs.get(task.job);
        let index = job.map(|job| TaskIndices::for_job(&job.compiled).to_user_index(task.index));
        let is_array = job.map_or(task.index > 0, |job| job.compiled.array.is_some());
        let index = is_array.then_some(index.unwrap_or(task.index));
        format!("job {}: {text}", text::job_selector(task.job.0, index))
    };
    let mut notes: Vec<String> = unused.iter().take(DESCRIBED_TASKS_MAX).map(describe).collect();
    let other_jobs: BTreeSet<_> =
        unused.iter().skip(DESCRIBED_TASKS_MAX).map(|(task, _)| task.job).collect();
    if !other_jobs.is_empty() {
        notes.push(format!("more unused checkpoints are kept of {}", format_job_list(&other_jobs)));
    }
    let found = coordinator.survivors.found.lock();
    let mut old_jobs = found.jobs_without_records.clone();
    old_jobs.retain(|job| state.jobs.get(*job).is_some_and(|job| !job.state.is_terminal()));
    if coordinator.is_leader() && !old_jobs.is_empty() {
        notes.push(format!(
            "coordinator {} keeps checkpoints of {} that the backup lacks. They are not used, \
             because a version before 0.21.0 stored them; `yard coordinator extract` copies them",
            coordinator.id,
            format_job_list(&old_jobs)
        ));
    }
    let scan_problem = found.scan_problem.iter().filter(|_| coordinator.is_leader());
    notes.extend(scan_problem.map(|problem| {
        format!("cannot search for checkpoints that are newer than the backup: {problem}")
    }));
    notes
}

/// Describes one unused checkpoint of each task: the newest, preferably with all of its parts.
fn describe_unused(coordinator: &LocalCoordinator, state: &State) -> Vec<(TaskId, String)> {
    if !coordinator.is_leader() {
        return Vec::new();
    }
    let survivors = coordinator.survivors.list(state);
    let is_searching = state.checkpoints.survivor_search == Some(SurvivorSearch::Running);
    let mut lost = coordinator.survivors.describe_lost_offers(state);
    lost.retain(|_| !is_searching);
    let describe_task = |of_task: &[Survivor]| {
        let unusable = of_task.iter().filter_map(|survivor| {
            let SurvivorVerdict::Unusable(reason) = state.survivor_verdict(survivor) else {
                return None;
            };
            Some((survivor, reason))
        });
        let (survivor, reason) = unusable.max_by_key(|(survivor, _)| survivor.has_all_parts())?;
        Some((survivor.record.id.task, describe(coordinator, state, survivor, reason)))
    };
    let tasks = survivors.chunk_by(|a, b| a.record.id.task == b.record.id.task);
    let found = coordinator.survivors.found.lock();
    let damaged = found.damaged.iter().filter(|record| {
        state.checkpoints.part(record.id).is_none()
            && !coordinator.survivors.is_obsolete(state, record)
    });
    let damaged = damaged.map(|record| {
        let step = record.step().unwrap_or(0);
        (record.id.task, format!("the checkpoint of step {step} is damaged in the bucket"))
    });
    tasks.filter_map(describe_task).chain(damaged).chain(lost).collect()
}

fn describe(
    coordinator: &LocalCoordinator,
    state: &State,
    survivor: &Survivor,
    reason: UnusableReason,
) -> String {
    let cause = match reason {
        UnusableReason::UnknownJob => "the restored cluster does not have the job".into(),
        UnusableReason::MissingParts => format!(
            "only {} of its {} parts were found",
            survivor.parts.len(),
            survivor.record.stored_part_count
        ),
        UnusableReason::NotReported => "the job reported no step for its files".into(),
        UnusableReason::FeatureLevel => "the restore did not search for newer checkpoints".into(),
        UnusableReason::NotNewest => "the job had a newer one".into(),
    };
    let parts = || survivor.parts.values();
    let is_in = |storage| parts().any(|part| part.durable == Some(storage));
    let holders: BTreeSet<NodeId> = parts().flat_map(|part| part.holders.clone()).collect();
    let places = [
        is_in(DurableStorage::Bucket).then(|| "in the bucket".to_string()),
        is_in(DurableStorage::Coordinators).then(|| format!("on coordinator {}", coordinator.id)),
        (!holders.is_empty()).then(|| format!("on {}", describe_nodes(state, holders.into_iter()))),
    ];
    let places = places.into_iter().flatten().collect::<Vec<_>>().join(" and ");
    let step = survivor.record.step().map(|step| format!(" of step {step}")).unwrap_or_default();
    let expiry = text::timestamp(expiry_wall_ms(state.incarnation));
    let job = survivor.record.id.task.job;
    let (location, source) = if is_in(DurableStorage::Bucket) {
        ("", "--bucket SETTINGS_FILE")
    } else if is_in(DurableStorage::Coordinators) {
        (" as root on that coordinator", "/var/lib/yard/coordinator")
    } else {
        (" as root on such a node", "/var/lib/yard/agent")
    };
    format!(
        "the checkpoint{step} from before the restore is not used, because {cause}. It is kept \
         {places}, at most until {expiry}. To copy its files, run{location}: yard coordinator \
         extract {source} --job {job} --to recovered"
    )
}

fn describe_nodes(state: &State, nodes: impl Iterator<Item = NodeId>) -> String {
    let names: Vec<&str> = nodes.filter_map(|id| Some(&*state.nodes.get(id)?.name)).collect();
    let list = names[..names.len().min(NAMED_NODES_MAX)].join(", ");
    match names.len() {
        1 => format!("node {list}"),
        count if count <= NAMED_NODES_MAX => format!("nodes {list}"),
        count => format!("nodes {list} and {} more", count - NAMED_NODES_MAX),
    }
}
