//! Tests of what the feature level `GUARANTEES` adds to `State::apply`: the rules that keep job
//! settings and owners' commands from defeating the scheduling policies.

pub(crate) mod arbitrary;
mod charges;
mod feature_level;
mod operators;
mod promises;
mod queue_rules;
mod reservations;
mod waiting;

use crate::support::*;
use yard_common::ExitCause;
use yard_common::gpu::GpuGrant;
use yard_common::id::*;
use yard_core::agent::DesiredPhase;
use yard_core::command::*;
use yard_core::feature;
use yard_core::job::{CheckpointPolicy, CompiledJob, RequestedAmount};
use yard_core::sharing::*;
use yard_core::state::{QuotaUsage, QuotaUsageKey};

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
const DAY_MS: u64 = 24 * HOUR_MS;
const WEEK_MS: u64 = 7 * DAY_MS;
/// One GPU, in the unit of quotas and guarantees.
const GPU_PARTS: u64 = 10_000;

/// Adds records that use every field of the level `GUARANTEES`, for the sample state of
/// `schema.rs`.
pub(crate) fn add_sample_records(cluster: &mut TestCluster) {
    let initial_holds =
        cluster.state.scheduler_holds.iter().map(|(_, hold)| hold.clone()).collect();
    let workspace = cluster.workspace;
    let owner = add_workspace_user(cluster, "bea", Role::User);
    let allowed_workspaces = vec![workspace];
    let allowed_users = vec![cluster.admin];
    set_rules(cluster, QueueRules { allowed_workspaces, allowed_users, ..QueueRules::NONE });
    let policy = Some(QueuePolicy { may_preempt: true, min_run_ms: 0, ..QueuePolicy::DEFAULT });
    change_queue(cluster, |config| config.policy = policy);
    let node = cluster.join_node("guaranteed", NODE_CPU_COUNT, &["L40"; 4]);
    let starts_in_ms = 2 * HOUR_MS;
    let weekly =
        reservation_request(cluster, workspace, starts_in_ms, /* weekly_repeat_count */ 2);
    for command in [
        SharingCommand::EnableRecommendedRules,
        model_guarantee(workspace, "L40", 2),
        model_quota(workspace, "L40", Some(3)),
        SharingCommand::Reserve(weekly.into()),
    ] {
        apply_sharing_command(cluster, command);
    }
    let mut compiled = CompiledJob { slow_preparation_marker: Some(true), ..job_with_gpus(1) };
    compiled.shape.groups[0].cpus = RequestedAmount::Exactly(3_000);
    let charged_job = cluster.submit_as(owner, compiled);
    let stopping_allocation =
        try_place_on_gpu(cluster, charged_job, node, /* gpu_position */ 0).unwrap();
    cluster.apply_job_command(JobCommand::Suspend { job: charged_job, reason: String::new() });
    let held_job = cluster.submit_as(owner, single_task_job());
    cluster.apply_job_command(JobCommand::Hold { job: held_job, reason: String::new() });
    let victim_job = cluster.submit(CompiledJob { preemptible: Some(true), ..single_task_job() });
    let victim = cluster.place(victim_job, TaskRange::one(0), &[node]);
    let urgent_job = cluster.submit(CompiledJob { priority: 1, ..gang_of(1, NODE_CPU_COUNT) });
    let promised_job = cluster.submit(single_task_job());
    let promise = promise_on(promised_job, node, Some(cluster.now_ms + HOUR_MS));
    let preemptions = vec![Preemption {
        job: urgent_job,
        revision: 0,
        assignments: promise.assignments.clone(),
        victims: vec![victim],
        hold_expires_at_ms: None,
        awaited: Some(vec![stopping_allocation]),
        replaces: None,
    }];
    let policy_decisions = Some(PolicyDecisions { preemptions, ..Default::default() }.into());
    let promises = Some(vec![Promise { is_firm: true, preempts_at_ms: Some(9), ..promise }]);
    // Each placement above was committed as a plan, and a plan replaces all of `scheduler_holds`.
    // So restore the holds that the sample state had at the start.
    let plan = Plan { holds: initial_holds, policy_decisions, promises, ..Plan::default() };
    cluster.apply_ok(Actor::Leader, Command::Plan(plan));
}

