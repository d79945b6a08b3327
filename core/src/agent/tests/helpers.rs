//! Helpers for scenario tests: change the desired set, step a shim, and read the agent's reports.

use super::fake_node::ShimStep;
use super::world::World;
use crate::agent::*;
use yard_common::ExitCause;
use yard_common::id::AllocationId;

pub(super) const EXIT_SUCCESSFULLY: ShimStep = ShimStep::ExitTask(ExitCause::Exited(0));
/// The phase that stops an assignment as preempted, with a grace period of 10 seconds.
pub(super) const PREEMPTION_STOP: DesiredPhase =
    DesiredPhase::Stop { cause: ExitCause::Preempted, grace_ms: 10_000 };

/// The first assignment that a test adds.
pub(super) const FIRST_ASSIGNMENT: AssignmentId =
    AssignmentId { allocation: AllocationId(0), group_index: 0 };
/// The second assignment that a test adds: another node group (job role) of the same allocation.
pub(super) const SECOND_ASSIGNMENT: AssignmentId =
    AssignmentId { allocation: AllocationId(0), group_index: 1 };

/// A world in which the agent is connected, holds its lease, and has received one assignment.
pub(super) fn world_with_assignment(
    phase: DesiredPhase,
    isolation: Isolation,
    task_count: u32,
) -> World {
    let mut world = World::new();
    world.connect();
    world.renew_lease();
    world.add_assignment(phase, isolation, task_count);
    world.deliver_latest_set();
    world
}

/// Like [`world_with_assignment`], with the first task running.
pub(super) fn world_with_running_task(isolation: Isolation, task_count: u32) -> World {
    let mut world = world_with_assignment(DesiredPhase::Run, isolation, task_count);
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::Prepare);
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::StartNextTask);
    assert_eq!(take_reports(&mut world), ["0: started 0#1"]);
    world
}

/// Makes a shim take a step, and delivers its events to the agent.
pub(super) fn step_shim_and_deliver(world: &mut World, id: AssignmentId, step: ShimStep) {
    assert!(world.node.step_shim(id, step, world.now_ms), "{id} cannot {step:?}");
    world.deliver_all_events();
}

/// Changes a desired assignment, and delivers the new set to the agent.
pub(super) fn update_desired(
    world: &mut World,
    id: AssignmentId,
    edit: impl FnOnce(&mut DesiredAssignment),
) {
    world.edit_assignment(id, edit);
    world.deliver_latest_set();
}

/// Delivers and acknowledges the reports in flight. Returns one line per report, or per exit of an
/// `Exited` report. In a line such as `0: started 2-3#1`, 0 is the assignment, `2-3` are the task
/// indexes, and 1 is their attempt number.
pub(super) fn take_reports(world: &mut World) -> Vec<String> {
    let mut lines = Vec::new();
    while let Some(report) = world.reports_in_flight.front().cloned() {
        let id = report.assignment;
        match &report.kind {
            ReportKind::Ready => lines.push(format!("{id}: ready")),
            ReportKind::Started(tasks) => lines.push(format!("{id}: started {tasks}")),
            ReportKind::Exited(exits) => lines.extend(exits.iter().map(|exit| {
                // Wrap the exit's tasks in a chain, so that they are formatted as in other reports.
                let tasks = Chain(vec![exit.link]);
                let status_suffix =
                    exit.actual_status.map(|status| format!(" (was {status})")).unwrap_or_default();
                format!("{id}: exited {tasks} {}{status_suffix}", exit.cause)
            })),
            ReportKind::Recalled(tasks) => lines.push(format!("{id}: recalled {tasks}")),
            ReportKind::Reaped => lines.push(format!("{id}: reaped")),
            ReportKind::WritesLost => lines.push(format!("{id}: writes lost")),
            ReportKind::TasksSaved(count) => lines.push(format!("{id}: saved {count}")),
            ReportKind::AwaitsCopy => lines.push(format!("{id}: awaits copy")),
            ReportKind::Stalled { inactive_for_ms } => {
                lines.push(format!("{id}: stalled for {inactive_for_ms} ms"))
            }
            ReportKind::Active => lines.push(format!("{id}: active")),
            ReportKind::Checkpoint(checkpoint) => {
                lines.push(format!("{id}: checkpoint {}", checkpoint.step));
            }
            ReportKind::CheckpointProgress | ReportKind::Progress(_) => {
                lines.push(format!("{id}: progress"))
            }
        }
        world.deliver_report();
    }
    world.acknowledge_reports();
    lines
}

/// Crashes the agent, restarts it, and reconnects it to the leader.
pub(super) fn restart_and_reconnect(world: &mut World) {
    world.crash_agent();
    world.start_agent();
    world.connect();
}
