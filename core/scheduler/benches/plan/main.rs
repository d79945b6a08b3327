//! Measures the duration of scheduling rounds, and prints `name value unit` lines. The cases in
//! this file print the best of several runs, since other load on the machine can only add to the
//! time. The module `policies` has a case with every policy enabled.
//!
//! All cases have 10,000 nodes and 100,000 pending jobs or tasks. *Cold* rounds start with an empty
//! cache, and are measured when the plan reaches its size limit, when all jobs wait, when quotas
//! block all jobs, when all time limits differ, and for one large array. *Warm* rounds reuse the
//! cache after one event: a submission, an exit or a drain.

// A benchmark measures time, which the scheduler itself may not do.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, unused_crate_dependencies)]

mod policies;

use std::time::Instant;
use support::*;
use yard_common::amount::Amounts;
use yard_common::gpu::{GpuQuantity, GpuRequest};
use yard_common::id::*;
use yard_core::agent::ReportKind;
use yard_core::command::*;
use yard_core::job::{CompiledJob, RequestedAmount};
use yard_core_support as support;
use yard_scheduler::{Cache, RoundResult, SchedulerInputs, WorkBudget, explain, plan};

const NODE_COUNT: u32 = 10_000;
const JOB_COUNT: u32 = 100_000;
const RUN_COUNT: usize = 9;

/// The time limits of the submitted jobs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TimeLimits {
    None,
    /// Every job has its own limit, and so its own job class.
    AllDifferent,
}

fn main() {
    // The argument selects one case by its name, such as `unlike` for time limits that all differ,
    // or `limited` for exhausted quotas. Without an argument, all cases run.
    let selected_case = std::env::args().nth(1).filter(|argument| !argument.starts_with('-'));
    let cases: [(&str, fn()); 6] = [
        ("policies", policies::measure_with_all_policies),
        ("fill", measure_full_plan),
        ("busy", || measure_busy_cluster(TimeLimits::None)),
        ("unlike", || measure_busy_cluster(TimeLimits::AllDifferent)),
        ("limited", measure_exhausted_quotas),
        ("array", measure_large_array),
    ];
    for (name, case) in cases {
        if selected_case.as_deref().is_none_or(|selected_case| selected_case == name) {
            case();
        }
    }
}

fn print_best_time(name: &str, times_ms: Vec<f64>) {
    let best_ms = times_ms.into_iter().min_by(f64::total_cmp).expect("there were runs");
    println!("{name} {best_ms:.3} ms");
}

/// Returns the result of `work`, and how many milliseconds it took.
fn timed<T>(work: impl FnOnce() -> T) -> (T, f64) {
    let started_at = Instant::now();
    let result = work();
    (result, started_at.elapsed().as_secs_f64() * 1000.0)
}

/// The duration of one round with an empty cache, in milliseconds.
fn time_cold_round(cluster: &TestCluster) -> f64 {
    let (_, elapsed_ms) = timed(|| run_round(cluster, &mut Cache::default()));
    elapsed_ms
}

fn run_round(cluster: &TestCluster, cache: &mut Cache) -> RoundResult {
    plan(cache, &cluster.state, cluster.now_ms, &SchedulerInputs::default(), WorkBudget::UNLIMITED)
}

/// Measures rounds with an empty cache.
fn measure_cold(name: &str, cluster: &TestCluster) {
    let times_ms = (0..RUN_COUNT).map(|_| time_cold_round(cluster));
    print_best_time(name, times_ms.collect());
}

/// Measures rounds with a warm cache, each after one event. Committing the plan is not timed.
fn measure_warm(
    name: &str,
    cluster: &mut TestCluster,
    cache: &mut Cache,
    mut cause_event: impl FnMut(&mut TestCluster, usize),
) {
    let _ = run_round(cluster, cache);
    let times_ms = (0..RUN_COUNT).map(|run_index| {
        cause_event(cluster, run_index);
        let (result, elapsed_ms) = timed(|| run_round(cluster, cache));
        commit_plan(cluster, result);
        elapsed_ms
    });
    let times_ms = times_ms.collect();
    print_best_time(name, times_ms);
}

fn commit_plan(cluster: &mut TestCluster, result: RoundResult) {
    if !result.plan.is_empty() {
        cluster.apply_ok(Actor::Leader, Command::Plan(result.plan));
    }
}

