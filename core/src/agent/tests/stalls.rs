//! Tests of stall reports. A stall is reported only for the running task, and only once, even if
//! the agent restarts.

use super::fake_node::ShimStep;
use super::helpers::*;
use super::world::World;
use crate::agent::*;
use crate::limits::AGENT_REPORT_BACKLOG_MAX;
use crate::stall::StallReport;
use yard_common::ExitCause;

/// Passes the agent the stall status of the task at `position` in the chain, and returns the
/// resulting reports. Each report starts with the id of the assignment, which is `0`.
fn reports_after_stall_input(world: &mut World, position: u32, report: StallReport) -> Vec<String> {
    world.step(Input::Stall { id: FIRST_ASSIGNMENT, position, report });
    take_reports(world)
}

#[test]
fn a_stall_is_reported_once_even_across_a_restart() {
    let task_count = 2;
    let mut world = world_with_running_task(Isolation::Fenced, task_count);
    take_reports(&mut world);
    assert!(reports_after_stall_input(&mut world, 0, StallReport::Active).is_empty(), "no change");
    assert_eq!(
        reports_after_stall_input(&mut world, 0, StallReport::Stalled(600_000)),
        ["0: stalled for 600000 ms"]
    );
    assert!(reports_after_stall_input(&mut world, 0, StallReport::Stalled(605_000)).is_empty());
    restart_and_reconnect(&mut world);
    take_reports(&mut world);
    let reports = reports_after_stall_input(&mut world, 0, StallReport::Stalled(700_000));
    assert!(reports.is_empty(), "already reported");
    assert_eq!(reports_after_stall_input(&mut world, 0, StallReport::Active), ["0: active"]);
}

#[test]
fn stalls_are_reported_only_for_the_running_task() {
    let task_count = 2;
    let mut world = world_with_running_task(Isolation::Fenced, task_count);
    take_reports(&mut world);
    assert!(
        reports_after_stall_input(&mut world, 1, StallReport::Stalled(1)).is_empty(),
        "task 1 is unstarted"
    );
    reports_after_stall_input(&mut world, 0, StallReport::Stalled(1));
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::ExitTask(ExitCause::Exited(0)));
    take_reports(&mut world);
    assert!(
        reports_after_stall_input(&mut world, 0, StallReport::Active).is_empty(),
        "task 0 has exited"
    );
    assert!(
        reports_after_stall_input(&mut world, 1, StallReport::Stalled(1)).is_empty(),
        "task 1 is unstarted"
    );
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::StartNextTask);
    take_reports(&mut world);
    let reports = reports_after_stall_input(&mut world, 1, StallReport::Stalled(2));
    assert_eq!(reports, ["0: stalled for 2 ms"], "the next task is reported separately");
    update_desired(&mut world, FIRST_ASSIGNMENT, |assignment| {
        let cause = ExitCause::Cancelled;
        assignment.phase = DesiredPhase::Stop { cause, grace_ms: 1_000 };
    });
    assert!(
        reports_after_stall_input(&mut world, 1, StallReport::Active).is_empty(),
        "task 1 is stopping"
    );
}

/// The agent's outbox is its queue of unacknowledged reports.
#[test]
fn stall_reports_are_dropped_when_the_outbox_is_half_full() {
    let task_count = 1;
    let mut world = world_with_running_task(Isolation::Fenced, task_count);
    let mut agent = world.agent.clone().expect("the agent is running");
    let stall_input = |index: usize| {
        let report =
            if index.is_multiple_of(2) { StallReport::Stalled(1) } else { StallReport::Active };
        Input::Stall { id: FIRST_ASSIGNMENT, position: 0, report }
    };
    for index in 0..AGENT_REPORT_BACKLOG_MAX {
        let _ = agent.step(stall_input(index), world.now_ms);
    }
    assert_eq!(agent.persistent_state().outbox.len(), AGENT_REPORT_BACKLOG_MAX / 2);
    // The cloned agent bypassed the world's invariant checks, so run them on one such input.
    world.step(stall_input(0));
}
