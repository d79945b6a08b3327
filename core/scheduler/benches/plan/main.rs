//! Measures the duration of scheduling rounds. Prints `name value unit` lines, each the best of
//! several runs, since other load on the machine can only add to the time.
//!
//! All cases have 10,000 nodes and 100,000 pending jobs or tasks. They measure a round with an
//! empty cache: when it fills the plan, when all jobs wait, when quotas block all jobs, and when
//! all time limits differ. They also measure a round after one event: a submission, an exit or a
//! drain.

// A benchmark measures time, which the scheduler itself may not do.
#![allow(clippy::disallowed_methods, clippy::disallowed_types, unused_crate_dependencies)]

mod policies;
#[path = "../../../tests/support/mod.rs"]
mod support;

use std::time::Instant;
use support::*;
use yard_common::amount::Amounts;
use yard_common::gpu::{GpuCount, GpuRequest};
use yard_common::id::*;
use yard_core::agent::ReportKind;
use yard_core::command::*;
use yard_core::job::{JobPlan, RequestedAmount};
use yard_scheduler::{Budget, Cache, Planned, Policy, explain, plan};

const NODES: u32 = 10_000;
const JOBS: u32 = 100_000;
const RUNS: usize = 9;

/// The time limits of the submitted jobs.
#[derive(Clone, Copy, PartialEq, Eq)]
enum TimeLimits {
    None,
    /// Every job has its own limit, and so its own job class.
    AllDifferent,
}

fn main() {
    // Without an argument, all cases run.
    let selected_case = std::env::args().nth(1).filter(|argument| !argument.starts_with('-'));
    let cases: [(&str, fn()); 6] = [
        ("policies", policies::measure),
        ("fill", fills_the_plan),
        ("busy", || everything_waits(TimeLimits::None)),
        ("unlike", || everything_waits(TimeLimits::AllDifferent)),
        ("limited", limits_hold_all_back),
        ("array", big_array),
    ];
    for (name, case) in cases {
        if selected_case.as_deref().is_none_or(|selected_case| selected_case == name) {
            case();
        }
    }
}

fn print(name: &str, times_ms: Vec<f64>) {
    let best = times_ms.into_iter().min_by(f64::total_cmp).expect("there were runs");
    println!("{name} {best:.3} ms");
}

/// Returns the result of `work`, and how many milliseconds it took.
fn timed<T>(work: impl FnOnce() -> T) -> (T, f64) {
    let started_at = Instant::now();
    let result = work();
    (result, started_at.elapsed().as_secs_f64() * 1000.0)
}

/// The duration of one round with an empty cache, in milliseconds.
fn time_cold_round(cluster: &Lab) -> f64 {
    let (_, elapsed_ms) = timed(|| round(cluster, &mut Cache::default()));
    elapsed_ms
}

fn round(cluster: &Lab, cache: &mut Cache) -> Planned {
    plan(cache, &cluster.state, cluster.now_ms, &Policy::default(), Budget::UNLIMITED)
}

/// Measures rounds with an empty cache.
fn measure_cold(name: &str, cluster: &Lab) {
    let times_ms = (0..RUNS).map(|_| time_cold_round(cluster));
    print(name, times_ms.collect());
}

/// Measures rounds with a warm cache, each after one event. Committing the plan is not timed.
fn measure_warm(
    name: &str,
    cluster: &mut Lab,
    cache: &mut Cache,
    mut cause_event: impl FnMut(&mut Lab, usize),
) {
    let _ = round(cluster, cache);
    let times_ms = (0..RUNS).map(|run| {
        cause_event(cluster, run);
        let (result, elapsed_ms) = timed(|| round(cluster, cache));
        commit(cluster, result);
        elapsed_ms
    });
    let times_ms = times_ms.collect();
    print(name, times_ms);
}

fn commit(cluster: &mut Lab, result: Planned) {
    if !result.plan.is_empty() {
        cluster.ok(Actor::Leader, Command::Plan(result.plan));
    }
}

