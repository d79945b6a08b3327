//! A command that would break an invariant is rolled back and rejected, and the state continues.

use crate::support::*;
use yard_common::Amounts;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::event::Applied;
use yard_core::state::State;

/// A corrupted state: finishing the task on node `a` would free more resources than are in use.
fn damaged() -> (Lab, NodeId, AllocationId) {
    let mut lab = Lab::new();
    let a = lab.join("a", 4, &[]);
    let job = lab.submit(single());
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

/// The encoded state, without its log position, clock and hashes.
fn tables(state: &State) -> Vec<u8> {
    let blank = State::default();
    let mut state = state.clone();
    state.applied = blank.applied;
    state.history_hash = 0;
    state.digest = blank.digest;
    state.clock = blank.clock;
    state.to_bytes()
}

#[test]
fn a_command_that_breaks_a_rule_changes_nothing_on_any_member() {
    let (mut lab, a, allocation) = damaged();
    let reap = lab.report_of(a, allocation, yard_core::agent::ReportKind::Reaped);
    let mut first_member = lab.state.clone();
    let mut second_member = lab.state.clone();
    let (applied, rule) = apply(&mut first_member, &lab, Actor::Node(a), &reap);
    assert_eq!(applied.reply, Err(Rejection::BreaksRule));
    assert_eq!((applied.events.len(), rule.as_deref()), (0, Some("node a freed more than held")));
    assert!(tables(&first_member) == tables(&lab.state));
    assert_eq!(first_member.applied.0, lab.state.applied.0 + 1);
    assert_eq!(apply(&mut second_member, &lab, Actor::Node(a), &reap).0, applied);
    assert_eq!(
        (first_member.history_hash, first_member.to_bytes()),
        (second_member.history_hash, second_member.to_bytes())
    );
    let tick = Command::Cluster(Cluster::Tick);
    assert_eq!(apply(&mut first_member, &lab, Actor::Leader, &tick).0.reply, Ok(Reply::Done));
}

#[test]
fn a_timer_that_breaks_a_rule_is_postponed_and_rejects_no_command() {
    let (mut lab, a, allocation) = damaged();
    // The node is marked `Lost`, and the job's tolerance period has expired.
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
