//! Cloud notices: how announced freezes, restarts and reclaims affect nodes and their jobs.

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

fn notice_plan(kind: NoticeKind, in_ms: u64) -> NoticePlan {
    NoticePlan { kind, name: "a notice".into(), in_ms, lead_ms: LEAD_MS }
}

fn report_notice(lab: &mut Lab, node: NodeId, plan: Option<NoticePlan>) {
    lab.ok(Actor::Node(node), Command::Node(NodeCommand::Notice { node, plan }));
}

/// A node with a running job that has no retries and `tolerant` isolation.
fn node_with_running_job() -> (Lab, NodeId, JobId, AllocationId) {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let mut plan = single();
    plan.retry.user = 0;
    plan.retry.infra = 0;
    plan.isolation.class = IsolationClass::Tolerant;
    let job = lab.submit(plan);
    let allocation = lab.place(job, TaskRange::one(0), &[node]);
    lab.start(node, allocation, 1);
    (lab, node, job, allocation)
}

fn check_open(lab: &Lab, node: NodeId, limit_ms: Option<u64>) -> Result<(), Unfit> {
    fit::open(&lab.state.nodes[node], lab.state.now_ms(), limit_ms)
}

#[test]
fn a_node_takes_only_jobs_that_finish_before_a_notice_and_is_drained_in_time() {
    let (mut lab, node, job, allocation) = node_with_running_job();
    report_notice(&mut lab, node, Some(notice_plan(NoticeKind::Down, 100_000 + LEAD_MS)));
    assert_eq!(check_open(&lab, node, Some(90_000)), Ok(()));
    assert_eq!(check_open(&lab, node, Some(100_001)), Err(Unfit::PlannedDrain));
    lab.wait(90_000);
    assert_eq!(lab.states(job), "0:Running");
    lab.wait(10_000);
    assert_eq!(lab.state.allocations[allocation].cause, Some(ExitCause::PlannedEvent));
    assert_eq!(check_open(&lab, node, Some(1)), Err(Unfit::Draining));
    let kill_by_ms =
        lab.state.allocations[allocation].stop_times().and_then(|times| times.kill_by_ms);
    assert_eq!(kill_by_ms, Some(lab.now_ms + LEAD_MS - 2_000), "the report needs time too");
    lab.exit(node, allocation, ExitCause::Signaled(15));
    assert_eq!(lab.states(job), "0:Queued");
    report_notice(&mut lab, node, None);
    assert_eq!(check_open(&lab, node, None), Ok(()));
}

#[test]
fn at_risk_freeze_and_withdrawn_notices_stop_no_job() {
    let (mut lab, node, job, _) = node_with_running_job();
    report_notice(&mut lab, node, Some(notice_plan(NoticeKind::AtRisk, 0)));
    assert_eq!(check_open(&lab, node, Some(1)), Err(Unfit::Draining));
    report_notice(&mut lab, node, Some(notice_plan(NoticeKind::Freeze, 0)));
    assert_eq!(check_open(&lab, node, None), Ok(()));
    report_notice(&mut lab, node, Some(notice_plan(NoticeKind::Gone, 2 * LEAD_MS)));
    report_notice(&mut lab, node, None);
    lab.wait(3 * LEAD_MS);
    assert_eq!(lab.states(job), "0:Running");
}

#[test]
fn a_drain_and_a_notice_are_cleared_independently() {
    let (mut lab, node, ..) = node_with_running_job();
    let drain = DrainPlan { in_ms: 0, deadline_ms: None, reason: String::new() };
    let drain = Command::Node(NodeCommand::Drain { node, plan: drain });
    lab.ok(lab.user(), drain.clone());
    report_notice(&mut lab, node, Some(notice_plan(NoticeKind::AtRisk, 0)));
    lab.ok(lab.user(), Command::Node(NodeCommand::Undrain(node)));
    assert_eq!(check_open(&lab, node, None), Err(Unfit::Draining));
    lab.ok(lab.user(), drain);
    lab.wait(KEPT_MS);
    assert_eq!(lab.state.nodes[node].notice, None, "the notice has expired");
    assert_eq!(check_open(&lab, node, None), Err(Unfit::Draining));
}

#[test]
fn a_lost_node_counts_as_dead_after_its_announced_reclaim() {
    let gone = NoticeKind::Gone;
    let down = NoticeKind::Down;
    for (kind, is_lost_first) in [(gone, true), (gone, false), (down, true)] {
        let (mut lab, node, job, _) = node_with_running_job();
        report_notice(&mut lab, node, Some(notice_plan(kind, 30_000)));
        if is_lost_first {
            lab.lose(node);
        }
        lab.wait(20_000);
        // A restarted agent reports the notice again, relative to the current time.
        report_notice(&mut lab, node, Some(notice_plan(kind, 30_000)));
        assert_eq!(lab.states(job), "0:Stopping", "it may still run");
        lab.wait(10_000);
        if !is_lost_first {
            // The announced shutdown does not extend the wait for the node.
            let down = NodeCommand::GoesDown { node, for_ms: 120_000 };
            lab.ok(Actor::Node(node), Command::Node(down));
            lab.wait(1);
            assert_eq!(lab.states(job), "0:Stopping", "the node is still reachable");
            lab.lose(node);
        }
        let is_dead = kind == NoticeKind::Gone;
        assert_eq!(lab.states(job), if is_dead { "0:Queued" } else { "0:Stopping" });
        assert_eq!(lab.state.nodes[node].is_idle(), is_dead);
    }
}

#[test]
fn a_reclaim_can_be_postponed_and_an_operator_can_withdraw_it() {
    let (mut lab, node, ..) = node_with_running_job();
    report_notice(&mut lab, node, Some(notice_plan(NoticeKind::Gone, 10_000)));
    report_notice(&mut lab, node, Some(notice_plan(NoticeKind::Gone, LEAD_MS)));
    lab.wait(20_000);
    assert!(!lab.state.nodes[node].is_taken(lab.now_ms));
    lab.ok(lab.user(), Command::Node(NodeCommand::Undrain(node)));
    assert_eq!(lab.state.nodes[node].notice, None);
}

#[test]
fn a_notice_has_limits_and_needs_its_feature_level() {
    let (mut lab, node, ..) = node_with_running_job();
    let name = "x".repeat(NOTICE_BYTES_MAX);
    let largest = NoticePlan { name, ..notice_plan(NoticeKind::Down, DURATION_MS_MAX) };
    report_notice(&mut lab, node, Some(largest.clone()));
    let long = NoticePlan { name: largest.name.clone() + "x", ..largest.clone() };
    for plan in [long, NoticePlan { in_ms: DURATION_MS_MAX + 1, ..largest }] {
        let command = Command::Node(NodeCommand::Notice { node, plan: Some(plan) });
        lab.refused(Actor::Node(node), command);
    }
    let mut lab = Lab::at_level(feature::FILE_SERVERS);
    let node = lab.join("a", 4, &[]);
    let command = Command::Node(NodeCommand::Notice { node, plan: None });
    let refused = lab.refused(Actor::Node(node), command);
    assert!(matches!(refused, Rejection::FeatureLevelTooLow { .. }), "{refused}");
}
