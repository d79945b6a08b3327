//! Tests of an assignment's lifecycle without crashes: prepare, start, stop, deadlines and recalls.
//! A *recall* takes a chain's unstarted tasks back from the node.
//!
//! The last argument of `world_with_assignment`, `world_with_running_task` and `add_assignment` is
//! the number of consecutive tasks with which the chain begins, all in attempt 1. If that number is
//! above two, task 9 follows in attempt 2, so that gaps and mixed attempt numbers are tested too.
//!
//! The expected report `0: started 2-3#1` means that assignment 0 has started attempt 1 of tasks 2
//! and 3.

use super::fake_node::ShimStep;
use super::helpers::*;
use super::world::{FENCE_TIME_MS, LEASE_MS, World};
use crate::agent::*;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::id::LeaseId;

#[test]
fn a_prepared_gang_waits_for_the_start_phase_and_then_runs() {
    let mut world = world_with_assignment(DesiredPhase::Prepare, Isolation::Fenced, 1);
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::Prepare);
    assert_eq!(take_reports(&mut world), ["0: ready"]);
    assert!(!world.node.step_shim(FIRST_ASSIGNMENT, ShimStep::StartNextTask, world.now_ms));

    update_desired(&mut world, FIRST_ASSIGNMENT, |assignment| {
        assignment.phase = DesiredPhase::Start
    });
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::StartNextTask);
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, EXIT_SUCCESSFULLY);
    assert_eq!(take_reports(&mut world), ["0: started 0#1", "0: exited 0#1 Exited(0)"]);

    // Leftover processes are killed before the resources are freed.
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::FinishKill);
    assert_eq!(take_reports(&mut world), ["0: reaped"]);
    assert!(world.node.shims.is_empty(), "no shim remains on the node");

    // The agent keeps its record while the desired set lists the assignment, so that it does not
    // mistake the assignment for a new one.
    world.publish_set();
    world.deliver_latest_set();
    assert!(world.node.shims.is_empty() && world.disk.records.len() == 1);
    world.remove_assignment(FIRST_ASSIGNMENT);
    world.deliver_latest_set();
    assert!(world.disk.records.is_empty());
}

/// A single-node task needs only one disk write between its arrival and its start.
#[test]
fn a_single_node_task_is_prepared_and_started_in_one_step() {
    let mut world = World::new();
    world.connect();
    world.renew_lease();
    world.add_assignment(DesiredPhase::Run, Isolation::Fenced, 1);
    let desired_set = world.sent_sets.last().cloned().unwrap();
    let actions = world.agent.as_mut().unwrap().step(Input::Desired(desired_set), world.now_ms);
    assert!(matches!(
        &actions[..],
        [
            Action::WriteAndFlush(_),
            Action::Prepare(FIRST_ASSIGNMENT),
            Action::Start { id: FIRST_ASSIGNMENT, len: 1 },
            Action::SetTimer(FENCE_TIME_MS),
        ]
    ));
}

#[test]
fn consecutive_tasks_with_the_same_exit_are_reported_as_one_range() {
    // The chain has five tasks: 0 to 3 in attempt 1, and the fixture's extra task 9 in attempt 2.
    let mut world = world_with_assignment(DesiredPhase::Run, Isolation::Fenced, 4);
    world.node.step_shim(FIRST_ASSIGNMENT, ShimStep::Prepare, world.now_ms);
    for exit_code in [0, 0, 3, 0, 0] {
        world.node.step_shim(FIRST_ASSIGNMENT, ShimStep::StartNextTask, world.now_ms);
        world.node.step_shim(
            FIRST_ASSIGNMENT,
            ShimStep::ExitTask(ExitCause::Exited(exit_code)),
            world.now_ms,
        );
    }
    // The agent was busy, and receives all starts and exits in one batch.
    world.node.events.clear();
    world.node.resend_events(FIRST_ASSIGNMENT);
    world.deliver_all_events();
    assert_eq!(
        take_reports(&mut world),
        [
            "0: started 0-3#1,9#2",
            "0: exited 0-1#1 Exited(0)",
            "0: exited 2#1 Exited(3)",
            "0: exited 3#1 Exited(0)",
            "0: exited 9#2 Exited(0)",
        ]
    );
}

