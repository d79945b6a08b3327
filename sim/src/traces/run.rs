//! The event loop of a replay, and its metrics.

use super::estimates::EstimateErrors;
use super::input::{PARTS_PER_GPU, TraceJob};
use super::{Metric, Options, PolicyName, VictimOrder};
use crate::instant_cluster::{ADMIN, InstantCluster, Tenant};
use crate::rng::Rng;
use std::collections::{BTreeMap, BTreeSet};
use std::io::IsTerminal as _;
use std::time::Instant;
use yard_common::id::{AllocationId, JobId, QueueId};
use yard_common::spec::JobSpec;
use yard_core::command::{Command, ConfigCommand, QueueConfig};
use yard_core::compile::{CompileContext, compile};
use yard_core::job::{CheckpointPolicy, CompiledJob};
use yard_core::limits::POOLS_QUEUES_WORKSPACES_MAX;
use yard_core::provision::MachineResources;
use yard_core::sharing::{Backfill, Entitlement, QueuePolicy, SharingCommand};
use yard_scheduler::{Cache, SchedulerInputs, VictimChoice, WorkBudget, plan};

/// The queue to which all jobs are submitted.
const QUEUE: QueueId = QueueId(0);
const CHECKPOINT_INTERVAL_MS: u64 = 30 * 60_000;
/// A job with at least 32 GPUs is "large", and counts for the metric `large_wait_p99`. GPUs are
/// counted in *parts*, ten-thousandths of a GPU.
const LARGE_GPU_PARTS: u64 = 32 * PARTS_PER_GPU;

/// A submitted job, and how much of its work remains.
struct SubmittedJob {
    job: TraceJob,
    /// The run time that the job still needs, counted from its last checkpoint.
    remaining_ms: u64,
    /// When the job finished, counted from the start of the trace.
    finished_at_ms: Option<u64>,
}

struct Replay {
    cluster: InstantCluster,
    /// The cluster time at the start of the trace.
    started_at_ms: u64,
    total_gpu_parts: u64,
    total_cpu_milli: u64,
    scheduler_cache: Cache,
    scheduler_inputs: SchedulerInputs,
    job_template: CompiledJob,
    tenants: BTreeMap<String, Tenant>,
    /// Indexed by job id.
    submitted_jobs: Vec<SubmittedJob>,
    /// When each attempt next checkpoints or exits.
    events: BTreeSet<(u64, AllocationId)>,
    /// When the scheduler has asked to run again, even if nothing else happens.
    wake_at_ms: Option<u64>,
    /// The real time that each scheduling round took.
    plan_durations_ms: Vec<f64>,
    /// The work that each preempted attempt lost.
    lost_gpu_hours: Vec<f64>,
    /// Present with `--check-estimates`.
    estimate_errors: Option<EstimateErrors>,
}

pub(super) fn run(
    options: &Options,
    nodes: &[MachineResources],
    mut jobs: Vec<TraceJob>,
) -> Result<Vec<Metric>, String> {
    let users: BTreeSet<&String> = jobs.iter().map(|job| &job.user).collect();
    if users.len() >= POOLS_QUEUES_WORKSPACES_MAX {
        return Err(format!(
            "the trace has {} users; the limit is {}",
            users.len(),
            POOLS_QUEUES_WORKSPACES_MAX - 1
        ));
    }
    let mut replay = Replay::new(options, nodes, &users);
    let trace_job_count = jobs.len();
    // `--arrive-pct` selects the packing measurement instead of a replay in time order.
    let mut metrics = match options.arrive_pct {
        Some(_) if replay.total_gpu_parts == 0 || jobs.iter().all(|job| job.gpu_parts == 0) => {
            return Err("--arrive-pct needs GPUs in the cluster and in the trace".into());
        }
        Some(percent) => replay.measure_packing(jobs, percent, options.seed),
        None => {
            jobs.retain(|job| job.duration_ms.is_some());
            jobs.sort_by_key(|job| job.submit_at_ms);
            replay.run_trace(jobs);
            replay.metrics(trace_job_count).ok_or("no job of the trace fits the cluster")?
        }
    };
    metrics.extend(replay.estimate_errors.into_iter().flat_map(EstimateErrors::metrics));
    metrics.push(("plan_ms_p99", percentile(&mut replay.plan_durations_ms, 99), "ms"));
    Ok(metrics)
}

