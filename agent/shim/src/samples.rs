//! Resource usage of assignments: CPU time, memory, GPUs, disk, network and logs, from their
//! cgroups, `/proc` and the GPU driver; and how long their ranks have been idle.
//!
//! Each running assignment is sampled every few seconds, and its last two samples are kept.
//! [`yard_core::stall`] decides whether an attempt has stalled. TCP traffic is sampled only while
//! an assignment shows no other activity, or shortly after its usage was queried.

mod processes;
mod sockets;

use crate::launch::{Orders, assignment_marker};
use crate::limits::{DETAIL_BYTES_MAX, SAMPLED_MAX};
use processes::ProcessRanks;
use sockets::Traffic;
use std::collections::BTreeMap;
use std::mem::take;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use yard_agent_base::cgroup::{Cgroup, Usage};
use yard_agent_base::logs::{AttemptLogs, Writer};
use yard_agent_base::paths::{Paths, tag};
use yard_agent_base::process;
use yard_agent_base::shim_dir::DETAIL;
use yard_agent_sys::boot_ms;
use yard_common::gpu::GPU_PARTS;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};
use yard_core::agent::AssignmentId;
use yard_core::stall::{Activity, IdleTimer, StallReport, StallReporter, StallThreshold};
use yard_runtime::files;

/// The name by which log filters select this module.
const LOG_TARGET: &str = "yard_agent::samples";

/// The interval between samples, and the shorter one that applies while a job has a very short
/// stall timeout.
const INTERVAL_MS: u64 = 5_000;
const SHORT_INTERVAL_MS: u64 = 1_000;
/// TCP traffic is sampled once an assignment has been idle for this long, or for half of its stall
/// timeout if that is shorter.
const TRAFFIC_AFTER_IDLE_MS: u64 = 30_000;
/// TCP traffic is sampled for this long after a usage query.
const TRAFFIC_AFTER_QUERY_MS: u64 = 15_000;
/// The stall timeout that idle times are measured against if the job sets none.
const DEFAULT_STALL_MS: u64 = 600_000;

/// The latest usage samples of the node's running assignments.
#[derive(Clone, Debug, Default)]
pub struct Samples(Arc<Inner>);

#[derive(Debug, Default)]
struct Inner {
    histories: Mutex<BTreeMap<AssignmentId, SampleHistory>>,
    /// The time of the last usage query, by the boot clock; 0 if there was none.
    last_query_ms: AtomicU64,
}

/// A running assignment to sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunningAssignment {
    /// The assignment.
    pub id: AssignmentId,
    /// The position of the running task in its chain.
    pub position: u32,
    /// Whether the task has been reported to the coordinator as stalled.
    pub is_reported_stalled: bool,
}

/// The usage of each GPU, by UUID.
pub type Gpus = BTreeMap<String, Gpu>;

/// The usage of one GPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Gpu {
    /// Its utilization.
    pub busy_percent: u32,
    /// The GPU memory in use.
    pub used_bytes: u64,
    /// Whether this is a partition of a GPU (MIG), which has no utilization of its own.
    pub is_partition: bool,
}

/// The result of sampling all assignments once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SampleRound {
    /// Stall reports for the coordinator, each with its assignment and chain position.
    pub stall_reports: Vec<(AssignmentId, u32, StallReport)>,
    /// The delay until the next round.
    pub next_delay: Duration,
}

/// The last two samples of an assignment, and its stall detection state.
#[derive(Clone, Debug)]
struct SampleHistory {
    info: Arc<AssignmentInfo>,
    processes: ProcessRanks,
    traffic: Traffic,
    latest: Sample,
    previous: Option<Sample>,
    idle_timer: IdleTimer,
    ranks: BTreeMap<u32, IdleTimer>,
    stall_reporter: StallReporter,
}

