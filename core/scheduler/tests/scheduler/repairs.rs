//! Gangs that lose nodes: blame, retry costs, and the accounting of spares. The scenario files test
//! where the next attempt is placed.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::gpu::GpuGrant;
use yard_common::id::*;
use yard_core::agent::{DesiredPhase, ReportKind};
use yard_core::command::*;
use yard_core::feature;
use yard_core::job::{JobPlan, Sizing};
use yard_core::limits::{REPAIR_GRACE_MS, REPAIRS_MAX};
use yard_core::state::{HoldingKey, Phase};
use yard_scheduler::{Budget, Cache, Planned, Policy, Rule, lint, plan};

const TASK: TaskRange = TaskRange { first: 0, len: 1 };

/// Five nodes, and a running job that has the first three, for ranks or as spares.
fn running(mut lab: Lab, plan: JobPlan) -> (Lab, [NodeId; 5], JobId, AllocationId) {
    let nodes = ["a", "b", "c", "d", "e"].map(|name| lab.join(name, 4, &[]));
    let job = lab.submit(plan);
    let id = lab.place(job, TASK, &nodes[..3]);
    let ranks: Vec<_> = lab.state.allocations[id].shares.iter().map(|share| share.node).collect();
    ranks.iter().for_each(|node| drop(lab.report(*node, id, ReportKind::Ready)));
    ranks.iter().for_each(|node| lab.start(*node, id, 1));
    (lab, nodes, job, id)
}

/// Two nodes with ranks, and a spare.
fn with_spare() -> JobPlan {
    JobPlan { sizing: Some(Sizing { group: 0, spares: 1, regrow_after_ms: 0 }), ..gang(3, 4) }
}

fn grace_ms(lab: &Lab, node: NodeId) -> u64 {
    match lab.state.desired(node).expect("it has joined").assignments[0].phase {
        DesiredPhase::Stop { grace_ms, .. } => grace_ms,
        other => panic!("{other:?}"),
    }
}

fn planned(lab: &Lab) -> Planned {
    plan(&mut Cache::default(), &lab.state, lab.now_ms, &Policy::default(), Budget::UNLIMITED)
}

#[test]
fn ranks_that_fail_for_a_dead_peer_cost_no_user_retry_or_backoff() {
    let (mut lab, [a, b, c, ..], job, id) = running(Lab::new(), gang(3, 4));
    lab.exit(a, id, ExitCause::Exited(1));
    assert_eq!(grace_ms(&lab, b), 30_000, "no loss is known yet");
    let generation_before = lab.state.nodes[b].generation;
    lab.lose(c);
    assert!(lab.state.nodes[b].generation > generation_before);
    assert_eq!(grace_ms(&lab, b), REPAIR_GRACE_MS);
    lab.exit(b, id, ExitCause::Signaled(9));
    let record = &lab.state.jobs[job];
    let status = record.tasks.get(0).expect("it has a task");
    assert_eq!((status.phase, status.cause), (Phase::Queued, Some(ExitCause::NodeLost)));
    assert_eq!((status.tries.user, status.tries.infra), (0, 1));
    let failed =
        record.failures.iter().flat_map(|failures| failures.all()).map(|failure| failure.node);
    assert_eq!(failed.collect::<Vec<_>>(), [c], "nor is their machine held against them");
    assert_eq!(lab.state.nodes[a].failing_ms, None);
}

#[test]
fn nodes_that_were_stopped_for_a_lost_one_are_kept() {
    let (mut lab, [a, b, c, ..], job, id) = running(Lab::new(), gang(3, 4));
    lab.lose(c);
    // Agents report the cause of the stop as the exit cause.
    lab.exit(a, id, ExitCause::NodeLost);
    lab.exit(b, id, ExitCause::NodeLost);
    let (_, repair) = lab.state.repairs_of(job).next().expect("it is repaired");
    assert_eq!(repair.shares, [(0, Some(a)), (0, Some(b)), (0, None)]);
}