#[test]
fn a_recall_skips_tasks_that_have_started() {
    // The chain has tasks 0 to 3 in attempt 1, and the fixture's extra task 9 in attempt 2.
    let mut world = world_with_running_task(Isolation::Fenced, 4);
    update_desired(&mut world, FIRST_ASSIGNMENT, |assignment| assignment.startable_task_count = 0);
    world.deliver_all_events();
    assert_eq!(take_reports(&mut world), ["0: recalled 1-3#1,9#2"]);
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, EXIT_SUCCESSFULLY);
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::FinishKill);
    assert_eq!(take_reports(&mut world), ["0: exited 0#1 Exited(0)", "0: reaped"]);
}

/// The leader waits for the recall report, even if the agent never received a desired set in which
/// the recalled tasks were startable.
#[test]
fn tasks_recalled_before_the_first_desired_set_are_still_reported() {
    let mut world = World::new();
    world.connect();
    world.add_assignment(DesiredPhase::Prepare, Isolation::Fenced, 4);
    update_desired(&mut world, FIRST_ASSIGNMENT, |assignment| assignment.startable_task_count = 1);
    assert_eq!(take_reports(&mut world), ["0: recalled 1-3#1,9#2"]);
    assert!(world.node.shims.contains_key(&FIRST_ASSIGNMENT));
}

#[test]
fn an_assignment_that_arrives_already_stopped_is_recalled_and_reaped() {
    let mut world = world_with_assignment(PREEMPTION_STOP, Isolation::Fenced, 1);
    assert_eq!(take_reports(&mut world), ["0: recalled 0#1", "0: reaped"]);
    assert!(world.node.shims.is_empty(), "no shim was created");
}

#[test]
fn a_failed_prepare_step_fails_the_first_task_and_recalls_the_others() {
    let mut world = world_with_assignment(DesiredPhase::Run, Isolation::Fenced, 2);
    let cause = ExitCause::PrepareFailed(PrepareStep::Mount);
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::FailPrepare(cause));
    assert_eq!(take_reports(&mut world), ["0: exited 0#1 PrepareFailed(Mount)", "0: recalled 1#1"]);
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::FinishKill);
    assert_eq!(take_reports(&mut world), ["0: reaped"]);
}

/// Regression test for a case that a randomized test found: the shim answers a recall after its
/// failure has already ended the chain.
#[test]
fn a_recall_may_race_with_a_failure() {
    let mut world = world_with_assignment(DesiredPhase::Run, Isolation::Fenced, 1);
    let cause = ExitCause::PrepareFailed(PrepareStep::Code);
    world.node.step_shim(FIRST_ASSIGNMENT, ShimStep::FailPrepare(cause), world.now_ms);
    update_desired(&mut world, FIRST_ASSIGNMENT, |assignment| assignment.startable_task_count = 0);
    world.deliver_all_events();
    restart_and_reconnect(&mut world);
    assert_eq!(take_reports(&mut world), ["0: exited 0#1 PrepareFailed(Code)"]);
}

/// A task that saves its work on the stop signal and exits with 0 counts as preempted, not as
/// succeeded.
#[test]
fn an_exit_after_the_stop_signal_has_the_stop_cause() {
    let mut world = world_with_running_task(Isolation::Fenced, 2);
    update_desired(&mut world, FIRST_ASSIGNMENT, |assignment| assignment.phase = PREEMPTION_STOP);
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, EXIT_SUCCESSFULLY);
    assert_eq!(
        take_reports(&mut world),
        ["0: recalled 1#1", "0: exited 0#1 Preempted (was Exited(0))"]
    );
}

#[test]
fn the_kill_follows_the_grace_period_and_the_earliest_kill_time_wins() {
    let mut world = world_with_running_task(Isolation::Tolerant, 1);
    let is_killed = |world: &World| world.node.shims[&FIRST_ASSIGNMENT].has_received_kill;
    update_desired(&mut world, FIRST_ASSIGNMENT, |assignment| assignment.phase = PREEMPTION_STOP);
    world.advance_time(4_000);
    let cancel_stop = DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms: 1_000 };
    update_desired(&mut world, FIRST_ASSIGNMENT, |assignment| assignment.phase = cancel_stop);
    update_desired(&mut world, FIRST_ASSIGNMENT, |assignment| assignment.phase = PREEMPTION_STOP);
    world.advance_time(999);
    world.tick();
    assert!(!is_killed(&world));
    world.advance_time(1);
    world.tick();
    assert!(is_killed(&world));
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::FinishKill);
    // The first cause stays, since the task was already stopping.
    let reports = take_reports(&mut world);
    assert_eq!(reports, ["0: exited 0#1 Preempted (was Signaled(9))", "0: reaped"]);
}