/// A cluster with nodes of three kinds: with eight H100, four A100, or no GPU.
fn new_cluster() -> TestCluster {
    let mut cluster = TestCluster::new();
    cluster.should_check_invariants = false;
    for index in 0..NODE_COUNT {
        let gpus: &[&str] = match index % 5 {
            0..=2 => &["h100"; 8],
            3 => &["a100"; 4],
            _ => &[],
        };
        let cpu_count = 64;
        cluster.join_node(&format!("n{index}"), cpu_count, gpus);
    }
    cluster
}

fn add_users(cluster: &mut TestCluster, count: u32) -> Vec<PrincipalId> {
    let mut ids = Vec::new();
    for index in 0..count {
        let grants = vec![RoleGrant { workspace: None, role: Role::Admin }];
        let add_user =
            AccessCommand::AddUser { name: format!("u{index}"), unix_login: None, grants };
        cluster.apply_ok(cluster.admin_actor(), Command::Access(add_user));
        ids.push(cluster.state.principals.find(&format!("u{index}")).expect("just added"));
    }
    ids
}

/// A job whose size and priority depend on `kind`. There are seven task shapes, from a few CPUs to
/// a gang of 16 whole nodes, and three priorities.
fn job_of_kind(kind: u32) -> CompiledJob {
    let mut compiled = single_task_job();
    let group = &mut compiled.shape.groups[0];
    let (node_count, cpus, gpus) = match kind % 10 {
        0 => (1, 4, GpuQuantity::Part(5_000)),
        1..=3 => (1, 8, GpuQuantity::Whole(1)),
        4 | 5 => (1, 16, GpuQuantity::Whole(2)),
        6 => (1, 32, GpuQuantity::Whole(4)),
        7 => (1, 64, GpuQuantity::Whole(8)),
        8 => (16, 64, GpuQuantity::Whole(8)),
        _ => (1, 4, GpuQuantity::None),
    };
    group.nodes_min = node_count;
    group.nodes_max = node_count;
    group.cpus = RequestedAmount::Exactly(cpus * 1000);
    group.memory = RequestedAmount::Exactly(GIB);
    group.gpus = GpuRequest { count: gpus, ..GpuRequest::NONE };
    compiled.priority = (kind / 10 % 3) as i32;
    compiled
}

fn submit_as(cluster: &mut TestCluster, owner: PrincipalId, compiled: CompiledJob) {
    let submission = cluster.submission(compiled);
    let request_id = cluster.next_request_id();
    let command = Command::Job(JobCommand::Submit(Box::new(submission)));
    let reply = cluster.apply(Actor::User(owner), Some(request_id), command).reply;
    assert!(reply.is_ok(), "{reply:?}");
}

/// Submits `JOB_COUNT` jobs of all kinds, spread over `owners`.
fn submit_job_backlog(cluster: &mut TestCluster, owners: &[PrincipalId], time_limits: TimeLimits) {
    for index in 0..JOB_COUNT {
        let mut compiled = job_of_kind(index);
        if time_limits == TimeLimits::AllDifferent {
            compiled.time_limit_ms = Some(3_600_000 + u64::from(index));
        }
        submit_as(cluster, owners[index as usize / 10 % owners.len()], compiled);
    }
}

/// Starts an exclusive job on every node.
fn occupy_all_nodes(cluster: &mut TestCluster) {
    for _ in 0..NODE_COUNT {
        let mut exclusive_job = single_task_job();
        exclusive_job.shape.is_exclusive = true;
        exclusive_job.priority = 100;
        cluster.submit(exclusive_job);
    }
    let mut cache = Cache::default();
    loop {
        let result = run_round(cluster, &mut cache);
        if result.plan.is_empty() {
            return;
        }
        commit_plan(cluster, result);
    }
}

/// Finishes the first remaining allocation, which frees its node.
fn finish_first_allocation(cluster: &mut TestCluster) {
    let (allocation_id, allocation) =
        cluster.state.allocations.iter().next().expect("something runs");
    let node = allocation.assignments[0].node;
    cluster.run_to_end(node, allocation_id, yard_common::ExitCause::Exited(0));
}

/// Measures a round on an idle cluster, which places jobs until the plan reaches its size limit.
fn measure_full_plan() {
    let mut cluster = new_cluster();
    let owners = add_users(&mut cluster, 20);
    submit_job_backlog(&mut cluster, &owners, TimeLimits::None);
    let result = run_round(&cluster, &mut Cache::default());
    println!("plan_fill_placements {} count", result.plan.placements.len());
    measure_cold("plan_fill_cold", &cluster);
}

