//! The lifecycle of attempts: start, exit, retry, cancellation, dependencies and node loss.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::cause::{LostReason, PrepareStep};
use yard_common::id::{AttemptNumber, NodeId, TaskRange};
use yard_common::state::{JobState, NodeState, TaskState};
use yard_core::agent::{ChainLink, DesiredPhase, Exit, ReportKind};
use yard_core::command::*;
use yard_core::job::{Dependencies, IsolationClass};

const FIRST_TASK: TaskRange = TaskRange { first: 0, len: 1 };

#[test]
fn a_task_runs_and_succeeds() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let job = lab.submit(single());
    assert_eq!(lab.state.pending.len(), 1);
    let allocation = lab.place(job, FIRST_TASK, &[node]);
    let desired = lab.state.desired(node).unwrap();
    assert_eq!(desired.assignments[0].phase, DesiredPhase::Run, "no other node to wait for");
    lab.start(node, allocation, 1);
    assert_eq!(lab.state.jobs[job].state, JobState::Running);
    lab.exit(node, allocation, ExitCause::Exited(0));
    assert_eq!(lab.state.jobs[job].state, JobState::Succeeded);
    assert_eq!(lab.state.nodes[node].leftovers.len(), 1, "not reaped yet");
    lab.reap(node, allocation);
    assert!(lab.state.nodes[node].is_idle());
    assert!(lab.state.desired(node).unwrap().assignments.is_empty());
}

#[test]
fn a_gang_starts_when_all_nodes_are_ready_and_stops_at_the_first_failure() {
    let mut lab = Lab::new();
    let a = lab.join("a", 4, &[]);
    let b = lab.join("b", 4, &[]);
    let job = lab.submit(gang(2, 2));
    let allocation = lab.place(job, FIRST_TASK, &[a, b]);
    lab.report(a, allocation, ReportKind::Ready);
    let phase = |lab: &Lab, node| lab.state.desired(node).unwrap().assignments[0].phase;
    assert_eq!(phase(&lab, a), DesiredPhase::Prepare);
    lab.report(b, allocation, ReportKind::Ready);
    assert_eq!((phase(&lab, a), phase(&lab, b)), (DesiredPhase::Start, DesiredPhase::Start));
    lab.start(a, allocation, 1);
    lab.start(b, allocation, 1);
    lab.exit(b, allocation, ExitCause::Exited(3));
    assert!(matches!(phase(&lab, a), DesiredPhase::Stop { cause: ExitCause::Exited(3), .. }));
    assert_eq!(lab.state.jobs[job].state, JobState::Stopping);
    lab.exit(a, allocation, ExitCause::StoppedWithGang);
    let status = lab.state.jobs[job].tasks.get(0).unwrap();
    assert_eq!(status.cause, Some(ExitCause::Exited(3)), "the first failure is the cause");
    assert_eq!(lab.state.jobs[job].state, JobState::Failed);
    lab.reap(a, allocation);
    lab.reap(b, allocation);
    assert!(lab.state.nodes[a].is_idle() && lab.state.nodes[b].is_idle());
}

#[test]
fn a_lost_node_leaves_its_share_in_doubt_and_the_task_moves() {
    let mut lab = Lab::new();
    let a = lab.join("a", 4, &["h100"]);
    let b = lab.join("b", 4, &["h100"]);
    let job = lab.submit(with_gpus(1));
    let share = |node| ShareChoice { node, group: 0, gpus: devices([0]) };
    let placement = |node| Placement { job, tasks: vec![FIRST_TASK], shares: vec![share(node)] };
    let first = lab.try_place(placement(a)).unwrap();
    lab.start(a, first, 1);
    lab.lose(a);
    assert_eq!(lab.state.jobs[job].tasks.get(0).unwrap().cause, Some(ExitCause::NodeLost));
    assert!(lab.state.nodes[a].leftovers.iter().all(|(_, leftover)| leftover.in_doubt));
    lab.wait(60_000);
    let second = lab.try_place(placement(b)).unwrap();
    assert_eq!(lab.state.allocations[second].chain.to_string(), "0#2");
    let command = lab.report_of(a, first, ReportKind::Reaped);
    let stale = lab.refused(Actor::Node(a), command.clone());
    assert_eq!(stale, Rejection::Stale(Object::Node(a)), "a lost node must return first");
    lab.bring_back(a);
    let desired = lab.state.desired(a).unwrap();
    assert!(
        matches!(desired.assignments[0].phase, DesiredPhase::Stop { grace_ms: 0, .. }),
        "the agent must kill the old attempt and confirm it"
    );
    assert_eq!(lab.state.nodes[a].free_devices().len(), 0, "still in doubt");
    lab.ok(Actor::Node(a), command);
    assert_eq!(lab.state.nodes[a].free_devices().len(), 1);
    lab.run_to_end(b, second, ExitCause::Exited(0));
    assert_eq!(lab.state.jobs[job].state, JobState::Succeeded);
}

