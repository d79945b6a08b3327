//! Sharing a cluster among workspaces: how `State::apply` checks and records preemptions, node
//! reservations and entitlements (a workspace's fair-share weight and guaranteed resources).

use crate::support::*;
use yard_common::ExitCause;
use yard_common::gpu::GpuGrant;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::job::CompiledJob;
use yard_core::limits::PREEMPTION_HOLD_MS;
use yard_core::sharing::*;

/// Whether the victim of a preemption is a preemptible job.
#[derive(Clone, Copy, PartialEq, Eq)]
enum VictimKind {
    Preemptible,
    NotPreemptible,
}

/// A request to reserve nodes for one minute, starting in an hour.
fn reservation_request(name: &str, node_count: u32, cluster: &TestCluster) -> NewReservation {
    let workspace = WorkspaceId(0);
    let start_wall_ms = cluster.state.clock.wall_ms + 3_600_000;
    NewReservation {
        name: name.into(),
        workspace,
        pool: cluster.pool,
        labels: Vec::new(),
        node_count,
        start_wall_ms,
        duration_ms: 60_000,
        later_starts_wall_ms: None,
    }
}

fn apply_as_admin(cluster: &mut TestCluster, command: SharingCommand) -> Result<Reply, String> {
    cluster
        .apply(cluster.admin_actor(), None, Command::Sharing(command))
        .reply
        .map_err(|rejection| rejection.to_string())
}

/// Places a job (the victim) on a new node, and commits a plan that proposes to preempt it for a
/// job with the priority `preemptor_priority`. Returns the node and the victim's allocation.
fn commit_preemption(
    cluster: &mut TestCluster,
    victim_kind: VictimKind,
    preemptor_priority: i32,
) -> (NodeId, AllocationId) {
    let policy = Some(QueuePolicy { may_preempt: true, min_run_ms: 0, ..QueuePolicy::DEFAULT });
    let queue_config = QueueConfig { policy, ..QueueConfig::default() };
    cluster.apply_ok(
        cluster.admin_actor(),
        Command::Config(ConfigCommand::SetQueue(cluster.queue, queue_config)),
    );
    // Each plan replaces all of the scheduler's holds, so placing the victim drops them. Save them
    // here, and restore them with the preemption's plan.
    let holds = cluster.state.scheduler_holds.iter().map(|(_, hold)| hold.clone()).collect();
    let node = cluster.join_node("contested", 1, NO_GPUS);
    let preemptible = Some(victim_kind == VictimKind::Preemptible);
    let victim_job = cluster.submit(CompiledJob { preemptible, ..single_task_job() });
    let victim_allocation = cluster.place(victim_job, TaskRange::one(0), &[node]);
    let preemptor_job =
        cluster.submit(CompiledJob { priority: preemptor_priority, ..single_task_job() });
    let assignments = vec![AssignmentChoice { node, group_index: 0, gpus: GpuGrant::NONE }];
    let preemptions = vec![Preemption {
        job: preemptor_job,
        revision: 0,
        assignments,
        victims: vec![victim_allocation],
        hold_expires_at_ms: None,
        awaited: None,
        replaces: None,
    }];
    let decisions = Some(PolicyDecisions { preemptions, ..Default::default() }.into());
    cluster.apply_ok(
        Actor::Leader,
        Command::Plan(Plan { policy_decisions: decisions, holds, ..Plan::default() }),
    );
    (node, victim_allocation)
}

/// Adds a record of every kind in `State::sharing`, for the sample state of `schema.rs`.
pub(crate) fn add_sample_records(cluster: &mut TestCluster) {
    let preemptor_priority = 1;
    let (_, victim_allocation) =
        commit_preemption(cluster, VictimKind::Preemptible, preemptor_priority);
    let idle_since_ms = Some(1);
    let mark_idle = SharingCommand::MarkIdle(victim_allocation, idle_since_ms);
    cluster.apply_ok(Actor::Leader, Command::Sharing(mark_idle));
    let entitlement = Entitlement { weight: 2, gpu_parts: 3, cpu_milli: 4 };
    let reserve = SharingCommand::Reserve(reservation_request("course", 1, cluster).into());
    for command in [SharingCommand::SetEntitlement(WorkspaceId(0), entitlement), reserve] {
        assert_eq!(apply_as_admin(cluster, command), Ok(Reply::Done));
    }
}