/// The properties of an assignment that never change.
#[derive(Clone, Debug)]
struct AssignmentInfo {
    job: JobId,
    tasks: Vec<(TaskIndex, AttemptNumber)>,
    group: Cgroup,
    /// The environment variable that identifies its processes if it has no cgroup.
    mark: String,
    first_rank: u32,
    ranks: u32,
    /// The UUIDs of its GPUs.
    gpus: Vec<String>,
    /// Whether it shares its GPUs with no other assignment.
    has_whole_gpus: bool,
    /// The idle time after which a stall is reported; `None`: never.
    silence_ms: Option<u64>,
}

/// The usage of an assignment at one time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Sample {
    /// By the boot clock.
    at_ms: u64,
    /// The position of the running task in its chain.
    position: u32,
    usage: Usage,
    activity: Activity,
    /// Whether TCP traffic was sampled.
    has_net: bool,
    gpu: Option<GpuUse>,
    ranks: BTreeMap<u32, Activity>,
}

/// The GPU usage of an assignment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GpuUse {
    /// The number of GPUs.
    pub count: u32,
    /// The average utilization; `None` if one of the GPUs is a partition.
    pub busy_percent: Option<u32>,
    /// The GPU memory in use.
    pub used_bytes: u64,
}

/// The reported resource usage of an assignment.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct UsageReport {
    /// The job.
    pub job: JobId,
    /// The first rank on this node.
    pub first_rank: u32,
    /// The UUIDs of the GPUs that only this attempt has, and whose utilization is zero.
    pub idle_gpus: Vec<String>,
    /// The running task.
    pub task: TaskIndex,
    /// Its attempt.
    pub attempt: AttemptNumber,
    /// The age of the sample in milliseconds.
    pub age_ms: u64,
    /// The totals so far.
    pub usage: Usage,
    /// The current rates, if they are known.
    pub rates: Option<Rates>,
    /// The use of GPUs, if there are any.
    pub gpu: Option<GpuUse>,
    /// How long the attempt has shown no activity, in milliseconds.
    pub idle_ms: u64,
    /// The idle time in milliseconds of each rank that has a process.
    pub ranks: Vec<(u32, u64)>,
}

/// Usage rates between two samples.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rates {
    /// CPU use in thousandths of a CPU.
    pub cpu_milli: u64,
    /// Bytes read per second.
    pub read_bytes_per_s: u64,
    /// Bytes written per second.
    pub write_bytes_per_s: u64,
    /// Bytes logged per second.
    pub log_bytes_per_s: u64,
    /// Network bytes per second, if they can be measured.
    pub net_bytes_per_s: Option<u64>,
}

impl Samples {
    /// Samples the running task of each of these assignments, and forgets all other assignments.
    pub fn sample_all(
        &self,
        paths: &Paths,
        running: &[RunningAssignment],
        gpus: &Gpus,
    ) -> SampleRound {
        let mut old_histories = take(&mut *self.lock());
        let mut new_histories = BTreeMap::new();
        let was_queried = self.was_queried(boot_ms());
        let mut node_sample = NodeSample { gpus, connections: None };
        let mut round = SampleRound {
            stall_reports: Vec::new(),
            next_delay: Duration::from_millis(INTERVAL_MS),
        };
        // The lock is not held while sampling: a concurrent query gets no sample instead of
        // blocking.
        for assignment in running.iter().take(SAMPLED_MAX) {
            let old = old_histories.remove(&assignment.id);
            let info = old.as_ref().map(|old| old.info.clone());
            let Some(info) =
                info.or_else(|| read_assignment_info(paths, assignment.id).map(Arc::new))
            else {
                continue;
            };
            let mut history = SampleHistory::sample(
                paths,
                info,
                assignment.position,
                old,
                &mut node_sample,
                was_queried,
            );
            let at_ms = history.latest.at_ms;
            let silence_ms = history.info.silence_ms;
            let news = history.stall_reporter.news(
                &history.idle_timer,
                at_ms,
                silence_ms,
                assignment.is_reported_stalled,
            );
            round.stall_reports.extend(news.map(|news| (assignment.id, assignment.position, news)));
            if silence_ms.is_some_and(|silence_ms| silence_ms < 2 * INTERVAL_MS) {
                round.next_delay = Duration::from_millis(SHORT_INTERVAL_MS);
            }
            new_histories.insert(assignment.id, history);
        }
        *self.lock() = new_histories;
        round
    }

