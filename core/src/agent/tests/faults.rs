//! GPUs that fail under an assignment: what is ended, and what is blamed.

use super::machine::Progress;
use super::script::*;
use crate::agent::*;
use yard_common::ExitCause;

fn fault(xid: u32, ends: bool) -> Input {
    Input::Fault { id: FIRST, xid, ends }
}

#[test]
fn a_fault_that_ends_the_attempt_is_its_cause() {
    let mut world = begin_running(Isolation::Fenced, 2);
    world.step(fault(79, true));
    assert!(world.machine.shims[&FIRST].kill_given, "at once");
    // What the driver says next of the same event changes nothing.
    world.step(fault(45, false));
    does(&mut world, FIRST, Progress::FinishKill);
    let told = said(&mut world);
    assert!(told.iter().any(|one| one.starts_with("0: exited 0#1 GpuFault(xid 79)")), "{told:?}");
    assert!(told.contains(&"0: recalled 1#1".to_string()), "{told:?}");
    assert_eq!(told.last().unwrap(), "0: reaped");
}

#[test]
fn a_failure_after_a_fault_is_the_gpus_and_the_status_stays_known() {
    let mut world = begin_running(Isolation::Fenced, 2);
    world.step(fault(94, false));
    assert!(!world.machine.shims[&FIRST].kill_given);
    // An agent that dies in between must not forget it.
    restart(&mut world);
    does(&mut world, FIRST, Progress::End(ExitCause::Signaled(6)));
    let told = said(&mut world);
    let exit = "0: exited 0#1 GpuFault(xid 94) (was Signaled(6))".to_string();
    assert!(told.contains(&exit), "{told:?}");
    // The next task of the chain had no fault.
    does(&mut world, FIRST, Progress::StartNext);
    does(&mut world, FIRST, Progress::End(ExitCause::Exited(3)));
    assert!(said(&mut world).contains(&"0: exited 1#1 Exited(3)".to_string()));
}

#[test]
fn a_success_is_a_success_whatever_the_driver_said() {
    let mut world = begin_running(Isolation::Fenced, 1);
    world.step(fault(94, false));
    does(&mut world, FIRST, OK);
    assert!(said(&mut world).contains(&"0: exited 0#1 Exited(0)".to_string()));
    // What has ended has no faults any more.
    world.step(fault(79, true));
    does(&mut world, FIRST, Progress::FinishKill);
    assert_eq!(said(&mut world), ["0: reaped"]);
}

/// A shim that hears late finds its ranks killed, and knows of no order.
const KILLED: Ending = Ending { status: ExitCause::Signaled(9), stopped: false, rank: None };

fn told_last(agent: &Agent) -> Vec<(ExitCause, Option<ExitCause>)> {
    let told = agent.kept().outbox.iter().filter_map(|report| match &report.what {
        ReportKind::Exited(exits) => Some((exits[0].cause, exits[0].status)),
        _ => None,
    });
    told.collect()
}

#[test]
fn ranks_that_the_agent_killed_ended_for_the_stop() {
    let mut world = begin_running(Isolation::Fenced, 1);
    let stop = DesiredPhase::Stop { cause: ExitCause::Preempted, grace_ms: 0 };
    wants(&mut world, FIRST, |a| a.phase = stop);
    let preempted = [(ExitCause::Preempted, Some(KILLED.status))];
    let mut agent = world.agent.clone().unwrap();
    let ended = ShimEvent::Ended { first: 0, endings: vec![KILLED] };
    let _ = agent.step(Input::Shim(FIRST, ended), world.now_ms);
    assert_eq!(told_last(&agent), preempted);
    // The same if the next agent hears of it first.
    let found = Found {
        id: FIRST,
        alive: true,
        prepared: true,
        start_given: true,
        started: 1,
        len: 1,
        endings: vec![KILLED],
        failed: None,
        checkpoint: None,
        progress: None,
    };
    let kept = world.disk.clone();
    let boot = kept.boot;
    let (agent, _) = Agent::restore(kept, boot, vec![found], None, world.now_ms);
    assert_eq!(told_last(&agent), preempted);
}

#[test]
fn who_fills_the_disk_ends_for_that_whatever_the_shim_knows() {
    let mut world = begin_running(Isolation::Fenced, 1);
    world.step(Input::Full(FIRST));
    assert!(world.machine.shims[&FIRST].kill_given, "at once");
    let mut late = world.agent.clone().unwrap();
    let ended = ShimEvent::Ended { first: 0, endings: vec![KILLED] };
    let _ = late.step(Input::Shim(FIRST, ended), world.now_ms);
    assert_eq!(told_last(&late), [(ExitCause::DiskFull, Some(KILLED.status))]);
    // A shim that died knows nothing at all.
    does(&mut world, FIRST, Progress::Die);
    does(&mut world, FIRST, Progress::FinishKill);
    assert_eq!(said(&mut world), ["0: exited 0#1 DiskFull", "0: reaped"]);
}