#[test]
fn a_strict_attempt_finishes_only_when_it_is_reaped() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let mut plan = single();
    plan.isolation.class = IsolationClass::Strict;
    plan.retry.user = 1;
    plan.retry.backoff_min_ms = 0;
    let job = lab.submit(plan);
    let allocation = lab.place(job, FIRST_TASK, &[node]);
    lab.start(node, allocation, 1);
    lab.exit(node, allocation, ExitCause::Exited(1));
    assert_eq!(lab.states(job), "0:Stopping", "a descendant of the rank may still run");
    lab.reap(node, allocation);
    assert_eq!(lab.states(job), "0:Queued");
    let allocation = lab.place(job, FIRST_TASK, &[node]);
    lab.run_to_end(node, allocation, ExitCause::Exited(0));
    assert_eq!(lab.state.jobs[job].state, JobState::Succeeded);
}

/// Adds a node whose agent can save the files that jobs write.
fn join_with_save_capability(lab: &mut Lab, name: &str) -> NodeId {
    let node = lab.join(name, 4, &[]);
    let save = Capability { name: capability::SAVE.into(), found: "".into(), lacks: None };
    let capabilities = Some([save].into());
    let inventory = Inventory { capabilities, ..(*lab.state.nodes[node].facts).clone() };
    lab.ok(Actor::Node(node), Command::Node(NodeCommand::Update { node, inventory }));
    node
}

#[test]
fn the_next_attempt_waits_until_all_nodes_have_saved() {
    let mut lab = Lab::new();
    let nodes = ["a", "b"].map(|name| join_with_save_capability(&mut lab, name));
    let mut plan = gang(2, 2);
    plan.shape.place.needs = Some(vec![capability::SAVE.into()]);
    plan.retry.user = 1;
    plan.retry.backoff_min_ms = 0;
    plan.time_limit_ms = Some(60_000);
    let job = lab.submit(plan);
    let start_attempt = |lab: &mut Lab| {
        let allocation = lab.place(job, FIRST_TASK, &nodes);
        for node in nodes {
            lab.report(node, allocation, ReportKind::Ready);
        }
        nodes.iter().for_each(|node| lab.start(*node, allocation, 1));
        allocation
    };
    let failed = start_attempt(&mut lab);
    lab.exit(nodes[1], failed, ExitCause::Exited(3));
    lab.exit(nodes[0], failed, ExitCause::Signaled(15));
    lab.reap(nodes[1], failed);
    lab.wait(120_000);
    assert_eq!(lab.states(job), "0:Stopping", "a node still saves, despite the time limit");
    lab.reap(nodes[0], failed);
    assert_eq!(lab.states(job), "0:Queued");
    assert_eq!(lab.state.jobs[job].tasks.get(0).unwrap().cause, Some(ExitCause::Exited(3)));
    // Unsaved files are lost with their node, so the attempt does not succeed.
    let lost = start_attempt(&mut lab);
    nodes.iter().for_each(|node| lab.exit(*node, lost, ExitCause::Exited(0)));
    lab.reap(nodes[0], lost);
    lab.wait(120_000);
    lab.lose(nodes[1]);
    assert_eq!(lab.state.jobs[job].tasks.get(0).unwrap().cause, Some(ExitCause::NodeLost));
    assert_ne!(lab.state.jobs[job].state, JobState::Succeeded);
    assert_eq!(lab.state.check(), []);
}

/// A cluster with a node, whose pool has a volume that its jobs write to.
fn with_pool_volume() -> (Lab, NodeId) {
    let mut lab = Lab::new();
    let workspace = lab.workspace;
    let name = "share".to_string();
    let definition = r#"{"kind":"nfs","source":"nas:/a"}"#.to_string();
    let add = Holder::AddMount { workspace, name: name.clone(), definition };
    lab.ok(lab.user(), Command::Holder(add));
    let mounts = Some(vec![PoolMount { workspace, name, path: "/data".into() }]);
    let set = Holder::SetPool(lab.pool, PoolChange { mounts, ..PoolChange::default() });
    lab.ok(lab.user(), Command::Holder(set));
    let node = lab.join("a", 4, &[]);
    let capabilities = ["mount.nfs", "save"];
    let capabilities =
        capabilities.map(|name| Capability { name: name.into(), found: "".into(), lacks: None });
    let inventory = Inventory {
        capabilities: Some(capabilities.into()),
        ..(*lab.state.nodes[node].facts).clone()
    };
    lab.ok(Actor::Node(node), Command::Node(NodeCommand::Update { node, inventory }));
    (lab, node)
}

