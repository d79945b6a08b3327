//! Tests of stale sets, dead agents, dead shims, reboots and lost messages.

use super::machine::{Shim, ShimStep};
use super::script::*;
use super::world::{LEASE_MS, World};
use crate::agent::*;
use crate::limits::{AGENT_OUTBOX_MAX, AGENT_SENDS_MAX};
use yard_common::ExitCause;
use yard_common::id::{AttemptNumber, Incarnation, Sequence};

#[test]
fn a_set_that_is_not_newer_is_ignored() {
    let mut world = world_with_assignment(DesiredPhase::Prepare, Isolation::Fenced, 1);
    update_desired(&mut world, FIRST, |assignment| assignment.phase = STOP);
    let disk_after_stop = world.disk.clone();
    world.deliver_set(0);
    world.deliver_set(1);
    assert_eq!(world.disk, disk_after_stop);
    restart(&mut world);
    world.deliver_set(0);
    assert_eq!(world.disk.fence, disk_after_stop.fence, "the fence outlives the agent");
    assert!(world.disk.records[&FIRST].stop.is_some());
}

/// The phase `Start` means that the gang was ready. So the assignment was on this node before, and
/// may have started.
#[test]
fn a_start_of_an_unknown_assignment_is_reported_lost() {
    let mut world = world_with_assignment(DesiredPhase::Start, Isolation::Fenced, 1);
    assert!(take_reports(&mut world).is_empty() && world.machine.shims.is_empty());
    shim_step(&mut world, FIRST, ShimStep::FinishKill);
    assert_eq!(take_reports(&mut world), ["0: exited 0#1 Lost(Unknown)", "0: reaped"]);
    assert!(world.machine.starts.is_empty());
}

#[test]
fn a_restarted_agent_reports_the_exact_status_of_an_exit_that_it_missed() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    world.crash();
    world.machine.step(FIRST, ShimStep::End(ExitCause::OutOfMemory), 0);
    restart(&mut world);
    assert_eq!(take_reports(&mut world), ["0: exited 0#1 OutOfMemory"]);
}

/// The shim is alive and has not received the start instruction, which proves that nothing ran.
#[test]
fn a_recorded_but_unsent_start_is_sent_after_the_restart() {
    let mut world = world_with_assignment(DesiredPhase::Prepare, Isolation::Fenced, 1);
    shim_step(&mut world, FIRST, ShimStep::Prepare);
    world.want(FIRST, |assignment| assignment.phase = DesiredPhase::Start);
    world.crash_in = Some(1);
    world.deliver_latest_set();
    assert!(world.agent.is_none() && !world.machine.shims[&FIRST].start_given);
    world.restart();
    assert!(!world.machine.shims[&FIRST].start_given, "a leader must confirm first");
    world.connect();
    assert!(world.machine.shims[&FIRST].start_given);
}

/// A world whose chain has finished, and whose disk was rolled back to before the chain started.
fn rolled_back_world() -> World {
    let mut world = world_with_assignment(DesiredPhase::Run, Isolation::Fenced, 2);
    let old_disk = world.disk.clone();
    let received_before = world.last_received;
    for step in [ShimStep::Prepare, ShimStep::StartNext, OK, ShimStep::StartNext, OK] {
        shim_step(&mut world, FIRST, step);
    }
    shim_step(&mut world, FIRST, ShimStep::FinishKill);
    assert_eq!(take_reports(&mut world).last().unwrap(), "0: reaped");
    assert!(world.last_received > received_before);
    world.roll_back_disk(old_disk);
    // When the disk had that state, the shim existed, but had not received the start instruction.
    world.machine.shims.insert(FIRST, Shim::default());
    world
}

#[test]
fn an_agent_with_a_stale_disk_runs_nothing_again() {
    let mut world = rolled_back_world();
    world.restart();
    world.renew();
    assert!(!world.machine.shims[&FIRST].start_given, "a leader must confirm first");
    world.connect();
    assert_eq!(world.reset_after, Some(world.last_received));
    assert!(world.agent.is_none() && !world.machine.shims[&FIRST].start_given);
}

/// Without the shim's records, the progress of the chain during the outage is unknown.
#[test]
fn a_started_chain_without_shim_records_is_lost() {
    let mut world = world_with_running_task(Isolation::Fenced, 2);
    world.crash();
    world.machine.step(FIRST, OK, 0);
    world.machine.step(FIRST, ShimStep::StartNext, 0);
    world.machine.damage(FIRST);
    restart(&mut world);
    shim_step(&mut world, FIRST, ShimStep::FinishKill);
    assert_eq!(take_reports(&mut world), ["0: exited 0-1#1 Lost(Shim)", "0: reaped"]);
}

