//! A missing path is the node's fault if other nodes have it. If no node has it, it is the user's
//! fault, and the job fails quickly.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::id::*;
use yard_core::command::{
    Actor, Command, Holder, Lack, NodeCommand, PathResult, PoolChange, Rejection,
};
use yard_core::feature;
use yard_core::job::{JobPlan, RequiredPaths};
use yard_core::limits::{
    ELSEWHERE_MAX, MISSING_ASKED_MS, MISSING_KEPT_MS, MISSING_MS, RETRY_HEALTHY_MS,
};
use yard_scheduler::{Budget, Cache, Policy, explain, lint, plan};

const NO_DIRECTORY: ExitCause = ExitCause::PrepareFailed(PrepareStep::Workdir);
const NO_PROGRAM: ExitCause = ExitCause::StartFailed(2);

fn in_directory(path: &str) -> JobPlan {
    let needs = RequiredPaths {
        workdir: Some(path.into()),
        program: Some("/bin/bash".into()),
        inputs: None,
    };
    JobPlan { needs: Some(needs), ..single() }
}

/// The state of a single task.
fn state(lab: &Lab, job: JobId) -> String {
    lab.states(job).trim_start_matches("0:").to_string()
}

/// Commits the next plan, and returns the new allocations with their first nodes.
fn schedule(lab: &mut Lab) -> Vec<(AllocationId, NodeId)> {
    let mut cache = Cache::default();
    let policy = Policy::default();
    let planned = plan(&mut cache, &lab.state, lab.now_ms, &policy, Budget::UNLIMITED);
    assert_eq!(lint(&lab.state, lab.now_ms, &policy, &planned), []);
    let before = lab.state.allocations.next_id();
    lab.ok(Actor::Leader, Command::Plan(planned.plan));
    let new = lab.state.allocations.iter().filter(|(id, _)| *id >= before);
    new.map(|(id, allocation)| (id, allocation.shares[0].node)).collect()
}

/// Reports the results of a node's path checks. `lacks` lists the directories that it lacks.
fn check_paths(lab: &mut Lab, node: NodeId, lacks: &[&str]) {
    let lack_of = |path: &str| {
        let lacks = lacks.iter().map(|from| Lack::of(from));
        lacks.into_iter().find(|lack| lack.covers(path))
    };
    let looks = lab.state.looks(node).into_iter();
    let looked: Vec<PathResult> = looks
        .map(|look| PathResult { lack: lack_of(&look.path), look, since_wall_ms: 0 })
        .collect();
    let looked = Some(looked).filter(|looked| !looked.is_empty());
    let inventory =
        yard_core::command::Inventory { looked, ..(*lab.state.nodes[node].facts).clone() };
    lab.ok(Actor::Node(node), Command::Node(NodeCommand::Update { node, inventory }));
}

fn why(lab: &Lab, job: JobId) -> String {
    let explanation = explain(&lab.state, lab.now_ms, &Policy::default(), job, 0).unwrap();
    let lists = explanation.constraints.into_iter().filter_map(|constraint| match constraint {
        yard_scheduler::Constraint::Lacking(nodes) => Some(nodes),
        _ => None,
    });
    let nodes = lists.flatten().map(|(id, lack)| format!("{}: {lack}", lab.state.nodes[id].name));
    nodes.collect::<Vec<_>>().join("; ")
}