/// The jobs do not request saving themselves.
#[test]
fn writes_to_pool_volumes_are_saved_too() {
    let (mut lab, node) = with_pool_volume();
    let tasks = lab.submit(array(4));
    let share = ShareChoice { node, group: 0, gpus: devices([]) };
    let chain = TaskRange { first: 0, len: 2 };
    let placement = Placement { job: tasks, tasks: vec![chain], shares: vec![share] };
    assert!(
        lab.try_place(placement).is_err(),
        "the second task would start before the first is saved"
    );
    for class in [single().isolation.class, IsolationClass::Strict] {
        let (mut lab, node) = with_pool_volume();
        let mut plan = single();
        plan.time_limit_ms = Some(60_000);
        plan.isolation.class = class;
        let job = lab.submit(plan);
        let allocation = lab.place(job, FIRST_TASK, &[node]);
        lab.start(node, allocation, 1);
        lab.exit(node, allocation, ExitCause::Exited(0));
        lab.wait(120_000);
        assert_eq!(lab.state.allocations[allocation].cause, None, "its ranks exited in time");
        lab.lose(node);
        assert_eq!(lab.state.jobs[job].tasks.get(0).unwrap().cause, Some(ExitCause::NodeLost));
    }
}

#[test]
fn a_success_counts_even_if_no_start_was_reported() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let mut plan = single();
    plan.isolation.class = IsolationClass::Strict;
    let job = lab.submit(plan);
    let allocation = lab.place(job, FIRST_TASK, &[node]);
    lab.exit(node, allocation, ExitCause::Exited(0));
    lab.reap(node, allocation);
    assert_eq!(lab.states(job), "0:Succeeded");
}

#[test]
fn an_attempt_stopped_before_its_start_gets_the_cause_of_the_stop() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let job = lab.submit(single());
    let allocation = lab.place(job, FIRST_TASK, &[node]);
    lab.wait(2_000_000);
    let chain = lab.state.allocations[allocation].chain.clone();
    lab.report(node, allocation, ReportKind::Recalled(chain));
    let status = *lab.state.jobs[job].tasks.get(0).unwrap();
    assert_eq!(status.cause, Some(ExitCause::PrepareFailed(PrepareStep::Barrier)));
    assert_eq!(status.tries.infra, 1, "otherwise it would be retried forever");
    lab.reap(node, allocation);
    lab.wait(10_000);
    let allocation = lab.place(job, FIRST_TASK, &[node]);
    let stop = Stop { allocation, cause: ExitCause::Preempted };
    lab.ok(Actor::Leader, Command::Plan(Plan { stops: vec![stop], ..Plan::default() }));
    let chain = lab.state.allocations[allocation].chain.clone();
    lab.report(node, allocation, ReportKind::Recalled(chain));
    let status = *lab.state.jobs[job].tasks.get(0).unwrap();
    assert_eq!((lab.states(job).as_str(), status.tries.reclaimed), ("0:Queued", 0));
}

#[test]
fn a_reboot_frees_the_node_and_requeues_its_tasks() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let job = lab.submit(single());
    let allocation = lab.place(job, FIRST_TASK, &[node]);
    lab.start(node, allocation, 1);
    let inventory = inventory("a", 4, &[], 2);
    lab.ok(Actor::Node(node), Command::Node(NodeCommand::Update { node, inventory }));
    assert!(lab.state.nodes[node].is_idle());
    assert_eq!(lab.states(job), "0:Queued", "a backoff would not help");
}

/// Reboots a job's node after each `run_ms`. Returns the reboots until the job fails, at most 50.
fn losses_until_failure(run_ms: u64, healthy_ms: Option<u64>) -> usize {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let mut plan = single();
    plan.retry.healthy_ms = healthy_ms;
    let job = lab.submit(plan);
    for lost in 0..50 {
        if lab.states(job) != "0:Queued" {
            return lost;
        }
        let allocation = lab.place(job, FIRST_TASK, &[node]);
        lab.start(node, allocation, 1);
        lab.wait(run_ms);
        let inventory = inventory("a", 4, &[], lost as u128 + 2);
        lab.ok(Actor::Node(node), Command::Node(NodeCommand::Update { node, inventory }));
        if lab.state.nodes[node].cordoned {
            lab.ok(lab.user(), Command::Node(NodeCommand::Undrain(node)));
        }
    }
    50
}

#[test]
fn retry_counts_reset_after_a_long_healthy_run() {
    assert_eq!(losses_until_failure(60_000, None), 21, "retry.infra is 20");
    assert_eq!(losses_until_failure(3_600_000, None), 50);
    assert_eq!(losses_until_failure(3_600_000, Some(7_200_000)), 21);
    assert_eq!(losses_until_failure(60_000, Some(60_000)), 50);
}

#[test]
fn a_tolerant_job_stays_on_a_lost_node_for_hours() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let mut plan = single();
    plan.isolation.class = IsolationClass::Tolerant;
    let job = lab.submit(plan);
    let allocation = lab.place(job, FIRST_TASK, &[node]);
    lab.start(node, allocation, 1);
    lab.lose(node);
    assert_eq!(lab.state.jobs[job].state, JobState::Running);
    lab.wait(3_600_000);
    lab.bring_back(node);
    assert_eq!(lab.state.desired(node).unwrap().assignments.len(), 1, "the job keeps running");
    lab.lose(node);
    lab.wait(7 * 3_600_000);
    assert_eq!(lab.state.jobs[job].state, JobState::Queued);
}