impl Replay {
    fn new(options: &Options, nodes: &[MachineResources], users: &BTreeSet<&String>) -> Replay {
        let mut cluster = InstantCluster::new();
        let is_preemption_enabled = options.preempt.is_some();
        nodes.iter().for_each(|node| cluster.join_node(node));
        let policy = Some(QueuePolicy {
            backfill: match options.policy {
                PolicyName::Fifo => Backfill::Off,
                PolicyName::Easy | PolicyName::Fair => Backfill::Easy,
                // SJBF: shortest job backfilled first.
                PolicyName::EasySjbf => Backfill::ShortestFirst,
            },
            backfill_depth: options.backfill_depth,
            uses_fair_share: options.policy == PolicyName::Fair,
            may_preempt: is_preemption_enabled,
            ..QueuePolicy::DEFAULT
        });
        let queue =
            QueueConfig { policy, preemptible: is_preemption_enabled, ..QueueConfig::default() };
        cluster.apply(ADMIN, &Command::Config(ConfigCommand::SetQueue(QUEUE, queue)));
        cluster.apply(ADMIN, &Command::Sharing(SharingCommand::EnableRecommendedRules));
        let gpu_parts: u64 =
            nodes.iter().map(|node| u64::from(node.gpu_count) * PARTS_PER_GPU).sum();
        let cpu_milli: u64 = nodes.iter().map(|node| node.amounts.cpu_milli).sum();
        let tenants: BTreeMap<_, _> =
            users.iter().map(|user| ((*user).clone(), cluster.add_tenant())).collect();
        for (workspace, _) in tenants.values().filter(|_| is_preemption_enabled) {
            let [gpu_parts, cpu_milli] =
                [gpu_parts, cpu_milli].map(|total| total / users.len() as u64);
            let equal_entitlement = Entitlement { weight: 1, gpu_parts, cpu_milli };
            cluster.apply(
                ADMIN,
                &Command::Sharing(SharingCommand::SetEntitlement(*workspace, equal_entitlement)),
            );
        }
        let victim_choice = match options.preempt {
            Some(VictimOrder::Newest) => VictimChoice::Newest,
            Some(VictimOrder::LeastLostWork) | None => VictimChoice::LeastLostWork,
        };
        let spec = JobSpec::from_yaml("command: train").expect("the job is valid");
        let checkpoint =
            is_preemption_enabled.then_some(CheckpointPolicy { wait_ms: 0, total_wait_ms_max: 0 });
        Replay {
            started_at_ms: cluster.now_ms,
            cluster,
            total_gpu_parts: gpu_parts,
            total_cpu_milli: cpu_milli,
            scheduler_cache: Cache::default(),
            scheduler_inputs: SchedulerInputs { victim_choice, ..SchedulerInputs::default() },
            job_template: CompiledJob {
                grace_ms: 0,
                checkpoint,
                ..compile(&spec, &CompileContext::EMPTY)
            },
            tenants,
            submitted_jobs: Vec::new(),
            events: BTreeSet::new(),
            wake_at_ms: None,
            plan_durations_ms: Vec::new(),
            lost_gpu_hours: Vec::new(),
            estimate_errors: options.check_estimates.then(EstimateErrors::default),
        }
    }

    fn submit(&mut self, job: TraceJob) {
        let mut compiled =
            CompiledJob { time_limit_ms: job.time_limit_ms, ..self.job_template.clone() };
        compiled.shape.groups = vec![job.group.clone()];
        self.cluster.submit(self.tenants[&job.user], QUEUE, compiled);
        self.submitted_jobs.push(SubmittedJob {
            remaining_ms: job.duration_ms.unwrap_or(0),
            job,
            finished_at_ms: None,
        });
    }

