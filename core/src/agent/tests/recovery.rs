//! Tests of stale desired sets, dead agents, dead shims, reboots and lost messages.
//!
//! A report such as `0: exited 2-3#1` reads: on assignment 0, tasks 2 to 3 exited in attempt 1. A
//! *recalled* task was taken back from its chain before it started. The agent's *outbox* is its
//! queue of unacknowledged reports.
//!
//! The last argument of `world_with_assignment`, `world_with_running_task` and `add_assignment` is
//! a task count. If it is above two, the chain gets one more task, which is in its second attempt.
//! In the phase `Run`, an assignment prepares and then starts without waiting for a gang.
//!
//! The agent requests a kill to clean up any assignment, even after a successful exit.
//! `ShimStep::FinishKill` completes that kill.

use super::fake_node::{FakeShim, ShimStep};
use super::helpers::*;
use super::world::{LEASE_MS, World};
use crate::agent::*;
use crate::limits::{AGENT_REPORT_BACKLOG_MAX, REPORTS_IN_FLIGHT_MAX};
use yard_common::ExitCause;
use yard_common::id::{AttemptNumber, Incarnation, Sequence};

#[test]
fn a_desired_set_that_is_not_newer_is_ignored() {
    let mut world = world_with_assignment(DesiredPhase::Prepare, Isolation::Fenced, 1);
    update_desired(&mut world, FIRST_ASSIGNMENT, |assignment| assignment.phase = PREEMPTION_STOP);
    let disk_after_stop = world.disk.clone();
    world.deliver_nth_set(0);
    world.deliver_latest_set();
    assert_eq!(world.disk, disk_after_stop);
    restart_and_reconnect(&mut world);
    world.deliver_nth_set(0);
    assert_eq!(world.disk.fence, disk_after_stop.fence, "the fence outlives the agent");
    assert!(world.disk.records[&FIRST_ASSIGNMENT].stop.is_some());
}

/// The phase `Start` means that the gang was ready. So the assignment was on this node before, and
/// may have started.
#[test]
fn an_unknown_assignment_in_the_start_phase_is_reported_lost() {
    let mut world = world_with_assignment(DesiredPhase::Start, Isolation::Fenced, 1);
    assert!(take_reports(&mut world).is_empty() && world.node.shims.is_empty());
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::FinishKill);
    assert_eq!(take_reports(&mut world), ["0: exited 0#1 Lost(Unknown)", "0: reaped"]);
    assert!(world.node.start_counts.is_empty());
}

#[test]
fn a_restarted_agent_reports_the_exact_status_of_an_exit_that_it_missed() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    world.crash_agent();
    world.node.step_shim(
        FIRST_ASSIGNMENT,
        ShimStep::ExitTask(ExitCause::OutOfMemory),
        world.now_ms,
    );
    restart_and_reconnect(&mut world);
    assert_eq!(take_reports(&mut world), ["0: exited 0#1 OutOfMemory"]);
}

/// The shim is alive and has not received the start instruction, which proves that nothing ran.
#[test]
fn a_recorded_but_unsent_start_is_sent_after_the_restart() {
    let mut world = world_with_assignment(DesiredPhase::Prepare, Isolation::Fenced, 1);
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::Prepare);
    world.edit_assignment(FIRST_ASSIGNMENT, |assignment| assignment.phase = DesiredPhase::Start);
    // The agent crashes after its first action, the disk write.
    world.actions_until_crash = Some(1);
    world.deliver_latest_set();
    assert!(world.agent.is_none() && !world.node.shims[&FIRST_ASSIGNMENT].has_received_start);
    world.start_agent();
    assert!(!world.node.shims[&FIRST_ASSIGNMENT].has_received_start, "a leader must confirm first");
    world.connect();
    assert!(world.node.shims[&FIRST_ASSIGNMENT].has_received_start);
}