/// A cluster with nodes of three kinds: with eight H100, four A100, or no GPU.
fn cluster() -> Lab {
    let mut cluster = Lab::new();
    cluster.audit = false;
    for index in 0..NODES {
        let gpus: &[&str] = match index % 5 {
            0..=2 => &["h100"; 8],
            3 => &["a100"; 4],
            _ => &[],
        };
        cluster.join(&format!("n{index}"), 64, gpus);
    }
    cluster
}

fn users(cluster: &mut Lab, count: u32) -> Vec<PrincipalId> {
    let mut ids = Vec::new();
    for index in 0..count {
        let grants = vec![Grant { workspace: None, role: Role::Admin }];
        let add_user = Access::AddUser { name: format!("u{index}"), unix: None, grants };
        cluster.ok(cluster.user(), Command::Access(add_user));
        ids.push(cluster.state.principals.find(&format!("u{index}")).expect("just added"));
    }
    ids
}

/// A job with one of ten task shapes, from a fraction of a GPU to a gang of 16 whole nodes, and one
/// of three priorities.
fn job(kind: u32) -> JobPlan {
    let mut compiled = single();
    let group = &mut compiled.shape.groups[0];
    let (nodes, cpus, gpus) = match kind % 10 {
        0 => (1, 4, GpuCount::Part(5_000)),
        1..=3 => (1, 8, GpuCount::Whole(1)),
        4 | 5 => (1, 16, GpuCount::Whole(2)),
        6 => (1, 32, GpuCount::Whole(4)),
        7 => (1, 64, GpuCount::Whole(8)),
        8 => (16, 64, GpuCount::Whole(8)),
        _ => (1, 4, GpuCount::None),
    };
    group.nodes_min = nodes;
    group.nodes_max = nodes;
    group.cpus = RequestedAmount::Exactly(cpus * 1000);
    group.memory = RequestedAmount::Exactly(GIB);
    group.gpus = GpuRequest { count: gpus, ..GpuRequest::NONE };
    compiled.priority = (kind / 10 % 3) as i32;
    compiled
}

fn submit_as(cluster: &mut Lab, owner: PrincipalId, compiled: JobPlan) {
    let submission = cluster.submission(compiled);
    let request_id = cluster.request();
    let command = Command::Job(JobCommand::Submit(Box::new(submission)));
    let reply = cluster.apply(Actor::User(owner), Some(request_id), command).reply;
    assert!(reply.is_ok(), "{reply:?}");
}

/// Submits `JOB_COUNT` jobs of ten task shapes, spread over `owners`.
fn submit_many(cluster: &mut Lab, owners: &[PrincipalId], time_limits: TimeLimits) {
    for index in 0..JOBS {
        let mut compiled = job(index);
        if time_limits == TimeLimits::AllDifferent {
            compiled.time_limit_ms = Some(3_600_000 + u64::from(index));
        }
        submit_as(cluster, owners[index as usize / 10 % owners.len()], compiled);
    }
}

/// Starts an exclusive job on every node.
fn fill(cluster: &mut Lab) {
    for _ in 0..NODES {
        let mut exclusive_job = single();
        exclusive_job.shape.exclusive = true;
        exclusive_job.priority = 100;
        cluster.submit(exclusive_job);
    }
    let mut cache = Cache::default();
    loop {
        let result = round(cluster, &mut cache);
        if result.plan.is_empty() {
            return;
        }
        commit(cluster, result);
    }
}

/// Finishes the first remaining allocation, which frees its node.
fn end_one(cluster: &mut Lab) {
    let (allocation_id, allocation) =
        cluster.state.allocations.iter().next().expect("something runs");
    let node = allocation.shares[0].node;
    cluster.run_to_end(node, allocation_id, yard_common::ExitCause::Exited(0));
}

fn fills_the_plan() {
    let mut cluster = cluster();
    let owners = users(&mut cluster, 20);
    submit_many(&mut cluster, &owners, TimeLimits::None);
    let result = round(&cluster, &mut Cache::default());
    println!("plan_fill_placements {} count", result.plan.placements.len());
    measure_cold("plan_fill_cold", &cluster);
}

