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
/// The size from which a job counts for `large_wait_p99`.
const LARGE_GPU_PARTS: u64 = 32 * GPU;

/// A job that was submitted.
struct Record {
    job: Job,
    /// Its work after its last checkpoint.
    left_ms: u64,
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
    /// By job id.
    records: Vec<Record>,
    /// When each attempt next checkpoints or exits.
    events: BTreeSet<(u64, AllocationId)>,
    wake_ms: Option<u64>,
    plan_ms: Vec<f64>,
    /// The GPU-hours that each preemption lost.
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
    let all = jobs.len();
    let mut metrics = match options.arrive_pct {
        Some(_) if replay.gpu_parts == 0 || jobs.iter().all(|job| job.gpu_parts == 0) => {
            return Err("--arrive-pct needs GPUs in the cluster and in the trace".into());
        }
        Some(percent) => replay.pack(jobs, percent, options.seed),
        None => {
            jobs.retain(|job| job.duration_ms.is_some());
            jobs.sort_by_key(|job| job.submit_ms);
            replay.play(jobs);
            replay.metrics(all).ok_or("no job of the trace fits the cluster")?
        }
    };
    metrics.push(("plan_ms_p99", percentile(&mut replay.plan_ms, 99), "ms"));
    Ok(metrics)
}

impl Replay {
    fn new(options: &Options, nodes: &[Resources], users: &BTreeSet<&String>) -> Replay {
        let mut cluster = InstantCluster::new();
        let preempts = options.preempt.is_some();
        nodes.iter().for_each(|node| cluster.join(node));
        let policy = Some(QueuePolicy {
            backfill: match options.policy {
                PolicyName::Fifo => Backfill::Off,
                PolicyName::Easy | PolicyName::Fair => Backfill::Easy,
                PolicyName::EasySjbf => Backfill::ShortestFirst,
            },
            backfill_depth: options.backfill_depth,
            fair_share: options.policy == PolicyName::Fair,
            preempts,
            ..QueuePolicy::DEFAULT
        });
        let queue = QueueChange { policy, preemptible: preempts, ..QueueChange::default() };
        cluster.apply(ADMIN, &Command::Holder(Holder::SetQueue(QueueId(0), queue)));
        let gpu_parts: u64 = nodes.iter().map(|node| u64::from(node.gpus) * GPU).sum();
        let cpu_milli: u64 = nodes.iter().map(|node| node.amounts.cpu_milli).sum();
        let tenants: BTreeMap<_, _> =
            users.iter().map(|user| ((*user).clone(), cluster.add_tenant())).collect();
        for (workspace, _) in tenants.values().filter(|_| preempts) {
            let [gpu_parts, cpu_milli] = [gpu_parts, cpu_milli].map(|all| all / users.len() as u64);
            let equal = Entitlement { weight: 1, gpu_parts, cpu_milli };
            cluster.apply(ADMIN, &Command::Sharing(SharingCommand::Entitle(*workspace, equal)));
        }
        let victims = match options.preempt {
            Some(Victims::Newest) => VictimChoice::Newest,
            Some(Victims::LeastLostWork) | None => VictimChoice::LeastLostWork,
        };
        let spec = JobSpec::from_yaml("command: train").expect("the job is valid");
        let checkpoint = preempts.then_some(CheckpointPolicy { notice_ms: 0, max_grace_ms: 0 });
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
        let mut plan = JobPlan { time_limit_ms: job.limit_ms, ..self.template.clone() };
        plan.shape.groups = vec![job.group.clone()];
        self.cluster.submit(self.tenants[&job.user], QueueId(0), plan);
        self.records.push(Record { left_ms: job.duration_ms.unwrap_or(0), job, end_ms: None });
    }

    fn play(&mut self, jobs: Vec<Job>) {
        let all = jobs.len();
        let shows_progress = std::io::stderr().is_terminal();
        let start_ms = self.start_ms;
        let mut jobs = jobs.into_iter().peekable();
        loop {
            let submit_ms = jobs.peek().map(|job| start_ms + job.submit_ms);
            let times = [submit_ms, self.events.first().map(|(at_ms, _)| *at_ms), self.wake_ms];
            let Some(now_ms) = times.into_iter().flatten().min() else { return };
            self.cluster.now_ms = now_ms;
            let mut is_due = [submit_ms, self.wake_ms].contains(&Some(now_ms));
            while let Some(&(_, id)) = self.events.first().filter(|(at_ms, _)| *at_ms == now_ms) {
                self.events.pop_first();
                is_due |= self.advance(id);
            }
            while let Some(job) = jobs.next_if(|job| start_ms + job.submit_ms == now_ms) {
                self.submit(job);
                if shows_progress && self.records.len().is_multiple_of(500) {
                    eprint!("{} of {all} jobs\r", self.records.len());
                }
            }
            if is_due {
                self.schedule();
            }
        }
    }

    /// An attempt checkpoints or exits. Returns whether it exited.
    fn advance(&mut self, id: AllocationId) -> bool {
        let Some(allocation) = self.cluster.state.allocations.get(id) else { return false };
        let record = &mut self.records[allocation.job.0 as usize];
        record.left_ms -= self.cluster.now_ms - allocation.unsaved_since_ms();
        if record.left_ms == 0 {
            record.end_ms = Some(self.cluster.now_ms - self.start_ms);
            self.cluster.exit(id);
            return true;
        }
        self.cluster.checkpoint(id);
        self.work(id);
        false
    }