/// A world whose chain has finished, and whose disk was rolled back to before the chain started.
fn rolled_back_world() -> World {
    let mut world = world_with_assignment(DesiredPhase::Run, Isolation::Fenced, 2);
    let old_disk = world.disk.clone();
    let old_received_sequence = world.last_received_sequence;
    for step in [
        ShimStep::Prepare,
        ShimStep::StartNextTask,
        EXIT_SUCCESSFULLY,
        ShimStep::StartNextTask,
        EXIT_SUCCESSFULLY,
    ] {
        step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, step);
    }
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::FinishKill);
    assert_eq!(take_reports(&mut world).last().unwrap(), "0: reaped");
    assert!(world.last_received_sequence > old_received_sequence);
    world.roll_back_disk(old_disk);
    // When the disk had that state, the shim existed, but had not received the start instruction.
    world.node.shims.insert(FIRST_ASSIGNMENT, FakeShim::default());
    world
}

#[test]
fn an_agent_with_a_stale_disk_resets_and_reruns_no_task() {
    let mut world = rolled_back_world();
    world.start_agent();
    world.renew_lease();
    assert!(!world.node.shims[&FIRST_ASSIGNMENT].has_received_start, "a leader must confirm first");
    world.connect();
    assert_eq!(world.reset_sequence, Some(world.last_received_sequence));
    assert!(world.agent.is_none() && !world.node.shims[&FIRST_ASSIGNMENT].has_received_start);
}

/// Without the shim's records, the agent cannot know which tasks ran while it was down.
#[test]
fn a_started_chain_without_shim_records_is_lost() {
    let mut world = world_with_running_task(Isolation::Fenced, 2);
    world.crash_agent();
    world.node.step_shim(FIRST_ASSIGNMENT, EXIT_SUCCESSFULLY, world.now_ms);
    world.node.step_shim(FIRST_ASSIGNMENT, ShimStep::StartNextTask, world.now_ms);
    world.node.destroy_shim(FIRST_ASSIGNMENT);
    restart_and_reconnect(&mut world);
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::FinishKill);
    assert_eq!(take_reports(&mut world), ["0: exited 0-1#1 Lost(Shim)", "0: reaped"]);
}

#[test]
fn a_recorded_but_unsent_stop_is_sent_after_the_restart() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    world.edit_assignment(FIRST_ASSIGNMENT, |assignment| assignment.phase = PREEMPTION_STOP);
    // The agent crashes after its first action, the disk write.
    world.actions_until_crash = Some(1);
    world.deliver_latest_set();
    assert!(world.agent.is_none() && !world.node.shims[&FIRST_ASSIGNMENT].has_received_stop);
    world.start_agent();
    assert!(world.node.shims[&FIRST_ASSIGNMENT].has_received_stop);
}

#[test]
fn an_unstarted_assignment_gets_no_grace_period() {
    let mut world = world_with_assignment(DesiredPhase::Prepare, Isolation::Fenced, 1);
    update_desired(&mut world, FIRST_ASSIGNMENT, |assignment| assignment.phase = PREEMPTION_STOP);
    assert!(
        world.node.shims[&FIRST_ASSIGNMENT].has_received_kill
            && !world.node.shims[&FIRST_ASSIGNMENT].has_received_stop
    );
}

#[test]
fn the_ranks_of_a_dead_shim_are_reported_lost_only_once_killed() {
    let mut world = world_with_running_task(Isolation::Fenced, 2);
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::Die);
    assert!(world.node.has_running_ranks(FIRST_ASSIGNMENT) && take_reports(&mut world).is_empty());
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::FinishKill);
    let reports = take_reports(&mut world);
    assert_eq!(reports, ["0: exited 0#1 Lost(Shim)", "0: recalled 1#1", "0: reaped"]);
}

#[test]
fn after_a_reboot_recorded_exits_are_reported_and_the_running_task_is_lost() {
    // The chain has tasks 0 to 2, and task 9 in its second attempt.
    let mut world = world_with_running_task(Isolation::Fenced, 3);
    world.crash_agent();
    world.node.step_shim(FIRST_ASSIGNMENT, EXIT_SUCCESSFULLY, world.now_ms);
    world.node.step_shim(FIRST_ASSIGNMENT, ShimStep::StartNextTask, world.now_ms);
    world.reboot();
    restart_and_reconnect(&mut world);
    assert_eq!(
        take_reports(&mut world),
        [
            "0: exited 0#1 Exited(0)",
            "0: exited 1#1 Lost(Reboot)",
            "0: recalled 2#1,9#2",
            "0: reaped",
        ]
    );
    assert!(world.node.shims.is_empty());
}

