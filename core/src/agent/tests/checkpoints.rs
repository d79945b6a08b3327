//! Checkpoints: a stop that holds its signal back, and reports that are told once.

use super::script::*;
use super::world::World;
use crate::agent::*;

const WAIT_MS: u64 = 1_000;

fn nth(number: u64) -> CheckpointReport {
    CheckpointReport { number, uri: "/c".into(), step: 10 * number, answers_stop: false }
}

fn stops(world: &mut World, checkpoint_ms: Option<u64>) {
    wants(world, FIRST, |wanted| (wanted.phase, wanted.checkpoint_ms) = (STOP, checkpoint_ms));
}

/// Whether the shim was told to send the stop signal, and to kill.
fn orders(world: &World) -> (bool, bool) {
    let shim = &world.machine.shims[&FIRST];
    (shim.signalled, shim.kill_given)
}

fn after(world: &mut World, ms: u64) -> (bool, bool) {
    world.pass_time(ms);
    world.tick();
    orders(world)
}

fn published(world: &World) -> Option<u64> {
    let kept = world.agent.as_ref().expect("it runs").kept();
    kept.published(&kept.records[&FIRST])
}

#[test]
fn the_signal_comes_when_the_coordinator_says_so_and_the_grace_counts_from_it() {
    let mut world = begin_running(Isolation::Tolerant, 1);
    stops(&mut world, Some(WAIT_MS));
    assert_eq!(after(&mut world, 300), (false, false));
    stops(&mut world, None);
    assert_eq!(orders(&world), (true, false));
    assert_eq!([after(&mut world, 9_999), after(&mut world, 1)], [(true, false), (true, true)]);
}

#[test]
fn a_node_that_hears_nothing_more_goes_on_by_itself_also_after_a_restart() {
    let mut world = begin_running(Isolation::Tolerant, 1);
    stops(&mut world, Some(WAIT_MS));
    world.pass_time(500);
    // A later set does not begin the wait anew.
    stops(&mut world, Some(WAIT_MS));
    restart(&mut world);
    assert_eq!([after(&mut world, 499), after(&mut world, 1)], [(false, false), (true, false)]);
    assert_eq!([after(&mut world, 9_999), after(&mut world, 1)], [(true, false), (true, true)]);
}

#[test]
fn a_checkpoint_is_told_once_and_published_when_it_is_acknowledged() {
    let mut world = begin_running(Isolation::Fenced, 1);
    world.step(Input::Checkpoint(FIRST, nth(1)));
    assert_eq!(published(&world), None);
    assert_eq!(said(&mut world), ["0: checkpoint 10"]);
    assert_eq!(published(&world), Some(1));
    restart(&mut world);
    world.step(Input::Checkpoint(FIRST, nth(1)));
    assert!(said(&mut world).is_empty());
    // The coordinator has ended the attempt, and acknowledges what it refuses.
    world.step(Input::Checkpoint(FIRST, nth(2)));
    world.drop_wanted(FIRST);
    world.deliver_set(usize::MAX);
    said(&mut world);
    assert_eq!(published(&world), None);
}

#[test]
fn what_a_new_stream_acknowledges_may_have_been_refused_and_is_told_again() {
    let mut world = begin_running(Isolation::Fenced, 1);
    world.step(Input::Checkpoint(FIRST, nth(1)));
    let mut agent = world.agent.take().expect("it runs");
    let actions = agent.step(Input::Connected(agent.kept().last), world.now_ms);
    let Some(Action::Send(again)) = actions.iter().find(|one| matches!(one, Action::Send(_)))
    else {
        panic!("{actions:?}");
    };
    assert_eq!(again.what, ReportKind::Checkpoint(nth(1)));
    assert_eq!(agent.kept().published(&agent.kept().records[&FIRST]), None);
}

#[test]
fn what_was_reported_while_no_agent_was_there_comes_before_the_end() {
    let mut world = begin_running(Isolation::Fenced, 1);
    world.crash();
    assert!(world.machine.progress(FIRST, OK, world.now_ms));
    let found = Found { checkpoint: Some(nth(4)), ..world.machine.found().remove(0) };
    let (kept, boot) = (world.disk.clone(), world.disk.boot);
    let (agent, _) = Agent::restore(kept, boot, vec![found], None, world.now_ms);
    let told: Vec<_> = agent.kept().outbox.iter().map(|report| &report.what).collect();
    assert!(matches!(told[..], [.., ReportKind::Checkpoint(_), ReportKind::Exited(_)]), "{told:?}");
}