    fn work(&mut self, id: AllocationId) {
        let left_ms = self.records[self.cluster.state.allocations[id].job.0 as usize].left_ms;
        let for_ms = self.template.checkpoint.map_or(left_ms, |_| left_ms.min(CHECKPOINT_MS));
        self.events.insert((self.cluster.now_ms + for_ms, id));
    }

    fn schedule(&mut self) {
        self.wake_ms = None;
        while !self.cluster.state.pending.is_empty() {
            let now_ms = self.cluster.now_ms;
            let begin = Instant::now();
            let planned =
                plan(&mut self.cache, &self.cluster.state, now_ms, &self.policy, Budget::UNLIMITED);
            self.plan_ms.push(begin.elapsed().as_secs_f64() * 1e3);
            self.wake_ms = planned.wake_ms;
            if planned.plan.is_empty() {
                return;
            }
            let preemptions = planned.plan.preemptions().to_vec();
            self.cluster.commit(planned.plan).into_iter().for_each(|id| self.work(id));
            for id in preemptions.into_iter().flat_map(|preemption| preemption.victims) {
                let victim = &self.cluster.state.allocations[id];
                assert!(victim.cause.is_some(), "apply refused to preempt allocation {id}");
                let lost = (now_ms - victim.unsaved_since_ms()) * victim.holding().gpu_parts;
                self.losses.push(lost as f64 / (GPU * 3_600_000) as f64);
                self.cluster.exit(id);
            }
        }
    }

    /// Every job arrives once, and then random ones again. A job that does not fit is dropped.
    fn pack(&mut self, mut jobs: Vec<Job>, percent: u64, seed: u64) -> Vec<Metric> {
        let mut rng = Rng::new(seed, 0);
        jobs.sort_by_cached_key(|_| rng.bits());
        let again = std::iter::repeat_with(|| &jobs[rng.below(jobs.len() as u64) as usize]);
        let mut requested = 0;
        let mut allocated = 0;
        let mut dropped = 0.0;
        for job in jobs.iter().chain(again) {
            requested += job.gpu_parts;
            if requested * 100 > self.gpu_parts * percent {
                break;
            }
            self.submit(Job { limit_ms: None, ..job.clone() });
            self.schedule();
            if let Some(waiting) = self.cluster.state.pending.first().map(|(key, ())| key.job) {
                self.cluster.cancel(waiting);
                dropped += 1.0;
            } else {
                allocated += job.gpu_parts;
            }
        }
        let percent = 100.0 * allocated as f64 / self.gpu_parts as f64;
        vec![("jobs_not_run", dropped, "jobs"), ("gpu_alloc_pct", percent, "%")]
    }

    fn metrics(&self, all: usize) -> Option<Vec<Metric>> {
        let done = || self.records.iter().filter(|record| record.end_ms.is_some());
        let first_ms = done().map(|record| record.job.submit_ms).min()?;
        let makespan = (done().filter_map(|record| record.end_ms).max()? - first_ms) as f64 / 1e3;
        let run = |it: &Record| it.job.duration_ms.unwrap_or(0) as f64 / 1e3;
        let jct = |it: &Record| (it.end_ms.unwrap_or(0) - it.job.submit_ms) as f64 / 1e3;
        let wait = |it: &Record| jct(it) - run(it);
        let mean =
            |of: &dyn Fn(&Record) -> f64| done().map(of).sum::<f64>() / done().count() as f64;
        let used = |of: fn(&Job) -> u64, capacity: u64| {
            let work: f64 = done().map(|it| run(it) * of(&it.job) as f64).sum();
            work / (capacity as f64 * makespan).max(1.0)
        };
        let gpus = used(|job| job.gpu_parts, self.gpu_parts);
        let util = if gpus > 0.0 { gpus } else { used(|job| job.cpu_milli, self.cpu_milli) };
        let mut jcts: Vec<f64> = done().map(jct).collect();
        let large = done().filter(|it| it.job.gpu_parts >= LARGE_GPU_PARTS);
        Some(vec![
            ("jobs_not_run", (all - jcts.len()) as f64, "jobs"),
            ("jct_mean", mean(&jct), "s"),
            ("jct_p50", percentile(&mut jcts, 50), "s"),
            ("jct_p95", percentile(&mut jcts, 95), "s"),
            ("jct_p99", percentile(&mut jcts, 99), "s"),
            ("wait_mean", mean(&wait), "s"),
            ("large_wait_p99", percentile(&mut large.map(wait).collect::<Vec<_>>(), 99), "s"),
            ("bsld_mean", mean(&|it| (jct(it) / run(it).max(10.0)).max(1.0)), "ratio"),
            ("util", util, "ratio"),
            ("makespan", makespan, "s"),
            ("gpu_alloc_pct", 100.0 * gpus, "%"),
            ("preemptions", self.losses.len() as f64, "attempts"),
            ("preemption_loss", self.losses.iter().fold(0.0, |sum, it| sum + it), "GPU-hours"),
        ])
    }
}

fn percentile(values: &mut [f64], percent: usize) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() * percent / 100).copied().unwrap_or(0.0)
}
