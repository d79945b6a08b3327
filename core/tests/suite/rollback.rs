//! What would break a rule of the state is refused, and everything else goes on.

use crate::support::*;
use yard_common::Amounts;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::event::Applied;
use yard_core::state::State;

/// A state that a fault has damaged: to end the task on `a` would free more than is held there.
fn damaged() -> (Lab, NodeId, AllocationId) {
    let mut lab = Lab::new();
    let (a, job) = (lab.join("a", 4, &[]), lab.submit(single()));
    let allocation = lab.place(job, TaskRange::one(0), &[a]);
    lab.start(a, allocation, 1);
    lab.state.nodes[a].used = Amounts::ZERO;
    lab.audit = false;
    (lab, a, allocation)
}

fn apply(
    state: &mut State,
    lab: &Lab,
    actor: Actor,
    command: &Command,
) -> (Applied, Option<String>) {
    let stamp = Stamp { cluster_ms: lab.now_ms, wall_ms: 1_800_000_000_000 };
    let envelope = Envelope { actor, leader: lab.leader, stamp, request: None };
    state.apply_or_refuse(LogIndex(state.applied.0 + 1), &envelope, command)
}

/// The state but for where it is in the log.
fn tables(state: &State) -> Vec<u8> {
    let blank = State::default();
    let mut state = state.clone();
    (state.applied, state.history_hash, state.digest) = (blank.applied, 0, blank.digest);
    state.clock = blank.clock;
    state.to_bytes()
}

#[test]
fn a_command_that_breaks_a_rule_changes_nothing_on_any_member() {
    let (mut lab, a, allocation) = damaged();
    let reap = lab.report_of(a, allocation, yard_core::agent::ReportKind::Reaped);
    let (mut one, mut two) = (lab.state.clone(), lab.state.clone());
    let (applied, rule) = apply(&mut one, &lab, Actor::Node(a), &reap);
    assert_eq!(applied.reply, Err(Rejection::BreaksRule));
    assert_eq!((applied.events.len(), rule.as_deref()), (0, Some("node a freed more than held")));
    assert!(tables(&one) == tables(&lab.state));
    assert_eq!(one.applied.0, lab.state.applied.0 + 1);
    assert_eq!(apply(&mut two, &lab, Actor::Node(a), &reap).0, applied);
    assert_eq!((one.history_hash, one.to_bytes()), (two.history_hash, two.to_bytes()));
    let tick = Command::Cluster(Cluster::Tick);
    assert_eq!(apply(&mut one, &lab, Actor::Leader, &tick).0.reply, Ok(Reply::Done));
}

#[test]
fn what_is_due_and_breaks_a_rule_is_put_off_and_refuses_nobody() {
    let (mut lab, a, allocation) = damaged();
    // Its node was given up, and the time for which its job tolerates that is over.
    lab.state.jobs[JobId(0)].plan.make_mut().isolation.class =
        yard_core::job::IsolationClass::Tolerant;
    lab.lose(a);
    lab.state.jobs[JobId(0)].allocations = 0;
    lab.now_ms += yard_common::limits::TOLERANCE_MS + 1;
    let mut state = lab.state.clone();
    let hold = Command::Job(JobCommand::Hold { job: JobId(0), reason: String::new() });
    let (applied, rule) = apply(&mut state, &lab, lab.user(), &hold);
    assert!(applied.reply.is_ok() && rule.is_some(), "{applied:?} {rule:?}");
    assert!(state.allocations.contains(allocation) && state.jobs[JobId(0)].waits.held.is_some());
    let (applied, rule) = apply(&mut state, &lab, lab.user(), &hold);
    assert!(applied.reply.is_ok() && rule.is_none(), "{applied:?} {rule:?}");
}
