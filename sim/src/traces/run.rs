//! The event loop of a replay, and its metrics.

use super::input::{GPU, Job};
use super::{Metric, Options, PolicyName, Victims};
use crate::instant::{ADMIN, InstantCluster, Tenant};
use crate::rng::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;
use std::time::Instant;
use yard_common::id::{AllocationId, QueueId};
use yard_common::spec::JobSpec;
use yard_core::command::{Command, Holder, QueueChange};
use yard_core::compile::{Context, compile};
use yard_core::job::{CheckpointPolicy, JobPlan};
use yard_core::limits::HOLDERS_MAX;
use yard_core::provision::Resources;
use yard_core::sharing::{Backfill, Entitlement, QueuePolicy, SharingCommand};
use yard_scheduler::{Budget, Cache, Policy, VictimChoice, plan};

const CHECKPOINT_MS: u64 = 30 * 60_000;
/// A job with at least this many GPU parts counts for the metric `large_wait_p99`.
const LARGE_GPU_PARTS: u64 = 32 * GPU;

/// A submitted job and its progress.
struct Record {
    job: Job,
    /// The run time that the job still needs, counted from its last checkpoint.
    left_ms: u64,
    /// When the job finished, counted from the start of the trace.
    end_ms: Option<u64>,
}

struct Replay {
    cluster: InstantCluster,
    start_ms: u64,
    gpu_parts: u64,
    cpu_milli: u64,
    cache: Cache,
    policy: Policy,
    template: JobPlan,
    tenants: BTreeMap<String, Tenant>,
    /// Indexed by job id.
    records: Vec<Record>,
    /// When each attempt next checkpoints or exits.
    events: BTreeSet<(u64, AllocationId)>,
    wake_ms: Option<u64>,
    /// The real time that each scheduling round took.
    plan_ms: Vec<f64>,
    /// The work that each preempted attempt lost.
    losses: Vec<f64>,
}

pub(super) fn run(
    options: &Options,
    nodes: &[Resources],
    mut jobs: Vec<Job>,
) -> Result<Vec<Metric>, String> {
    let users: BTreeSet<&String> = jobs.iter().map(|job| &job.user).collect();
    if users.len() >= HOLDERS_MAX {
        return Err(format!(
            "the trace has {} users; the limit is {}",
            users.len(),
            HOLDERS_MAX - 1
        ));
    }
    let mut replay = Replay::new(options, nodes, &users);
    let trace_job_count = jobs.len();
    let mut metrics = match options.arrive_pct {
        Some(_) if replay.gpu_parts == 0 || jobs.iter().all(|job| job.gpu_parts == 0) => {
            return Err("--arrive-pct needs GPUs in the cluster and in the trace".into());
        }
        Some(percent) => replay.pack(jobs, percent, options.seed),
        None => {
            jobs.retain(|job| job.duration_ms.is_some());
            jobs.sort_by_key(|job| job.submit_ms);
            replay.play(jobs);
            replay.metrics(trace_job_count).ok_or("no job of the trace fits the cluster")?
        }
    };
    metrics.push(("plan_ms_p99", percentile(&mut replay.plan_ms, 99), "ms"));
    Ok(metrics)
}

impl Replay {
    fn new(options: &Options, nodes: &[Resources], users: &BTreeSet<&String>) -> Replay {
        let mut cluster = InstantCluster::new();
        let is_preemption_enabled = options.preempt.is_some();
        nodes.iter().for_each(|node| cluster.join(node));
        let policy = Some(QueuePolicy {
            backfill: match options.policy {
                PolicyName::Fifo => Backfill::Off,
                PolicyName::Easy | PolicyName::Fair => Backfill::Easy,
                PolicyName::EasySjbf => Backfill::ShortestFirst,
            },
            backfill_depth: options.backfill_depth,
            fair_share: options.policy == PolicyName::Fair,
            preempts: is_preemption_enabled,
            ..QueuePolicy::DEFAULT
        });
        let queue =
            QueueChange { policy, preemptible: is_preemption_enabled, ..QueueChange::default() };
        cluster.apply(ADMIN, &Command::Holder(Holder::SetQueue(QueueId(0), queue)));
        let gpu_parts: u64 = nodes.iter().map(|node| u64::from(node.gpus) * GPU).sum();
        let cpu_milli: u64 = nodes.iter().map(|node| node.amounts.cpu_milli).sum();
        let tenants: BTreeMap<_, _> =
            users.iter().map(|user| ((*user).clone(), cluster.add_tenant())).collect();
        for (workspace, _) in tenants.values().filter(|_| is_preemption_enabled) {
            let [gpu_parts, cpu_milli] =
                [gpu_parts, cpu_milli].map(|total| total / users.len() as u64);
            let equal_entitlement = Entitlement { weight: 1, gpu_parts, cpu_milli };
            cluster.apply(
                ADMIN,
                &Command::Sharing(SharingCommand::Entitle(*workspace, equal_entitlement)),
            );
        }
        let victims = match options.preempt {
            Some(Victims::Newest) => VictimChoice::Newest,
            Some(Victims::LeastLostWork) | None => VictimChoice::LeastLostWork,
        };
        let spec = JobSpec::from_yaml("command: train").expect("the job is valid");
        let checkpoint =
            is_preemption_enabled.then_some(CheckpointPolicy { notice_ms: 0, max_grace_ms: 0 });
        Replay {
            start_ms: cluster.now_ms,
            cluster,
            gpu_parts,
            cpu_milli,
            cache: Cache::default(),
            policy: Policy { victims, ..Policy::default() },
            template: JobPlan { grace_ms: 0, checkpoint, ..compile(&spec, &Context::NONE) },
            tenants,
            records: Vec::new(),
            events: BTreeSet::new(),
            wake_ms: None,
            plan_ms: Vec::new(),
            losses: Vec::new(),
        }
    }