#[test]
fn a_cancel_overrides_other_stops_and_is_refused_for_a_finished_job() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let job = lab.submit(single());
    let allocation = lab.place(job, FIRST_TASK, &[node]);
    lab.start(node, allocation, 1);
    let stop = Stop { allocation, cause: ExitCause::Preempted };
    let plan = Plan { stops: vec![stop], ..Plan::default() };
    lab.ok(Actor::Leader, Command::Plan(plan));
    lab.cancel(job, None);
    lab.exit(node, allocation, ExitCause::Exited(0));
    assert_eq!(lab.state.jobs[job].state, JobState::Cancelled, "the cancel was answered first");
    let cancel = JobCommand::Cancel { job, tasks: None, reason: String::new() };
    let again = lab.refused(lab.user(), Command::Job(cancel));
    assert_eq!(again.code(), yard_common::ErrorCode::WrongState);
}

#[test]
fn a_task_that_succeeds_during_a_preemption_is_not_requeued() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let job = lab.submit(single());
    let allocation = lab.place(job, FIRST_TASK, &[node]);
    lab.start(node, allocation, 1);
    let stop = Stop { allocation, cause: ExitCause::Preempted };
    lab.ok(Actor::Leader, Command::Plan(Plan { stops: vec![stop], ..Plan::default() }));
    lab.exit(node, allocation, ExitCause::Exited(0));
    assert_eq!(lab.state.jobs[job].state, JobState::Succeeded);
}

#[test]
fn a_chain_runs_in_order_and_its_tail_can_be_recalled() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let job = lab.submit(array(10));
    let allocation = lab.place(job, TaskRange { first: 0, len: 6 }, &[node]);
    lab.start(node, allocation, 1);
    lab.exit(node, allocation, ExitCause::Exited(0));
    lab.start(node, allocation, 1);
    lab.exit(node, allocation, ExitCause::Exited(1));
    lab.start(node, allocation, 1);
    assert_eq!(lab.states(job), "0:Succeeded 1:Failed 2:Running 3-5:Preparing 6-9:Queued");
    lab.cancel(job, Some(TaskRange { first: 4, len: 3 }));
    assert_eq!(lab.state.desired(node).unwrap().assignments[0].keep, 3);
    let tail = lab.state.allocations[allocation].chain.slice(3, 6);
    lab.report(node, allocation, ReportKind::Recalled(tail));
    let states = "0:Succeeded 1:Failed 2:Running 3:Queued 4-5:Cancelled 6:Cancelled 7-9:Queued";
    assert_eq!(lab.states(job), states);
    lab.exit(node, allocation, ExitCause::Exited(0));
    lab.reap(node, allocation);
    assert!(lab.state.nodes[node].is_idle());
    assert_eq!(lab.state.jobs[job].tasks.counts().of(TaskState::Succeeded), 2);
}

#[test]
fn an_array_starts_no_more_tasks_after_too_many_failures() {
    let mut lab = Lab::new();
    let node = lab.join("a", 8, &[]);
    let mut plan = array(100);
    plan.array.as_mut().unwrap().failures_max = Some(2);
    let job = lab.submit(plan);
    let tasks = |first, len| TaskRange { first, len };
    let other = lab.place(job, tasks(10, 1), &[node]);
    lab.start(node, other, 1);
    let chain = lab.place(job, tasks(0, 6), &[node]);
    for _ in 0..2 {
        assert!(!lab.state.jobs[job].has_failed_too_often());
        lab.start(node, chain, 1);
        lab.exit(node, chain, ExitCause::Exited(1));
    }
    // Running tasks continue, as does the next task if its node has already started it.
    assert_eq!(lab.state.desired(node).unwrap().assignments[1].keep, 2);
    let states = "0-1:Failed 2-5:Preparing 6-9:Cancelled 10:Running 11-99:Cancelled";
    assert_eq!(lab.states(job), states);
    lab.start(node, chain, 1);
    assert_eq!(lab.state.desired(node).unwrap().assignments[1].keep, 3);
    let tail = lab.state.allocations[chain].chain.slice(3, 6);
    lab.report(node, chain, ReportKind::Recalled(tail));
    assert_eq!(lab.states(job), "0-1:Failed 2:Running 3-9:Cancelled 10:Running 11-99:Cancelled");
    lab.exit(node, chain, ExitCause::Exited(0));
    lab.exit(node, other, ExitCause::Exited(0));
    assert_eq!(lab.state.jobs[job].tasks.counts().of(TaskState::Succeeded), 2);
    assert_eq!(lab.state.jobs[job].state, JobState::Failed);
    assert_eq!(lab.state.jobs[job].cancels, [], "no user canceled the job");
}

