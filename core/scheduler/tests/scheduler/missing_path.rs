//! A missing path is the node's fault if other nodes have it. If no node has it, it is the user's
//! fault, and the job fails quickly.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::cause::PrepareStep;
use yard_common::id::*;
use yard_core::command::{
    AbsentPath, Actor, Command, ConfigCommand, NodeCommand, PathResult, PoolConfig, Rejection,
};
use yard_core::feature;
use yard_core::job::{CompiledJob, RequiredPaths};
use yard_core::limits::{
    MISSING_PATH_CHECK_TIMEOUT_MS, MISSING_PATH_RETENTION_MS, PARTLY_MISSING_PATH_RETENTION_MS,
    RELOCATIONS_MAX, RETRY_RESET_RUNTIME_MS,
};
use yard_scheduler::{Cache, SchedulerInputs, WorkBudget, explain, lint, plan};

const FIRST_TASK_INDEX: TaskIndex = 0;
const ONE_CPU: u64 = 1;
/// The last feature level before `REQUIRED_PATHS`.
const LEVEL_BEFORE_REQUIRED_PATHS: FeatureLevel = feature::replay::NODE_FAULTS;
const MISSING_WORKDIR_CAUSE: ExitCause = ExitCause::PrepareFailed(PrepareStep::Workdir);
/// The error number 2 is `ENOENT`.
const MISSING_PROGRAM_CAUSE: ExitCause = ExitCause::StartFailed(2);

fn job_in_directory(path: &str) -> CompiledJob {
    let required_paths = RequiredPaths {
        workdir: Some(path.into()),
        program: Some("/bin/bash".into()),
        inputs: None,
    };
    CompiledJob { required_paths: Some(required_paths), ..single_task_job() }
}

/// The state of a job's only task.
fn task_state(cluster: &TestCluster, job: JobId) -> String {
    cluster.task_states(job).trim_start_matches("0:").to_string()
}

/// Commits the next plan, and returns each new allocation with its first node.
fn schedule(cluster: &mut TestCluster) -> Vec<(AllocationId, NodeId)> {
    let mut cache = Cache::default();
    let inputs = SchedulerInputs::default();
    let result = plan(&mut cache, &cluster.state, cluster.now_ms, &inputs, WorkBudget::UNLIMITED);
    assert_eq!(lint(&cluster.state, cluster.now_ms, &inputs, &result), []);
    let first_new_id = cluster.state.allocations.next_id();
    cluster.apply_ok(Actor::Leader, Command::Plan(result.plan));
    let new_allocations = cluster.state.allocations.iter().filter(|(id, _)| *id >= first_new_id);
    new_allocations.map(|(id, allocation)| (id, allocation.assignments[0].node)).collect()
}

/// Reports the results of a node's path checks. `missing_directories` lists the directories that
/// the node lacks.
fn report_path_checks(cluster: &mut TestCluster, node: NodeId, missing_directories: &[&str]) {
    let absence_of = |path: &str| {
        let mut absences =
            missing_directories.iter().map(|directory| AbsentPath::not_found(directory));
        absences.find(|absence| absence.covers(path))
    };
    let checks = cluster.state.path_checks(node).into_iter();
    let results: Vec<PathResult> = checks
        .map(|check| PathResult { absent_path: absence_of(&check.path), check, since_wall_ms: 0 })
        .collect();
    let path_results = Some(results).filter(|results| !results.is_empty());
    let inventory = yard_core::command::Inventory {
        path_results,
        ..(*cluster.state.nodes[node].inventory).clone()
    };
    cluster.apply_ok(
        Actor::Node(node),
        Command::Node(NodeCommand::UpdateInventory { node, inventory }),
    );
}

/// The nodes and missing paths in a job's explanation, as text.
fn explained_missing_paths(cluster: &TestCluster, job: JobId) -> String {
    let explanation =
        explain(&cluster.state, cluster.now_ms, &SchedulerInputs::default(), job, FIRST_TASK_INDEX)
            .unwrap();
    let node_lists =
        explanation.constraints.into_iter().filter_map(|constraint| match constraint {
            yard_scheduler::Constraint::MissingPaths(nodes) => Some(nodes),
            _ => None,
        });
    let nodes = node_lists
        .flatten()
        .map(|(id, absent_path)| format!("{}: {absent_path}", cluster.state.nodes[id].name));
    nodes.collect::<Vec<_>>().join("; ")
}