    /// Submits each job at its time in the trace, and runs until no event remains.
    fn run_trace(&mut self, jobs: Vec<TraceJob>) {
        let job_count = jobs.len();
        let should_show_progress = std::io::stderr().is_terminal();
        let started_at_ms = self.started_at_ms;
        let mut jobs = jobs.into_iter().peekable();
        loop {
            let next_submit_at_ms = jobs.peek().map(|job| started_at_ms + job.submit_at_ms);
            let event_times =
                [next_submit_at_ms, self.events.first().map(|(at_ms, _)| *at_ms), self.wake_at_ms];
            let Some(now_ms) = event_times.into_iter().flatten().min() else { return };
            self.cluster.now_ms = now_ms;
            let mut should_schedule = [next_submit_at_ms, self.wake_at_ms].contains(&Some(now_ms));
            while let Some(&(_, id)) = self.events.first().filter(|(at_ms, _)| *at_ms == now_ms) {
                self.events.pop_first();
                should_schedule |= self.checkpoint_or_exit(id);
            }
            let first_new_job = self.cluster.state.jobs.next_id();
            while let Some(job) = jobs.next_if(|job| started_at_ms + job.submit_at_ms == now_ms) {
                self.submit(job);
                if should_show_progress && self.submitted_jobs.len().is_multiple_of(500) {
                    eprint!("{} of {job_count} jobs\r", self.submitted_jobs.len());
                }
            }
            if should_schedule {
                self.run_scheduler();
            }
            if let Some(errors) = &mut self.estimate_errors {
                let state = &self.cluster.state;
                for job in (first_new_job.0..state.jobs.next_id().0).map(JobId) {
                    errors.record_estimate(state, now_ms, job);
                }
            }
        }
    }

    /// Reports an attempt's checkpoint, or its exit if its work is done. Returns whether it exited.
    fn checkpoint_or_exit(&mut self, id: AllocationId) -> bool {
        // The event of a preempted attempt remains after its allocation is gone.
        let Some(allocation) = self.cluster.state.allocations.get(id) else { return false };
        let submitted_job = &mut self.submitted_jobs[allocation.job.0 as usize];
        submitted_job.remaining_ms -= self.cluster.now_ms - allocation.unsaved_since_ms();
        if submitted_job.remaining_ms == 0 {
            submitted_job.finished_at_ms = Some(self.cluster.now_ms - self.started_at_ms);
            self.cluster.report_exit(id);
            return true;
        }
        let training_step = self.cluster.now_ms;
        self.cluster.report_checkpoint(id, training_step);
        self.schedule_next_event(id);
        false
    }

    /// Schedules an attempt's next checkpoint, or its exit if that comes first.
    fn schedule_next_event(&mut self, id: AllocationId) {
        let remaining_ms =
            self.submitted_jobs[self.cluster.state.allocations[id].job.0 as usize].remaining_ms;
        let delay_ms = self
            .job_template
            .checkpoint
            .map_or(remaining_ms, |_| remaining_ms.min(CHECKPOINT_INTERVAL_MS));
        self.events.insert((self.cluster.now_ms + delay_ms, id));
    }

    /// Runs scheduling rounds until one has an empty plan. Preempted attempts exit immediately.
    fn run_scheduler(&mut self) {
        self.wake_at_ms = None;
        while !self.cluster.state.pending_jobs.is_empty() {
            let now_ms = self.cluster.now_ms;
            let round_started_at = Instant::now();
            let round_result = plan(
                &mut self.scheduler_cache,
                &self.cluster.state,
                now_ms,
                &self.scheduler_inputs,
                WorkBudget::UNLIMITED,
            );
            self.plan_durations_ms.push(round_started_at.elapsed().as_secs_f64() * 1e3);
            self.wake_at_ms = round_result.wake_at_ms;
            if round_result.plan.is_empty() {
                return;
            }
            if let Some(errors) = &mut self.estimate_errors {
                for placement in &round_result.plan.placements {
                    errors.record_start(placement.job, now_ms);
                }
            }
            let preemptions = round_result.plan.preemptions().to_vec();
            self.cluster
                .commit_plan_and_start(round_result.plan)
                .into_iter()
                .for_each(|id| self.schedule_next_event(id));
            for id in preemptions.into_iter().flat_map(|preemption| preemption.victims) {
                let victim = &self.cluster.state.allocations[id];
                assert!(victim.stop_cause.is_some(), "apply refused to preempt allocation {id}");
                let lost_gpu_part_ms =
                    (now_ms - victim.unsaved_since_ms()) * victim.quota_usage().gpu_parts;
                self.lost_gpu_hours
                    .push(lost_gpu_part_ms as f64 / (PARTS_PER_GPU * 3_600_000) as f64);
                self.cluster.report_exit(id);
            }
        }
    }