    fn submit(&mut self, job: Job) {
        let mut compiled = JobPlan { time_limit_ms: job.limit_ms, ..self.template.clone() };
        compiled.shape.groups = vec![job.group.clone()];
        self.cluster.submit(self.tenants[&job.user], QueueId(0), compiled);
        self.records.push(Record { left_ms: job.duration_ms.unwrap_or(0), job, end_ms: None });
    }

    /// Submits each job at its time in the trace, and runs until no event remains.
    fn play(&mut self, jobs: Vec<Job>) {
        let job_count = jobs.len();
        let should_show_progress = std::io::stderr().is_terminal();
        let started_at_ms = self.start_ms;
        let mut jobs = jobs.into_iter().peekable();
        loop {
            let next_submit_at_ms = jobs.peek().map(|job| started_at_ms + job.submit_ms);
            let event_times =
                [next_submit_at_ms, self.events.first().map(|(at_ms, _)| *at_ms), self.wake_ms];
            let Some(now_ms) = event_times.into_iter().flatten().min() else { return };
            self.cluster.now_ms = now_ms;
            let mut should_schedule = [next_submit_at_ms, self.wake_ms].contains(&Some(now_ms));
            while let Some(&(_, id)) = self.events.first().filter(|(at_ms, _)| *at_ms == now_ms) {
                self.events.pop_first();
                should_schedule |= self.advance(id);
            }
            while let Some(job) = jobs.next_if(|job| started_at_ms + job.submit_ms == now_ms) {
                self.submit(job);
                if should_show_progress && self.records.len().is_multiple_of(500) {
                    eprint!("{} of {job_count} jobs\r", self.records.len());
                }
            }
            if should_schedule {
                self.schedule();
            }
        }
    }

    /// Lets an attempt checkpoint, or exit if its work is done. Returns whether it exited.
    fn advance(&mut self, id: AllocationId) -> bool {
        let Some(allocation) = self.cluster.state.allocations.get(id) else { return false };
        let progress = &mut self.records[allocation.job.0 as usize];
        progress.left_ms -= self.cluster.now_ms - allocation.unsaved_since_ms();
        if progress.left_ms == 0 {
            progress.end_ms = Some(self.cluster.now_ms - self.start_ms);
            self.cluster.exit(id);
            return true;
        }
        self.cluster.checkpoint(id);
        self.work(id);
        false
    }

    /// Schedules an attempt's next checkpoint, or its exit if that comes first.
    fn work(&mut self, id: AllocationId) {
        let remaining_ms = self.records[self.cluster.state.allocations[id].job.0 as usize].left_ms;
        let delay_ms =
            self.template.checkpoint.map_or(remaining_ms, |_| remaining_ms.min(CHECKPOINT_MS));
        self.events.insert((self.cluster.now_ms + delay_ms, id));
    }

    /// Runs scheduling rounds until one has an empty plan. Preempted attempts exit immediately.
    fn schedule(&mut self) {
        self.wake_ms = None;
        while !self.cluster.state.pending.is_empty() {
            let now_ms = self.cluster.now_ms;
            let round_started_at = Instant::now();
            let planned =
                plan(&mut self.cache, &self.cluster.state, now_ms, &self.policy, Budget::UNLIMITED);
            self.plan_ms.push(round_started_at.elapsed().as_secs_f64() * 1e3);
            self.wake_ms = planned.wake_ms;
            if planned.plan.is_empty() {
                return;
            }
            let preemptions = planned.plan.preemptions().to_vec();
            self.cluster.commit(planned.plan).into_iter().for_each(|id| self.work(id));
            for id in preemptions.into_iter().flat_map(|preemption| preemption.victims) {
                let victim = &self.cluster.state.allocations[id];
                assert!(victim.cause.is_some(), "apply refused to preempt allocation {id}");
                let lost_gpu_part_ms =
                    (now_ms - victim.unsaved_since_ms()) * victim.holding().gpu_parts;
                self.losses.push(lost_gpu_part_ms as f64 / (GPU * 3_600_000) as f64);
                self.cluster.exit(id);
            }
        }
    }