/// Adds a user with a role in `cluster.workspace`.
fn add_workspace_user(cluster: &mut TestCluster, name: &str, role: Role) -> Actor {
    let grant = RoleGrant { workspace: Some(cluster.workspace), role };
    cluster.add_user(name, vec![grant])
}

fn add_workspace(cluster: &mut TestCluster, name: &str) -> WorkspaceId {
    let command = Command::Config(ConfigCommand::AddWorkspace(name.into()));
    cluster.apply_ok(cluster.admin_actor(), command);
    cluster.state.workspaces.find(name).unwrap()
}

fn add_queue(cluster: &mut TestCluster, name: &str, rules: Option<QueueRules>) -> QueueId {
    let config = QueueConfig { rules: rules.map(Box::new), ..QueueConfig::default() };
    let command = Command::Config(ConfigCommand::AddQueue(name.into(), config));
    cluster.apply_ok(cluster.admin_actor(), command);
    cluster.state.queues.find(name).unwrap()
}

/// The command that changes the settings of `cluster.queue`.
fn queue_change(cluster: &TestCluster, change: impl FnOnce(&mut QueueConfig)) -> Command {
    let mut config = cluster.state.queues[cluster.queue].settings.clone();
    change(&mut config);
    Command::Config(ConfigCommand::SetQueue(cluster.queue, config))
}

fn change_queue(cluster: &mut TestCluster, change: impl FnOnce(&mut QueueConfig)) {
    let command = queue_change(cluster, change);
    cluster.apply_ok(cluster.admin_actor(), command);
}

fn set_rules(cluster: &mut TestCluster, rules: QueueRules) {
    change_queue(cluster, |config| config.rules = Some(rules.into()));
}

/// A cluster in which all queues have the recommended rules.
fn cluster_with_recommended_rules() -> TestCluster {
    let mut cluster = TestCluster::new();
    apply_sharing_command(&mut cluster, SharingCommand::EnableRecommendedRules);
    cluster
}

#[track_caller]
fn apply_sharing_command(cluster: &mut TestCluster, command: SharingCommand) {
    cluster.apply_ok(cluster.admin_actor(), Command::Sharing(command));
}

/// Asserts that a command is refused with a message that contains `expected_text`.
#[track_caller]
fn assert_refused(cluster: &mut TestCluster, actor: Actor, command: Command, expected_text: &str) {
    let message = cluster.apply_refused(actor, command).to_string();
    assert!(message.contains(expected_text), "{message}");
}

fn try_submit(
    cluster: &mut TestCluster,
    actor: Actor,
    compiled: CompiledJob,
) -> Result<Reply, Rejection> {
    let request_id = cluster.next_request_id();
    let command = Command::Job(JobCommand::Submit(cluster.submission(compiled).into()));
    cluster.apply(actor, Some(request_id), command).reply
}

/// Places and starts a job's first task.
fn start(cluster: &mut TestCluster, job: JobId, node: NodeId) -> AllocationId {
    let allocation = cluster.place(job, TaskRange::one(0), &[node]);
    cluster.report_started(node, allocation, ONE_TASK);
    allocation
}

/// Reports that a single-node attempt has exited, and has been reaped.
fn finish(cluster: &mut TestCluster, allocation: AllocationId, cause: ExitCause) {
    let node = cluster.state.allocations[allocation].assignments[0].node;
    cluster.report_exited(node, allocation, cause);
    cluster.report_reaped(node, allocation);
}

