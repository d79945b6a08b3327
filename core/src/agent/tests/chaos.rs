//! Tests with random schedules. The invariants must hold in every generated interleaving. Once the
//! faults stop, every task must be accounted for, and no record, report or shim may remain. Each
//! operation selects its target by a number, so that proptest can shrink a failing schedule.

use super::machine::ShimStep;
use super::world::World;
use crate::agent::{AssignmentId, DesiredPhase, Input, Isolation};
use crate::stall::StallReport;
use proptest::prelude::*;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;

/// One step of a schedule. A `target`, or a lone `u8` without a comment, selects an assignment: see
/// `pick_assignment`.
#[derive(Clone, Copy, Debug)]
enum Op {
    Add {
        run: bool,
        isolation: u8,
        tasks: u32,
    },
    Start(u8),
    Stop {
        target: u8,
        grace_ms: u64,
    },
    Cut {
        target: u8,
        keep: u32,
    },
    Drop(u8),
    MarkNodeLost,
    LatestSet,
    /// Delivers one of the sets that were sent so far, chosen by this number.
    AnySet(u8),
    Machine {
        target: u8,
        step: ShimStep,
    },
    /// Delivers up to this many shim events.
    Events(u8),
    Silence {
        target: u8,
        position: u32,
        silent: bool,
    },
    Repeat(u8),
    Renew,
    /// Advances the clock by this many milliseconds.
    PassTime(u64),
    Tick,
    Connect,
    Report,
    LoseReports,
    Acknowledge,
    /// Crashes the agent after this many further actions.
    CrashIn(u8),
    Restart,
    Reboot,
    Damage(u8),
}

fn any_shim_step() -> impl Strategy<Value = ShimStep> {
    let prepare_failure = ExitCause::PrepareFailed(PrepareStep::Mount);
    prop_oneof![
        4 => Just(ShimStep::Prepare),
        1 => Just(ShimStep::FailPrepare(prepare_failure)),
        6 => Just(ShimStep::StartNext),
        2 => Just(ShimStep::End(ExitCause::Exited(0))),
        1 => Just(ShimStep::End(ExitCause::Exited(3))),
        1 => Just(ShimStep::End(ExitCause::OutOfMemory)),
        1 => Just(ShimStep::Die),
        3 => Just(ShimStep::FinishKill),
    ]
}

fn any_op() -> impl Strategy<Value = Op> {
    let target = 0u8..8;
    let add_arguments = (any::<bool>(), 0u8..3, 1u32..5);
    prop_oneof![
        4 => add_arguments.prop_map(|(skips_gang_wait, isolation_index, task_count)| {
            Op::Add { run: skips_gang_wait, isolation: isolation_index, tasks: task_count }
        }),
        4 => target.clone().prop_map(Op::Start),
        2 => (target.clone(), prop_oneof![Just(0), Just(500), Just(5_000)])
            .prop_map(|(target, grace_ms)| Op::Stop { target, grace_ms }),
        2 => (target.clone(), 0u32..4)
            .prop_map(|(target, startable_tasks)| Op::Cut { target, keep: startable_tasks }),
        1 => target.clone().prop_map(Op::Drop),
        1 => Just(Op::MarkNodeLost),
        10 => Just(Op::LatestSet),
        3 => any::<u8>().prop_map(Op::AnySet),
        24 => (target.clone(), any_shim_step())
            .prop_map(|(target, step)| Op::Machine { target, step }),
        12 => (1u8..8).prop_map(Op::Events),
        4 => (target.clone(), 0u32..4, any::<bool>()).prop_map(|(target, position, is_stalled)| {
            Op::Silence { target, position, silent: is_stalled }
        }),
        2 => target.prop_map(Op::Repeat),
        6 => Just(Op::Renew),
        4 => prop_oneof![Just(100u64), Just(1_000), Just(3_000), Just(61_000)]
            .prop_map(Op::PassTime),
        4 => Just(Op::Tick),
        3 => Just(Op::Connect),
        8 => Just(Op::Report),
        1 => Just(Op::LoseReports),
        4 => Just(Op::Acknowledge),
        3 => (0u8..12).prop_map(Op::CrashIn),
        5 => Just(Op::Restart),
        1 => Just(Op::Reboot),
        1 => (0u8..8).prop_map(Op::Damage),
    ]
}

fn pick(ids: &[AssignmentId], target: u8) -> Option<AssignmentId> {
    // Count from the newest assignment, since most older ones have finished.
    ids.iter().rev().nth(usize::from(target) % ids.len().max(1)).copied()
}