#[test]
fn unknown_shims_are_killed_and_cleaned_up() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    world.crash_agent();
    world.disk.records.clear();
    world.start_agent();
    assert!(world.node.shims[&FIRST_ASSIGNMENT].has_received_kill);
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::FinishKill);
    assert!(world.node.shims.is_empty());
}

#[test]
fn an_assignment_that_leaves_the_desired_set_is_killed_and_forgotten() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    world.remove_assignment(FIRST_ASSIGNMENT);
    world.deliver_latest_set();
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::FinishKill);
    let expected_cause = "StoppedWithGang (was Signaled(9))";
    assert_eq!(
        take_reports(&mut world),
        [format!("0: exited 0#1 {expected_cause}"), "0: reaped".to_owned()]
    );
    assert!(world.disk.records.is_empty());
}

/// The restored cluster may allocate GPUs that are still held by an attempt that started after the
/// backup.
#[test]
fn a_new_incarnation_prepares_nothing_until_older_assignments_are_reaped() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    let old_set_index = world.sent_sets.len() - 1;
    world.restore_cluster(Incarnation(2));
    world.add_assignment(DesiredPhase::Run, Isolation::Fenced, 1);
    let new_id = *world.desired_assignments.keys().next().unwrap();
    world.deliver_latest_set();
    assert!(world.node.shims[&FIRST_ASSIGNMENT].has_received_kill);
    assert!(!world.node.shims.contains_key(&new_id), "the old incarnation still holds the node");
    assert_eq!(world.disk.records[&new_id].instruction, ShimInstruction::Nothing);
    restart_and_reconnect(&mut world);
    assert!(!world.node.shims.contains_key(&new_id), "even after an agent crash");
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::FinishKill);
    assert!(world.node.shims.contains_key(&new_id));
    // A surviving coordinator of the old incarnation is ignored, whatever its generation.
    let disk_before = world.disk.clone();
    world.deliver_nth_set(old_set_index);
    assert_eq!(world.disk, disk_before);
}

/// No coordinator creates a desired set with two attempts of one task. If one ever does, the higher
/// attempt must win.
#[test]
fn the_lower_of_two_attempts_of_a_task_is_killed() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    world.add_assignment(DesiredPhase::Run, Isolation::Fenced, 1);
    let chain = Chain::of_one_task(0, AttemptNumber(2));
    world.created_assignments.get_mut(&SECOND_ASSIGNMENT).unwrap().chain = chain.clone();
    update_desired(&mut world, SECOND_ASSIGNMENT, |assignment| assignment.chain = chain);
    assert!(world.node.shims[&FIRST_ASSIGNMENT].has_received_kill);
    assert!(!world.node.shims[&SECOND_ASSIGNMENT].has_received_kill);
}

#[test]
fn an_assignment_whose_chain_changes_is_killed() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    update_desired(&mut world, FIRST_ASSIGNMENT, |assignment| {
        assignment.chain = Chain::of_one_task(7, AttemptNumber(1));
    });
    assert!(world.node.shims[&FIRST_ASSIGNMENT].has_received_kill);
}

#[test]
fn reports_are_sent_again_in_order_until_they_are_acknowledged() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    world.reports_in_flight.clear();
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, EXIT_SUCCESSFULLY);
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::FinishKill);
    let first_sent_reports: Vec<Report> = world.reports_in_flight.iter().cloned().collect();
    assert_eq!(first_sent_reports.len(), 2);
    world.connect();
    assert_eq!(world.reports_in_flight, first_sent_reports);
    world.step(Input::Acknowledged(first_sent_reports[0].sequence));
    restart_and_reconnect(&mut world);
    assert_eq!(world.reports_in_flight, &first_sent_reports[1..]);
    world.step(Input::Acknowledged(Sequence(u64::MAX)));
    assert!(world.disk.outbox.is_empty());
}

