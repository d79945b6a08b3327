//! `singleton` jobs, and the limit on the arrays that wait for one array by index.

use crate::support::*;
use proptest::collection::vec;
use proptest::prelude::*;
use yard_common::ExitCause;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::feature;
use yard_core::job::{CompiledJob, Dependencies};
use yard_core::limits::PER_INDEX_DEPENDENTS_MAX;

fn named(name: &str, is_singleton: bool) -> CompiledJob {
    let singleton_marker = is_singleton.then_some(true);
    CompiledJob { name: name.into(), singleton_marker, ..single_task_job() }
}

fn try_submit(cluster: &mut TestCluster, compiled: CompiledJob) -> Result<Reply, Rejection> {
    let request_id = cluster.next_request_id();
    let command = Command::Job(JobCommand::Submit(Box::new(cluster.submission(compiled))));
    cluster.apply(cluster.admin_actor(), Some(request_id), command).reply
}

#[test]
fn a_singleton_also_waits_for_a_later_namesake_that_has_started() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, NO_GPUS);
    let first = cluster.submit(named("s", false));
    let singleton = cluster.submit(named("s", true));
    let later = cluster.submit(named("s", false));
    let allocations = [first, later].map(|job| cluster.place(job, TaskRange::one(0), &[node]));
    for (allocation, expected) in allocations.into_iter().zip(["0:Blocked", "0:Queued"]) {
        cluster.run_to_end(node, allocation, ExitCause::Exited(1));
        cluster.advance_time(1);
        assert_eq!(cluster.task_states(singleton), expected);
    }
}

#[test]
fn a_released_singleton_waits_for_a_namesake_that_has_started_during_its_hold() {
    let mut cluster = TestCluster::new();
    let node = cluster.join_node("a", 4, NO_GPUS);
    let singleton = cluster.submit(CompiledJob { starts_held: true, ..named("s", true) });
    let later = cluster.submit(named("s", false));
    let allocation = cluster.place(later, TaskRange::one(0), &[node]);
    cluster.apply_job_command(JobCommand::Release(singleton));
    assert_eq!(cluster.task_states(singleton), "0:Blocked");
    cluster.run_to_end(node, allocation, ExitCause::Exited(0));
    cluster.advance_time(1);
    assert_eq!(cluster.task_states(singleton), "0:Queued");
}

#[test]
fn a_singleton_tells_original_names_apart() {
    let mut cluster = TestCluster::new();
    for (hash, expected) in
        [(Some(1), "0:Queued"), (Some(2), "0:Queued"), (Some(1), "0:Blocked"), (None, "0:Blocked")]
    {
        let job = cluster.submit(CompiledJob { original_name_hash: hash, ..named("s", true) });
        assert_eq!(cluster.task_states(job), expected, "{hash:?}");
    }
}

#[test]
fn a_singleton_ignores_other_names_and_other_users() {
    let mut cluster = TestCluster::new();
    let ann = cluster.add_user("ann", vec![RoleGrant { role: Role::User, workspace: None }]);
    cluster.submit_as(ann, named("s", false));
    cluster.submit(named("other", false));
    let singleton = cluster.submit(named("s", true));
    assert_eq!(cluster.task_states(singleton), "0:Queued");
}

#[test]
fn a_singleton_needs_its_feature_level() {
    let mut cluster = TestCluster::at_level(feature::replay::LARGE_CHECKPOINTS);
    let rejection = try_submit(&mut cluster, named("s", true)).unwrap_err();
    assert!(rejection.to_string().contains("needs feature level 30"), "{rejection}");
}