#[test]
fn a_path_missing_on_one_node_moves_the_job_without_using_a_retry() {
    let mut cluster = TestCluster::new();
    let [node_without_share, busy_node, other_busy_node] =
        ["n1", "n2", "n3"].map(|name| cluster.join_node(name, ONE_CPU, NO_GPUS));
    for node in [busy_node, other_busy_node] {
        let job = cluster.submit(single_task_job());
        cluster.place(job, TaskRange::one(0), &[node]);
    }
    let job = cluster.submit(job_in_directory("/share/ann/run"));
    let [(allocation, node)] = schedule(&mut cluster)[..] else { panic!("one attempt starts") };
    assert_eq!(node, node_without_share);
    cluster.run_to_end(node_without_share, allocation, MISSING_WORKDIR_CAUSE);
    assert_eq!(
        task_state(&cluster, job),
        "Backoff",
        "other nodes check the path, even if they are full"
    );
    report_path_checks(&mut cluster, node_without_share, &["/share"]);
    assert_eq!(task_state(&cluster, job), "Backoff");
    report_path_checks(&mut cluster, busy_node, &[]);
    assert_eq!(task_state(&cluster, job), "Queued", "another node has the path");
    let status = cluster.state.jobs[job].tasks.get(0).copied().unwrap();
    assert_eq!((status.retry_counts.user, status.retry_counts.infra), (0, 0));

    // Any other job that needs the file share avoids the node without it. Jobs that do not need it
    // still run there.
    let second_job = cluster.submit(job_in_directory("/share/bob"));
    assert_eq!(schedule(&mut cluster), []);
    let explanation = explained_missing_paths(&cluster, second_job);
    assert!(explanation.contains("n1: /share is not there"), "{explanation}");
    let local_job = cluster.submit(job_in_directory("/tmp"));
    let [(allocation, node)] = schedule(&mut cluster)[..] else { panic!("one attempt starts") };
    assert_eq!(node, node_without_share);
    cluster.run_to_end(node_without_share, allocation, ExitCause::Exited(0));
    assert_eq!(task_state(&cluster, local_job), "Succeeded");
    // The node is reported as lacking a path that is common on other nodes, but is not cordoned.
    assert_eq!(cluster.state.common_paths_missing_on(node_without_share).count(), 1);
    assert!(!cluster.state.nodes[node_without_share].is_cordoned);

    // The file share is mounted again.
    report_path_checks(&mut cluster, node_without_share, &[]);
    let [(allocation, node)] = schedule(&mut cluster)[..] else { panic!("one attempt starts") };
    assert_eq!((node, cluster.state.allocations[allocation].job), (node_without_share, job));
    assert!(
        cluster.state.missing_paths.is_empty() && cluster.state.path_checks(busy_node).is_empty()
    );
}

#[test]
fn a_path_missing_everywhere_fails_the_job_after_few_checks() {
    let mut cluster = TestCluster::new();
    let nodes: Vec<_> =
        (0..9).map(|index| cluster.join_node(&format!("n{index}"), ONE_CPU, NO_GPUS)).collect();
    let job = cluster.submit(job_in_directory("/share/tpyo"));
    let [(allocation, node)] = schedule(&mut cluster)[..] else { panic!("one attempt starts") };
    cluster.run_to_end(node, allocation, MISSING_WORKDIR_CAUSE);
    let checking_nodes: Vec<_> =
        nodes.iter().copied().filter(|id| !cluster.state.path_checks(*id).is_empty()).collect();
    assert_eq!(checking_nodes.len(), 3, "the failed node and two others");
    for id in checking_nodes {
        report_path_checks(&mut cluster, id, &["/share/tpyo"]);
    }
    assert_eq!(task_state(&cluster, job), "Failed", "without a second attempt");
    assert_eq!(cluster.state.jobs[job].tasks.get(0).unwrap().attempt, AttemptNumber(1));
    // The next job fails immediately, from the recorded results.
    let second_job = cluster.submit(job_in_directory("/share/tpyo"));
    let [(allocation, node)] = schedule(&mut cluster)[..] else { panic!("one attempt starts") };
    cluster.run_to_end(node, allocation, MISSING_WORKDIR_CAUSE);
    assert_eq!(task_state(&cluster, second_job), "Failed");
    assert!(nodes.iter().all(|id| cluster.state.common_paths_missing_on(*id).next().is_none()));
    // The record of the missing path expires.
    cluster.advance_time(MISSING_PATH_RETENTION_MS);
    assert!(cluster.state.missing_paths.is_empty());
}