fn try_place_on_gpu(
    cluster: &mut TestCluster,
    job: JobId,
    node: NodeId,
    gpu_position: usize,
) -> Result<AllocationId, Rejection> {
    let gpus = whole_gpus([gpu_position]);
    let assignments = vec![AssignmentChoice { node, group_index: 0, gpus }];
    cluster.try_place(Placement { job, tasks: vec![TaskRange::one(0)], assignments })
}

/// The grace period that an attempt's node receives; `None` if the node is not asked to stop it.
fn stop_grace_period_ms(cluster: &TestCluster, allocation: AllocationId) -> Option<u64> {
    let node = cluster.state.allocations[allocation].assignments[0].node;
    let assignments = cluster.state.desired_set(node).unwrap().assignments;
    let desired = assignments.iter().find(|desired| desired.id.allocation == allocation).unwrap();
    let DesiredPhase::Stop { grace_ms, .. } = desired.phase else { return None };
    Some(grace_ms)
}

fn time_limit(limit_ms: u64) -> JobAdjustment {
    JobAdjustment { time_limit_ms: Some(limit_ms), ..JobAdjustment::default() }
}

fn forced(adjustment: JobAdjustment) -> JobAdjustment {
    JobAdjustment { force_marker: Some(true), ..adjustment }
}

fn adjust(job: JobId, adjustment: JobAdjustment) -> Command {
    Command::Job(JobCommand::Adjust { job, adjustment })
}

/// The command that replaces a job with `compiled`, in `cluster.queue`.
fn replace(cluster: &TestCluster, job: JobId, compiled: CompiledJob) -> Command {
    let revision = cluster.state.jobs[job].revision;
    let replacement = cluster.submission(compiled).into();
    Command::Job(JobCommand::Replace { job, revision, replacement })
}

fn model_guarantee(workspace: WorkspaceId, model: &str, gpu_count: u64) -> SharingCommand {
    let gpu_parts = gpu_count * GPU_PARTS;
    SharingCommand::SetModelGuarantee { workspace, gpu_model: model.into(), gpu_parts }
}

fn model_quota(workspace: WorkspaceId, model: &str, gpu_count: Option<u64>) -> SharingCommand {
    SharingCommand::SetModelQuota {
        scope: QuotaScope::Workspace(workspace),
        gpu_model: model.into(),
        gpu_parts: gpu_count.map(|count| count * GPU_PARTS),
    }
}

fn workspace_usage(cluster: &TestCluster) -> QuotaUsage {
    cluster.state.quota_table.usage(QuotaUsageKey::Workspace(cluster.workspace))
}

/// A promised hold on one node, for a job without GPUs.
fn promise_on(job: JobId, node: NodeId, starts_at_ms: Option<u64>) -> Promise {
    let assignments = vec![AssignmentChoice { node, group_index: 0, gpus: GpuGrant::NONE }];
    let tier = PromiseTier::Normal;
    Promise { job, tier, assignments, starts_at_ms, is_firm: false, preempts_at_ms: None }
}

fn plan_with_promise(promise: Promise) -> Command {
    Command::Plan(Plan { promises: Some(vec![promise]), ..Plan::default() })
}

/// A request for a reservation named `class`, of one node for an hour. The reservation repeats
/// weekly, `weekly_repeat_count` times after its first occurrence.
fn reservation_request(
    cluster: &TestCluster,
    workspace: WorkspaceId,
    starts_in_ms: u64,
    weekly_repeat_count: u64,
) -> NewReservation {
    let start_wall_ms = cluster.wall_offset_ms + cluster.now_ms + starts_in_ms;
    let later_starts = (1..=weekly_repeat_count).map(|week| start_wall_ms + week * WEEK_MS);
    NewReservation {
        name: "class".into(),
        workspace,
        pool: cluster.pool,
        labels: Vec::new(),
        node_count: 1,
        start_wall_ms,
        duration_ms: HOUR_MS,
        later_starts_wall_ms: (weekly_repeat_count > 0).then(|| later_starts.collect()),
    }
}
