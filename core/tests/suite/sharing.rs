//! What apply checks and records for scheduling policies.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::gpu::GpuGrant;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::job::JobPlan;
use yard_core::limits::PREEMPTION_HOLD_MS;
use yard_core::sharing::*;

fn reservation_request(name: &str, nodes: u32, lab: &Lab) -> NewReservation {
    let workspace = WorkspaceId(0);
    let from_wall_ms = lab.state.clock.wall_ms + 3_600_000;
    NewReservation {
        name: name.into(),
        workspace,
        pool: lab.pool,
        labels: Vec::new(),
        nodes,
        from_wall_ms,
        for_ms: 60_000,
    }
}

fn apply_as_admin(lab: &mut Lab, command: SharingCommand) -> Result<Reply, String> {
    lab.apply(lab.user(), None, Command::Sharing(command))
        .reply
        .map_err(|rejection| rejection.to_string())
}

/// Starts a job on a new node, and commits a plan that preempts it for a job of this priority.
fn preempt(lab: &mut Lab, preemptible: bool, priority: i32) -> (NodeId, AllocationId) {
    let policy = Some(QueuePolicy { preempts: true, min_run_ms: 0, ..QueuePolicy::DEFAULT });
    let queue = QueueChange { policy, ..QueueChange::default() };
    lab.ok(lab.user(), Command::Holder(Holder::SetQueue(lab.queue, queue)));
    let promises = lab.state.reservations.iter().map(|(_, promise)| promise.clone()).collect();
    let node = lab.join("contested", 1, &[]);
    let victim = lab.submit(JobPlan { preemptible: Some(preemptible), ..single() });
    let victim = lab.place(victim, TaskRange::one(0), &[node]);
    let job = lab.submit(JobPlan { priority, ..single() });
    let shares = vec![ShareChoice { node, group: 0, gpus: GpuGrant::NONE }];
    let preemptions =
        vec![Preemption { job, revision: 0, shares, victims: vec![victim], until_ms: None }];
    let decisions = Some(PolicyDecisions { preemptions, ..Default::default() }.into());
    lab.ok(Actor::Leader, Command::Plan(Plan { decisions, promises, ..Plan::default() }));
    (node, victim)
}

/// Fills every record, for the schema's hashes.
pub(crate) fn populate(lab: &mut Lab) {
    let (_, victim) = preempt(lab, true, 1);
    lab.ok(Actor::Leader, Command::Sharing(SharingCommand::MarkIdle(victim, Some(1))));
    let entitlement = Entitlement { weight: 2, gpu_parts: 3, cpu_milli: 4 };
    let reserve = SharingCommand::Reserve(reservation_request("course", 1, lab).into());
    for command in [SharingCommand::Entitle(WorkspaceId(0), entitlement), reserve] {
        assert_eq!(apply_as_admin(lab, command), Ok(Reply::Done));
    }
}

#[test]
fn apply_checks_a_preemption_again() {
    for (preemptible, priority, is_stopped) in
        [(true, 1, true), (false, 1, false), (true, 0, false)]
    {
        let mut lab = Lab::new();
        let (_, victim) = preempt(&mut lab, preemptible, priority);
        assert_eq!(lab.state.allocations[victim].cause.is_some(), is_stopped);
    }
}

#[test]
fn an_unused_hold_expires_after_the_last_victim_has_stopped() {
    let mut lab = Lab::new();
    let (node, victim) = preempt(&mut lab, true, 1);
    lab.wait(2 * PREEMPTION_HOLD_MS);
    lab.run_to_end(node, victim, ExitCause::Preempted);
    assert_eq!(lab.state.sharing.preemptions.len(), 1);
    lab.wait(PREEMPTION_HOLD_MS);
    assert!(lab.state.sharing.preemptions.is_empty());
}

#[test]
fn reservations_do_not_overlap_and_replace_lost_nodes() {
    let mut lab = Lab::new();
    let [a, b, c] = ["a", "b", "c"].map(|name| lab.join(name, 1, &[]));
    let [first, second] = ["first", "second"].map(|name| reservation_request(name, 2, &lab));
    let later =
        NewReservation { from_wall_ms: first.from_wall_ms + first.for_ms, ..second.clone() };
    let mut reserve = |request: &NewReservation| {
        apply_as_admin(&mut lab, SharingCommand::Reserve(request.clone().into()))
    };
    reserve(&first).unwrap();
    assert!(reserve(&first).unwrap_err().contains("first exists"));
    assert!(reserve(&second).unwrap_err().contains("2 requested, but the pool has 1"));
    reserve(&later).unwrap();
    lab.lose(a);
    assert!(
        lab.state.sharing.reservations.iter().all(|(_, reservation)| reservation.nodes == [b, c])
    );
}

#[test]
fn users_cannot_change_shares_or_reserve() {
    let mut lab = Lab::new();
    let user = lab.state.principals.next_id();
    let grants = vec![Grant { workspace: None, role: Role::User }];
    lab.ok(lab.user(), Command::Access(Access::AddUser { name: "ann".into(), unix: None, grants }));
    lab.join("a", 1, &[]);
    for command in [
        SharingCommand::Entitle(WorkspaceId(0), Entitlement::default()),
        SharingCommand::Configure(SchedulerSettings::default()),
        SharingCommand::Reserve(reservation_request("mine", 1, &lab).into()),
        SharingCommand::Unreserve("mine".into()),
    ] {
        assert!(
            lab.apply(Actor::User(user), None, Command::Sharing(command.clone())).reply.is_err()
        );
        apply_as_admin(&mut lab, command).unwrap();
    }
}