#[test]
fn a_cancel_records_its_actor_and_reason() {
    let mut lab = Lab::new();
    let job = lab.submit(array(100));
    for task in 0..10 {
        let tasks = Some(TaskRange::one(task));
        let reason = format!("no {task}");
        lab.job(JobCommand::Cancel { job, tasks, reason });
    }
    let cancel = lab.state.jobs[job].cancel_of(9).unwrap();
    assert_eq!((cancel.by, &*cancel.reason), (lab.user(), "no 9"));
    lab.cancel(job, None);
    assert_eq!(&*lab.state.jobs[job].cancel_of(9).unwrap().reason, "no 9", "the first one counts");
    assert_eq!(&*lab.state.jobs[job].cancel_of(99).unwrap().reason, "");
    assert_eq!(lab.state.jobs[job].cancels.len(), yard_core::limits::CANCELS_KEPT_MAX);
}

#[test]
fn an_infrastructure_failure_uses_no_user_retry() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let job = lab.submit(single());
    let allocation = lab.place(job, FIRST_TASK, &[node]);
    lab.exit(node, allocation, ExitCause::PrepareFailed(PrepareStep::Mount));
    let status = *lab.state.jobs[job].tasks.get(0).unwrap();
    assert_eq!((status.tries.infra, status.tries.user), (1, 0));
    assert_eq!(lab.states(job), "0:Backoff");
}

#[test]
fn a_node_that_fails_several_jobs_in_a_row_is_cordoned() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    for _ in 0..2 {
        let job = lab.submit(single());
        let allocation = lab.place(job, FIRST_TASK, &[node]);
        lab.exit(node, allocation, ExitCause::PrepareFailed(PrepareStep::GpuCheck));
        lab.reap(node, allocation);
    }
    assert!(lab.state.nodes[node].cordoned);
    lab.ok(lab.user(), Command::Node(NodeCommand::Undrain(node)));
    assert!(!lab.state.nodes[node].cordoned);
}

#[test]
fn a_gang_that_never_becomes_ready_times_out() {
    let mut lab = Lab::new();
    let a = lab.join("a", 4, &[]);
    let b = lab.join("b", 4, &[]);
    let job = lab.submit(gang(2, 1));
    let allocation = lab.place(job, FIRST_TASK, &[a, b]);
    lab.report(a, allocation, ReportKind::Ready);
    lab.wait(2_000_000);
    let barrier = ExitCause::PrepareFailed(PrepareStep::Barrier);
    assert_eq!(lab.state.allocations[allocation].cause, Some(barrier));
    for node in [a, b] {
        let chain = lab.state.allocations[allocation].chain.clone();
        lab.report(node, allocation, ReportKind::Recalled(chain));
    }
    assert_eq!(lab.states(job), "0:Backoff");
    assert_eq!(lab.state.jobs[job].tasks.get(0).unwrap().cause, Some(barrier));
}

#[test]
fn the_time_limit_counts_from_the_start() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let mut plan = single();
    plan.time_limit_ms = Some(50_000);
    let job = lab.submit(plan);
    let allocation = lab.place(job, FIRST_TASK, &[node]);
    lab.wait(40_000);
    lab.start(node, allocation, 1);
    lab.wait(40_000);
    let longer = Adjust { time_limit_ms: Some(60_000), ..Adjust::default() };
    lab.job(JobCommand::Adjust { job, change: longer });
    lab.wait(15_000);
    assert_eq!(lab.state.jobs[job].state, JobState::Running);
    lab.wait(5_000);
    assert_eq!(lab.state.allocations[allocation].cause, Some(ExitCause::TimedOut));
}

#[test]
fn a_time_limit_set_later_also_counts_from_the_start() {
    let mut lab = Lab::at_level(FEATURE_LEVEL_MAX);
    let node = lab.join("a", 4, &[]);
    let job = lab.submit(single());
    let allocation = lab.place(job, FIRST_TASK, &[node]);
    lab.start(node, allocation, 1);
    lab.wait(40_000);
    let set = |limit_ms| Adjust { time_limit_ms: Some(limit_ms), ..Adjust::default() };
    lab.job(JobCommand::Adjust { job, change: set(60_000) });
    lab.wait(15_000);
    assert_eq!(lab.state.jobs[job].state, JobState::Running);
    lab.job(JobCommand::Adjust { job, change: set(0) });
    lab.wait(40_000);
    assert_eq!(lab.state.jobs[job].state, JobState::Running);
    // The attempt has already run for longer than the new limit.
    lab.job(JobCommand::Adjust { job, change: set(60_000) });
    lab.wait(1);
    assert_eq!(lab.state.allocations[allocation].cause, Some(ExitCause::TimedOut));
}