/// Measures rounds in which every node is busy, so that all pending jobs wait.
fn measure_busy_cluster(time_limits: TimeLimits) {
    let prefix = match time_limits {
        TimeLimits::None => "plan_busy",
        TimeLimits::AllDifferent => "plan_unlike",
    };
    let mut cluster = new_cluster();
    let owners = add_users(&mut cluster, 20);
    occupy_all_nodes(&mut cluster);
    submit_job_backlog(&mut cluster, &owners, time_limits);
    if time_limits == TimeLimits::AllDifferent {
        // A planned drain makes the time limits matter: a job may use that node only if it finishes
        // before the drain.
        let schedule =
            DrainSchedule { delay_ms: 90 * 24 * 3_600_000, grace_ms: None, reason: String::new() };
        cluster.apply_ok(
            cluster.admin_actor(),
            Command::Node(NodeCommand::Drain { node: NodeId(5), schedule }),
        );
    }
    measure_cold(&format!("{prefix}_cold"), &cluster);
    let mut cache = Cache::default();
    let metric_name = |event: &str| format!("{prefix}_after_{event}");
    measure_warm(&metric_name("submit"), &mut cluster, &mut cache, |cluster, run_index| {
        cluster.submit(job_of_kind(run_index as u32));
    });
    measure_warm(&metric_name("end"), &mut cluster, &mut cache, |cluster, _| {
        finish_first_allocation(cluster)
    });
    measure_warm(&metric_name("drain"), &mut cluster, &mut cache, |cluster, run_index| {
        let schedule = DrainSchedule { delay_ms: 0, grace_ms: None, reason: String::new() };
        let node = NodeId(9_000 + run_index as u32);
        cluster
            .apply_ok(cluster.admin_actor(), Command::Node(NodeCommand::Drain { node, schedule }));
    });
    if time_limits == TimeLimits::None {
        let last_job = JobId(cluster.state.jobs.next_id().0 - 1);
        let task_index = 0;
        let inputs = SchedulerInputs::default();
        let times_ms = (0..3).map(|_| {
            let (_, elapsed_ms) =
                timed(|| explain(&cluster.state, cluster.now_ms, &inputs, last_job, task_index));
            elapsed_ms
        });
        print_best_time("explain_last", times_ms.collect());
    }
}

/// Measures rounds in which all owners have reached their quotas. The scheduler then creates no
/// hold, and examines every job class.
fn measure_exhausted_quotas() {
    let mut cluster = new_cluster();
    let owners = add_users(&mut cluster, 20);
    for owner in &owners {
        let quota =
            QuotaLimits { amounts: Amounts::ZERO, tasks: Some(0), ..QuotaLimits::default() };
        let set_quota = ConfigCommand::SetQuota(QuotaScope::Owner(*owner), Some(quota));
        cluster.apply_ok(cluster.admin_actor(), Command::Config(set_quota));
    }
    submit_job_backlog(&mut cluster, &owners, TimeLimits::None);
    measure_cold("plan_limited_cold", &cluster);
    measure_warm(
        "plan_limited_after_submit",
        &mut cluster,
        &mut Cache::default(),
        |cluster, run_index| {
            submit_as(cluster, owners[run_index], job_of_kind(1));
        },
    );
}

/// Measures the placement of one array of a hundred thousand tasks: on an idle cluster, and then as
/// nodes become free.
fn measure_large_array() {
    let mut cluster = new_cluster();
    cluster.submit(array_of(JOB_COUNT));
    measure_cold("plan_array_cold", &cluster);
    let mut cache = Cache::default();
    let result = run_round(&cluster, &mut cache);
    commit_plan(&mut cluster, result);
    measure_warm("plan_array_after_end", &mut cluster, &mut cache, |cluster, _| {
        let first_allocation = cluster.state.allocations.iter().next();
        let (allocation_id, allocation) = first_allocation
            .map(|(allocation_id, allocation)| (allocation_id, allocation.clone()))
            .expect("something runs");
        let node = allocation.assignments[0].node;
        let chain = allocation.chain.clone();
        cluster.report(node, allocation_id, ReportKind::Started(chain.clone()));
        let successful_exit = |link: &yard_core::agent::ChainLink| yard_core::agent::Exit {
            link: *link,
            cause: yard_common::ExitCause::Exited(0),
            actual_status: None,
            rank: None,
        };
        cluster.report(
            node,
            allocation_id,
            ReportKind::Exited(chain.0.iter().map(successful_exit).collect()),
        );
        cluster.report_reaped(node, allocation_id);
    });
}