    /// The latest usage of an assignment. The query also enables the sampling of TCP traffic.
    pub fn latest(&self, id: AssignmentId) -> Option<UsageReport> {
        let now_ms = boot_ms();
        self.0.last_query_ms.store(now_ms, Ordering::Relaxed);
        self.lock().get(&id)?.report(now_ms)
    }

    /// The latest samples of all assignments.
    pub fn latest_of_all(&self, gpus: &Gpus) -> Vec<UsageReport> {
        let now_ms = boot_ms();
        let is_idle = |uuid: &&String| {
            gpus.get(*uuid).is_some_and(|gpu| !gpu.is_partition && gpu.busy_percent == 0)
        };
        let report = |history: &SampleHistory| {
            let whole = history.info.gpus.iter().filter(|_| history.info.has_whole_gpus);
            Some(UsageReport {
                idle_gpus: whole.filter(is_idle).cloned().collect(),
                ..history.report(now_ms)?
            })
        };
        self.lock().values().filter_map(report).collect()
    }

    fn was_queried(&self, now_ms: u64) -> bool {
        let last_query_ms = self.0.last_query_ms.load(Ordering::Relaxed);
        last_query_ms > 0 && now_ms.saturating_sub(last_query_ms) < TRAFFIC_AFTER_QUERY_MS
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<AssignmentId, SampleHistory>> {
        // No code panics under the lock, or leaves the map half updated.
        self.0.histories.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Node-wide data that all samples of one round share.
struct NodeSample<'a> {
    gpus: &'a Gpus,
    /// Bytes transferred by socket inode, read on first use.
    connections: Option<BTreeMap<u64, u64>>,
}

impl NodeSample<'_> {
    fn connections(&mut self) -> &BTreeMap<u64, u64> {
        self.connections.get_or_insert_with(|| {
            sockets::bytes_by_inode().unwrap_or_else(|error| {
                // Without kernel support, stall detection relies on the other kinds of activity.
                tracing::debug!(target: LOG_TARGET, %error, "cannot read socket statistics");
                BTreeMap::new()
            })
        })
    }
}

impl SampleHistory {
    /// Takes a new sample and adds it to the `old` history, if there is one.
    fn sample(
        paths: &Paths,
        info: Arc<AssignmentInfo>,
        position: u32,
        mut old: Option<SampleHistory>,
        node_sample: &mut NodeSample<'_>,
        was_queried: bool,
    ) -> SampleHistory {
        // A new task of the chain does not inherit the idle time of the previous one.
        let is_same_task = old.as_ref().is_some_and(|old| old.latest.position == position);
        let silent_ms =
            old.as_ref().filter(|_| is_same_task).map_or(0, |old| old.idle_timer.silent_ms());
        let take_trackers =
            |old: &mut SampleHistory| (take(&mut old.processes), take(&mut old.traffic));
        let (mut processes, mut traffic) = old.as_mut().map(take_trackers).unwrap_or_default();
        let pids = if info.group.is_available() {
            info.group.members()
        } else {
            process::marked(&info.mark).found.into_iter().map(|(pid, _)| pid).collect()
        };
        let process_sample = processes.sample(&pids);
        let half_ms = info.silence_ms.unwrap_or(DEFAULT_STALL_MS) / 2;
        if was_queried || silent_ms >= half_ms.min(TRAFFIC_AFTER_IDLE_MS) {
            traffic.sample(&process_sample.pids, node_sample.connections());
        } else {
            traffic.pause();
        }
        let mut sample = Sample { at_ms: boot_ms(), position, ..Sample::default() };
        sample.usage = info.group.usage(&pids);
        sample.usage.processes = u32::try_from(pids.len()).unwrap_or(u32::MAX);
        sample.usage.read_bytes = sample.usage.read_bytes.or(Some(process_sample.read_bytes));
        sample.usage.written_bytes =
            sample.usage.written_bytes.or(Some(process_sample.written_bytes));
        (sample.gpu, sample.activity.gpu_busy) = gpu_use(&info, node_sample.gpus);
        sample.has_net = traffic.is_sampling();
        sample.activity.cpu_us = sample.usage.cpu_us;
        sample.activity.io_bytes = process_sample.total.io_bytes;
        sample.activity.net_bytes = traffic.total_bytes();
        sample.ranks = process_sample.ranks;
        for (rank, activity) in &mut sample.ranks {
            activity.net_bytes = traffic.rank_bytes(*rank);
        }
        add_log_bytes(paths, &info, &mut sample);
        SampleHistory::from_sample(info, (processes, traffic), sample, old)
    }