#[test]
fn dependencies_release_or_fail_jobs_transitively() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let first = lab.submit(single());
    let after = |ok: Vec<_>, failed: Vec<_>| Dependencies { ok, failed, ..Dependencies::default() };
    let good = lab.submit(plan_after(after(vec![first], vec![])));
    let bad = lab.submit(plan_after(after(vec![], vec![first])));
    let chained = lab.submit(plan_after(after(vec![bad], vec![])));
    assert_eq!(lab.states(good), "0:Blocked");
    let allocation = lab.place(first, FIRST_TASK, &[node]);
    lab.run_to_end(node, allocation, ExitCause::Exited(0));
    assert_eq!(lab.states(good), "0:Queued");
    assert_eq!(lab.states(bad), "0:Failed", "it waits for a failure that can no longer happen");
    assert_eq!(lab.states(chained), "0:Failed", "the failure propagates");
    let cause = lab.state.jobs[chained].tasks.get(0).unwrap().cause;
    assert_eq!(cause, Some(ExitCause::DependencyFailed));
}

#[test]
fn arrays_wait_for_each_other_index_by_index() {
    let mut lab = Lab::new();
    let node = lab.join("a", 8, &[]);
    let first = lab.submit(array(4));
    let mut plan = array(4);
    plan.after.each = vec![first];
    let second = lab.submit(plan);
    let allocation = lab.place(first, TaskRange { first: 0, len: 3 }, &[node]);
    for cause in [ExitCause::Exited(0), ExitCause::Exited(9), ExitCause::Exited(0)] {
        lab.start(node, allocation, 1);
        lab.exit(node, allocation, cause);
    }
    assert_eq!(lab.states(second), "0:Queued 1:Failed 2:Queued 3:Blocked");
    lab.cancel(first, None);
    assert_eq!(lab.states(second), "0:Queued 1:Failed 2:Queued 3:Failed");
}

#[test]
fn an_interaction_is_audited_and_does_not_change_the_job() {
    let mut lab = Lab::new();
    let job = lab.submit(single());
    let interaction = |task| {
        Command::Job(JobCommand::Interact { job, task, interaction: Interaction::Forward(6_006) })
    };
    assert_eq!(interaction(0).family(), "forward");
    let before = (lab.state.jobs[job].revision, lab.states(job));
    assert_eq!(lab.ok(lab.user(), interaction(0)), Reply::Job(job));
    assert_eq!((lab.state.jobs[job].revision, lab.states(job)), before);
    let refused = lab.refused(lab.user(), interaction(1));
    assert_eq!(refused.code(), yard_common::ErrorCode::InvalidArgument);
    lab.cancel(job, None);
    let refused = lab.refused(lab.user(), interaction(0));
    assert_eq!(refused.code(), yard_common::ErrorCode::WrongState);
}

#[test]
fn holds_suspensions_and_requeues() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let job = lab.submit(single());
    lab.job(JobCommand::Hold { job, reason: "wait for data".into() });
    assert_eq!((lab.states(job).as_str(), lab.state.pending.len()), ("0:Blocked", 0));
    lab.job(JobCommand::Release(job));
    let allocation = lab.place(job, FIRST_TASK, &[node]);
    lab.start(node, allocation, 1);
    lab.job(JobCommand::Suspend { job, reason: "night".into() });
    lab.exit(node, allocation, ExitCause::Suspended);
    lab.reap(node, allocation);
    assert_eq!(lab.states(job), "0:Blocked");
    lab.job(JobCommand::Resume(job));
    let allocation = lab.place(job, FIRST_TASK, &[node]);
    lab.start(node, allocation, 1);
    lab.job(JobCommand::Requeue { job, tasks: None });
    lab.exit(node, allocation, ExitCause::Requeued);
    assert_eq!(lab.states(job), "0:Queued");
    assert_eq!(lab.state.jobs[job].tasks.get(0).unwrap().attempt.0, 2);
}

#[test]
fn duplicate_and_late_reports_change_nothing() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let job = lab.submit(single());
    let allocation = lab.place(job, FIRST_TASK, &[node]);
    lab.start(node, allocation, 1);
    let exit = lab.state.allocations[allocation].chain.0[0];
    let exit = yard_core::agent::Exit {
        link: exit,
        cause: ExitCause::Exited(5),
        status: None,
        rank: Some(0),
    };
    let command = lab.report_of(node, allocation, ReportKind::Exited(vec![exit]));
    lab.ok(Actor::Node(node), command.clone());
    let before = lab.state.jobs[job].tasks.get(0).copied();
    lab.ok(Actor::Node(node), command);
    lab.report(node, allocation, ReportKind::Exited(vec![exit]));
    assert_eq!(lab.state.jobs[job].tasks.get(0).copied(), before);
}