#[test]
fn a_recorded_but_unsent_stop_is_sent_after_the_restart() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    world.want(FIRST, |assignment| assignment.phase = STOP);
    world.crash_in = Some(1);
    world.deliver_latest_set();
    assert!(world.agent.is_none() && !world.machine.shims[&FIRST].signalled);
    world.restart();
    assert!(world.machine.shims[&FIRST].signalled);
}

#[test]
fn an_unstarted_assignment_gets_no_grace_period() {
    let mut world = world_with_assignment(DesiredPhase::Prepare, Isolation::Fenced, 1);
    update_desired(&mut world, FIRST, |assignment| assignment.phase = STOP);
    assert!(world.machine.shims[&FIRST].kill_given && !world.machine.shims[&FIRST].signalled);
}

#[test]
fn the_ranks_of_a_dead_shim_are_reported_lost_only_once_killed() {
    let mut world = world_with_running_task(Isolation::Fenced, 2);
    shim_step(&mut world, FIRST, ShimStep::Die);
    assert!(world.machine.runs(FIRST) && take_reports(&mut world).is_empty());
    shim_step(&mut world, FIRST, ShimStep::FinishKill);
    let reports = take_reports(&mut world);
    assert_eq!(reports, ["0: exited 0#1 Lost(Shim)", "0: recalled 1#1", "0: reaped"]);
}

#[test]
fn a_reboot_keeps_what_was_written_and_loses_the_rest() {
    let mut world = world_with_running_task(Isolation::Fenced, 3);
    world.crash();
    world.machine.step(FIRST, OK, 0);
    world.machine.step(FIRST, ShimStep::StartNext, 0);
    world.reboot();
    restart(&mut world);
    assert_eq!(
        take_reports(&mut world),
        [
            "0: exited 0#1 Exited(0)",
            "0: exited 1#1 Lost(Reboot)",
            "0: recalled 2#1,9#2",
            "0: reaped",
        ]
    );
    assert!(world.machine.shims.is_empty());
}

#[test]
fn unknown_shims_are_killed_and_cleaned_up() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    world.crash();
    world.disk.records.clear();
    world.restart();
    assert!(world.machine.shims[&FIRST].kill_given);
    shim_step(&mut world, FIRST, ShimStep::FinishKill);
    assert!(world.machine.shims.is_empty());
}

#[test]
fn an_assignment_that_leaves_the_set_is_killed_and_forgotten() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    world.drop_wanted(FIRST);
    world.deliver_latest_set();
    shim_step(&mut world, FIRST, ShimStep::FinishKill);
    let expected_cause = "StoppedWithGang (was Signaled(9))";
    assert_eq!(
        take_reports(&mut world),
        [format!("0: exited 0#1 {expected_cause}"), "0: reaped".to_owned()]
    );
    assert!(world.disk.records.is_empty());
}

/// The restored cluster may allocate the GPUs that an attempt from after the backup still holds.
#[test]
fn a_new_incarnation_prepares_nothing_until_older_assignments_are_reaped() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    let old_set_index = world.sets.len() - 1;
    world.restore_cluster(Incarnation(2));
    world.add(DesiredPhase::Run, Isolation::Fenced, 1);
    let new_id = *world.wanted.keys().next().unwrap();
    world.deliver_latest_set();
    assert!(world.machine.shims[&FIRST].kill_given);
    assert!(!world.machine.shims.contains_key(&new_id), "the old incarnation still holds the node");
    assert_eq!(world.disk.records[&new_id].order, Order::Nothing);
    restart(&mut world);
    assert!(!world.machine.shims.contains_key(&new_id), "even after an agent crash");
    shim_step(&mut world, FIRST, ShimStep::FinishKill);
    assert!(world.machine.shims.contains_key(&new_id));
    // A surviving coordinator of the old incarnation is ignored, whatever its generation.
    let disk_before = world.disk.clone();
    world.deliver_set(old_set_index);
    assert_eq!(world.disk, disk_before);
}

/// No coordinator creates such a set. If one ever does, the higher attempt must win.
#[test]
fn the_lower_of_two_attempts_of_a_task_is_killed() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    world.add(DesiredPhase::Run, Isolation::Fenced, 1);
    let chain = Chain::one(0, AttemptNumber(2));
    world.created.get_mut(&SECOND).unwrap().chain = chain.clone();
    update_desired(&mut world, SECOND, |assignment| assignment.chain = chain);
    assert!(world.machine.shims[&FIRST].kill_given);
    assert!(!world.machine.shims[&SECOND].kill_given);
}