#[test]
fn gangs_are_not_repaired_below_the_feature_level() {
    let (mut lab, [a, b, c, ..], job, id) =
        running(Lab::at_level(feature::FILE_SERVERS), gang(3, 4));
    lab.exit(a, id, ExitCause::Exited(1));
    lab.lose(c);
    assert_eq!(grace_ms(&lab, b), 30_000);
    lab.exit(b, id, ExitCause::Signaled(9));
    assert_eq!(lab.states(job), "0:Failed");
    assert_eq!(
        requires(&Command::Job(JobCommand::Submit(lab.submission(with_spare()).into()))),
        feature::RECOVERY
    );
}

#[test]
fn a_node_lost_after_reporting_its_exit_does_not_excuse_the_failure() {
    let (mut lab, [a, b, c, ..], job, id) = running(Lab::new(), gang(3, 4));
    lab.exit(a, id, ExitCause::Exited(1));
    lab.exit(c, id, ExitCause::Signaled(15));
    lab.lose(c);
    lab.exit(b, id, ExitCause::Signaled(15));
    assert_eq!(lab.states(job), "0:Failed");
    assert!(lab.state.repairs.is_empty());
}

#[test]
fn a_gpu_fault_overrides_an_earlier_peer_exit_and_the_spare_is_kept() {
    let (mut lab, [a, b, c, ..], job, id) = running(Lab::new(), with_spare());
    lab.exit(a, id, ExitCause::Exited(1));
    lab.exit(b, id, ExitCause::GpuFault(79));
    [a, b].into_iter().for_each(|node| lab.reap(node, id));
    assert_eq!(
        lab.state.jobs[job].tasks.get(0).and_then(|status| status.cause),
        Some(ExitCause::GpuFault(79))
    );
    assert_eq!(
        planned(&lab).claims.holds.iter().flat_map(|hold| hold.nodes()).collect::<Vec<_>>(),
        [a, c]
    );
    lab.wait(10_000);
    let shares = &planned(&lab).plan.placements[0].shares;
    assert_eq!(shares.iter().map(|share| share.node).collect::<Vec<_>>(), [a, c]);
}

#[test]
fn a_job_that_is_held_or_cancelled_keeps_nothing() {
    for cancels in [false, true] {
        let (mut lab, [a, b, c, ..], job, id) = running(Lab::new(), gang(3, 4));
        lab.lose(c);
        [a, b].into_iter().for_each(|node| lab.reap(node, id));
        assert_eq!(lab.state.repairs.len(), 1);
        if cancels {
            lab.cancel(job, None);
        } else {
            drop(lab.job(JobCommand::Hold { job, reason: String::new() }));
        }
        assert!(lab.state.repairs.is_empty());
    }
}

#[test]
fn no_more_gangs_are_repaired_at_a_time_than_the_limit() {
    let mut lab = Lab::new();
    lab.audit = false;
    let mut gangs = Vec::new();
    for nth in 0..=REPAIRS_MAX {
        let nodes = ["a", "b"].map(|name| lab.join(&format!("{name}{nth}"), 1, &[]));
        let job = lab.submit(gang(2, 1));
        gangs.push((nodes, lab.place(job, TASK, &nodes)));
    }
    for (nth, ([a, b], id)) in gangs.into_iter().enumerate() {
        lab.lose(a);
        lab.reap(b, id);
        assert_eq!(lab.state.repairs.len(), REPAIRS_MAX.min(nth + 1));
    }
    assert_eq!(planned(&lab).plan.placements.len(), REPAIRS_MAX / 2, "half take from the others");
}

#[test]
fn a_spare_has_no_assignment_and_is_billed_until_it_is_lost() {
    let (mut lab, [.., c, _, _], job, id) = running(Lab::new(), with_spare());
    let held = |lab: &Lab| lab.state.holdings.get(HoldingKey::Owner(lab.admin)).amounts.cpu_milli;
    assert!(lab.state.desired(c).expect("it has joined").assignments.is_empty());
    assert_eq!(held(&lab), 12_000);
    lab.wait(1_000);
    lab.lose(c);
    assert_eq!((held(&lab), lab.states(job)), (8_000, "0:Running".into()));
    assert!(lab.state.allocations[id].spares().is_empty());
    let billed: u128 = lab.state.usage.iter().map(|(_, row)| row.cpu_milli_ms.get()).sum();
    assert_eq!(billed, 4_000 * 1_000);
}