/// If one of several inputs is missing, other nodes check only that one.
#[test]
fn a_job_moves_to_a_node_that_has_its_inputs() {
    let mut cluster = TestCluster::new();
    let [node_without_input, node_with_input] =
        ["n1", "n2"].map(|name| cluster.join_node(name, ONE_CPU, NO_GPUS));
    // An optional input is not checked, so its path is empty.
    let optional_input = "";
    let inputs = Some(["/tmp/a", optional_input, "/sets/b"].map(Into::into).into());
    let required_paths = Some(RequiredPaths { workdir: None, program: None, inputs });
    let job = cluster.submit(CompiledJob { required_paths, ..single_task_job() });
    let [(allocation, node)] = schedule(&mut cluster)[..] else { panic!("one attempt starts") };
    assert_eq!(node, node_without_input);
    // The input at index 2, `/sets/b`, is missing.
    cluster.run_to_end(node_without_input, allocation, ExitCause::InputMissing(2));
    let checked_paths: Vec<_> =
        cluster.state.path_checks(node_with_input).into_iter().map(|check| check.path).collect();
    assert_eq!(checked_paths, ["/sets/b".into()]);
    report_path_checks(&mut cluster, node_with_input, &[]);
    assert_eq!(task_state(&cluster, job), "Queued");
    let [(_, node)] = schedule(&mut cluster)[..] else { panic!("a second attempt starts") };
    assert_eq!(node, node_with_input);
}

/// Runs a job that fails on `node` because its directory is missing.
fn fail_with_missing_directory(cluster: &mut TestCluster, node: NodeId, path: &str) -> JobId {
    let job = cluster.submit(job_in_directory(path));
    let allocation = cluster.place(job, TaskRange::one(0), &[node]);
    cluster.run_to_end(node, allocation, MISSING_WORKDIR_CAUSE);
    job
}

#[test]
fn record_of_a_path_that_only_some_nodes_lack_expires_after_a_day() {
    let mut cluster = TestCluster::new();
    let [node_a, node_b] = ["a", "b"].map(|name| cluster.join_node(name, NODE_CPU_COUNT, NO_GPUS));
    for path in ["/tmp/run1", "/tmp/run2"] {
        fail_with_missing_directory(&mut cluster, node_a, path);
        report_path_checks(&mut cluster, node_a, &["/tmp/run1", "/tmp/run2"]);
        report_path_checks(&mut cluster, node_b, &[]);
    }
    assert_eq!(&*cluster.state.path_checks(node_a)[0].path, "/tmp/run2", "the latest first");
    cluster.advance_time(PARTLY_MISSING_PATH_RETENTION_MS - 1);
    assert_eq!(cluster.state.path_checks(node_a).len(), 2);
    cluster.advance_time(1);
    assert!(cluster.state.missing_paths.is_empty() && cluster.state.path_checks(node_b).is_empty());
}

#[test]
fn node_that_never_reports_its_path_check_is_used_again_after_the_retention_period() {
    let mut cluster = TestCluster::new();
    let [unreporting_node, node_a, node_b] =
        ["unreporting", "a", "b"].map(|name| cluster.join_node(name, NODE_CPU_COUNT, NO_GPUS));
    fail_with_missing_directory(&mut cluster, unreporting_node, "/share");
    let job = fail_with_missing_directory(&mut cluster, node_a, "/share");
    report_path_checks(&mut cluster, node_a, &["/share"]);
    report_path_checks(&mut cluster, node_b, &[]);
    let nodes_lacking_path = |cluster: &TestCluster| -> Vec<NodeId> {
        cluster
            .state
            .nodes_lacking_paths(&cluster.state.jobs[job])
            .into_iter()
            .map(|(id, _)| id)
            .collect()
    };
    assert_eq!(nodes_lacking_path(&cluster), [unreporting_node, node_a]);
    cluster.advance_time(MISSING_PATH_RETENTION_MS);
    assert_eq!(nodes_lacking_path(&cluster), [node_a]);
}