#[test]
fn only_arrays_that_wait_by_index_count_toward_their_limit() {
    for (level, expected_count) in [
        (feature::replay::LARGE_CHECKPOINTS, 0),
        (feature::replay::PERSONAL_SECRETS, PER_INDEX_DEPENDENTS_MAX),
    ] {
        let mut cluster = TestCluster::at_level(level);
        let array = cluster.submit(array_of(2));
        for _ in 0..PER_INDEX_DEPENDENTS_MAX {
            let dependencies = Dependencies { on_success: vec![array], ..Dependencies::default() };
            cluster.submit(CompiledJob { dependencies, ..single_task_job() });
        }
        let dependencies = Dependencies { per_index: vec![array], ..Dependencies::default() };
        let by_index = CompiledJob { dependencies, ..array_of(2) };
        let results =
            (0..=PER_INDEX_DEPENDENTS_MAX).map(|_| try_submit(&mut cluster, by_index.clone()));
        assert_eq!(results.filter(Result::is_ok).count(), expected_count, "level {level}");
    }
}

/// An operation on the job whose index among the submitted ones is the number, modulo their count.
#[derive(Clone, Debug)]
enum Operation {
    Submit { has_other_name: bool, is_singleton: bool, after: Option<usize> },
    Start(usize),
    Finish(usize),
}

fn operation() -> impl Strategy<Value = Operation> {
    let submit = |(has_other_name, is_singleton, after)| Operation::Submit {
        has_other_name,
        is_singleton,
        after,
    };
    prop_oneof![
        (proptest::bool::weighted(0.2), any::<bool>(), any::<Option<usize>>()).prop_map(submit),
        any::<usize>().prop_map(Operation::Start),
        any::<usize>().prop_map(Operation::Finish),
    ]
}

/// The rule, by a scan of all jobs.
fn must_wait(cluster: &TestCluster, id: JobId) -> bool {
    let name = &cluster.state.jobs[id].compiled.name;
    cluster.state.jobs.iter().any(|(other_id, job)| {
        let is_ahead = other_id < id || other_id > id && job.allocation_count > 0;
        job.compiled.name == *name && !job.state.is_terminal() && is_ahead
    })
}

proptest! {
    /// The test cluster also checks the state's invariants after each command.
    #[test]
    fn a_singleton_is_released_exactly_when_no_namesake_is_ahead(
        operations in vec(operation(), 1..40)
    ) {
        let mut cluster = TestCluster::new();
        let node = cluster.join_node("a", 64, NO_GPUS);
        let mut jobs = vec![(cluster.submit(named("s", false)), None)];
        let mut waiting = Vec::new();
        for operation in operations {
            match operation {
                Operation::Submit { has_other_name, is_singleton, after } => {
                    let mut job = named(if has_other_name { "t" } else { "s" }, is_singleton);
                    let dependency = after.map(|index| jobs[index % jobs.len()].0);
                    job.dependencies.on_any_outcome.extend(dependency);
                    let id = cluster.submit(job);
                    jobs.push((id, None));
                    waiting.extend(is_singleton.then_some(id));
                }
                Operation::Start(index) => {
                    let index = index % jobs.len();
                    let (id, allocation) = &mut jobs[index];
                    if cluster.task_states(*id) == "0:Queued" {
                        *allocation = Some(cluster.place(*id, TaskRange::one(0), &[node]));
                    }
                }
                Operation::Finish(index) => {
                    let index = index % jobs.len();
                    let (id, allocation) = &mut jobs[index];
                    if let Some(allocation) = allocation.take() {
                        cluster.run_to_end(node, allocation, ExitCause::Exited(0));
                    } else if !cluster.state.jobs[*id].state.is_terminal() {
                        cluster.cancel(*id, None);
                    }
                }
            }
            cluster.advance_time(1);
            waiting.retain(|id| !cluster.state.jobs[*id].state.is_terminal());
            for id in &waiting {
                let waits = cluster.state.jobs[*id].blockers.awaited_namesake.is_some();
                prop_assert_eq!(waits, must_wait(&cluster, *id), "job {}", id);
                prop_assert!(!waits || cluster.task_states(*id) == "0:Blocked");
            }
            waiting.retain(|id| must_wait(&cluster, *id));
        }
    }
}
