//! Tests of stall reports, which are sent once, only for the running task, and remembered across
//! agent restarts.

use super::machine::ShimStep;
use super::script::*;
use super::world::World;
use crate::agent::*;
use crate::limits::AGENT_OUTBOX_MAX;
use crate::stall::StallReport;
use yard_common::ExitCause;

/// Passes the agent the stall status of the task at `position`, and returns the resulting reports.
fn reports_after(world: &mut World, position: u32, report: StallReport) -> Vec<String> {
    world.step(Input::Silence { id: FIRST, position, news: report });
    take_reports(world)
}

#[test]
fn a_stall_is_reported_once_even_across_a_restart() {
    let mut world = world_with_running_task(Isolation::Fenced, 2);
    take_reports(&mut world);
    assert!(reports_after(&mut world, 0, StallReport::Active).is_empty(), "no change");
    assert_eq!(
        reports_after(&mut world, 0, StallReport::Silent(600_000)),
        ["0: silent for 600000 ms"]
    );
    assert!(reports_after(&mut world, 0, StallReport::Silent(605_000)).is_empty());
    restart(&mut world);
    take_reports(&mut world);
    let reports = reports_after(&mut world, 0, StallReport::Silent(700_000));
    assert!(reports.is_empty(), "already reported");
    assert_eq!(reports_after(&mut world, 0, StallReport::Active), ["0: active"]);
}

#[test]
fn stalls_are_reported_only_for_the_running_task() {
    let mut world = world_with_running_task(Isolation::Fenced, 2);
    take_reports(&mut world);
    assert!(reports_after(&mut world, 1, StallReport::Silent(1)).is_empty(), "task 1 is unstarted");
    reports_after(&mut world, 0, StallReport::Silent(1));
    shim_step(&mut world, FIRST, ShimStep::End(ExitCause::Exited(0)));
    take_reports(&mut world);
    assert!(reports_after(&mut world, 0, StallReport::Active).is_empty(), "task 0 has exited");
    assert!(reports_after(&mut world, 1, StallReport::Silent(1)).is_empty(), "task 1 is unstarted");
    shim_step(&mut world, FIRST, ShimStep::StartNext);
    take_reports(&mut world);
    let reports = reports_after(&mut world, 1, StallReport::Silent(2));
    assert_eq!(reports, ["0: silent for 2 ms"], "the next task is reported separately");
    update_desired(&mut world, FIRST, |assignment| {
        let cause = ExitCause::Cancelled;
        assignment.phase = DesiredPhase::Stop { cause, grace_ms: 1_000 };
    });
    assert!(reports_after(&mut world, 1, StallReport::Active).is_empty(), "task 1 is stopping");
}

#[test]
fn stall_reports_are_dropped_when_the_outbox_is_half_full() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    let mut agent = world.agent.clone().expect("the agent is running");
    let stall_input = |index: usize| {
        let report =
            if index.is_multiple_of(2) { StallReport::Silent(1) } else { StallReport::Active };
        Input::Silence { id: FIRST, position: 0, news: report }
    };
    for index in 0..AGENT_OUTBOX_MAX {
        let _ = agent.step(stall_input(index), world.now_ms);
    }
    assert_eq!(agent.kept().outbox.len(), AGENT_OUTBOX_MAX / 2);
    world.step(stall_input(0));
}
