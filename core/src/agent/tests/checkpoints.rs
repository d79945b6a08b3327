//! Tests of checkpoints: stops that delay their signal, and deduplication of reports.

use super::helpers::*;
use super::world::World;
use crate::agent::*;

const CHECKPOINT_TIMEOUT_MS: u64 = 1_000;

/// Which instructions a shim has received: to send its ranks the stop signal, and to kill them.
#[derive(Debug, PartialEq, Eq)]
struct ReceivedInstructions {
    has_stop: bool,
    has_kill: bool,
}

const RUNNING: ReceivedInstructions = ReceivedInstructions { has_stop: false, has_kill: false };
const SIGNALLED: ReceivedInstructions = ReceivedInstructions { has_stop: true, has_kill: false };
const KILLED: ReceivedInstructions = ReceivedInstructions { has_stop: true, has_kill: true };

fn checkpoint_report(number: u64) -> CheckpointReport {
    CheckpointReport { number, uri: "/c".into(), step: 10 * number, is_for_planned_stop: false }
}

/// Requests a stop whose signal is delayed by `checkpoint_timeout_ms`, so that the job can save.
/// With `None`, the signal is due immediately.
fn request_stop(world: &mut World, checkpoint_timeout_ms: Option<u64>) {
    update_desired(world, FIRST_ASSIGNMENT, |assignment| {
        assignment.phase = PREEMPTION_STOP;
        assignment.checkpoint_timeout_ms = checkpoint_timeout_ms;
    });
}

fn received_instructions(world: &World) -> ReceivedInstructions {
    let shim = &world.node.shims[&FIRST_ASSIGNMENT];
    ReceivedInstructions { has_stop: shim.has_received_stop, has_kill: shim.has_received_kill }
}

/// Advances the clock, fires the agent's timer if it is due, and returns the instructions that the
/// shim has received.
fn instructions_after(world: &mut World, duration_ms: u64) -> ReceivedInstructions {
    world.advance_time(duration_ms);
    world.tick();
    received_instructions(world)
}

/// The number of the assignment's last checkpoint, if the agent knows it to be *published*: stored
/// by the cluster, so that the next attempt resumes from it. Earlier checkpoints do not count.
fn published_checkpoint_number(world: &World) -> Option<u64> {
    let persistent_state = world.agent.as_ref().expect("the agent is running").persistent_state();
    persistent_state.published_checkpoint(&persistent_state.records[&FIRST_ASSIGNMENT])
}

#[test]
fn ending_the_checkpoint_wait_sends_the_signal_and_starts_the_grace_period() {
    let mut world = world_with_running_task(Isolation::Tolerant, 1);
    request_stop(&mut world, Some(CHECKPOINT_TIMEOUT_MS));
    assert_eq!(instructions_after(&mut world, 300), RUNNING);
    request_stop(&mut world, None);
    assert_eq!(received_instructions(&world), SIGNALLED);
    // The grace period of `PREEMPTION_STOP` is 10 seconds.
    assert_eq!(instructions_after(&mut world, 9_999), SIGNALLED);
    assert_eq!(instructions_after(&mut world, 1), KILLED);
}

#[test]
fn the_delayed_signal_is_sent_without_a_coordinator_even_after_a_restart() {
    let mut world = world_with_running_task(Isolation::Tolerant, 1);
    request_stop(&mut world, Some(CHECKPOINT_TIMEOUT_MS));
    world.advance_time(500);
    // A later desired set does not restart the delay.
    request_stop(&mut world, Some(CHECKPOINT_TIMEOUT_MS));
    restart_and_reconnect(&mut world);
    assert_eq!(instructions_after(&mut world, 499), RUNNING);
    assert_eq!(instructions_after(&mut world, 1), SIGNALLED);
    assert_eq!(instructions_after(&mut world, 9_999), SIGNALLED);
    assert_eq!(instructions_after(&mut world, 1), KILLED);
}

#[test]
fn a_checkpoint_is_reported_once_and_published_when_acknowledged() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    world.step(Input::Checkpoint(FIRST_ASSIGNMENT, checkpoint_report(1)));
    assert_eq!(published_checkpoint_number(&world), None);
    // The 10 is the checkpoint's step, which `checkpoint_report` sets to ten times its number.
    assert_eq!(take_reports(&mut world), ["0: checkpoint 10"]);
    assert_eq!(published_checkpoint_number(&world), Some(1));
    restart_and_reconnect(&mut world);
    world.step(Input::Checkpoint(FIRST_ASSIGNMENT, checkpoint_report(1)));
    assert!(take_reports(&mut world).is_empty());
    // The cluster ends the attempt before the second report arrives. The leader acknowledges that
    // report, but does not store its checkpoint.
    world.step(Input::Checkpoint(FIRST_ASSIGNMENT, checkpoint_report(2)));
    world.remove_assignment(FIRST_ASSIGNMENT);
    world.deliver_latest_set();
    take_reports(&mut world);
    assert_eq!(published_checkpoint_number(&world), None);
}

#[test]
fn a_checkpoint_is_reported_again_if_the_agent_reconnects_before_the_acknowledgment() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    world.step(Input::Checkpoint(FIRST_ASSIGNMENT, checkpoint_report(1)));
    let mut agent = world.agent.take().expect("the agent is running");
    let actions =
        agent.step(Input::Connected(agent.persistent_state().last_sequence), world.now_ms);
    let Some(Action::Send(resent_report)) =
        actions.iter().find(|action| matches!(action, Action::Send(_)))
    else {
        panic!("{actions:?}");
    };
    assert_eq!(resent_report.kind, ReportKind::Checkpoint(checkpoint_report(1)));
    assert_eq!(
        agent
            .persistent_state()
            .published_checkpoint(&agent.persistent_state().records[&FIRST_ASSIGNMENT]),
        None
    );
}

#[test]
fn a_checkpoint_written_while_the_agent_is_down_is_reported_before_the_exit() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    world.crash_agent();
    assert!(world.node.step_shim(FIRST_ASSIGNMENT, EXIT_SUCCESSFULLY, world.now_ms));
    let shim = ObservedShim {
        checkpoint: Some(checkpoint_report(4)),
        ..world.node.observed_shims().remove(0)
    };
    let persistent_state = world.disk.clone();
    let boot_id = world.disk.boot;
    let (agent, _) =
        AgentAutomaton::recover(persistent_state, boot_id, vec![shim], None, world.now_ms);
    let report_kinds: Vec<_> =
        agent.persistent_state().outbox.iter().map(|report| &report.kind).collect();
    assert!(
        matches!(report_kinds[..], [.., ReportKind::Checkpoint(_), ReportKind::Exited(_)]),
        "{report_kinds:?}"
    );
}
