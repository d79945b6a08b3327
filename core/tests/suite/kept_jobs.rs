//! Finished jobs that stay in the state for their stored outputs, and the expiry of those.

use crate::support::*;
use yard_common::ExitCause;
use yard_common::id::*;
use yard_common::spec::JobSpec;
use yard_core::command::*;
use yard_core::compile::{CompileContext, compile};
use yard_core::feature;
use yard_core::limits::*;
use yard_core::sharing::QueueRules;

const DAY_MS: u64 = 24 * 3_600_000;

fn cluster_at(level: FeatureLevel) -> (TestCluster, NodeId) {
    let mut cluster = TestCluster::at_level(level);
    let node = add_node(&mut cluster);
    (cluster, node)
}

fn add_node(cluster: &mut TestCluster) -> NodeId {
    let node = cluster.join_node("keeper", NODE_CPU_COUNT, NO_GPUS);
    cluster.set_only_capability(node, capability::SAVE);
    node
}

fn submit(cluster: &mut TestCluster, actor: Actor, outputs: &str) -> Result<JobId, Rejection> {
    let spec = JobSpec::from_yaml(&format!("command: x\noutputs: {outputs}")).unwrap();
    let compiled = compile(&spec, &CompileContext::EMPTY);
    let submission = JobSubmission {
        spec: spec.to_json().into(),
        ..cluster.submission(compiled.restricted_to_level(cluster.state.feature_level))
    };
    let request_id = cluster.next_request_id();
    let id = cluster.state.jobs.next_id();
    let command = Command::Job(JobCommand::Submit(Box::new(submission)));
    cluster.apply(actor, Some(request_id), command).reply.map(|_| id)
}

fn run(cluster: &mut TestCluster, node: NodeId, outputs: &str) -> JobId {
    let job = submit(cluster, cluster.admin_actor(), outputs).unwrap();
    let allocation = cluster.place(job, TaskRange::one(0), &[node]);
    cluster.run_to_end(node, allocation, ExitCause::Exited(0));
    job
}

pub(crate) fn add_sample_records(cluster: &mut TestCluster) {
    let node = add_node(cluster);
    run(cluster, node, "{a: {keep: 7d}, b: {}}");
}

#[test]
fn only_jobs_with_stored_outputs_outlive_their_retention_even_if_they_finished_before_the_raise() {
    for level in [feature::FEATURE_LEVEL_MIN, feature::VERIFIED_RESULTS] {
        let (mut cluster, node) = cluster_at(level);
        let kept = ["[model]", "{a: /runs, b: {path: out}}"].map(|it| run(&mut cluster, node, it));
        for outputs in ["{}", "{a: /runs, b: {path: /out}}"] {
            run(&mut cluster, node, outputs);
        }
        let admin = cluster.admin_actor();
        let never_run = submit(&mut cluster, admin, "[model]").unwrap();
        cluster.cancel(never_run, None);
        if level < feature::VERIFIED_RESULTS {
            let raise = ClusterCommand::RaiseFeatureLevel(feature_level_raise(level.0 + 1));
            cluster.apply_ok(Actor::Leader, Command::Cluster(raise));
        }
        assert_eq!(cluster.state.evictable_jobs.len(), 3);
        cluster.advance_time(1_000 * DAY_MS);
        assert!(cluster.state.jobs.iter().map(|(id, _)| id).eq(kept));
        assert_eq!(cluster.state.unfinished_job_count(), 0);
        cluster.apply_job_command(JobCommand::Remove(kept[0]));
        assert_eq!((cluster.state.jobs.len(), cluster.state.kept_jobs.len()), (1, 1));
    }
}

#[test]
fn kept_jobs_do_not_delay_the_eviction_of_others() {
    let (mut cluster, node) = cluster_at(FEATURE_LEVEL_MAX);
    cluster.should_check_invariants = false;
    for _ in 0..=REMOVALS_PER_APPLY_MAX {
        run(&mut cluster, node, "[model]");
    }
    let other = run(&mut cluster, node, "{}");
    cluster.advance_time(FINISHED_JOB_RETENTION_MS);
    assert!(!cluster.state.jobs.contains(other));
    assert_eq!(cluster.state.jobs.len(), REMOVALS_PER_APPLY_MAX + 1);
}

#[test]
fn a_job_is_kept_until_its_last_output_expires() {
    let (mut cluster, node) = cluster_at(FEATURE_LEVEL_MAX);
    let forever = run(&mut cluster, node, "{a: {keep: 1d}, b: {}}");
    let rules = QueueRules { keep_default_ms: Some(50 * DAY_MS), ..QueueRules::NONE };
    let config = QueueConfig { rules: Some(rules.into()), ..QueueConfig::default() };
    let set_queue = Command::Config(ConfigCommand::SetQueue(cluster.queue, config));
    cluster.apply_ok(cluster.admin_actor(), set_queue);
    let outputs = ["{a: {keep: 1d}}", "{a: {keep: 40d}}", "[a]", "{a: {keep: 60d}, b: {}}"];
    let jobs = outputs.map(|outputs| run(&mut cluster, node, outputs));
    let finished_at_ms = cluster.now_ms;
    for (job, days) in jobs.into_iter().zip([30, 40, 50, 60]) {
        cluster.advance_time(finished_at_ms + days * DAY_MS - 1 - cluster.now_ms);
        assert!(cluster.state.jobs.contains(job), "{days}");
        cluster.advance_time(1);
        assert!(!cluster.state.jobs.contains(job), "{days}");
    }
    assert!(cluster.state.jobs.contains(forever));
}

#[test]
fn at_the_limit_only_new_jobs_that_store_files_are_refused() {
    let (mut cluster, node) = cluster_at(FEATURE_LEVEL_MAX);
    let admin = cluster.admin_actor();
    let bob = cluster.add_user("bob", vec![RoleGrant { workspace: None, role: Role::User }]);
    let job = run(&mut cluster, node, "[model]");
    // Pretend that the job has the weight of many.
    let set_weight = |cluster: &mut TestCluster, bytes| {
        cluster.state.kept_jobs.insert(cluster.admin, cluster.now_ms, job, bytes);
    };
    set_weight(&mut cluster, OWNER_KEPT_JOBS_BYTES_MAX);
    let message = submit(&mut cluster, admin, "[model]").unwrap_err().to_string();
    assert!(message.contains("owner") && message.contains("`yard rm`"), "{message}");
    submit(&mut cluster, admin, "{a: /runs}").unwrap();
    submit(&mut cluster, bob, "[model]").unwrap();
    set_weight(&mut cluster, KEPT_JOBS_BYTES_MAX);
    assert!(submit(&mut cluster, bob, "[model]").unwrap_err().to_string().contains("the cluster"));
    cluster.apply_job_command(JobCommand::Remove(job));
    submit(&mut cluster, admin, "[model]").unwrap();
}
