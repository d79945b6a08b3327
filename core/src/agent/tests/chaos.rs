//! Tests with random sequences of operations, faults included. The invariants must hold in every
//! generated sequence. Once the faults stop, every task must be reported as exited or recalled
//! (taken back before its start). In the end, the agent must have no records on its disk, no
//! unacknowledged reports and no shims. Each operation selects its target by a number, so that
//! proptest can shrink a failing sequence.

use super::fake_node::ShimStep;
use super::world::World;
use crate::agent::{AssignmentId, DesiredPhase, Input, Isolation};
use crate::stall::StallReport;
use proptest::prelude::*;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;

/// One step of a generated sequence. An operation on one assignment names its *target* by a `u8`,
/// which `pick_assignment` maps to an assignment.
#[derive(Clone, Copy, Debug)]
enum Operation {
    AddAssignment {
        skips_gang_wait: bool,
        isolation_index: u8,
        task_count: u32,
    },
    StartGang(u8),
    Stop {
        target: u8,
        grace_ms: u64,
    },
    /// Takes back the unstarted tasks of a chain beyond the first `startable_tasks`.
    Recall {
        target: u8,
        startable_tasks: u32,
    },
    RemoveFromDesiredSet(u8),
    MarkNodeLost,
    DeliverLatestDesiredSet,
    /// Delivers one of the desired sets that were sent so far, chosen by this number.
    DeliverAnyDesiredSet(u8),
    StepShim {
        target: u8,
        step: ShimStep,
    },
    /// Delivers up to this many shim events.
    DeliverEvents(u8),
    ReportStall {
        target: u8,
        /// The task's position in the assignment's chain.
        position: u32,
        is_stalled: bool,
    },
    /// Makes the target's shim send its events again.
    ResendEvents(u8),
    RenewLease,
    /// Advances the clock by this many milliseconds.
    AdvanceTime(u64),
    /// Fires the agent's timer if it is due.
    Tick,
    /// Opens a new control stream, which loses the reports in flight.
    Connect,
    DeliverReport,
    LoseReports,
    AcknowledgeReports,
    /// Crashes the agent after this many further actions.
    CrashAfter(u8),
    StartAgent,
    RebootNode,
    /// Destroys the target's shim with its records, ranks and pending events.
    DestroyShim(u8),
}

fn any_shim_step() -> impl Strategy<Value = ShimStep> {
    let prepare_failure = ExitCause::PrepareFailed(PrepareStep::Mount);
    prop_oneof![
        4 => Just(ShimStep::Prepare),
        1 => Just(ShimStep::FailPrepare(prepare_failure)),
        6 => Just(ShimStep::StartNextTask),
        2 => Just(ShimStep::ExitTask(ExitCause::Exited(0))),
        1 => Just(ShimStep::ExitTask(ExitCause::Exited(3))),
        1 => Just(ShimStep::ExitTask(ExitCause::OutOfMemory)),
        1 => Just(ShimStep::Die),
        3 => Just(ShimStep::FinishKill),
    ]
}

fn any_operation() -> impl Strategy<Value = Operation> {
    let target = 0u8..8;
    let add_arguments = (any::<bool>(), 0u8..3, 1u32..5);
    prop_oneof![
        4 => add_arguments.prop_map(|(skips_gang_wait, isolation_index, task_count)| {
            Operation::AddAssignment { skips_gang_wait, isolation_index, task_count }
        }),
        4 => target.clone().prop_map(Operation::StartGang),
        2 => (target.clone(), prop_oneof![Just(0), Just(500), Just(5_000)])
            .prop_map(|(target, grace_ms)| Operation::Stop { target, grace_ms }),
        2 => (target.clone(), 0u32..4)
            .prop_map(|(target, startable_tasks)| Operation::Recall { target, startable_tasks }),
        1 => target.clone().prop_map(Operation::RemoveFromDesiredSet),
        1 => Just(Operation::MarkNodeLost),
        10 => Just(Operation::DeliverLatestDesiredSet),
        3 => any::<u8>().prop_map(Operation::DeliverAnyDesiredSet),
        24 => (target.clone(), any_shim_step())
            .prop_map(|(target, step)| Operation::StepShim { target, step }),
        12 => (1u8..8).prop_map(Operation::DeliverEvents),
        4 => (target.clone(), 0u32..4, any::<bool>()).prop_map(|(target, position, is_stalled)| {
            Operation::ReportStall { target, position, is_stalled }
        }),
        2 => target.prop_map(Operation::ResendEvents),
        6 => Just(Operation::RenewLease),
        4 => prop_oneof![Just(100u64), Just(1_000), Just(3_000), Just(61_000)]
            .prop_map(Operation::AdvanceTime),
        4 => Just(Operation::Tick),
        3 => Just(Operation::Connect),
        8 => Just(Operation::DeliverReport),
        1 => Just(Operation::LoseReports),
        4 => Just(Operation::AcknowledgeReports),
        3 => (0u8..12).prop_map(Operation::CrashAfter),
        5 => Just(Operation::StartAgent),
        1 => Just(Operation::RebootNode),
        1 => (0u8..8).prop_map(Operation::DestroyShim),
    ]
}

fn pick_assignment(ids: &[AssignmentId], target: u8) -> Option<AssignmentId> {
    // Count from the newest assignment, since most older ones have finished.
    ids.iter().rev().nth(usize::from(target) % ids.len().max(1)).copied()
}

