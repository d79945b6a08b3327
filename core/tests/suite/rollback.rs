//! A command that would break an invariant is rolled back and rejected, and later commands are
//! applied normally.

use crate::support::*;
use yard_common::Amounts;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::event::ApplyResult;
use yard_core::state::State;

/// A cluster with a corrupted state: finishing the task on node `a` would free more resources than
/// are recorded as in use.
fn corrupted_cluster() -> (TestCluster, NodeId, AllocationId) {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let job = cluster.submit(single_task_job());
    let allocation = cluster.place(job, TaskRange::one(0), &[node]);
    cluster.report_started(node, allocation, ONE_TASK);
    cluster.state.nodes[node].used_amounts = Amounts::ZERO;
    cluster.should_check_invariants = false;
    (cluster, node, allocation)
}

/// Applies a command to `state`, with the time and the leader of `cluster`. Returns its result, and
/// the message of the invariant that it broke, if any.
fn apply_with_rollback(
    state: &mut State,
    cluster: &TestCluster,
    actor: Actor,
    command: &Command,
) -> (ApplyResult, Option<String>) {
    let stamp = Stamp { cluster_ms: cluster.now_ms, wall_ms: 1_800_000_000_000 };
    let envelope = Envelope { actor, leader: cluster.leader, stamp, request_id: None };
    state.apply_or_refuse(LogIndex(state.applied_index.0 + 1), &envelope, command)
}

/// The encoded state, without its log position, clock and hashes.
fn encoded_contents(state: &State) -> Vec<u8> {
    let empty_state = State::default();
    let mut state = state.clone();
    state.applied_index = empty_state.applied_index;
    state.history_hash = 0;
    state.digest = empty_state.digest;
    state.clock = empty_state.clock;
    state.to_bytes()
}

#[test]
fn a_command_that_breaks_an_invariant_changes_nothing_on_any_coordinator() {
    let (mut cluster, node, allocation) = corrupted_cluster();
    let reaped_report =
        cluster.report_command(node, allocation, yard_core::agent::ReportKind::Reaped);
    let mut first_replica = cluster.state.clone();
    let mut second_replica = cluster.state.clone();
    let (first_result, violation) =
        apply_with_rollback(&mut first_replica, &cluster, Actor::Node(node), &reaped_report);
    assert_eq!(first_result.reply, Err(Rejection::BreaksInvariant));
    assert_eq!(
        (first_result.events.len(), violation.as_deref()),
        (0, Some("node a freed more than held"))
    );
    assert!(encoded_contents(&first_replica) == encoded_contents(&cluster.state));
    assert_eq!(first_replica.applied_index.0, cluster.state.applied_index.0 + 1);
    let (second_result, _) =
        apply_with_rollback(&mut second_replica, &cluster, Actor::Node(node), &reaped_report);
    assert_eq!(second_result, first_result);
    assert_eq!(
        (first_replica.history_hash, first_replica.to_bytes()),
        (second_replica.history_hash, second_replica.to_bytes())
    );
    let tick = Command::Cluster(ClusterCommand::Tick);
    let (tick_result, _) = apply_with_rollback(&mut first_replica, &cluster, Actor::Leader, &tick);
    assert_eq!(tick_result.reply, Ok(Reply::Done));
}

#[test]
fn a_timer_that_breaks_an_invariant_is_postponed_and_rejects_no_command() {
    let (mut cluster, node, allocation) = corrupted_cluster();
    // Mark the node `Lost`, corrupt the job's allocation count, and let the timeout of `tolerant`
    // isolation expire. The timer then ends the attempt, which breaks an invariant.
    cluster.state.jobs[JobId(0)].compiled.make_mut().isolation.class =
        yard_core::job::IsolationClass::Tolerant;
    cluster.mark_lost(node);
    cluster.state.jobs[JobId(0)].allocation_count = 0;
    cluster.now_ms += yard_common::limits::TOLERANT_ISOLATION_TIMEOUT_MS + 1;
    let mut state = cluster.state.clone();
    let hold_job_command = Command::Job(JobCommand::Hold { job: JobId(0), reason: String::new() });
    let (result, violation) =
        apply_with_rollback(&mut state, &cluster, cluster.admin_actor(), &hold_job_command);
    assert!(result.reply.is_ok() && violation.is_some(), "{result:?} {violation:?}");
    assert!(
        state.allocations.contains(allocation)
            && state.jobs[JobId(0)].blockers.hold_reason.is_some()
    );
    // The timer was postponed, so it does not fire again with the next command.
    let (result, violation) =
        apply_with_rollback(&mut state, &cluster, cluster.admin_actor(), &hold_job_command);
    assert!(result.reply.is_ok() && violation.is_none(), "{result:?} {violation:?}");
}
