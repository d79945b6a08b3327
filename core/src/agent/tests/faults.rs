//! Tests of GPU faults, exceeded disk limits, kills and dead shims: which tasks are killed, and
//! which exit cause is reported.
//!
//! In a report such as `0: exited 2#1`, 0 is the assignment, 2 the task index, and 1 the attempt. A
//! *recalled* task never started, and returns to the queue.

use super::fake_node::ShimStep;
use super::helpers::*;
use crate::agent::*;
use yard_common::ExitCause;

/// A fatal GPU fault of the first assignment. `xid` is the error code of NVIDIA's driver.
fn fatal_gpu_fault(xid: u32) -> Input {
    Input::GpuFault { id: FIRST_ASSIGNMENT, xid, is_fatal: true }
}

fn non_fatal_gpu_fault(xid: u32) -> Input {
    Input::GpuFault { id: FIRST_ASSIGNMENT, xid, is_fatal: false }
}

#[test]
fn a_fatal_gpu_fault_kills_the_task_and_is_its_exit_cause() {
    let mut world = world_with_running_task(Isolation::Fenced, /* task_count */ 2);
    world.step(fatal_gpu_fault(79));
    assert!(world.node.shims[&FIRST_ASSIGNMENT].has_received_kill, "the kill is immediate");
    // A follow-up error from the GPU driver changes nothing.
    world.step(non_fatal_gpu_fault(45));
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::FinishKill);
    let reports = take_reports(&mut world);
    assert!(
        reports.iter().any(|line| line.starts_with("0: exited 0#1 GpuFault(xid 79)")),
        "{reports:?}"
    );
    assert!(reports.contains(&"0: recalled 1#1".to_string()), "{reports:?}");
    assert_eq!(reports.last().unwrap(), "0: reaped");
}

#[test]
fn a_failure_after_a_gpu_fault_is_blamed_on_it_and_keeps_its_status() {
    let mut world = world_with_running_task(Isolation::Fenced, /* task_count */ 2);
    world.step(non_fatal_gpu_fault(94));
    assert!(!world.node.shims[&FIRST_ASSIGNMENT].has_received_kill);
    // The fault must survive an agent restart.
    restart_and_reconnect(&mut world);
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::ExitTask(ExitCause::Signaled(6)));
    let reports = take_reports(&mut world);
    let expected_exit = "0: exited 0#1 GpuFault(xid 94) (was Signaled(6))".to_string();
    assert!(reports.contains(&expected_exit), "{reports:?}");
    // The next task of the chain had no fault.
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::StartNextTask);
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::ExitTask(ExitCause::Exited(3)));
    assert!(take_reports(&mut world).contains(&"0: exited 1#1 Exited(3)".to_string()));
}

#[test]
fn a_gpu_fault_does_not_override_a_success() {
    let mut world = world_with_running_task(Isolation::Fenced, /* task_count */ 1);
    world.step(non_fatal_gpu_fault(94));
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, EXIT_SUCCESSFULLY);
    assert!(take_reports(&mut world).contains(&"0: exited 0#1 Exited(0)".to_string()));
    // A fault after the exit is ignored.
    world.step(fatal_gpu_fault(79));
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::FinishKill);
    assert_eq!(take_reports(&mut world), ["0: reaped"]);
}

/// The exit that a shim reports if the agent kills the ranks before the shim learns of the stop.
const KILLED_EXIT: ObservedExit =
    ObservedExit { cause: ExitCause::Signaled(9), was_stopped: false, rank: None };

/// The cause and the overridden status of the first exit in each `Exited` report of the agent's
/// outbox. The outbox is the queue of unacknowledged reports.
fn exits_in_outbox(agent: &AgentAutomaton) -> Vec<(ExitCause, Option<ExitCause>)> {
    let first_exits =
        agent.persistent_state().outbox.iter().filter_map(|report| match &report.kind {
            ReportKind::Exited(exits) => Some((exits[0].cause, exits[0].actual_status)),
            _ => None,
        });
    first_exits.collect()
}

#[test]
fn ranks_killed_by_the_agent_exit_with_the_stop_cause() {
    let mut world = world_with_running_task(Isolation::Fenced, /* task_count */ 1);
    let stop = DesiredPhase::Stop { cause: ExitCause::Preempted, grace_ms: 0 };
    update_desired(&mut world, FIRST_ASSIGNMENT, |assignment| assignment.phase = stop);
    let expected_exits = [(ExitCause::Preempted, Some(KILLED_EXIT.cause))];
    let mut agent = world.agent.clone().unwrap();
    let exit_event = ShimEvent::Exited { first_position: 0, exits: vec![KILLED_EXIT] };
    let _ = agent.step(Input::Shim(FIRST_ASSIGNMENT, exit_event), world.now_ms);
    assert_eq!(exits_in_outbox(&agent), expected_exits);
    // The result is the same if a restarted agent reads the exit from the shim's record.
    let shim = ObservedShim {
        id: FIRST_ASSIGNMENT,
        is_alive: true,
        is_prepared: true,
        has_received_start: true,
        started_count: 1,
        // The number of tasks in the chain that have started or may still start.
        startable_count: 1,
        exits: vec![KILLED_EXIT],
        failure: None,
        checkpoint: None,
        progress: None,
    };
    let persistent_state = world.disk.clone();
    let boot_id = persistent_state.boot;
    let (agent, _) =
        AgentAutomaton::recover(persistent_state, boot_id, vec![shim], None, world.now_ms);
    assert_eq!(exits_in_outbox(&agent), expected_exits);
}

#[test]
fn an_exceeded_disk_limit_overrides_the_exit_status_that_the_shim_reports() {
    let mut world = world_with_running_task(Isolation::Fenced, /* task_count */ 1);
    world.step(Input::DiskLimitExceeded(FIRST_ASSIGNMENT));
    assert!(world.node.shims[&FIRST_ASSIGNMENT].has_received_kill, "the kill is immediate");
    let mut agent = world.agent.clone().unwrap();
    let exit_event = ShimEvent::Exited { first_position: 0, exits: vec![KILLED_EXIT] };
    let _ = agent.step(Input::Shim(FIRST_ASSIGNMENT, exit_event), world.now_ms);
    assert_eq!(exits_in_outbox(&agent), [(ExitCause::DiskFull, Some(KILLED_EXIT.cause))]);
    // The cause is the same if the shim dies without reporting an exit.
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::Die);
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::FinishKill);
    assert_eq!(take_reports(&mut world), ["0: exited 0#1 DiskFull", "0: reaped"]);
}

#[test]
fn the_exit_of_a_dead_shims_task_is_reported_before_its_data_is_saved() {
    let mut world = world_with_running_task(Isolation::Fenced, /* task_count */ 1);
    step_shim_and_deliver(&mut world, FIRST_ASSIGNMENT, ShimStep::Die);
    world.node.step_shim(FIRST_ASSIGNMENT, ShimStep::FinishKill, world.now_ms);
    world.step(Input::Saving(FIRST_ASSIGNMENT));
    assert_eq!(take_reports(&mut world), ["0: exited 0#1 Lost(Shim)"]);
    world.deliver_all_events();
    assert_eq!(take_reports(&mut world), ["0: reaped"]);
}