#[test]
fn a_report_that_was_refused_is_not_overtaken_by_the_next() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let mut plan = single();
    plan.isolation.class = IsolationClass::Tolerant;
    let job = lab.submit(plan);
    let allocation = lab.place(job, FIRST_TASK, &[node]);
    lab.start(node, allocation, 1);
    let link = lab.state.allocations[allocation].chain.0[0];
    let exit =
        yard_core::agent::Exit { link, cause: ExitCause::Exited(0), status: None, rank: None };
    let exited = lab.report_of(node, allocation, ReportKind::Exited(vec![exit]));
    let reaped = lab.report_of(node, allocation, ReportKind::Reaped);
    lab.lose(node);
    lab.refused(Actor::Node(node), exited.clone());
    lab.bring_back(node);
    let reported = Reply::Reported(yard_common::id::Sequence(1));
    assert_eq!(lab.ok(Actor::Node(node), reaped.clone()), reported);
    lab.ok(Actor::Node(node), exited);
    lab.ok(Actor::Node(node), reaped);
    assert_eq!(lab.state.jobs[job].state, JobState::Succeeded);
    assert!(lab.state.nodes[node].is_idle());
}

#[test]
fn an_attempt_that_its_agent_does_not_know_is_retried() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let job = lab.submit(single());
    let allocation = lab.place(job, FIRST_TASK, &[node]);
    lab.start(node, allocation, 1);
    lab.exit(node, allocation, ExitCause::Lost(LostReason::Unknown));
    assert_eq!(lab.states(job), "0:Backoff", "an unknown result is never a success");
}

#[test]
fn a_drained_node_empties_at_its_deadline() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let job = lab.submit(single());
    let allocation = lab.place(job, FIRST_TASK, &[node]);
    lab.start(node, allocation, 1);
    let plan = DrainPlan { in_ms: 1_000, deadline_ms: Some(9_000), reason: "disk".into() };
    lab.ok(lab.user(), Command::Node(NodeCommand::Drain { node, plan }));
    lab.wait(5_000);
    assert_eq!(lab.state.jobs[job].state, JobState::Running);
    lab.wait(5_000);
    assert_eq!(lab.state.allocations[allocation].cause, Some(ExitCause::Drained));
    lab.exit(node, allocation, ExitCause::Drained);
    lab.reap(node, allocation);
    assert_eq!(lab.states(job), "0:Queued");
    lab.ok(lab.user(), Command::Node(NodeCommand::Remove(node)));
    assert!(lab.state.nodes.get(node).is_none());
}

#[test]
fn a_node_in_maintenance_is_not_suspected() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let maintenance = NodeCommand::Maintenance { node, for_ms: 120_000 };
    lab.ok(Actor::Node(node), Command::Node(maintenance));
    let lease = lab.state.nodes[node].lease;
    let suspect = NodeCommand::Suspect { node, lease };
    let refused = lab.refused(Actor::Leader, Command::Node(suspect.clone()));
    assert_eq!(refused.code(), yard_common::ErrorCode::WrongState);
    lab.wait(121_000);
    lab.ok(Actor::Leader, Command::Node(suspect));
    assert_eq!(lab.state.nodes[node].state, NodeState::Suspect);
}

#[test]
fn an_agent_that_returns_early_gets_work_and_keeps_its_maintenance_window() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let send_as_agent = |lab: &mut Lab, command| lab.ok(Actor::Node(node), Command::Node(command));
    send_as_agent(&mut lab, NodeCommand::Maintenance { node, for_ms: 120_000 });
    let until_ms = lab.state.nodes[node].maintenance_until_ms;
    assert!(!lab.state.nodes[node].takes_work(lab.state.now_ms()));
    lab.wait(5_000);
    send_as_agent(&mut lab, NodeCommand::Back(node));
    assert!(lab.state.nodes[node].takes_work(lab.state.now_ms()));
    let job = lab.submit(single());
    lab.place(job, FIRST_TASK, &[node]);
    // The node can become suspect, but not lost: its earlier jobs rely on the whole window.
    let lease = lab.state.nodes[node].lease;
    lab.ok(Actor::Leader, Command::Node(NodeCommand::Suspect { node, lease }));
    let membership = lab.state.membership.id;
    let lost = Command::Node(NodeCommand::Lost(yard_core::lease::Lost { node, lease, membership }));
    let refused = lab.refused(Actor::Leader, lost.clone());
    assert_eq!(refused.code(), yard_common::ErrorCode::WrongState);
    // A second, shorter maintenance does not shorten the window.
    send_as_agent(&mut lab, NodeCommand::Maintenance { node, for_ms: 1_000 });
    assert_eq!(lab.state.nodes[node].maintenance_until_ms, until_ms);
    lab.refused(Actor::Leader, Command::Node(NodeCommand::Returned { node, lease }));
    lab.wait(116_000);
    lab.ok(Actor::Leader, lost);
    // `Back` has no effect outside a maintenance window.
    lab.ok(Actor::Node(node), Command::Node(NodeCommand::Back(node)));
    assert!(!lab.state.nodes[node].back);
}