    /// Appends a sample to the `old` history, and updates the idle timers.
    fn from_sample(
        info: Arc<AssignmentInfo>,
        (processes, traffic): (ProcessRanks, Traffic),
        sample: Sample,
        old: Option<SampleHistory>,
    ) -> SampleHistory {
        let stall_reporter = old.as_ref().map(|old| old.stall_reporter).unwrap_or_default();
        let old = old.filter(|old| old.latest.position == sample.position);
        let (previous, idle_timer, mut rank_timers) = match old {
            Some(old) => (Some(old.latest), Some(old.idle_timer), old.ranks),
            None => (None, None, BTreeMap::new()),
        };
        let silence_ms = info.silence_ms.unwrap_or(DEFAULT_STALL_MS);
        let update_timer =
            |idle_timer: Option<IdleTimer>, activity: Activity, ranks: u32| match idle_timer {
                Some(mut idle_timer) => {
                    idle_timer.look(sample.at_ms, activity, StallThreshold { ranks, silence_ms });
                    idle_timer
                }
                None => IdleTimer::new(sample.at_ms, activity),
            };
        let mut idle_timer = update_timer(idle_timer, sample.activity, info.ranks);
        let mut ranks = BTreeMap::new();
        for (rank, activity) in &sample.ranks {
            let rank_timer = update_timer(rank_timers.remove(rank), *activity, 1);
            // The activity of a single rank may be below the noise threshold of all ranks together.
            if rank_timer.moved() {
                idle_timer.wake();
            }
            ranks.insert(*rank, rank_timer);
        }
        SampleHistory {
            info,
            processes,
            traffic,
            latest: sample,
            previous,
            idle_timer,
            ranks,
            stall_reporter,
        }
    }