#[test]
fn a_path_missing_on_one_node_moves_the_job_without_using_a_retry() {
    let mut lab = Lab::new();
    let [bad, busy, other] = ["n1", "n2", "n3"].map(|name| lab.join(name, 1, &[]));
    for node in [busy, other] {
        let job = lab.submit(single());
        lab.place(job, TaskRange::one(0), &[node]);
    }
    let job = lab.submit(in_directory("/share/ann/run"));
    let [(allocation, node)] = schedule(&mut lab)[..] else { panic!("it starts") };
    assert_eq!(node, bad);
    lab.run_to_end(bad, allocation, NO_DIRECTORY);
    assert_eq!(state(&lab, job), "Backoff", "others are asked, full as they are");
    check_paths(&mut lab, bad, &["/share"]);
    assert_eq!(state(&lab, job), "Backoff");
    check_paths(&mut lab, busy, &[]);
    assert_eq!(state(&lab, job), "Queued", "one has it");
    let status = lab.state.jobs[job].tasks.get(0).copied().unwrap();
    assert_eq!((status.tries.user, status.tries.infra), (0, 0));

    // No user's job that needs the share runs on that node; other jobs do.
    let next = lab.submit(in_directory("/share/bob"));
    assert_eq!(schedule(&mut lab), []);
    let explained = why(&lab, next);
    assert!(explained.contains("n1: /share is not there"), "{explained}");
    let local = lab.submit(in_directory("/tmp"));
    let [(allocation, node)] = schedule(&mut lab)[..] else { panic!("it starts") };
    assert_eq!(node, bad);
    lab.run_to_end(bad, allocation, ExitCause::Exited(0));
    assert_eq!(state(&lab, local), "Succeeded");
    assert_eq!(lab.state.lacks_of(bad).count(), 1);
    assert!(!lab.state.nodes[bad].cordoned);

    // The share is mounted again.
    check_paths(&mut lab, bad, &[]);
    let [(allocation, node)] = schedule(&mut lab)[..] else { panic!("it starts") };
    assert_eq!((node, lab.state.allocations[allocation].job), (bad, job));
    assert!(lab.state.missing.is_empty() && lab.state.looks(busy).is_empty());
}

#[test]
fn a_path_missing_everywhere_fails_the_job_after_few_checks() {
    let mut lab = Lab::new();
    let nodes: Vec<_> = (0..9).map(|index| lab.join(&format!("n{index}"), 1, &[])).collect();
    let job = lab.submit(in_directory("/share/tpyo"));
    let [(allocation, node)] = schedule(&mut lab)[..] else { panic!("it starts") };
    lab.run_to_end(node, allocation, NO_DIRECTORY);
    let asked: Vec<_> =
        nodes.iter().copied().filter(|id| !lab.state.looks(*id).is_empty()).collect();
    assert_eq!(asked.len(), 3, "it and two others");
    for id in asked {
        check_paths(&mut lab, id, &["/share/tpyo"]);
    }
    assert_eq!(state(&lab, job), "Failed", "without a second attempt");
    assert_eq!(lab.state.jobs[job].tasks.get(0).unwrap().attempt, AttemptNumber(1));
    // The next job fails immediately, from the recorded results.
    let again = lab.submit(in_directory("/share/tpyo"));
    let [(allocation, node)] = schedule(&mut lab)[..] else { panic!("it starts") };
    lab.run_to_end(node, allocation, NO_DIRECTORY);
    assert_eq!(state(&lab, again), "Failed");
    assert!(nodes.iter().all(|id| lab.state.lacks_of(*id).next().is_none()));
    // The record expires.
    lab.wait(MISSING_MS);
    assert!(lab.state.missing.is_empty());
}

/// Of several inputs, other nodes check only the missing one.
#[test]
fn a_job_moves_to_a_node_that_has_its_inputs() {
    let mut lab = Lab::new();
    let [bad, good] = ["n1", "n2"].map(|name| lab.join(name, 1, &[]));
    let inputs = Some(["/tmp/a", "", "/sets/b"].map(Into::into).into());
    let needs = Some(RequiredPaths { workdir: None, program: None, inputs });
    let job = lab.submit(JobPlan { needs, ..single() });
    let [(allocation, node)] = schedule(&mut lab)[..] else { panic!("it starts") };
    assert_eq!(node, bad);
    lab.run_to_end(bad, allocation, ExitCause::InputMissing(2));
    let asked: Vec<_> = lab.state.looks(good).into_iter().map(|look| look.path).collect();
    assert_eq!(asked, ["/sets/b".into()]);
    check_paths(&mut lab, good, &[]);
    assert_eq!(state(&lab, job), "Queued");
    let [(_, node)] = schedule(&mut lab)[..] else { panic!("it starts again") };
    assert_eq!(node, good);
}

/// Runs a job that fails on `node` because its directory is missing.
fn miss(lab: &mut Lab, node: NodeId, path: &str) -> JobId {
    let job = lab.submit(in_directory(path));
    let allocation = lab.place(job, TaskRange::one(0), &[node]);
    lab.run_to_end(node, allocation, NO_DIRECTORY);
    job
}