#[test]
fn a_node_shutdown_requeues_its_jobs_without_using_a_retry() {
    let mut lab = Lab::new();
    let [a, b, c] = ["a", "b", "c"].map(|name| lab.join(name, 4, &[]));
    let mut plan = gang(2, 2);
    plan.retry.user = 0;
    plan.retry.infra = 0;
    let job = lab.submit(plan);
    let first = lab.place(job, FIRST_TASK, &[a, b]);
    lab.report(a, first, ReportKind::Ready);
    lab.report(b, first, ReportKind::Ready);
    lab.start(a, first, 1);
    lab.start(b, first, 1);
    let down = NodeCommand::GoesDown { node: a, for_ms: 60_000 };
    lab.ok(Actor::Node(a), Command::Node(down));
    assert!(!lab.state.nodes[a].takes_work(lab.state.now_ms()));
    assert_eq!(lab.state.allocations[first].cause, Some(ExitCause::PlannedEvent));
    // The other node fails without its peer, and reports first. That failure uses no retry.
    lab.exit(b, first, ExitCause::Exited(1));
    lab.exit(a, first, ExitCause::PlannedEvent);
    assert_eq!(lab.states(job), "0:Queued");
    lab.reap(b, first);
    lab.place(job, FIRST_TASK, &[b, c]);
    assert_eq!(lab.states(job), "0:Preparing");
    // After its maintenance, the node takes work again.
    let end = NodeCommand::Maintenance { node: a, for_ms: 0 };
    lab.reap(a, first);
    lab.ok(Actor::Node(a), Command::Node(end));
    assert!(lab.state.nodes[a].takes_work(lab.state.now_ms()));
}

fn plan_after(after: Dependencies) -> yard_core::job::JobPlan {
    yard_core::job::JobPlan { after, ..single() }
}

#[test]
fn a_start_report_before_the_gang_is_ready_is_ignored() {
    let mut lab = Lab::new();
    let a = lab.join("a", 4, &[]);
    let b = lab.join("b", 4, &[]);
    let job = lab.submit(gang(2, 2));
    let allocation = lab.place(job, FIRST_TASK, &[a, b]);
    lab.start(a, allocation, 1);
    assert_eq!(lab.states(job), "0:Preparing");
    lab.wait(3_600_000);
    assert_eq!(lab.state.jobs[job].state, JobState::Stopping, "b never became ready");
}

#[test]
fn canceling_some_tasks_in_backoff_keeps_the_timer_of_the_others() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let mut plan = array(4);
    plan.retry.user = 1;
    let job = lab.submit(plan);
    let all = TaskRange { first: 0, len: 4 };
    let allocation = lab.place(job, all, &[node]);
    lab.start(node, allocation, 4);
    let link = ChainLink { tasks: all, attempt: AttemptNumber(1) };
    let exit = Exit { link, cause: ExitCause::Exited(1), status: None, rank: None };
    lab.report(node, allocation, ReportKind::Exited(vec![exit]));
    assert_eq!(lab.states(job), "0-3:Backoff", "they failed in one report");
    lab.cancel(job, Some(TaskRange { first: 0, len: 2 }));
    lab.wait(60_000);
    assert_eq!(lab.states(job), "0-1:Cancelled 2-3:Queued");
}

#[test]
fn promises_are_removed_with_their_task_or_node() {
    let mut lab = Lab::new();
    let a = lab.join("a", 4, &[]);
    let b = lab.join("b", 4, &[]);
    let job = lab.submit(array(3));
    let promise = |task, node| Promise { job, task, nodes: vec![node], from_ms: 0 };
    let promises = vec![promise(0, a), promise(1, a), promise(2, b)];
    lab.ok(Actor::Leader, Command::Plan(Plan { promises, ..Plan::default() }));
    lab.cancel(job, Some(TaskRange::one(0)));
    let plan = DrainPlan { in_ms: 0, deadline_ms: None, reason: String::new() };
    lab.ok(lab.user(), Command::Node(NodeCommand::Drain { node: b, plan }));
    lab.ok(lab.user(), Command::Node(NodeCommand::Remove(b)));
    let remaining: Vec<_> = lab.state.reservations.iter().map(|(key, _)| key.1).collect();
    assert_eq!(remaining, [1]);
}

#[test]
fn a_report_beyond_a_gap_waits_until_the_gap_is_filled() {
    let mut lab = Lab::new();
    let node = lab.join("a", 4, &[]);
    let job = lab.submit(single());
    let allocation = lab.place(job, TaskRange::one(0), &[node]);
    let chain = lab.state.allocations[allocation].chain.clone();
    let started = lab.report_of(node, allocation, ReportKind::Started(chain));
    let reaped = lab.report_of(node, allocation, ReportKind::Reaped);
    let before = lab.state.nodes[node].reported;
    assert_eq!(lab.ok(Actor::Node(node), reaped), Reply::Reported(before), "the report is ignored");
    assert!(lab.state.allocations.contains(allocation));
    assert_ne!(lab.ok(Actor::Node(node), started), Reply::Reported(before));
}
