//! Test jobs: the jobs with which `yard deploy` and `yard doctor --deep` test given nodes
//! (docs/adr/deploy.md). A test job reserves no CPUs and no memory, so it also starts on a full
//! node.
//!
//! A label marks it. In the state, it is an ordinary job that requests zero.
//!
//! **Invariant.** The label has no effect unless an administrator of the cluster submits the job.
//! An administrator can lift any quota anyway.

use crate::api::shared::read::View;
use yard_common::gpu::GpuQuantity;
use yard_common::spec::JobSpec;
use yard_core::command::{JobSubmission, Role};
use yard_core::fit::may_use_pool;
use yard_core::job::{CompiledJob, RequestedAmount};
use yard_core::state::State;
use yard_proto::TEST_JOB_LABEL;
use yard_scheduler::TEST_JOB_PRIORITY;

/// Removes the resource request of a test job, and moves the job to a workspace and a queue that
/// may use its nodes. Leaves any other job unchanged.
pub(super) fn adapt_if_test_job(view: &View, spec: &JobSpec, submission: &mut JobSubmission) {
    let has_label = spec.labels.keys().any(|key| key.as_str() == TEST_JOB_LABEL);
    if !has_label || !view.has_cluster_role(Role::Admin) || !is_simple(&submission.compiled) {
        return;
    }
    submission.compiled.priority = TEST_JOB_PRIORITY;
    for group in &mut submission.compiled.shape.groups {
        group.cpus = RequestedAmount::Exactly(0);
        group.memory = RequestedAmount::Exactly(0);
    }
    use_workspace_of_reservation(&view.state, submission);
    use_open_queue(view, submission);
}

/// Whether a job is one task on named nodes, with a time limit and without GPUs.
fn is_simple(job: &CompiledJob) -> bool {
    let shape = &job.shape;
    !shape.selector.only_nodes.is_empty()
        && !shape.is_exclusive
        && shape.groups.iter().all(|group| group.gpus.count == GpuQuantity::None)
        && job.time_limit_ms.is_some()
        && job.array.is_none()
        && job.other_shapes.is_empty()
}

/// If a reservation would keep the job off one of its nodes, moves the job to that workspace.
fn use_workspace_of_reservation(state: &State, submission: &mut JobSubmission) {
    let job = &submission.compiled;
    let duration_ms = job.occupancy_ms_max().unwrap_or(0);
    let nodes = job.shape.selector.only_nodes.iter().filter_map(|name| state.nodes.find(name));
    let mut windows =
        nodes.flat_map(|node| state.reservations_of(node)).map(|reservation| &reservation.window);
    let blocking_window =
        windows.find(|window| window.excludes(submission.workspace, state.now_ms(), duration_ms));
    if let Some(window) = blocking_window {
        submission.workspace = window.workspace;
    }
}

/// Keeps the job's queue if that can start it, and otherwise takes the first one that can.
fn use_open_queue(view: &View, submission: &mut JobSubmission) {
    let queues = &view.state.queues;
    let job = &mut submission.compiled;
    let mut ids = [submission.queue].into_iter().chain(queues.iter().map(|(id, _)| id));
    let open_queue = ids.find(|id| {
        let settings = &queues[*id].settings;
        settings.accepts_jobs
            && settings.starts_tasks
            && settings.rules().admits(submission.workspace, view.user)
            && job.shape.pool.is_none_or(|pool| may_use_pool(&job.shape, &settings.pools, pool))
    });
    submission.queue = open_queue.unwrap_or(submission.queue);
    if let Some(limit_ms) = queues[submission.queue].settings.time_limit_max_ms {
        job.time_limit_ms = job.time_limit_ms.min(Some(limit_ms));
    }
}