    fn report(&self, now_ms: u64) -> Option<UsageReport> {
        let (task, attempt) = *self.info.tasks.get(self.latest.position as usize)?;
        Some(UsageReport {
            job: self.info.job,
            first_rank: self.info.first_rank,
            idle_gpus: Vec::new(),
            task,
            attempt,
            age_ms: now_ms.saturating_sub(self.latest.at_ms),
            usage: self.latest.usage,
            rates: self.previous.as_ref().and_then(|previous| rates(previous, &self.latest)),
            gpu: self.latest.gpu,
            idle_ms: self.idle_timer.silent_ms(),
            ranks: self
                .ranks
                .iter()
                .map(|(rank, idle_timer)| (*rank, idle_timer.silent_ms()))
                .collect(),
        })
    }
}

fn rates(before: &Sample, after: &Sample) -> Option<Rates> {
    let elapsed_ms = after.at_ms.checked_sub(before.at_ms).filter(|elapsed_ms| *elapsed_ms > 0)?;
    // A counter decreases when a file is truncated or a process exits; that counts as zero.
    let per_s =
        |before: u64, after: u64| after.saturating_sub(before).saturating_mul(1_000) / elapsed_ms;
    let optional_per_s = |before: Option<u64>, after: Option<u64>| match (before, after) {
        (Some(before), Some(after)) => per_s(before, after),
        _ => 0,
    };
    let has_net = before.has_net && after.has_net;
    Some(Rates {
        // CPU microseconds per millisecond are thousandths of a CPU.
        cpu_milli: after.usage.cpu_us.saturating_sub(before.usage.cpu_us) / elapsed_ms,
        read_bytes_per_s: optional_per_s(before.usage.read_bytes, after.usage.read_bytes),
        write_bytes_per_s: optional_per_s(before.usage.written_bytes, after.usage.written_bytes),
        log_bytes_per_s: per_s(before.activity.log_bytes, after.activity.log_bytes),
        net_bytes_per_s: has_net
            .then(|| per_s(before.activity.net_bytes, after.activity.net_bytes)),
    })
}

fn read_assignment_info(paths: &Paths, id: AssignmentId) -> Option<AssignmentInfo> {
    let bytes = files::read(&paths.shim(id).join(DETAIL), 2 * DETAIL_BYTES_MAX).ok()?;
    let orders = Orders::from_bytes(&bytes).ok()?;
    let assignment = &orders.assignment;
    Some(AssignmentInfo {
        job: assignment.job,
        first_rank: assignment.first_rank(),
        tasks: orders.chain.tasks().collect(),
        group: orders.settings.cgroups().find(&tag(id)),
        mark: assignment_marker(&orders.settings, &tag(id)),
        ranks: assignment.node().map_or(1, |node| node.ranks),
        gpus: assignment.gpus.iter().map(|gpu| gpu.uuid.clone()).collect(),
        has_whole_gpus: assignment.gpu_parts >= GPU_PARTS,
        silence_ms: assignment.launch_spec().ok().and_then(|launch| launch.silence_ms),
    })
}

/// The GPU usage of an assignment, and whether any of its GPUs is busy. The load of a shared GPU
/// cannot be attributed, so it counts as activity of every assignment that uses the GPU.
fn gpu_use(info: &AssignmentInfo, gpus: &Gpus) -> (Option<GpuUse>, bool) {
    let own: Vec<&Gpu> = info.gpus.iter().filter_map(|uuid| gpus.get(uuid)).collect();
    let Ok(count @ 1..) = u32::try_from(own.len()) else { return (None, false) };
    let busy = own.iter().any(|gpu| gpu.busy_percent > 0);
    if !info.has_whole_gpus {
        return (None, busy);
    }
    let sum = own.iter().fold(0u32, |sum, gpu| sum.saturating_add(gpu.busy_percent));
    let has_utilization = !own.iter().any(|gpu| gpu.is_partition);
    let busy_percent = has_utilization.then_some(sum / count);
    let used_bytes = own.iter().fold(0u64, |sum, gpu| sum.saturating_add(gpu.used_bytes));
    (Some(GpuUse { count, busy_percent, used_bytes }), busy)
}

/// Adds the sizes of the task's stdout and stderr logs to the sample.
fn add_log_bytes(paths: &Paths, info: &AssignmentInfo, sample: &mut Sample) {
    let Some((task, attempt)) = info.tasks.get(sample.position as usize) else { return };
    let streams = AttemptLogs::new(paths, info.job, *task, *attempt).streams();
    for stream in streams.iter().flatten() {
        // A job can give a file any size, so the sums saturate.
        let total = &mut sample.activity.log_bytes;
        *total = total.saturating_add(stream.size);
        if let Writer::Rank(rank) = stream.writer
            && let Some(activity) = sample.ranks.get_mut(&rank)
        {
            activity.log_bytes = activity.log_bytes.saturating_add(stream.size);
        }
    }
}

#[cfg(test)]
mod tests;
