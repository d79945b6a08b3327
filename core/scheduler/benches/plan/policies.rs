//! Measures rounds with every policy enabled: 200 task shapes, 20 workspaces with guarantees, 100
//! users, two topology levels (racks, and blocks of racks), fair share, aging, preemption and a
//! reservation. Prints the median and the maximum of each measurement.
//!
//! A *cold* round starts with an empty cache. `fill_cold` measures such a round on an idle cluster,
//! and `busy_cold` on a full one.

use crate::support::*;
use crate::{JOB_COUNT, NODE_COUNT, add_users, commit_plan, run_round, time_cold_round, timed};
use yard_common::ExitCause;
use yard_common::id::*;
use yard_core::command::*;
use yard_core::job::{CompiledJob, RequestedAmount};
use yard_core::sharing::{Entitlement, NewReservation, QueuePolicy, SharingCommand};
use yard_scheduler::Cache;

const WORKSPACE_COUNT: u32 = 20;
/// How often each kind of event is measured.
const SAMPLES_PER_EVENT: u32 = 51;

pub(crate) fn measure_with_all_policies() {
    let mut cluster = cluster_with_policies();
    let owners = add_users(&mut cluster, 100);
    let mut cache = Cache::default();
    let submit = |cluster: &mut TestCluster, index: u32, priority| {
        // Each user has 10 of the task shapes.
        let user_index = index / 10 % 100;
        let kind = index % 10;
        let compiled = CompiledJob { priority, ..job_variant(kind, user_index / 5) };
        let submission = JobSubmission {
            workspace: WorkspaceId(1 + user_index % WORKSPACE_COUNT),
            ..cluster.submission(compiled)
        };
        let actor = Actor::User(owners[user_index as usize]);
        let request_id = cluster.next_request_id();
        let command = Command::Job(JobCommand::Submit(Box::new(submission)));
        assert!(cluster.apply(actor, Some(request_id), command).reply.is_ok());
    };
    let time_cold_rounds =
        |cluster: &TestCluster| (0..5).map(|_| time_cold_round(cluster)).collect();
    let normal_priority = 0;
    (0..JOB_COUNT).for_each(|index| submit(&mut cluster, index, normal_priority));
    print_median_and_max("fill_cold", time_cold_rounds(&cluster));
    schedule_until_stable(&mut cluster, &mut cache);
    // Submit more jobs, so that `JOB_COUNT` are pending again.
    (cluster.state.pending_jobs.len() as u32..JOB_COUNT)
        .for_each(|index| submit(&mut cluster, index, normal_priority));
    // Let the running jobs pass their minimum run time, so that they can be preempted.
    cluster.advance_time(11 * 60_000);
    schedule_until_stable(&mut cluster, &mut cache);
    println!("plan_policies_running {} attempts", cluster.state.allocations.len());
    print_median_and_max("busy_cold", time_cold_rounds(&cluster));
    for event in ["submit", "end", "urgent"] {
        let times_ms = (0..SAMPLES_PER_EVENT).map(|index| {
            let (first_allocation, _) =
                cluster.state.allocations.iter().next().expect("something runs");
            match event {
                "end" => finish_allocation(&mut cluster, first_allocation),
                // An urgent job has priority 1, and so may preempt the others.
                _ => submit(&mut cluster, index * 7, i32::from(event == "urgent")),
            }
            let (_, elapsed_ms) = timed(|| run_round(&cluster, &mut cache));
            schedule_until_stable(&mut cluster, &mut cache);
            elapsed_ms
        });
        print_median_and_max(&format!("after_{event}"), times_ms.collect());
    }
    let preempted_jobs = cluster.state.jobs.iter().filter(|(_, job)| job.last_preemption.is_some());
    println!("plan_policies_preempted {} jobs", preempted_jobs.count());
}

