//! Notices of clouds, told as stories.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::id::{AllocationId, JobId, NodeId, TaskRange};
use yard_core::command::*;
use yard_core::feature;
use yard_core::fit::{self, Unfit};
use yard_core::job::IsolationClass;
use yard_core::limits::{DURATION_MS_MAX, NOTICE_BYTES_MAX};
use yard_core::notice::{KEPT_MS, NoticeKind, NoticePlan};

const LEAD_MS: u64 = 60_000;

fn plan(kind: NoticeKind, in_ms: u64) -> NoticePlan {
    NoticePlan { kind, name: "a notice".into(), in_ms, lead_ms: LEAD_MS }
}

fn tell(lab: &mut Lab, node: NodeId, plan: Option<NoticePlan>) {
    lab.ok(Actor::Node(node), Command::Node(NodeCommand::Notice { node, plan }));
}

/// A node with a job that runs, may not fail, and tolerates silence.
fn busy() -> (Lab, NodeId, JobId, AllocationId) {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let mut plan = single();
    (plan.retry.user, plan.retry.infra, plan.isolation.class) = (0, 0, IsolationClass::Tolerant);
    let job = lab.submit(plan);
    let allocation = lab.place(job, TaskRange::one(0), &[node]);
    lab.start(node, allocation, 1);
    (lab, node, job, allocation)
}

fn open(lab: &Lab, node: NodeId, limit_ms: Option<u64>) -> Result<(), Unfit> {
    fit::open(&lab.state.nodes[node], lab.state.now_ms(), limit_ms)
}

#[test]
fn a_node_takes_what_ends_before_and_is_emptied_in_time() {
    let (mut lab, node, job, allocation) = busy();
    tell(&mut lab, node, Some(plan(NoticeKind::Down, 100_000 + LEAD_MS)));
    assert_eq!(open(&lab, node, Some(90_000)), Ok(()));
    assert_eq!(open(&lab, node, Some(100_001)), Err(Unfit::PlannedDrain));
    lab.wait(90_000);
    assert_eq!(lab.states(job), "0:Running");
    lab.wait(10_000);
    assert_eq!(lab.state.allocations[allocation].cause, Some(ExitCause::PlannedEvent));
    assert_eq!(open(&lab, node, Some(1)), Err(Unfit::Draining));
    let kill_by_ms = lab.state.allocations[allocation].stop_times().and_then(|it| it.kill_by_ms);
    assert_eq!(kill_by_ms, Some(lab.now_ms + LEAD_MS - 2_000), "its end is still to be reported");
    lab.exit(node, allocation, ExitCause::Signaled(15));
    assert_eq!(lab.states(job), "0:Queued");
    tell(&mut lab, node, None);
    assert_eq!(open(&lab, node, None), Ok(()));
}

#[test]
fn a_risk_or_a_freeze_or_what_is_withdrawn_stops_nothing() {
    let (mut lab, node, job, _) = busy();
    tell(&mut lab, node, Some(plan(NoticeKind::AtRisk, 0)));
    assert_eq!(open(&lab, node, Some(1)), Err(Unfit::Draining));
    tell(&mut lab, node, Some(plan(NoticeKind::Freeze, 0)));
    assert_eq!(open(&lab, node, None), Ok(()));
    tell(&mut lab, node, Some(plan(NoticeKind::Gone, 2 * LEAD_MS)));
    tell(&mut lab, node, None);
    lab.wait(3 * LEAD_MS);
    assert_eq!(lab.states(job), "0:Running");
}

#[test]
fn a_drain_and_a_notice_end_each_by_itself() {
    let (mut lab, node, ..) = busy();
    let drain = DrainPlan { in_ms: 0, deadline_ms: None, reason: String::new() };
    let drain = Command::Node(NodeCommand::Drain { node, plan: drain });
    lab.ok(lab.user(), drain.clone());
    tell(&mut lab, node, Some(plan(NoticeKind::AtRisk, 0)));
    lab.ok(lab.user(), Command::Node(NodeCommand::Undrain(node)));
    assert_eq!(open(&lab, node, None), Err(Unfit::Draining));
    lab.ok(lab.user(), drain);
    lab.wait(KEPT_MS);
    assert_eq!(lab.state.nodes[node].notice, None, "nobody repeats it");
    assert_eq!(open(&lab, node, None), Err(Unfit::Draining));
}

#[test]
fn a_node_that_is_lost_when_it_was_to_be_taken_is_dead() {
    let (gone, down) = (NoticeKind::Gone, NoticeKind::Down);
    for (kind, is_lost_first) in [(gone, true), (gone, false), (down, true)] {
        let (mut lab, node, job, _) = busy();
        tell(&mut lab, node, Some(plan(kind, 30_000)));
        if is_lost_first {
            lab.lose(node);
        }
        lab.wait(20_000);
        // An agent that has begun anew counts from now.
        tell(&mut lab, node, Some(plan(kind, 30_000)));
        assert_eq!(lab.states(job), "0:Stopping", "it may still run");
        lab.wait(10_000);
        if !is_lost_first {
            // Its shutdown begins: that is no reason to wait for it any more.
            let down = NodeCommand::GoesDown { node, for_ms: 120_000 };
            lab.ok(Actor::Node(node), Command::Node(down));
            lab.wait(1);
            assert_eq!(lab.states(job), "0:Stopping", "it is heard");
            lab.lose(node);
        }
        let is_dead = kind == NoticeKind::Gone;
        assert_eq!(lab.states(job), if is_dead { "0:Queued" } else { "0:Stopping" });
        assert_eq!(lab.state.nodes[node].is_idle(), is_dead);
    }
}

#[test]
fn an_end_that_is_put_off_is_not_taken_for_one_and_an_operator_may_withdraw_it() {
    let (mut lab, node, ..) = busy();
    tell(&mut lab, node, Some(plan(NoticeKind::Gone, 10_000)));
    tell(&mut lab, node, Some(plan(NoticeKind::Gone, LEAD_MS)));
    lab.wait(20_000);
    assert!(!lab.state.nodes[node].is_taken(lab.now_ms));
    lab.ok(lab.user(), Command::Node(NodeCommand::Undrain(node)));
    assert_eq!(lab.state.nodes[node].notice, None);
}

#[test]
fn a_notice_has_bounds_and_a_level() {
    let (mut lab, node, ..) = busy();
    let name = "x".repeat(NOTICE_BYTES_MAX);
    let most = NoticePlan { name, ..plan(NoticeKind::Down, DURATION_MS_MAX) };
    tell(&mut lab, node, Some(most.clone()));
    let long = NoticePlan { name: most.name.clone() + "x", ..most.clone() };
    for plan in [long, NoticePlan { in_ms: DURATION_MS_MAX + 1, ..most }] {
        let command = Command::Node(NodeCommand::Notice { node, plan: Some(plan) });
        lab.refused(Actor::Node(node), command);
    }
    let mut lab = Lab::at_level(feature::FILE_SERVERS);
    let node = lab.join("a", 4, &[]);
    let command = Command::Node(NodeCommand::Notice { node, plan: None });
    let refused = lab.refused(Actor::Node(node), command);
    assert!(matches!(refused, Rejection::FeatureLevelTooLow { .. }), "{refused}");
}
