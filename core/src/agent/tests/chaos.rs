//! Random schedules. The invariants must hold in every generated interleaving. Once the faults
//! stop, every task must be accounted for and nothing may remain. Each operation selects its target
//! by a number, so that a failing schedule shrinks.

use super::machine::ShimStep;
use super::world::World;
use crate::agent::{AssignmentId, DesiredPhase, Input, Isolation};
use crate::stall::StallReport;
use proptest::prelude::*;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;

#[derive(Clone, Copy, Debug)]
enum Op {
    Add { run: bool, isolation: u8, tasks: u32 },
    Start(u8),
    Stop { target: u8, grace_ms: u64 },
    Cut { target: u8, keep: u32 },
    Drop(u8),
    MarkNodeLost,
    LatestSet,
    AnySet(u8),
    Machine { target: u8, step: ShimStep },
    Events(u8),
    Silence { target: u8, position: u32, silent: bool },
    Repeat(u8),
    Renew,
    PassTime(u64),
    Tick,
    Connect,
    Report,
    LoseReports,
    Acknowledge,
    CrashIn(u8),
    Restart,
    Reboot,
    Damage(u8),
}

fn any_shim_step() -> impl Strategy<Value = ShimStep> {
    let failed = ExitCause::PrepareFailed(PrepareStep::Mount);
    prop_oneof![
        4 => Just(ShimStep::Prepare),
        1 => Just(ShimStep::FailPrepare(failed)),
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
    let add = (any::<bool>(), 0u8..3, 1u32..5);
    prop_oneof![
        4 => add.prop_map(|(run, isolation, tasks)| Op::Add { run, isolation, tasks }),
        4 => target.clone().prop_map(Op::Start),
        2 => (target.clone(), prop_oneof![Just(0), Just(500), Just(5_000)])
            .prop_map(|(target, grace_ms)| Op::Stop { target, grace_ms }),
        2 => (target.clone(), 0u32..4).prop_map(|(target, keep)| Op::Cut { target, keep }),
        1 => target.clone().prop_map(Op::Drop),
        1 => Just(Op::MarkNodeLost),
        10 => Just(Op::LatestSet),
        3 => any::<u8>().prop_map(Op::AnySet),
        24 => (target.clone(), any_shim_step())
            .prop_map(|(target, step)| Op::Machine { target, step }),
        12 => (1u8..8).prop_map(Op::Events),
        4 => (target.clone(), 0u32..4, any::<bool>())
            .prop_map(|(target, position, silent)| Op::Silence { target, position, silent }),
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
    // Count from the newest assignment, since most older ones have ended.
    ids.iter().rev().nth(usize::from(target) % ids.len().max(1)).copied()
}

/// Starts the assignment only if it was reported ready, as a coordinator would.
fn start_if_ready(world: &mut World, id: AssignmentId) {
    let ready = world.reported.get(&id).is_some_and(|reported| reported.ready);
    if ready && world.wanted[&id].phase == DesiredPhase::Prepare {
        world.want(id, |assignment| assignment.phase = DesiredPhase::Start);
    }
}

fn play(world: &mut World, op: Op) {
    let wanted: Vec<AssignmentId> = world.wanted.keys().copied().collect();
    let on_machine = world.machine.ids();
    match op {
        Op::Add { run, isolation, tasks } => {
            let phase = if run { DesiredPhase::Run } else { DesiredPhase::Prepare };
            let classes = [Isolation::Strict, Isolation::Fenced, Isolation::Tolerant];
            world.add(phase, classes[usize::from(isolation)], tasks);
        }
        Op::Start(target) => {
            if let Some(id) = pick(&wanted, target) {
                start_if_ready(world, id);
            }
        }
        Op::Stop { target, grace_ms } => {
            let Some(id) = pick(&wanted, target) else { return };
            world.want(id, |assignment| {
                assignment.phase = DesiredPhase::Stop { cause: ExitCause::Preempted, grace_ms };
                assignment.checkpoint_ms = (target % 3 == 0).then_some(2_000);
            });
        }
        Op::Cut { target, keep } => {
            let Some(id) = pick(&wanted, target) else { return };
            world.want(id, |assignment| assignment.keep = assignment.keep.min(keep));
        }
        Op::Drop(target) => {
            if let Some(id) = pick(&wanted, target) {
                world.drop_wanted(id);
            }
        }
        Op::MarkNodeLost => world.mark_node_lost(),
        Op::LatestSet => world.deliver_set(usize::MAX),
        Op::AnySet(index) => world.deliver_set(usize::from(index) % world.sets.len().max(1)),
        Op::Machine { target, step } => {
            if let Some(id) = pick(&on_machine, target) {
                world.machine.step(id, step, world.now_ms);
            }
        }
        Op::Events(count) => world.deliver_events(usize::from(count)),
        Op::Silence { target, position, silent } => {
            let Some(id) = pick(&on_machine, target) else { return };
            let news = if silent { StallReport::Silent(1_000) } else { StallReport::Active };
            world.step(Input::Silence { id, position, news });
        }
        Op::Repeat(target) => {
            if let Some(id) = pick(&on_machine, target) {
                world.machine.repeat(id);
            }
        }
        Op::Renew => world.renew(),
        Op::PassTime(ms) => world.pass_time(ms),
        Op::Tick => world.tick(),
        Op::Connect => world.connect(),
        Op::Report => world.deliver_report(),
        Op::LoseReports => world.in_flight.clear(),
        Op::Acknowledge => world.acknowledge(),
        Op::CrashIn(actions) => world.crash_in = Some(usize::from(actions)),
        Op::Restart => world.restart(),
        Op::Reboot => world.reboot(),
        Op::Damage(target) => {
            // A running agent would first receive the shim's death as an event.
            if let (Some(id), None) = (pick(&on_machine, target), &world.agent) {
                world.machine.damage(id);
            }
        }
    }
}

/// Checks that without faults, desired assignments finish and all others are removed.
fn heal_and_check(world: &mut World) {
    world.settle();
    let wanted: Vec<AssignmentId> = world.wanted.keys().copied().collect();
    for id in &wanted {
        start_if_ready(world, *id);
    }
    world.settle();
    for id in &wanted {
        let reported = &world.reported[id];
        let waits = matches!(world.wanted[id].phase, DesiredPhase::Prepare);
        assert!(
            reported.reaped || waits,
            "{id} is stuck: {reported:?} {:?}",
            world.disk.records[id]
        );
    }
    world.wanted.clear();
    world.settle();
    assert!(world.disk.records.is_empty(), "records stay: {:?}", world.disk.records);
    assert!(world.disk.outbox.is_empty(), "reports stay: {:?}", world.disk.outbox);
    assert!(world.machine.shims.is_empty(), "shims stay: {:?}", world.machine.shims);
    for id in world.known.keys() {
        assert!(
            world.reported.get(id).is_some_and(|reported| reported.reaped),
            "{id} was never reaped"
        );
    }
}

proptest! {
    #[test]
    fn the_invariants_hold_in_every_schedule(ops in prop::collection::vec(any_op(), 0..250)) {
        let mut world = World::new();
        for op in ops {
            play(&mut world, op);
        }
        heal_and_check(&mut world);
    }
}