/// Every node is busy, so all pending jobs wait.
fn everything_waits(time_limits: TimeLimits) {
    let prefix = match time_limits {
        TimeLimits::None => "plan_busy",
        TimeLimits::AllDifferent => "plan_unlike",
    };
    let mut cluster = cluster();
    let owners = users(&mut cluster, 20);
    fill(&mut cluster);
    submit_many(&mut cluster, &owners, time_limits);
    if time_limits == TimeLimits::AllDifferent {
        let drain =
            DrainPlan { in_ms: 90 * 24 * 3_600_000, deadline_ms: None, reason: String::new() };
        cluster
            .ok(cluster.user(), Command::Node(NodeCommand::Drain { node: NodeId(5), plan: drain }));
    }
    measure_cold(&format!("{prefix}_cold"), &cluster);
    let mut cache = Cache::default();
    let metric_name = |event: &str| format!("{prefix}_after_{event}");
    measure_warm(&metric_name("submit"), &mut cluster, &mut cache, |cluster, run| {
        cluster.submit(job(run as u32));
    });
    measure_warm(&metric_name("end"), &mut cluster, &mut cache, |cluster, _| end_one(cluster));
    measure_warm(&metric_name("drain"), &mut cluster, &mut cache, |cluster, run| {
        let plan = DrainPlan { in_ms: 0, deadline_ms: None, reason: String::new() };
        let node = NodeId(9_000 + run as u32);
        cluster.ok(cluster.user(), Command::Node(NodeCommand::Drain { node, plan }));
    });
    if time_limits == TimeLimits::None {
        let last_job = JobId(cluster.state.jobs.next_id().0 - 1);
        let inputs = Policy::default();
        let times_ms = (0..3).map(|_| {
            let (_, elapsed_ms) =
                timed(|| explain(&cluster.state, cluster.now_ms, &inputs, last_job, 0));
            elapsed_ms
        });
        print("explain_last", times_ms.collect());
    }
}

/// All owners have reached their quotas, so no node is held and every job class is examined.
fn limits_hold_all_back() {
    let mut cluster = cluster();
    let owners = users(&mut cluster, 20);
    for owner in &owners {
        let quota =
            HolderLimit { amounts: Amounts::ZERO, tasks: Some(0), ..HolderLimit::default() };
        let set_quota = Holder::SetLimit(LimitScope::Owner(*owner), Some(quota));
        cluster.ok(cluster.user(), Command::Holder(set_quota));
    }
    submit_many(&mut cluster, &owners, TimeLimits::None);
    measure_cold("plan_limited_cold", &cluster);
    measure_warm(
        "plan_limited_after_submit",
        &mut cluster,
        &mut Cache::default(),
        |cluster, run| {
            submit_as(cluster, owners[run], job(1));
        },
    );
}

/// One array of a hundred thousand tasks, placed on an empty cluster and then as nodes become free.
fn big_array() {
    let mut cluster = cluster();
    cluster.submit(array(JOBS));
    measure_cold("plan_array_cold", &cluster);
    let mut cache = Cache::default();
    let result = round(&cluster, &mut cache);
    commit(&mut cluster, result);
    measure_warm("plan_array_after_end", &mut cluster, &mut cache, |cluster, _| {
        let first_allocation = cluster.state.allocations.iter().next();
        let (allocation_id, allocation) = first_allocation
            .map(|(allocation_id, allocation)| (allocation_id, allocation.clone()))
            .expect("something runs");
        let node = allocation.shares[0].node;
        let chain = allocation.chain.clone();
        cluster.report(node, allocation_id, ReportKind::Started(chain.clone()));
        let successful_exit = |link: &yard_core::agent::ChainLink| yard_core::agent::Exit {
            link: *link,
            cause: yard_common::ExitCause::Exited(0),
            status: None,
            rank: None,
        };
        cluster.report(
            node,
            allocation_id,
            ReportKind::Exited(chain.0.iter().map(successful_exit).collect()),
        );
        cluster.reap(node, allocation_id);
    });
}