fn print_median_and_max(name: &str, mut times_ms: Vec<f64>) {
    times_ms.sort_by(f64::total_cmp);
    println!("plan_policies_{name} {:.3} ms", times_ms[times_ms.len() / 2]);
    println!("plan_policies_{name}_max {:.3} ms", times_ms[times_ms.len() - 1]);
}

fn cluster_with_policies() -> TestCluster {
    let mut cluster = crate::new_cluster();
    for index in 0..NODE_COUNT {
        // Racks of 16 nodes of one kind, and blocks of 16 racks. A node's hardware depends on its
        // index modulo 5.
        let node_kind = index % 5;
        let index_in_kind = index / 5;
        let label = |key: &str, domain_size| {
            (key.into(), format!("{node_kind}-{}", index_in_kind / domain_size))
        };
        cluster.state.nodes[NodeId(index)].inventory.make_mut().labels =
            vec![label("block", 256), label("rack", 16)];
    }
    let policy =
        Some(QueuePolicy { uses_fair_share: true, may_preempt: true, ..QueuePolicy::DEFAULT });
    let queue_config = QueueConfig { policy, preemptible: true, ..QueueConfig::default() };
    cluster.apply_ok(
        cluster.admin_actor(),
        Command::Config(ConfigCommand::SetQueue(cluster.queue, queue_config)),
    );
    for number in 1..=WORKSPACE_COUNT {
        cluster.apply_ok(
            cluster.admin_actor(),
            Command::Config(ConfigCommand::AddWorkspace(format!("w{number}"))),
        );
        let gpu_parts = 1_500 * u64::from(yard_common::gpu::WHOLE_GPU_PARTS);
        let entitlement = Entitlement { weight: 1 + number % 3, gpu_parts, cpu_milli: 0 };
        cluster.apply_ok(
            cluster.admin_actor(),
            Command::Sharing(SharingCommand::SetEntitlement(WorkspaceId(number), entitlement)),
        );
    }
    let reservation = NewReservation {
        name: "course".into(),
        workspace: WorkspaceId(1),
        pool: cluster.pool,
        labels: Vec::new(),
        node_count: 100,
        start_wall_ms: cluster.state.clock.wall_ms + 6 * 3_600_000,
        duration_ms: 4 * 3_600_000,
        later_starts_wall_ms: None,
    };
    cluster.apply_ok(
        cluster.admin_actor(),
        Command::Sharing(SharingCommand::Reserve(reservation.into())),
    );
    cluster
}

/// A job of one of ten kinds, with one of twenty memory sizes. A quarter of the jobs have no time
/// limit.
fn job_variant(kind: u32, size_index: u32) -> CompiledJob {
    let mut compiled = crate::job_of_kind(kind);
    compiled.shape.groups[0].memory =
        RequestedAmount::Exactly(u64::from(100 + kind * 20 + size_index) << 24);
    let hours = u64::from(1 + (kind * 7 + size_index) % 24);
    CompiledJob {
        prepare_timeout_ms: 3_600_000,
        time_limit_ms: (hours % 4 > 0).then_some(hours * 3_600_000),
        ..compiled
    }
}

/// Commits plans, and finishes the attempts that they preempt, until a round yields an empty plan.
fn schedule_until_stable(cluster: &mut TestCluster, cache: &mut Cache) {
    loop {
        let result = run_round(cluster, cache);
        if result.plan.is_empty() {
            return;
        }
        let preemptions = result.plan.preemptions().to_vec();
        commit_plan(cluster, result);
        preemptions
            .into_iter()
            .flat_map(|preemption| preemption.victims)
            .for_each(|id| finish_allocation(cluster, id));
    }
}

fn finish_allocation(cluster: &mut TestCluster, allocation_id: AllocationId) {
    let allocation = cluster.state.allocations[allocation_id].clone();
    for node in allocation.nodes() {
        cluster.report_exited(
            node,
            allocation_id,
            allocation.stop_cause.unwrap_or(ExitCause::Exited(1)),
        );
        cluster.report_reaped(node, allocation_id);
    }
}
