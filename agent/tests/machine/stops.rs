//! How ranks are stopped: the signal, the grace, the kill, and the deadline of the lease.

use crate::machine::world::{
    Agent, Heard, LONG_MS, Node, Root, assignment, eventually, id, lease, lives, one, set, wanted,
};
use yard_agent_base::logs::{Kind, Writer};
use yard_common::ExitCause;
use yard_common::cause::LostReason;
use yard_common::id::Sequence;
use yard_core::agent::{Desired, DesiredAssignment, DesiredPhase, Lease};

fn stop(grace_ms: u64) -> DesiredPhase {
    DesiredPhase::Stop { cause: ExitCause::Cancelled, grace_ms }
}

#[tokio::test]
async fn a_rank_that_obeys_ends_with_the_cause_of_the_stop() {
    let mut node = Node::start().await;
    node.run(
        1,
        "command: 'trap \"echo saved; exit 0\" TERM; echo on; while :; do sleep 0.01; done'",
    )
    .await;
    node.until(|heard| heard.started(id(1)) == 1).await;
    eventually("the trap is set", || node.output(0, Writer::Rank(0), Kind::Out) == "on\n");
    node.desire(vec![wanted(1, one(), stop(LONG_MS))], Vec::new()).await;
    node.until(|heard| heard.is_reaped(id(1))).await;
    let evidence = Some(ExitCause::Exited(0));
    assert_eq!(node.heard.exits(id(1)), [(ExitCause::Cancelled, evidence, None)]);
    assert_eq!(node.output(0, Writer::Rank(0), Kind::Out), "on\nsaved\n");
}

#[tokio::test]
async fn a_rank_that_does_not_is_killed_with_all_it_started() {
    let mut node = Node::start().await;
    node.run(
        1,
        "command: 'trap : TERM; (trap : TERM; setsid sleep 1000 & echo $!; while :; do sleep 9; \
         done) & while :; do sleep 9; done'",
    )
    .await;
    node.until(|heard| heard.started(id(1)) == 1).await;
    let out = || node.output(0, Writer::Rank(0), Kind::Out);
    eventually("the daemon runs", || out().ends_with('\n'));
    let daemon = out().trim().parse().unwrap();
    node.desire(vec![wanted(1, one(), stop(100))], Vec::new()).await;
    node.until(|heard| heard.is_reaped(id(1))).await;
    let evidence = Some(ExitCause::Signaled(9));
    assert_eq!(node.heard.exits(id(1)), [(ExitCause::Cancelled, evidence, Some(0))]);
    assert!(!lives(daemon));
}

#[tokio::test]
async fn what_is_no_longer_wanted_is_gone_without_a_trace() {
    let mut node = Node::start().await;
    node.run(1, "command: sleep 1000").await;
    node.until(|heard| heard.started(id(1)) == 1).await;
    node.desire(Vec::new(), Vec::new()).await;
    node.until(|heard| heard.is_reaped(id(1))).await;
    let (_, shares) = node.handle.shares().await.unwrap();
    assert_eq!(shares, []);
    let shims = yard_agent_base::paths::Paths::new(node.root.path()).shims();
    assert_eq!(std::fs::read_dir(shims).unwrap().count(), 0);
}

/// The deadline is kept by the shim alone: no agent runs when it comes.
#[test]
fn ranks_kill_themselves_at_the_deadline() {
    let root = Root::new();
    let mut agent = Agent::start(root.path());
    let desired: Desired = set(1, vec![wanted(1, one(), DesiredPhase::Run)]);
    // A single coordinator has answered, and then several.
    agent.lease_fenced(2_000, LONG_MS);
    agent.desire(&desired, &[(id(1), assignment("command: echo $$; exec sleep 1000"))]);
    let mut heard = Heard::default();
    agent.until(&mut heard, |heard| heard.started(id(1)) == 1);
    agent.lease(3_000);
    let more = vec![wanted(1, one(), DesiredPhase::Run), wanted(2, one(), DesiredPhase::Run)];
    agent.desire(&set(2, more), &[(id(2), assignment("command: 'true'"))]);
    agent.until(&mut heard, |heard| heard.started(id(2)) == 1);
    let out = || crate::machine::world::output(root.path(), 0, Writer::Rank(0), Kind::Out);
    eventually("the rank runs", || out().ends_with('\n'));
    let pid = out().trim().parse().unwrap();
    agent.kill();
    let before_ms = yard_agent_sys::boot_ms();
    eventually("the rank is dead", || !lives(pid));
    assert!(yard_agent_sys::boot_ms() - before_ms <= 3_000 + 1_000, "the kill came too late");
    let mut agent = Agent::start(root.path());
    agent.until(&mut heard, |heard| heard.is_reaped(id(1)));
    assert_eq!(heard.causes(id(1)), [ExitCause::Lost(LostReason::LeaseExpired)]);
}