/// The outbox must not grow without limit while the coordinators are unreachable.
#[test]
fn reports_in_flight_and_the_outbox_are_limited() {
    let mut world = world_with_assignment(DesiredPhase::Prepare, Isolation::Fenced, 1);
    world.crash_agent();
    for sequence in 1..=AGENT_REPORT_BACKLOG_MAX as u64 {
        let report = Report {
            sequence: Sequence(sequence),
            assignment: FIRST_ASSIGNMENT,
            kind: ReportKind::Ready,
        };
        world.disk.apply(StateChange::ReportQueued(report));
    }
    restart_and_reconnect(&mut world);
    assert_eq!(world.reports_in_flight.len() as u64, REPORTS_IN_FLIGHT_MAX);
    world.add_assignment(DesiredPhase::Run, Isolation::Fenced, 1);
    world.deliver_latest_set();
    assert!(
        !world.node.shims.contains_key(&SECOND_ASSIGNMENT),
        "nothing new while the outbox is full"
    );
    world.step(Input::Acknowledged(Sequence(REPORTS_IN_FLIGHT_MAX)));
    assert_eq!(world.reports_in_flight.len() as u64, 2 * REPORTS_IN_FLIGHT_MAX);
    assert!(world.node.shims.contains_key(&SECOND_ASSIGNMENT));
}

#[test]
fn the_persistent_state_round_trips() {
    let mut world = world_with_running_task(Isolation::Strict, 4);
    update_desired(&mut world, FIRST_ASSIGNMENT, |assignment| assignment.phase = PREEMPTION_STOP);
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, EXIT_SUCCESSFULLY);
    let bytes = minicbor::to_vec(&world.disk).unwrap();
    assert_eq!(minicbor::decode::<PersistentState>(&bytes).unwrap(), world.disk);
    assert!(!world.disk.outbox.is_empty() && !world.disk.records.is_empty());
}

#[test]
fn a_recall_survives_an_agent_crash() {
    let mut world = world_with_running_task(Isolation::Fenced, 2);
    world.edit_assignment(FIRST_ASSIGNMENT, |assignment| assignment.startable_task_count = 1);
    world.actions_until_crash = Some(1);
    world.deliver_latest_set();
    assert!(world.agent.is_none(), "the agent crashed between the write and the recall");
    world.start_agent();
    world.connect();
    world.deliver_all_events();
    assert_eq!(take_reports(&mut world), ["0: recalled 1#1"]);
}

#[test]
fn a_running_task_survives_the_recall_of_its_whole_chain() {
    let mut world = world_with_running_task(Isolation::Fenced, 2);
    update_desired(&mut world, FIRST_ASSIGNMENT, |assignment| assignment.startable_task_count = 0);
    world.deliver_all_events();
    assert_eq!(take_reports(&mut world), ["0: recalled 1#1"]);
    // Simulate a rollback of the shim's files: the agent's record shows that task 0 has started,
    // but the shim has no trace of it. Even so, the agent must not recall that task.
    world.crash_agent();
    world.node.shims.insert(FIRST_ASSIGNMENT, FakeShim::default());
    restart_and_reconnect(&mut world);
    assert_eq!(world.disk.records[&FIRST_ASSIGNMENT].unrecalled_task_count, 1);
}

#[test]
fn a_whole_chain_can_be_recalled_before_it_starts() {
    for phase in [DesiredPhase::Prepare, DesiredPhase::Run] {
        let mut world = world_with_assignment(phase, Isolation::Fenced, 2);
        update_desired(&mut world, FIRST_ASSIGNMENT, |assignment| {
            assignment.startable_task_count = 0
        });
        world.deliver_all_events();
        step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::FinishKill);
        assert_eq!(take_reports(&mut world), ["0: recalled 0-1#1", "0: reaped"]);
        assert!(world.node.start_counts.is_empty());
    }
}

#[test]
fn a_restarted_agent_enforces_expired_deadlines() {
    let mut world = world_with_running_task(Isolation::Strict, 1);
    world.crash_agent();
    world.advance_time(LEASE_MS);
    world.start_agent();
    assert!(world.node.shims[&FIRST_ASSIGNMENT].has_received_kill);
}