#[test]
fn a_preemption_needs_a_preemptible_victim_of_lower_priority() {
    for (victim_kind, preemptor_priority, expects_stop) in [
        (VictimKind::Preemptible, 1, true),
        (VictimKind::NotPreemptible, 1, false),
        (VictimKind::Preemptible, 0, false),
    ] {
        let mut cluster = TestCluster::new();
        let (_, victim_allocation) =
            commit_preemption(&mut cluster, victim_kind, preemptor_priority);
        assert_eq!(cluster.state.allocations[victim_allocation].stop_cause.is_some(), expects_stop);
    }
}

#[test]
fn the_hold_for_a_preemptor_starts_to_expire_when_its_last_victim_has_stopped() {
    let mut cluster = TestCluster::new();
    let preemptor_priority = 1;
    let (node, victim_allocation) =
        commit_preemption(&mut cluster, VictimKind::Preemptible, preemptor_priority);
    cluster.advance_time(2 * PREEMPTION_HOLD_MS);
    cluster.run_to_end(node, victim_allocation, ExitCause::Preempted);
    assert_eq!(cluster.state.sharing.preemptions.len(), 1);
    cluster.advance_time(PREEMPTION_HOLD_MS);
    assert!(cluster.state.sharing.preemptions.is_empty());
}

#[test]
fn overlapping_reservations_share_no_node_and_lost_nodes_are_replaced() {
    let mut cluster = TestCluster::new();
    let [node_a, node_b, node_c] = ["a", "b", "c"].map(|name| cluster.join_node(name, 1, NO_GPUS));
    let [first_request, overlapping_request] =
        ["first", "second"].map(|name| reservation_request(name, 2, &cluster));
    let later_request = NewReservation {
        start_wall_ms: first_request.start_wall_ms + first_request.duration_ms,
        ..overlapping_request.clone()
    };
    let mut reserve = |request: &NewReservation| {
        apply_as_admin(&mut cluster, SharingCommand::Reserve(request.clone().into()))
    };
    reserve(&first_request).unwrap();
    assert!(reserve(&first_request).unwrap_err().contains("first exists"));
    assert!(reserve(&overlapping_request).unwrap_err().contains("2 requested, but the pool has 1"));
    reserve(&later_request).unwrap();
    cluster.mark_lost(node_a);
    assert!(
        cluster
            .state
            .sharing
            .reservations
            .iter()
            .all(|(_, reservation)| reservation.nodes == [node_b, node_c])
    );
}

#[test]
fn users_cannot_change_entitlements_scheduler_settings_or_reservations() {
    let mut cluster = TestCluster::new();
    let user = cluster.state.principals.next_id();
    let grants = vec![RoleGrant { workspace: None, role: Role::User }];
    cluster.apply_ok(
        cluster.admin_actor(),
        Command::Access(AccessCommand::AddUser { name: "ann".into(), unix_login: None, grants }),
    );
    cluster.join_node("a", 1, NO_GPUS);
    for command in [
        SharingCommand::SetEntitlement(WorkspaceId(0), Entitlement::default()),
        SharingCommand::Configure(SchedulerSettings::default()),
        SharingCommand::Reserve(reservation_request("mine", 1, &cluster).into()),
        SharingCommand::Unreserve("mine".into()),
    ] {
        assert!(
            cluster
                .apply(Actor::User(user), None, Command::Sharing(command.clone()))
                .reply
                .is_err()
        );
        apply_as_admin(&mut cluster, command).unwrap();
    }
}