/// Starts the assignment only if it was reported ready, as a coordinator would.
fn start_if_ready(world: &mut World, id: AssignmentId) {
    let is_ready = world.reported.get(&id).is_some_and(|reported| reported.ready);
    if is_ready && world.wanted[&id].phase == DesiredPhase::Prepare {
        world.want(id, |assignment| assignment.phase = DesiredPhase::Start);
    }
}

fn play(world: &mut World, operation: Op) {
    let desired_ids: Vec<AssignmentId> = world.wanted.keys().copied().collect();
    let ids_on_node = world.machine.ids();
    match operation {
        Op::Add { run: skips_gang_wait, isolation: isolation_index, tasks: task_count } => {
            let phase = if skips_gang_wait { DesiredPhase::Run } else { DesiredPhase::Prepare };
            let isolations = [Isolation::Strict, Isolation::Fenced, Isolation::Tolerant];
            world.add(phase, isolations[usize::from(isolation_index)], task_count);
        }
        Op::Start(target) => {
            if let Some(id) = pick(&desired_ids, target) {
                start_if_ready(world, id);
            }
        }
        Op::Stop { target, grace_ms } => {
            let Some(id) = pick(&desired_ids, target) else { return };
            world.want(id, |assignment| {
                assignment.phase = DesiredPhase::Stop { cause: ExitCause::Preempted, grace_ms };
                // A third of the stops request a checkpoint first.
                assignment.checkpoint_ms = (target % 3 == 0).then_some(2_000);
            });
        }
        Op::Cut { target, keep: startable_tasks } => {
            let Some(id) = pick(&desired_ids, target) else { return };
            world.want(id, |assignment| assignment.keep = assignment.keep.min(startable_tasks));
        }
        Op::Drop(target) => {
            if let Some(id) = pick(&desired_ids, target) {
                world.drop_wanted(id);
            }
        }
        Op::MarkNodeLost => world.mark_node_lost(),
        Op::LatestSet => world.deliver_latest_set(),
        Op::AnySet(index) => world.deliver_set(usize::from(index) % world.sets.len().max(1)),
        Op::Machine { target, step } => {
            if let Some(id) = pick(&ids_on_node, target) {
                world.machine.step(id, step, world.now_ms);
            }
        }
        Op::Events(count) => world.deliver_events(usize::from(count)),
        Op::Silence { target, position, silent: is_stalled } => {
            let Some(id) = pick(&ids_on_node, target) else { return };
            let report = if is_stalled { StallReport::Silent(1_000) } else { StallReport::Active };
            world.step(Input::Silence { id, position, news: report });
        }
        Op::Repeat(target) => {
            if let Some(id) = pick(&ids_on_node, target) {
                world.machine.repeat(id);
            }
        }
        Op::Renew => world.renew(),
        Op::PassTime(duration_ms) => world.pass_time(duration_ms),
        Op::Tick => world.tick(),
        Op::Connect => world.connect(),
        Op::Report => world.deliver_report(),
        Op::LoseReports => world.in_flight.clear(),
        Op::Acknowledge => world.acknowledge(),
        Op::CrashIn(action_count) => world.crash_in = Some(usize::from(action_count)),
        Op::Restart => world.restart(),
        Op::Reboot => world.reboot(),
        Op::Damage(target) => {
            // A running agent would first receive the shim's death as an event.
            if let (Some(id), None) = (pick(&ids_on_node, target), &world.agent) {
                world.machine.damage(id);
            }
        }
    }
}

/// Checks that without faults, desired assignments finish and all others are removed.
fn heal_and_check(world: &mut World) {
    world.settle();
    let desired_ids: Vec<AssignmentId> = world.wanted.keys().copied().collect();
    for id in &desired_ids {
        start_if_ready(world, *id);
    }
    world.settle();
    for id in &desired_ids {
        let reported = &world.reported[id];
        let awaits_gang = matches!(world.wanted[id].phase, DesiredPhase::Prepare);
        assert!(
            reported.reaped || awaits_gang,
            "{id} is stuck: {reported:?} {:?}",
            world.disk.records[id]
        );
    }
    world.wanted.clear();
    world.settle();
    assert!(world.disk.records.is_empty(), "leftover records: {:?}", world.disk.records);
    assert!(world.disk.outbox.is_empty(), "leftover reports: {:?}", world.disk.outbox);
    assert!(world.machine.shims.is_empty(), "leftover shims: {:?}", world.machine.shims);
    for id in world.known.keys() {
        assert!(
            world.reported.get(id).is_some_and(|reported| reported.reaped),
            "{id} was never reaped"
        );
    }
}

proptest! {
    #[test]
    fn the_invariants_hold_in_every_schedule(
        operations in prop::collection::vec(any_op(), 0..250),
    ) {
        let mut world = World::new();
        for operation in operations {
            play(&mut world, operation);
        }
        heal_and_check(&mut world);
    }
}