#[test]
fn each_isolation_class_has_its_own_kill_deadline() {
    for (isolation, killed_after_ms) in [
        (Isolation::Strict, Some(LEASE_MS)),
        (Isolation::Fenced, Some(FENCE_TIME_MS)),
        (Isolation::Tolerant, None),
    ] {
        let mut world = world_with_running_task(isolation, 2);
        world.advance_time(killed_after_ms.unwrap_or(10 * FENCE_TIME_MS) - 1);
        world.tick();
        assert!(!world.node.shims[&FIRST_ASSIGNMENT].has_received_kill, "{isolation:?}");
        world.advance_time(1);
        world.tick();
        assert_eq!(
            world.node.shims[&FIRST_ASSIGNMENT].has_received_kill,
            killed_after_ms.is_some()
        );
        if killed_after_ms.is_some() {
            assert!(take_reports(&mut world).is_empty(), "no report while ranks may still run");
            step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::FinishKill);
            assert_eq!(
                take_reports(&mut world),
                [
                    "0: exited 0#1 Lost(LeaseExpired) (was Signaled(9))",
                    "0: recalled 1#1",
                    "0: reaped",
                ]
            );
        }
    }
}

/// The node was frozen past the deadline, and then receives a delayed lease renewal.
#[test]
fn a_frozen_node_enforces_expired_deadlines_before_it_applies_a_renewal() {
    let mut world = world_with_running_task(Isolation::Strict, 1);
    world.advance_time(LEASE_MS);
    world.renew_lease();
    assert!(world.node.shims[&FIRST_ASSIGNMENT].has_received_kill);
}

#[test]
fn a_maintenance_window_extends_even_the_strict_deadline() {
    let mut world = world_with_running_task(Isolation::Strict, 1);
    let lease = LeaseDeadlines { maintenance_until_ms: 120_000, ..world.lease.unwrap() };
    world.lease = Some(lease);
    world.step(Input::Lease(lease));
    world.advance_time(119_999);
    world.tick();
    assert!(!world.node.shims[&FIRST_ASSIGNMENT].has_received_kill);
    world.advance_time(1);
    world.tick();
    assert!(world.node.shims[&FIRST_ASSIGNMENT].has_received_kill);
}

#[test]
fn no_task_starts_without_the_lease_of_its_desired_set() {
    let mut world = World::new();
    world.connect();
    world.add_assignment(DesiredPhase::Run, Isolation::Fenced, 1);
    world.deliver_latest_set();
    let has_received_start = |world: &World| world.node.shims[&FIRST_ASSIGNMENT].has_received_start;
    assert!(
        world.node.shims.contains_key(&FIRST_ASSIGNMENT) && !has_received_start(&world),
        "only prepared"
    );

    // The node was marked `Lost` meanwhile, and has a new lease. A desired set that names the old
    // lease starts no task.
    world.lease_id = LeaseId(2);
    world.renew_lease();
    assert!(!has_received_start(&world));
    world.publish_set();
    world.deliver_latest_set();
    assert!(has_received_start(&world));

    world.add_assignment(DesiredPhase::Run, Isolation::Fenced, 1);
    world.advance_time(LEASE_MS);
    world.deliver_latest_set();
    assert!(!world.node.shims[&SECOND_ASSIGNMENT].has_received_start, "the lease has expired");
    world.renew_lease();
    assert!(world.node.shims[&SECOND_ASSIGNMENT].has_received_start);
}

#[test]
fn no_shim_is_created_under_an_expired_lease() {
    let mut world = World::new();
    world.connect();
    world.renew_lease();
    world.advance_time(LEASE_MS);
    world.add_assignment(DesiredPhase::Run, Isolation::Strict, 1);
    world.deliver_latest_set();
    assert!(world.node.shims.is_empty(), "the lease has expired");
    world.renew_lease();
    assert!(world.node.shims[&FIRST_ASSIGNMENT].has_received_start);
    assert_eq!(take_reports(&mut world), Vec::<String>::new());
}

#[test]
fn a_new_lease_that_was_never_renewed_does_not_kill_a_shim_that_has_started_no_task() {
    let mut world = World::new();
    world.connect();
    world.add_assignment(DesiredPhase::Run, Isolation::Strict, 1);
    world.deliver_latest_set();
    world.step(Input::Lease(LeaseDeadlines {
        id: LeaseId(2),
        expires_at_ms: 0,
        fenced_until_ms: 0,
        tolerant_until_ms: 0,
        maintenance_until_ms: 0,
        grace_ms_max: 0,
    }));
    world.tick();
    assert!(!world.node.shims[&FIRST_ASSIGNMENT].has_received_kill);
    assert_eq!(take_reports(&mut world), Vec::<String>::new());
}