#[test]
fn a_gang_fails_quickly_if_only_one_node_has_its_directory() {
    let mut cluster = TestCluster::new();
    let nodes = ["a", "b", "c"].map(|name| cluster.join_node(name, NODE_CPU_COUNT, NO_GPUS));
    let required_paths = job_in_directory("/home/ann/run").required_paths;
    let node_count = 2;
    let job = cluster.submit(CompiledJob { required_paths, ..gang_of(node_count, NODE_CPU_COUNT) });
    while task_state(&cluster, job) != "Failed" {
        let [(allocation, _)] = schedule(&mut cluster)[..] else { panic!("one attempt starts") };
        let assignments = cluster.state.allocations[allocation].assignments.clone();
        let failing_node = assignments
            .iter()
            .map(|assignment| assignment.node)
            .find(|node| *node != nodes[0])
            .unwrap();
        cluster.report_exited(failing_node, allocation, MISSING_WORKDIR_CAUSE);
        for assignment in assignments {
            cluster.report_reaped(assignment.node, allocation);
        }
        report_path_checks(&mut cluster, nodes[0], &[]);
        report_path_checks(&mut cluster, nodes[1], &["/home/ann"]);
        report_path_checks(&mut cluster, nodes[2], &["/home/ann"]);
    }
    assert!(cluster.state.jobs[job].tasks.get(0).unwrap().attempt <= AttemptNumber(2));
}

#[test]
fn a_path_missing_on_the_only_node_fails_the_job() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("n1", NODE_CPU_COUNT, NO_GPUS);
    let job = cluster.submit(job_in_directory("/share/tpyo"));
    let allocation = cluster.place(job, TaskRange::one(0), &[node]);
    cluster.run_to_end(node, allocation, MISSING_WORKDIR_CAUSE);
    assert_eq!(task_state(&cluster, job), "Failed");
}

#[test]
fn an_unanswered_path_check_times_out() {
    let mut cluster = TestCluster::new();
    let [node_a, _unresponsive] =
        ["a", "b"].map(|name| cluster.join_node(name, NODE_CPU_COUNT, NO_GPUS));
    let job = cluster.submit(job_in_directory("/share/tpyo"));
    let allocation = cluster.place(job, TaskRange::one(0), &[node_a]);
    cluster.run_to_end(node_a, allocation, MISSING_PROGRAM_CAUSE);
    cluster.advance_time(MISSING_PATH_CHECK_TIMEOUT_MS);
    assert_eq!(task_state(&cluster, job), "Queued");
    let allocation = cluster.place(job, TaskRange::one(0), &[node_a]);
    cluster.run_to_end(node_a, allocation, MISSING_PROGRAM_CAUSE);
    assert_eq!(task_state(&cluster, job), "Failed");
}

#[test]
fn a_path_missing_everywhere_uses_a_user_retry() {
    let mut cluster = TestCluster::new();
    let nodes = ["a", "b", "c"].map(|name| cluster.join_node(name, NODE_CPU_COUNT, NO_GPUS));
    let mut compiled = job_in_directory("/share/tpyo");
    compiled.retry.user = 1;
    let job = cluster.submit(compiled);
    let allocation = cluster.place(job, TaskRange::one(0), &[nodes[0]]);
    cluster.run_to_end(nodes[0], allocation, MISSING_WORKDIR_CAUSE);
    for id in nodes {
        report_path_checks(&mut cluster, id, &["/share/tpyo"]);
    }
    let status = cluster.state.jobs[job].tasks.get(0).copied().unwrap();
    assert_eq!((task_state(&cluster, job).as_str(), status.retry_counts.user), ("Backoff", 1));
    assert_eq!(status.retry_counts.relocation_count, None, "the node is not blamed");
}

/// A *relocation* is the move of a task to another node because of a missing path. Here every path
/// check succeeds, but the program never starts.
#[test]
fn job_fails_at_the_relocation_limit_if_path_checks_find_a_program_that_cannot_start() {
    let mut cluster = TestCluster::new();
    let nodes = ["a", "b", "c"].map(|name| cluster.join_node(name, NODE_CPU_COUNT, NO_GPUS));
    let job = cluster.submit(job_in_directory("/share"));
    let mut attempt_count = 0;
    while task_state(&cluster, job) != "Failed" {
        let [(allocation, node)] = schedule(&mut cluster)[..] else { panic!("one attempt starts") };
        cluster.run_to_end(node, allocation, MISSING_PROGRAM_CAUSE);
        attempt_count += 1;
        for id in nodes {
            report_path_checks(&mut cluster, id, &[]);
        }
    }
    assert_eq!(attempt_count, RELOCATIONS_MAX + 1);
}

