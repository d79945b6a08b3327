//! Sharing a cluster: how `State::apply` checks and records preemptions, node reservations and
//! entitlements.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::gpu::GpuGrant;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::job::JobPlan;
use yard_core::limits::PREEMPTION_HOLD_MS;
use yard_core::sharing::*;

/// Whether the job that a plan preempts allows that.
#[derive(Clone, Copy, PartialEq, Eq)]
enum VictimKind {
    Preemptible,
    NotPreemptible,
}

/// A request to reserve nodes for one minute, starting in an hour.
fn reservation_request(name: &str, node_count: u32, cluster: &Lab) -> NewReservation {
    let workspace = WorkspaceId(0);
    let start_wall_ms = cluster.state.clock.wall_ms + 3_600_000;
    NewReservation {
        name: name.into(),
        workspace,
        pool: cluster.pool,
        labels: Vec::new(),
        nodes: node_count,
        from_wall_ms: start_wall_ms,
        for_ms: 60_000,
    }
}

fn apply_as_admin(cluster: &mut Lab, command: SharingCommand) -> Result<Reply, String> {
    cluster
        .apply(cluster.user(), None, Command::Sharing(command))
        .reply
        .map_err(|rejection| rejection.to_string())
}

/// Places a job on a new node, and commits a plan that preempts it for a job of
/// `preemptor_priority`. Returns the node and the first job's allocation.
fn preempt(
    cluster: &mut Lab,
    victim_kind: VictimKind,
    preemptor_priority: i32,
) -> (NodeId, AllocationId) {
    let policy = Some(QueuePolicy { preempts: true, min_run_ms: 0, ..QueuePolicy::DEFAULT });
    let queue_config = QueueChange { policy, ..QueueChange::default() };
    cluster.ok(cluster.user(), Command::Holder(Holder::SetQueue(cluster.queue, queue_config)));
    // Each plan replaces the scheduler's promises, so the last one below repeats them.
    let promises = cluster.state.reservations.iter().map(|(_, promise)| promise.clone()).collect();
    let node = cluster.join("contested", 1, &[]);
    let preemptible = Some(victim_kind == VictimKind::Preemptible);
    let victim_job = cluster.submit(JobPlan { preemptible, ..single() });
    let victim = cluster.place(victim_job, TaskRange::one(0), &[node]);
    let preemptor = cluster.submit(JobPlan { priority: preemptor_priority, ..single() });
    let assignments = vec![ShareChoice { node, group: 0, gpus: GpuGrant::NONE }];
    let preemptions = vec![Preemption {
        job: preemptor,
        revision: 0,
        shares: assignments,
        victims: vec![victim],
        until_ms: None,
    }];
    let decisions = Some(PolicyDecisions { preemptions, ..Default::default() }.into());
    cluster.ok(Actor::Leader, Command::Plan(Plan { decisions, promises, ..Plan::default() }));
    (node, victim)
}

/// Adds a record of every kind in `State::sharing`, for the sample state of `schema.rs`.
pub(crate) fn populate(cluster: &mut Lab) {
    let (_, victim) = preempt(cluster, VictimKind::Preemptible, 1);
    cluster.ok(Actor::Leader, Command::Sharing(SharingCommand::MarkIdle(victim, Some(1))));
    let entitlement = Entitlement { weight: 2, gpu_parts: 3, cpu_milli: 4 };
    let reserve = SharingCommand::Reserve(reservation_request("course", 1, cluster).into());
    for command in [SharingCommand::Entitle(WorkspaceId(0), entitlement), reserve] {
        assert_eq!(apply_as_admin(cluster, command), Ok(Reply::Done));
    }
}

#[test]
fn apply_checks_a_preemption_again() {
    for (victim_kind, priority, is_stopped) in [
        (VictimKind::Preemptible, 1, true),
        (VictimKind::NotPreemptible, 1, false),
        (VictimKind::Preemptible, 0, false),
    ] {
        let mut cluster = Lab::new();
        let (_, victim) = preempt(&mut cluster, victim_kind, priority);
        assert_eq!(cluster.state.allocations[victim].cause.is_some(), is_stopped);
    }
}

#[test]
fn an_unused_hold_expires_after_the_last_victim_has_stopped() {
    let mut cluster = Lab::new();
    let (node, victim) = preempt(&mut cluster, VictimKind::Preemptible, 1);
    cluster.wait(2 * PREEMPTION_HOLD_MS);
    cluster.run_to_end(node, victim, ExitCause::Preempted);
    assert_eq!(cluster.state.sharing.preemptions.len(), 1);
    cluster.wait(PREEMPTION_HOLD_MS);
    assert!(cluster.state.sharing.preemptions.is_empty());
}

#[test]
fn reservations_do_not_overlap_and_replace_lost_nodes() {
    let mut cluster = Lab::new();
    let [node_a, node_b, node_c] = ["a", "b", "c"].map(|name| cluster.join(name, 1, &[]));
    let [first_request, overlapping_request] =
        ["first", "second"].map(|name| reservation_request(name, 2, &cluster));
    let later_request = NewReservation {
        from_wall_ms: first_request.from_wall_ms + first_request.for_ms,
        ..overlapping_request.clone()
    };
    let mut reserve = |request: &NewReservation| {
        apply_as_admin(&mut cluster, SharingCommand::Reserve(request.clone().into()))
    };
    reserve(&first_request).unwrap();
    assert!(reserve(&first_request).unwrap_err().contains("first exists"));
    assert!(reserve(&overlapping_request).unwrap_err().contains("2 requested, but the pool has 1"));
    reserve(&later_request).unwrap();
    cluster.lose(node_a);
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
fn users_cannot_change_shares_or_reserve() {
    let mut cluster = Lab::new();
    let user = cluster.state.principals.next_id();
    let grants = vec![Grant { workspace: None, role: Role::User }];
    cluster.ok(
        cluster.user(),
        Command::Access(Access::AddUser { name: "ann".into(), unix: None, grants }),
    );
    cluster.join("a", 1, &[]);
    for command in [
        SharingCommand::Entitle(WorkspaceId(0), Entitlement::default()),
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