#[test]
fn an_attempt_gets_no_nodes_that_it_has_no_use_for() {
    let (mut lab, [a, _, c, d, e], job, id) = running(Lab::new(), with_spare());
    let spares = |lab: &mut Lab, nodes: &[NodeId]| {
        let share = |node: &NodeId| ShareChoice { node: *node, group: 0, gpus: GpuGrant::NONE };
        let more = MoreNodes { allocation: id, shares: nodes.iter().map(share).collect() };
        let plan = Plan { more_nodes: Some(vec![more]), ..Plan::default() };
        lab.ok(Actor::Leader, Command::Plan(plan));
        lab.state.allocations[id].spares().iter().map(|spare| spare.node).collect::<Vec<_>>()
    };
    assert_eq!(spares(&mut lab, &[d]), [c]);
    lab.lose(c);
    for wrong in [&[a][..], &[c], &[d, e], &[NodeId(404)], &[]] {
        assert_eq!(spares(&mut lab, wrong), [], "{wrong:?}");
    }
    assert_eq!((spares(&mut lab, &[e]), lab.states(job)), (vec![e], "0:Running".into()));
}

#[test]
fn an_exclusive_gang_gets_no_spare_with_different_gpus() {
    let mut lab = Lab::new();
    for name in ["a", "b", "c"] {
        lab.join(name, 4, &["h100"]);
    }
    let mut whole = with_spare();
    whole.shape.exclusive = true;
    lab.submit(whole);
    lab.ok(Actor::Leader, Command::Plan(planned(&lab).plan));
    let (id, held) = lab.state.allocations.iter().next().expect("it is placed");
    let spare = held.spares()[0].node;
    let ranks: Vec<_> = held.shares.iter().map(|share| share.node).collect();
    ranks.iter().for_each(|node| drop(lab.report(*node, id, ReportKind::Ready)));
    ranks.iter().for_each(|node| lab.start(*node, id, 1));
    lab.lose(spare);
    lab.join("without-gpus", 4, &[]);
    assert_eq!(planned(&lab).plan.more_nodes, None);
    let alike = lab.join("d", 4, &["h100"]);
    let more = planned(&lab).plan.more_nodes.expect("it wants a spare");
    assert_eq!(more[0].shares[0].node, alike);
}

#[test]
fn the_linter_notices_a_repair_that_is_passed_over_or_leaves_its_nodes() {
    let (mut lab, [a, b, c, _, e], _, id) = running(Lab::new(), gang(3, 4));
    lab.lose(c);
    [a, b].into_iter().for_each(|node| lab.reap(node, id));
    lab.wait(5_000);
    let broken = |change: &dyn Fn(&mut Plan)| {
        let mut planned = planned(&lab);
        change(&mut planned.plan);
        let violations = lint(&lab.state, lab.now_ms, &Policy::default(), &planned);
        violations.into_iter().map(|violation| violation.rule).collect::<Vec<_>>()
    };
    assert_eq!(broken(&|_| {}), []);
    assert_eq!(broken(&|plan| plan.placements[0].shares[0].node = e), [Rule::Abandons(a)]);
    let nothing = [Rule::Abandons(a), Rule::Abandons(b), Rule::PassedOver];
    assert_eq!(broken(&|plan| plan.placements.clear()), nothing);
}

#[test]
fn a_gang_that_loses_the_only_gpu_node_keeps_its_cpu_node() {
    let mut lab = Lab::new();
    let cpu = lab.join("cpu", 4, &[]);
    let gpu = lab.join("gpu", 4, &["h100"]);
    let mut mixed = gang(1, 4);
    let mut trainer = with_gpus(1).shape.groups.remove(0);
    trainer.name = "trainer".into();
    mixed.shape.groups.push(trainer);
    let job = lab.submit(mixed);
    let id = lab.try_place(planned(&lab).plan.placements.remove(0)).expect("the gang fits");
    lab.lose(gpu);
    lab.exit(cpu, id, ExitCause::NodeLost);
    lab.reap(cpu, id);
    assert_eq!(lab.states(job), "0:Queued");
    lab.submit(single());
    assert_eq!(planned(&lab).plan.placements, [], "the other job must not get the CPU node");
}
