//! Tests of checkpoints: stops that delay their signal, and deduplication of reports.

use super::script::*;
use super::world::World;
use crate::agent::*;

const WAIT_MS: u64 = 1_000;

/// The stop instructions that a shim has received.
#[derive(Debug, PartialEq, Eq)]
struct StopProgress {
    is_signalled: bool,
    is_killed: bool,
}

const RUNNING: StopProgress = StopProgress { is_signalled: false, is_killed: false };
const SIGNALLED: StopProgress = StopProgress { is_signalled: true, is_killed: false };
const KILLED: StopProgress = StopProgress { is_signalled: true, is_killed: true };

fn checkpoint_report(number: u64) -> CheckpointReport {
    CheckpointReport { number, uri: "/c".into(), step: 10 * number, answers_stop: false }
}

fn request_stop(world: &mut World, checkpoint_timeout_ms: Option<u64>) {
    update_desired(world, FIRST, |assignment| {
        assignment.phase = STOP;
        assignment.checkpoint_ms = checkpoint_timeout_ms;
    });
}

fn signalled_and_killed(world: &World) -> StopProgress {
    let shim = &world.machine.shims[&FIRST];
    StopProgress { is_signalled: shim.signalled, is_killed: shim.kill_given }
}

/// Advances the clock, fires the agent's timer if it is due, and returns the state of the stop.
fn orders_after(world: &mut World, duration_ms: u64) -> StopProgress {
    world.pass_time(duration_ms);
    world.tick();
    signalled_and_killed(world)
}

fn published(world: &World) -> Option<u64> {
    let persistent = world.agent.as_ref().expect("the agent is running").kept();
    persistent.published(&persistent.records[&FIRST])
}

#[test]
fn the_coordinator_releases_the_signal_and_the_grace_period_starts_with_it() {
    let mut world = world_with_running_task(Isolation::Tolerant, 1);
    request_stop(&mut world, Some(WAIT_MS));
    assert_eq!(orders_after(&mut world, 300), RUNNING);
    request_stop(&mut world, None);
    assert_eq!(signalled_and_killed(&world), SIGNALLED);
    assert_eq!(orders_after(&mut world, 9_999), SIGNALLED);
    assert_eq!(orders_after(&mut world, 1), KILLED);
}

#[test]
fn the_delayed_signal_is_sent_without_a_coordinator_even_after_a_restart() {
    let mut world = world_with_running_task(Isolation::Tolerant, 1);
    request_stop(&mut world, Some(WAIT_MS));
    world.pass_time(500);
    // A later set does not restart the delay.
    request_stop(&mut world, Some(WAIT_MS));
    restart(&mut world);
    assert_eq!(orders_after(&mut world, 499), RUNNING);
    assert_eq!(orders_after(&mut world, 1), SIGNALLED);
    assert_eq!(orders_after(&mut world, 9_999), SIGNALLED);
    assert_eq!(orders_after(&mut world, 1), KILLED);
}

#[test]
fn a_checkpoint_is_reported_once_and_published_when_acknowledged() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    world.step(Input::Checkpoint(FIRST, checkpoint_report(1)));
    assert_eq!(published(&world), None);
    assert_eq!(take_reports(&mut world), ["0: checkpoint 10"]);
    assert_eq!(published(&world), Some(1));
    restart(&mut world);
    world.step(Input::Checkpoint(FIRST, checkpoint_report(1)));
    assert!(take_reports(&mut world).is_empty());
    // The cluster has ended the attempt. The leader rejects the report, but acknowledges it.
    world.step(Input::Checkpoint(FIRST, checkpoint_report(2)));
    world.drop_wanted(FIRST);
    world.deliver_latest_set();
    take_reports(&mut world);
    assert_eq!(published(&world), None);
}

#[test]
fn a_checkpoint_acknowledged_by_a_new_stream_is_reported_again() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    world.step(Input::Checkpoint(FIRST, checkpoint_report(1)));
    let mut agent = world.agent.take().expect("the agent is running");
    let actions = agent.step(Input::Connected(agent.kept().last), world.now_ms);
    let Some(Action::Send(resent)) =
        actions.iter().find(|action| matches!(action, Action::Send(_)))
    else {
        panic!("{actions:?}");
    };
    assert_eq!(resent.what, ReportKind::Checkpoint(checkpoint_report(1)));
    assert_eq!(agent.kept().published(&agent.kept().records[&FIRST]), None);
}

#[test]
fn a_checkpoint_from_an_agent_outage_is_reported_before_the_exit() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    world.crash();
    assert!(world.machine.step(FIRST, OK, world.now_ms));
    let shim = Found { checkpoint: Some(checkpoint_report(4)), ..world.machine.found().remove(0) };
    let persistent = world.disk.clone();
    let boot = world.disk.boot;
    let (agent, _) = Agent::restore(persistent, boot, vec![shim], None, world.now_ms);
    let reported: Vec<_> = agent.kept().outbox.iter().map(|report| &report.what).collect();
    assert!(
        matches!(reported[..], [.., ReportKind::Checkpoint(_), ReportKind::Exited(_)]),
        "{reported:?}"
    );
}
