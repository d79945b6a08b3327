//! Checkpoints: stops that delay their signal, and deduplication of reports.

use super::script::*;
use super::world::World;
use crate::agent::*;

const WAIT_MS: u64 = 1_000;

fn checkpoint_report(number: u64) -> CheckpointReport {
    CheckpointReport { number, uri: "/c".into(), step: 10 * number, answers_stop: false }
}

fn request_stop(world: &mut World, checkpoint_ms: Option<u64>) {
    update_desired(world, FIRST, |wanted| {
        wanted.phase = STOP;
        wanted.checkpoint_ms = checkpoint_ms;
    });
}

/// Whether the shim was ordered to send the stop signal, and whether to kill.
fn signalled_and_killed(world: &World) -> (bool, bool) {
    let shim = &world.machine.shims[&FIRST];
    (shim.signalled, shim.kill_given)
}

fn orders_after(world: &mut World, ms: u64) -> (bool, bool) {
    world.pass_time(ms);
    world.tick();
    signalled_and_killed(world)
}

fn published(world: &World) -> Option<u64> {
    let kept = world.agent.as_ref().expect("it runs").kept();
    kept.published(&kept.records[&FIRST])
}

#[test]
fn the_coordinator_releases_the_signal_and_the_grace_period_starts_with_it() {
    let mut world = world_with_running_task(Isolation::Tolerant, 1);
    request_stop(&mut world, Some(WAIT_MS));
    assert_eq!(orders_after(&mut world, 300), (false, false));
    request_stop(&mut world, None);
    assert_eq!(signalled_and_killed(&world), (true, false));
    assert_eq!(
        [orders_after(&mut world, 9_999), orders_after(&mut world, 1)],
        [(true, false), (true, true)]
    );
}

#[test]
fn the_delayed_signal_is_sent_without_a_coordinator_even_after_a_restart() {
    let mut world = world_with_running_task(Isolation::Tolerant, 1);
    request_stop(&mut world, Some(WAIT_MS));
    world.pass_time(500);
    // A later set does not restart the delay.
    request_stop(&mut world, Some(WAIT_MS));
    restart(&mut world);
    assert_eq!(
        [orders_after(&mut world, 499), orders_after(&mut world, 1)],
        [(false, false), (true, false)]
    );
    assert_eq!(
        [orders_after(&mut world, 9_999), orders_after(&mut world, 1)],
        [(true, false), (true, true)]
    );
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
    // The coordinator has ended the attempt. It rejects the report, but acknowledges it.
    world.step(Input::Checkpoint(FIRST, checkpoint_report(2)));
    world.drop_wanted(FIRST);
    world.deliver_set(usize::MAX);
    take_reports(&mut world);
    assert_eq!(published(&world), None);
}

#[test]
fn a_checkpoint_acknowledged_by_a_new_stream_is_reported_again() {
    let mut world = world_with_running_task(Isolation::Fenced, 1);
    world.step(Input::Checkpoint(FIRST, checkpoint_report(1)));
    let mut agent = world.agent.take().expect("it runs");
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
    let found = Found { checkpoint: Some(checkpoint_report(4)), ..world.machine.found().remove(0) };
    let kept = world.disk.clone();
    let boot = world.disk.boot;
    let (agent, _) = Agent::restore(kept, boot, vec![found], None, world.now_ms);
    let reported: Vec<_> = agent.kept().outbox.iter().map(|report| &report.what).collect();
    assert!(
        matches!(reported[..], [.., ReportKind::Checkpoint(_), ReportKind::Exited(_)]),
        "{reported:?}"
    );
}