    /// Measures packing. Jobs arrive and never finish, until they have requested `demand_percent`
    /// of the GPUs: first each job once in random order, and then random repeats. A job that does
    /// not fit is dropped.
    fn measure_packing(
        &mut self,
        mut jobs: Vec<TraceJob>,
        demand_percent: u64,
        seed: u64,
    ) -> Vec<Metric> {
        let rng_stream = 0;
        let mut rng = Rng::new(seed, rng_stream);
        rng.shuffle(&mut jobs);
        let repeats = std::iter::repeat_with(|| &jobs[rng.below(jobs.len() as u64) as usize]);
        let mut requested_parts = 0;
        let mut allocated_parts = 0;
        let mut dropped_count = 0.0;
        for job in jobs.iter().chain(repeats) {
            requested_parts += job.gpu_parts;
            if requested_parts * 100 > self.total_gpu_parts * demand_percent {
                break;
            }
            self.submit(TraceJob { time_limit_ms: None, ..job.clone() });
            self.run_scheduler();
            if let Some(pending_job) =
                self.cluster.state.pending_jobs.first().map(|(key, ())| key.job)
            {
                self.cluster.cancel(pending_job);
                dropped_count += 1.0;
            } else {
                allocated_parts += job.gpu_parts;
            }
        }
        let allocated_percent = 100.0 * allocated_parts as f64 / self.total_gpu_parts as f64;
        vec![("jobs_not_run", dropped_count, "jobs"), ("gpu_alloc_pct", allocated_percent, "%")]
    }

    /// The metrics of a finished replay; `None` if no job ran. JCT is the job completion time, from
    /// submission to exit. `bsld` is the bounded slowdown: the JCT divided by the run time, where a
    /// run time below 10 s counts as 10 s.
    fn metrics(&self, trace_job_count: usize) -> Option<Vec<Metric>> {
        let finished_jobs = || {
            self.submitted_jobs
                .iter()
                .filter(|submitted_job| submitted_job.finished_at_ms.is_some())
        };
        let first_submit_at_ms =
            finished_jobs().map(|submitted_job| submitted_job.job.submit_at_ms).min()?;
        let last_finish_at_ms =
            finished_jobs().filter_map(|submitted_job| submitted_job.finished_at_ms).max()?;
        let makespan_s = (last_finish_at_ms - first_submit_at_ms) as f64 / 1e3;
        let run_time_s =
            |submitted_job: &SubmittedJob| submitted_job.job.duration_ms.unwrap_or(0) as f64 / 1e3;
        let jct_s = |submitted_job: &SubmittedJob| {
            (submitted_job.finished_at_ms.unwrap_or(0) - submitted_job.job.submit_at_ms) as f64
                / 1e3
        };
        let wait_s =
            |submitted_job: &SubmittedJob| jct_s(submitted_job) - run_time_s(submitted_job);
        let bounded_slowdown = |submitted_job: &SubmittedJob| {
            (jct_s(submitted_job) / run_time_s(submitted_job).max(10.0)).max(1.0)
        };
        let mean = |value_of: &dyn Fn(&SubmittedJob) -> f64| {
            finished_jobs().map(value_of).sum::<f64>() / finished_jobs().count() as f64
        };
        let utilization_of = |amount_of: fn(&TraceJob) -> u64, capacity: u64| {
            let work: f64 = finished_jobs()
                .map(|submitted_job| {
                    run_time_s(submitted_job) * amount_of(&submitted_job.job) as f64
                })
                .sum();
            work / (capacity as f64 * makespan_s).max(1.0)
        };
        let gpu_utilization = utilization_of(|job| job.gpu_parts, self.total_gpu_parts);
        let utilization = if gpu_utilization > 0.0 {
            gpu_utilization
        } else {
            utilization_of(|job| job.cpu_milli, self.total_cpu_milli)
        };
        let mut jcts_s: Vec<f64> = finished_jobs().map(jct_s).collect();
        let large_jobs =
            finished_jobs().filter(|submitted_job| submitted_job.job.gpu_parts >= LARGE_GPU_PARTS);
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
            ("preemptions", self.lost_gpu_hours.len() as f64, "attempts"),
            (
                "preemption_loss",
                self.lost_gpu_hours.iter().fold(0.0, |sum, loss| sum + loss),
                "GPU-hours",
            ),
        ])
    }
}

/// Sorts `values`, and returns their percentile for `percent`, which must be below 100. Returns 0
/// if there are no values.
pub(super) fn percentile(values: &mut [f64], percent: usize) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() * percent / 100).copied().unwrap_or(0.0)
}