/// Starts the assignment only if it was reported ready, as a coordinator would.
fn start_if_ready(world: &mut World, id: AssignmentId) {
    let is_ready = world.received_reports.get(&id).is_some_and(|reported| reported.is_ready);
    if is_ready && world.desired_assignments[&id].phase == DesiredPhase::Prepare {
        world.edit_assignment(id, |assignment| assignment.phase = DesiredPhase::Start);
    }
}

fn apply_operation(world: &mut World, operation: Operation) {
    let desired_ids: Vec<AssignmentId> = world.desired_assignments.keys().copied().collect();
    let ids_on_node = world.node.assignment_ids();
    match operation {
        Operation::AddAssignment { skips_gang_wait, isolation_index, task_count } => {
            // `Run` prepares and starts immediately. `Prepare` waits for the phase `Start`.
            let phase = if skips_gang_wait { DesiredPhase::Run } else { DesiredPhase::Prepare };
            let isolations = [Isolation::Strict, Isolation::Fenced, Isolation::Tolerant];
            world.add_assignment(phase, isolations[usize::from(isolation_index)], task_count);
        }
        Operation::StartGang(target) => {
            let Some(id) = pick_assignment(&desired_ids, target) else { return };
            start_if_ready(world, id);
        }
        Operation::Stop { target, grace_ms } => {
            let Some(id) = pick_assignment(&desired_ids, target) else { return };
            world.edit_assignment(id, |assignment| {
                assignment.phase = DesiredPhase::Stop { cause: ExitCause::Preempted, grace_ms };
                // About a third of the stops request a checkpoint first. `target` is random, so it
                // also chooses which ones.
                assignment.checkpoint_timeout_ms = (target % 3 == 0).then_some(2_000);
            });
        }
        Operation::Recall { target, startable_tasks } => {
            let Some(id) = pick_assignment(&desired_ids, target) else { return };
            world.edit_assignment(id, |assignment| {
                assignment.startable_task_count =
                    assignment.startable_task_count.min(startable_tasks)
            });
        }
        Operation::RemoveFromDesiredSet(target) => {
            if let Some(id) = pick_assignment(&desired_ids, target) {
                world.remove_assignment(id);
            }
        }
        Operation::MarkNodeLost => world.mark_node_lost(),
        Operation::DeliverLatestDesiredSet => world.deliver_latest_set(),
        Operation::DeliverAnyDesiredSet(index) => {
            world.deliver_nth_set(usize::from(index) % world.sent_sets.len().max(1))
        }
        Operation::StepShim { target, step } => {
            if let Some(id) = pick_assignment(&ids_on_node, target) {
                world.node.step_shim(id, step, world.now_ms);
            }
        }
        Operation::DeliverEvents(count) => world.deliver_events(usize::from(count)),
        Operation::ReportStall { target, position, is_stalled } => {
            let Some(id) = pick_assignment(&ids_on_node, target) else { return };
            let report = if is_stalled { StallReport::Stalled(1_000) } else { StallReport::Active };
            world.step(Input::Stall { id, position, report });
        }
        Operation::ResendEvents(target) => {
            if let Some(id) = pick_assignment(&ids_on_node, target) {
                world.node.resend_events(id);
            }
        }
        Operation::RenewLease => world.renew_lease(),
        Operation::AdvanceTime(duration_ms) => world.advance_time(duration_ms),
        Operation::Tick => world.tick(),
        Operation::Connect => world.connect(),
        Operation::DeliverReport => world.deliver_report(),
        Operation::LoseReports => world.reports_in_flight.clear(),
        Operation::AcknowledgeReports => world.acknowledge_reports(),
        Operation::CrashAfter(action_count) => {
            world.actions_until_crash = Some(usize::from(action_count))
        }
        Operation::StartAgent => world.start_agent(),
        Operation::RebootNode => world.reboot(),
        Operation::DestroyShim(target) => {
            // Do this only while no agent runs, because a running agent would receive the shim's
            // death as an event.
            if let (Some(id), None) = (pick_assignment(&ids_on_node, target), &world.agent) {
                world.node.destroy_shim(id);
            }
        }
    }
}

/// Stops injecting faults, and checks that each desired assignment then finishes or waits for its
/// gang. Then empties the desired set, and checks that nothing remains on the node.
fn heal_and_check(world: &mut World) {
    world.run_until_stable();
    let desired_ids: Vec<AssignmentId> = world.desired_assignments.keys().copied().collect();
    for id in &desired_ids {
        start_if_ready(world, *id);
    }
    world.run_until_stable();
    for id in &desired_ids {
        let reported = &world.received_reports[id];
        let awaits_gang = matches!(world.desired_assignments[id].phase, DesiredPhase::Prepare);
        assert!(
            reported.is_reaped || awaits_gang,
            "{id} is stuck: {reported:?} {:?}",
            world.disk.records[id]
        );
    }
    world.desired_assignments.clear();
    world.run_until_stable();
    assert!(world.disk.records.is_empty(), "leftover records: {:?}", world.disk.records);
    assert!(world.disk.outbox.is_empty(), "leftover reports: {:?}", world.disk.outbox);
    assert!(world.node.shims.is_empty(), "leftover shims: {:?}", world.node.shims);
    for id in world.last_written_states.keys() {
        assert!(
            world.received_reports.get(id).is_some_and(|reported| reported.is_reaped),
            "{id} was never reaped"
        );
    }
}

proptest! {
    #[test]
    fn the_invariants_hold_in_every_sequence_of_operations(
        operations in prop::collection::vec(any_operation(), 0..250),
    ) {
        let mut world = World::new();
        for operation in operations {
            apply_operation(&mut world, operation);
        }
        heal_and_check(&mut world);
    }
}