#[test]
fn a_missing_path_record_expires_after_a_day() {
    let mut lab = Lab::new();
    let [a, b] = ["a", "b"].map(|name| lab.join(name, 4, &[]));
    for path in ["/tmp/run1", "/tmp/run2"] {
        miss(&mut lab, a, path);
        check_paths(&mut lab, a, &["/tmp/run1", "/tmp/run2"]);
        check_paths(&mut lab, b, &[]);
    }
    assert_eq!(&*lab.state.looks(a)[0].path, "/tmp/run2", "the latest first");
    lab.wait(MISSING_KEPT_MS - 1);
    assert_eq!(lab.state.looks(a).len(), 2);
    lab.wait(1);
    assert!(lab.state.missing.is_empty() && lab.state.looks(b).is_empty());
}

#[test]
fn a_node_that_never_reports_its_path_check_is_retried() {
    let mut lab = Lab::new();
    let [earlier, a, b] = ["earlier", "a", "b"].map(|name| lab.join(name, 4, &[]));
    miss(&mut lab, earlier, "/share");
    let job = miss(&mut lab, a, "/share");
    check_paths(&mut lab, a, &["/share"]);
    check_paths(&mut lab, b, &[]);
    let lacking = |lab: &Lab| -> Vec<NodeId> {
        lab.state.lacking(&lab.state.jobs[job]).into_iter().map(|(id, _)| id).collect()
    };
    assert_eq!(lacking(&lab), [earlier, a]);
    lab.wait(MISSING_MS);
    assert_eq!(lacking(&lab), [a]);
}

#[test]
fn a_gang_fails_quickly_if_only_one_node_has_its_directory() {
    let mut lab = Lab::new();
    let nodes = ["a", "b", "c"].map(|name| lab.join(name, 4, &[]));
    let needs = in_directory("/home/ann/run").needs;
    let job = lab.submit(JobPlan { needs, ..gang(2, 4) });
    while state(&lab, job) != "Failed" {
        let [(allocation, _)] = schedule(&mut lab)[..] else { panic!("it starts") };
        let shares = lab.state.allocations[allocation].shares.clone();
        let lacks = shares.iter().map(|share| share.node).find(|node| *node != nodes[0]).unwrap();
        lab.exit(lacks, allocation, NO_DIRECTORY);
        for share in shares {
            lab.reap(share.node, allocation);
        }
        check_paths(&mut lab, nodes[0], &[]);
        check_paths(&mut lab, nodes[1], &["/home/ann"]);
        check_paths(&mut lab, nodes[2], &["/home/ann"]);
    }
    assert!(lab.state.jobs[job].tasks.get(0).unwrap().attempt <= AttemptNumber(2));
}

#[test]
fn a_path_missing_on_the_only_node_fails_the_job() {
    let mut lab = Lab::new();
    let node = lab.join("n1", 4, &[]);
    let job = lab.submit(in_directory("/share/tpyo"));
    let allocation = lab.place(job, TaskRange::one(0), &[node]);
    lab.run_to_end(node, allocation, NO_DIRECTORY);
    assert_eq!(state(&lab, job), "Failed");
}

#[test]
fn an_unanswered_path_check_times_out() {
    let mut lab = Lab::new();
    let [a, _silent] = ["a", "b"].map(|name| lab.join(name, 4, &[]));
    let job = lab.submit(in_directory("/share/tpyo"));
    let allocation = lab.place(job, TaskRange::one(0), &[a]);
    lab.run_to_end(a, allocation, NO_PROGRAM);
    lab.wait(MISSING_ASKED_MS);
    assert_eq!(state(&lab, job), "Queued");
    let allocation = lab.place(job, TaskRange::one(0), &[a]);
    lab.run_to_end(a, allocation, NO_PROGRAM);
    assert_eq!(state(&lab, job), "Failed");
}

#[test]
fn a_path_missing_everywhere_uses_a_user_retry() {
    let mut lab = Lab::new();
    let nodes = ["a", "b", "c"].map(|name| lab.join(name, 4, &[]));
    let mut plan = in_directory("/share/tpyo");
    plan.retry.user = 1;
    let job = lab.submit(plan);
    let allocation = lab.place(job, TaskRange::one(0), &[nodes[0]]);
    lab.run_to_end(nodes[0], allocation, NO_DIRECTORY);
    for id in nodes {
        check_paths(&mut lab, id, &["/share/tpyo"]);
    }
    let status = lab.state.jobs[job].tasks.get(0).copied().unwrap();
    assert_eq!((state(&lab, job).as_str(), status.tries.user), ("Backoff", 1));
    assert_eq!(status.tries.elsewhere, None, "the node is not blamed");
}