#[test]
fn missing_path_fails_the_job_below_the_required_paths_feature_level() {
    let mut cluster = TestCluster::at_level(LEVEL_BEFORE_REQUIRED_PATHS);
    let [node_a, _] = ["a", "b"].map(|name| cluster.join_node(name, NODE_CPU_COUNT, NO_GPUS));
    let submission = cluster.submission(job_in_directory("/share"));
    let command = Command::Job(yard_core::command::JobCommand::Submit(Box::new(submission)));
    let rejection = cluster.apply_refused(cluster.admin_actor(), command);
    assert!(matches!(rejection, Rejection::FeatureLevelTooLow { .. }), "{rejection:?}");
    let job = cluster.submit(single_task_job());
    let allocation = cluster.place(job, TaskRange::one(0), &[node_a]);
    cluster.run_to_end(node_a, allocation, MISSING_WORKDIR_CAUSE);
    assert_eq!(task_state(&cluster, job), "Failed");
}

/// The second attempt runs long enough to reset the count of infrastructure retries. The count is
/// kept nevertheless, because that attempt finishes the task. This rule is the same at every
/// feature level. The test checks it at the level before required paths were added.
#[test]
fn finished_task_keeps_its_retry_counts() {
    let mut cluster = TestCluster::at_level(LEVEL_BEFORE_REQUIRED_PATHS);
    let node = cluster.join_node("a", NODE_CPU_COUNT, NO_GPUS);
    let job = cluster.submit(single_task_job());
    let allocation = cluster.place(job, TaskRange::one(0), &[node]);
    cluster.run_to_end(node, allocation, ExitCause::NodeOutOfMemory);
    cluster.advance_time(60_000);
    let allocation = cluster.place(job, TaskRange::one(0), &[node]);
    cluster.report_started(node, allocation, ONE_TASK);
    cluster.advance_time(RETRY_RESET_RUNTIME_MS + 1);
    cluster.report_exited(node, allocation, ExitCause::Exited(0));
    let status = cluster.state.jobs[job].tasks.get(0).copied().unwrap();
    assert_eq!((task_state(&cluster, job).as_str(), status.retry_counts.infra), ("Succeeded", 1));
}

#[test]
fn a_node_accepts_jobs_once_it_has_the_required_paths_of_its_pool() {
    let mut cluster = TestCluster::new();
    let [node_a, node_b] = ["a", "b"].map(|name| cluster.join_node(name, ONE_CPU, NO_GPUS));
    let pool = cluster.pool;
    let require_paths = |paths: &[&str]| {
        // `required_mounts` is the setting for the paths that a pool requires.
        let required_mounts = Some(paths.iter().map(|path| (*path).to_string()).collect());
        Command::Config(ConfigCommand::SetPool(
            pool,
            PoolConfig { required_mounts, ..PoolConfig::default() },
        ))
    };
    let rejection = cluster.apply_refused(cluster.admin_actor(), require_paths(&["share"]));
    assert!(rejection.to_string().contains("not a normalized absolute path"), "{rejection}");
    cluster.apply_ok(cluster.admin_actor(), require_paths(&["/share"]));
    assert!(cluster.state.nodes[node_a].is_unhealthy, "until it has checked the path");
    report_path_checks(&mut cluster, node_a, &["/share"]);
    report_path_checks(&mut cluster, node_b, &[]);
    assert_eq!([node_a, node_b].map(|id| cluster.state.nodes[id].is_unhealthy), [true, false]);
    cluster.submit(single_task_job());
    cluster.submit(single_task_job());
    let used_nodes: Vec<_> = schedule(&mut cluster).into_iter().map(|(_, node)| node).collect();
    assert_eq!(used_nodes, [node_b]);
    report_path_checks(&mut cluster, node_a, &[]);
    assert_eq!(schedule(&mut cluster).len(), 1);
    // An older client, which omits `required_mounts`, changes the pool's description. The pool must
    // keep its required paths.
    let description_change = PoolConfig { description: "x".into(), ..PoolConfig::default() };
    cluster.apply_ok(
        cluster.admin_actor(),
        Command::Config(ConfigCommand::SetPool(pool, description_change)),
    );
    assert_eq!(cluster.state.path_checks(node_a).len(), 1);
    cluster.apply_ok(cluster.admin_actor(), require_paths(&[]));
    assert!(
        cluster.state.path_checks(node_a).is_empty() && !cluster.state.nodes[node_a].is_unhealthy
    );
    assert_eq!(cluster.state.pools[pool].settings.required_mounts, None);
}