    /// Measures packing. Jobs arrive and never finish, until they have requested `arrive_percent`
    /// of the GPUs: first each job once in random order, and then random repeats. A job that does
    /// not fit is dropped.
    fn pack(&mut self, mut jobs: Vec<Job>, arrive_percent: u64, seed: u64) -> Vec<Metric> {
        let mut rng = Rng::new(seed, 0);
        jobs.sort_by_cached_key(|_| rng.bits());
        let repeats = std::iter::repeat_with(|| &jobs[rng.below(jobs.len() as u64) as usize]);
        let mut requested_parts = 0;
        let mut allocated_parts = 0;
        let mut dropped_count = 0.0;
        for job in jobs.iter().chain(repeats) {
            requested_parts += job.gpu_parts;
            if requested_parts * 100 > self.gpu_parts * arrive_percent {
                break;
            }
            self.submit(Job { limit_ms: None, ..job.clone() });
            self.schedule();
            if let Some(pending_job) = self.cluster.state.pending.first().map(|(key, ())| key.job) {
                self.cluster.cancel(pending_job);
                dropped_count += 1.0;
            } else {
                allocated_parts += job.gpu_parts;
            }
        }
        let allocated_percent = 100.0 * allocated_parts as f64 / self.gpu_parts as f64;
        vec![("jobs_not_run", dropped_count, "jobs"), ("gpu_alloc_pct", allocated_percent, "%")]
    }

    /// The metrics of a finished replay; `None` if no job ran. JCT is the job completion time, from
    /// submission to exit. `bsld` is the bounded slowdown: JCT over a run time of at least 10 s.
    fn metrics(&self, trace_job_count: usize) -> Option<Vec<Metric>> {
        let finished_jobs = || self.records.iter().filter(|progress| progress.end_ms.is_some());
        let first_submit_at_ms = finished_jobs().map(|progress| progress.job.submit_ms).min()?;
        let last_finish_at_ms = finished_jobs().filter_map(|progress| progress.end_ms).max()?;
        let makespan_s = (last_finish_at_ms - first_submit_at_ms) as f64 / 1e3;
        let run_time_s = |progress: &Record| progress.job.duration_ms.unwrap_or(0) as f64 / 1e3;
        let jct_s = |progress: &Record| {
            (progress.end_ms.unwrap_or(0) - progress.job.submit_ms) as f64 / 1e3
        };
        let wait_s = |progress: &Record| jct_s(progress) - run_time_s(progress);
        let bounded_slowdown =
            |progress: &Record| (jct_s(progress) / run_time_s(progress).max(10.0)).max(1.0);
        let mean = |value_of: &dyn Fn(&Record) -> f64| {
            finished_jobs().map(value_of).sum::<f64>() / finished_jobs().count() as f64
        };
        let utilization_of = |amount_of: fn(&Job) -> u64, capacity: u64| {
            let work: f64 = finished_jobs()
                .map(|progress| run_time_s(progress) * amount_of(&progress.job) as f64)
                .sum();
            work / (capacity as f64 * makespan_s).max(1.0)
        };
        let gpu_utilization = utilization_of(|job| job.gpu_parts, self.gpu_parts);
        let utilization = if gpu_utilization > 0.0 {
            gpu_utilization
        } else {
            utilization_of(|job| job.cpu_milli, self.cpu_milli)
        };
        let mut jcts_s: Vec<f64> = finished_jobs().map(jct_s).collect();
        let large_jobs =
            finished_jobs().filter(|progress| progress.job.gpu_parts >= LARGE_GPU_PARTS);
        let mut large_waits_s: Vec<f64> = large_jobs.map(wait_s).collect();
        Some(vec![
            ("jobs_not_run", (trace_job_count - jcts_s.len()) as f64, "jobs"),
            ("jct_mean", mean(&jct_s), "s"),
            ("jct_p50", percentile(&mut jcts_s, 50), "s"),
            ("jct_p95", percentile(&mut jcts_s, 95), "s"),
            ("jct_p99", percentile(&mut jcts_s, 99), "s"),
            ("wait_mean", mean(&wait_s), "s"),
            ("large_wait_p99", percentile(&mut large_waits_s, 99), "s"),
            ("bsld_mean", mean(&bounded_slowdown), "ratio"),
            ("util", utilization, "ratio"),
            ("makespan", makespan_s, "s"),
            ("gpu_alloc_pct", 100.0 * gpu_utilization, "%"),
            ("preemptions", self.losses.len() as f64, "attempts"),
            ("preemption_loss", self.losses.iter().fold(0.0, |sum, loss| sum + loss), "GPU-hours"),
        ])
    }
}

fn percentile(values: &mut [f64], percent: usize) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() * percent / 100).copied().unwrap_or(0.0)
}