#[test]
fn an_existing_program_that_never_starts_fails_the_job() {
    let mut lab = Lab::new();
    let nodes = ["a", "b", "c"].map(|name| lab.join(name, 4, &[]));
    let job = lab.submit(in_directory("/share"));
    let mut attempts = 0;
    while state(&lab, job) != "Failed" {
        let [(allocation, node)] = schedule(&mut lab)[..] else { panic!("it starts") };
        lab.run_to_end(node, allocation, NO_PROGRAM);
        attempts += 1;
        for id in nodes {
            check_paths(&mut lab, id, &[]);
        }
    }
    assert_eq!(attempts, ELSEWHERE_MAX + 1);
}

#[test]
fn an_earlier_level_decides_as_before() {
    let mut lab = Lab::at_level(feature::NODE_FAULTS);
    let [a, _] = ["a", "b"].map(|name| lab.join(name, 4, &[]));
    let refused = lab.submission(in_directory("/share"));
    let command = Command::Job(yard_core::command::JobCommand::Submit(Box::new(refused)));
    let refused = lab.refused(lab.user(), command);
    assert!(matches!(refused, Rejection::FeatureLevelTooLow { .. }), "{refused:?}");
    let job = lab.submit(single());
    let allocation = lab.place(job, TaskRange::one(0), &[a]);
    lab.run_to_end(a, allocation, NO_DIRECTORY);
    assert_eq!(state(&lab, job), "Failed");
}

#[test]
fn an_earlier_level_keeps_the_retry_counts_of_a_finished_task() {
    let mut lab = Lab::at_level(feature::NODE_FAULTS);
    let node = lab.join("a", 4, &[]);
    let job = lab.submit(single());
    let allocation = lab.place(job, TaskRange::one(0), &[node]);
    lab.run_to_end(node, allocation, ExitCause::NodeOutOfMemory);
    lab.wait(60_000);
    let allocation = lab.place(job, TaskRange::one(0), &[node]);
    lab.start(node, allocation, 1);
    lab.wait(RETRY_HEALTHY_MS + 1);
    lab.exit(node, allocation, ExitCause::Exited(0));
    let status = lab.state.jobs[job].tasks.get(0).copied().unwrap();
    assert_eq!((state(&lab, job).as_str(), status.tries.infra), ("Succeeded", 1));
}

#[test]
fn a_node_accepts_jobs_once_it_has_the_required_paths_of_its_pool() {
    let mut lab = Lab::new();
    let [a, b] = ["a", "b"].map(|name| lab.join(name, 1, &[]));
    let pool = lab.pool;
    let set = |needs: &[&str]| {
        let needs = Some(needs.iter().map(|path| (*path).to_string()).collect());
        Command::Holder(Holder::SetPool(pool, PoolChange { needs, ..PoolChange::default() }))
    };
    let refused = lab.refused(lab.user(), set(&["share"]));
    assert!(refused.to_string().contains("not a normalized absolute path"), "{refused}");
    lab.ok(lab.user(), set(&["/share"]));
    assert!(lab.state.nodes[a].unwell, "until it has checked the path");
    check_paths(&mut lab, a, &["/share"]);
    check_paths(&mut lab, b, &[]);
    assert_eq!([a, b].map(|id| lab.state.nodes[id].unwell), [true, false]);
    lab.submit(single());
    lab.submit(single());
    let started: Vec<_> = schedule(&mut lab).into_iter().map(|(_, node)| node).collect();
    assert_eq!(started, [b]);
    check_paths(&mut lab, a, &[]);
    assert_eq!(schedule(&mut lab).len(), 1);
    // An older client, which does not know `needs`, changes the pool's description.
    let described = PoolChange { description: "x".into(), ..PoolChange::default() };
    lab.ok(lab.user(), Command::Holder(Holder::SetPool(pool, described)));
    assert_eq!(lab.state.looks(a).len(), 1);
    lab.ok(lab.user(), set(&[]));
    assert!(lab.state.looks(a).is_empty() && !lab.state.nodes[a].unwell);
    assert_eq!(lab.state.pools[pool].set.needs, None);
}