#[tokio::test]
async fn ranks_that_are_cut_off_are_asked_to_stop_before_they_are_killed() {
    // Its shell ends at once, and what that waited for takes longer than leftovers get.
    let mut node = Node::start().await;
    node.run(
        1,
        "command: |\n  #!/bin/bash\n  (trap 'sleep 4; echo saved; exit 0' TERM; echo on; \
         while :; do sleep 0.01; done)\n  echo never\n",
    )
    .await;
    node.until(|heard| heard.started(id(1)) == 1).await;
    eventually("the trap is set", || node.output(0, Writer::Rank(0), Kind::Out) == "on\n");
    // An agent that knows of a lease which ends at once, and of a fence within the job's grace.
    let now_ms = yard_agent_sys::boot_ms();
    let near =
        Lease { strict_ms: now_ms, fenced_ms: now_ms + 25_000, grace_ms: 25_000, ..lease(0) };
    let file = yard_agent_base::paths::Paths::new(node.root.path()).lease();
    std::fs::write(&file, b"").unwrap();
    node.handle.lease(near).await.unwrap();
    node.until(|heard| heard.is_reaped(id(1))).await;
    assert_eq!(node.heard.causes(id(1)), [ExitCause::Lost(LostReason::LeaseExpired)]);
    assert_eq!(node.output(0, Writer::Rank(0), Kind::Out), "on\nsaved\n");
}

#[tokio::test]
async fn nothing_starts_without_the_lease() {
    let root = Root::new();
    let cgroups = crate::machine::world::cgroups(root.path());
    let options = crate::machine::world::options(root.path(), "n1", cgroups);
    let handle = yard_agent::driver::Driver::start(options).await.unwrap();
    let mut reports = handle.connected(Sequence(0)).await.unwrap();
    let desired = set(1, vec![wanted(1, one(), DesiredPhase::Run)]);
    handle.desired(desired, vec![(id(1), assignment("command: 'true'"))]).await.unwrap();
    let record = crate::machine::world::shim_directory(root.path(), 1).join("record");
    let prepared = || {
        let history = yard_agent_shim::shim::record::History::read(&record);
        history.is_ok_and(|history| history.prepared)
    };
    eventually("the shim is prepared", prepared);
    let history = yard_agent_shim::shim::record::History::read(&record).unwrap();
    assert!(!history.start_given && history.starting == 0, "{history:?}");
    handle.lease(crate::machine::world::lease(LONG_MS)).await.unwrap();
    let mut heard = Heard::default();
    while !heard.is_reaped(id(1)) {
        heard.hear(reports.recv().await.unwrap());
    }
    assert_eq!(heard.causes(id(1)), [ExitCause::Exited(0)]);
}

/// A job that may run for a moment, which no coordinator ends.
async fn left_alone(yaml: &str) -> ExitCause {
    let mut node = Node::start().await;
    let wanted = DesiredAssignment { time_limit_ms: Some(1), ..wanted(1, one(), RUN) };
    node.desire(vec![wanted], vec![(id(1), assignment(yaml))]).await;
    node.until(|heard| heard.is_reaped(id(1))).await;
    node.heard.causes(id(1))[0]
}

const RUN: DesiredPhase = DesiredPhase::Run;

#[tokio::test]
async fn a_node_ends_a_task_at_its_limit_when_nobody_else_does() {
    assert_eq!(left_alone("command: exec sleep 600").await, ExitCause::TimedOut);
    let stubborn = "command: trap '' TERM; while :; do sleep 0.1; done\nstop: { grace: 100ms }";
    assert_eq!(left_alone(stubborn).await, ExitCause::TimedOut);
    // One that saves its work is told from one that was done, as when a coordinator asks.
    let obedient = "command: trap 'exit 0' TERM; while :; do sleep 0.1; done";
    assert_eq!(left_alone(obedient).await, ExitCause::TimedOut);
}

#[tokio::test]
async fn a_longer_limit_reaches_what_runs() {
    let mut node = Node::start().await;
    let with = |limit_ms| {
        vec![DesiredAssignment { time_limit_ms: Some(limit_ms), ..wanted(1, one(), RUN) }]
    };
    // Longer than a node waits for a coordinator beyond a limit.
    let details = vec![(id(1), assignment("command: sleep 3; exit 7"))];
    node.desire(with(1), details).await;
    node.until(|heard| heard.started(id(1)) == 1).await;
    node.desire(with(LONG_MS), Vec::new()).await;
    node.until(|heard| heard.is_reaped(id(1))).await;
    assert_eq!(node.heard.causes(id(1)), [ExitCause::Exited(7)]);
}