#[test]
fn a_different_chain_under_a_known_id_is_not_started() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    update_desired(&mut world, FIRST, |assignment| {
        assignment.chain = Chain::one(7, AttemptNumber(1));
    });
    assert!(world.machine.shims[&FIRST].kill_given);
}

#[test]
fn reports_are_sent_again_in_order_until_they_are_acknowledged() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    world.in_flight.clear();
    shim_step(&mut world, FIRST, OK);
    shim_step(&mut world, FIRST, ShimStep::FinishKill);
    let first_sent_reports: Vec<Report> = world.in_flight.iter().cloned().collect();
    assert_eq!(first_sent_reports.len(), 2);
    world.connect();
    assert_eq!(world.in_flight, first_sent_reports);
    world.step(Input::Acknowledged(first_sent_reports[0].sequence));
    restart(&mut world);
    assert_eq!(world.in_flight, &first_sent_reports[1..]);
    world.step(Input::Acknowledged(Sequence(u64::MAX)));
    assert!(world.disk.outbox.is_empty());
}

/// An unreachable coordinator must not make the outbox grow without limit.
#[test]
fn sends_and_the_outbox_are_bounded() {
    let mut world = world_with_assignment(DesiredPhase::Prepare, Isolation::Fenced, 1);
    world.crash();
    for sequence in 1..=AGENT_OUTBOX_MAX as u64 {
        let report =
            Report { sequence: Sequence(sequence), assignment: FIRST, what: ReportKind::Ready };
        world.disk.apply(Change::Reported(report));
    }
    restart(&mut world);
    assert_eq!(world.in_flight.len() as u64, AGENT_SENDS_MAX);
    world.add(DesiredPhase::Run, Isolation::Fenced, 1);
    world.deliver_latest_set();
    assert!(!world.machine.shims.contains_key(&SECOND), "nothing new while the outbox is full");
    world.step(Input::Acknowledged(Sequence(AGENT_SENDS_MAX)));
    assert_eq!(world.in_flight.len() as u64, 2 * AGENT_SENDS_MAX);
    assert!(world.machine.shims.contains_key(&SECOND));
}

#[test]
fn the_persistent_state_round_trips() {
    let mut world = world_with_running_task(Isolation::Strict, 4);
    update_desired(&mut world, FIRST, |assignment| assignment.phase = STOP);
    shim_step(&mut world, FIRST, OK);
    let bytes = minicbor::to_vec(&world.disk).unwrap();
    assert_eq!(minicbor::decode::<PersistentState>(&bytes).unwrap(), world.disk);
    assert!(!world.disk.outbox.is_empty() && !world.disk.records.is_empty());
}

#[test]
fn a_recall_survives_an_agent_crash() {
    let mut world = world_with_running_task(Isolation::Fenced, 2);
    world.want(FIRST, |assignment| assignment.keep = 1);
    world.crash_in = Some(1);
    world.deliver_latest_set();
    assert!(world.agent.is_none(), "the agent crashed between the write and the recall");
    world.restart();
    world.connect();
    world.deliver_all_events();
    assert_eq!(take_reports(&mut world), ["0: recalled 1#1"]);
}

#[test]
fn a_running_task_survives_the_recall_of_its_whole_chain() {
    let mut world = world_with_running_task(Isolation::Fenced, 2);
    update_desired(&mut world, FIRST, |assignment| assignment.keep = 0);
    world.deliver_all_events();
    assert_eq!(take_reports(&mut world), ["0: recalled 1#1"]);
    // After a disk rollback, the record shows the start, and the node has no trace of it.
    world.crash();
    world.machine.shims.insert(FIRST, Shim::default());
    restart(&mut world);
    assert_eq!(world.disk.records[&FIRST].len, 1);
}

#[test]
fn a_whole_chain_can_be_recalled_before_it_starts() {
    for phase in [DesiredPhase::Prepare, DesiredPhase::Run] {
        let mut world = world_with_assignment(phase, Isolation::Fenced, 2);
        update_desired(&mut world, FIRST, |assignment| assignment.keep = 0);
        world.deliver_all_events();
        shim_step(&mut world, FIRST, ShimStep::FinishKill);
        assert_eq!(take_reports(&mut world), ["0: recalled 0-1#1", "0: reaped"]);
        assert!(world.machine.starts.is_empty());
    }
}

#[test]
fn a_restarted_agent_enforces_expired_deadlines() {
    let mut world = world_with_running_task(Isolation::Strict, 1);
    world.crash();
    world.pass_time(LEASE_MS);
    world.restart();
    assert!(world.machine.shims[&FIRST].kill_given);
}
