//! Samples the resource usage of assignments (CPU time, memory, GPUs, disk, network and logs) from
//! their cgroups, `/proc` and the GPU driver, and tracks how long their ranks have been idle.
//! This module runs in the agent's process, not in a shim.
//!
//! Each running assignment is sampled every few seconds, and its last two samples are kept.
//! [`yard_core::stall`] decides whether an attempt has stalled. TCP traffic is sampled only while
//! an assignment shows no other activity, or shortly after its usage was queried.

mod fake_load;
mod probe_effects;
mod processes;
mod progress;
mod sockets;

pub use fake_load::FakeGpuLoad;
pub use progress::ProbeTarget;
pub use yard_watchdog::probe::ProgressSpan;

use crate::launch::{ShimInput, assignment_marker};
use crate::limits::{ASSIGNMENT_DETAIL_BYTES_MAX, SAMPLED_ASSIGNMENTS_MAX};
use parking_lot::{Mutex, MutexGuard};
use processes::ProcessRanks;
use progress::ProgressTrackers;
use sockets::TrafficCounter;
use std::collections::BTreeMap;
use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use yard_agent_base::cgroup::{Cgroup, CgroupUsage};
use yard_agent_base::logs::{AttemptLogs, WriterId};
use yard_agent_base::paths::{Paths, assignment_tag};
use yard_agent_base::process;
use yard_agent_base::shim_dir::SHIM_INPUT_FILE;
use yard_agent_sys::boot_clock_ms;
use yard_common::gpu::WHOLE_GPU_PARTS;
use yard_common::id::{AttemptNumber, JobId, TaskIndex};
use yard_core::agent::AssignmentId;
use yard_core::stall::{ActivityCounters, IdleTimer, NoiseScale, StallReport, StallReporter};
use yard_runtime::files;

/// The name by which log filters select this module.
const LOG_TARGET: &str = "yard_agent::samples";

/// The normal interval between samples.
const SAMPLE_INTERVAL_MS: u64 = 5_000;
/// The interval between samples while any job's stall threshold is shorter than two normal
/// intervals.
const SHORT_SAMPLE_INTERVAL_MS: u64 = 1_000;
/// TCP traffic is sampled once an assignment has been idle for this long, or for half of its stall
/// threshold if that is shorter.
const TRAFFIC_SAMPLING_IDLE_THRESHOLD_MS: u64 = 30_000;
/// TCP traffic is sampled for this long after a usage query.
const TRAFFIC_SAMPLING_AFTER_QUERY_MS: u64 = 15_000;
/// The stall threshold that idle timers use if the job sets none.
const DEFAULT_STALL_THRESHOLD_MS: u64 = 600_000;

/// Samples the node's running assignments, and keeps their latest samples. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct UsageSampler {
    state: Arc<SamplerState>,
    fake_gpu_load: Option<FakeGpuLoad>,
}

#[derive(Debug, Default)]
struct SamplerState {
    histories: Mutex<BTreeMap<AssignmentId, SampleHistory>>,
    /// The time of the last usage query, by the boot clock; 0 if there was none.
    last_query_at_ms: AtomicU64,
    progress: ProgressTrackers,
    probe_usage: probe_effects::ProbeUsage,
}

/// A running assignment to sample.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RunningAssignment {
    /// The assignment's id.
    pub id: AssignmentId,
    /// The position of the running task in its chain.
    pub chain_position: u32,
    /// Whether the task has been reported to the coordinator as stalled.
    pub is_reported_stalled: bool,
}

/// The usage of each GPU, by UUID.
pub type GpuSamples = BTreeMap<String, GpuSample>;

/// The usage of one GPU.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GpuSample {
    /// The GPU's utilization.
    pub busy_percent: u32,
    /// The GPU memory in use.
    pub used_bytes: u64,
    /// Whether this is a partition of a GPU (MIG), which has no utilization of its own.
    pub is_partition: bool,
}

/// The result of sampling all assignments once.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SamplingOutcome {
    /// Stall reports for the coordinator, each with its assignment and chain position.
    pub stall_reports: Vec<(AssignmentId, u32, StallReport)>,
    /// The delay until the assignments are to be sampled again.
    pub next_delay: Duration,
}

/// The last two samples of an assignment, and its stall detection state.
#[derive(Clone, Debug)]
struct SampleHistory {
    info: Arc<AssignmentInfo>,
    process_ranks: ProcessRanks,
    traffic_counter: TrafficCounter,
    latest_sample: Sample,
    previous_sample: Option<Sample>,
    /// The idle time of the whole assignment.
    idle_timer: IdleTimer,
    /// The idle time of each rank that has a process.
    rank_idle_timers: BTreeMap<u32, IdleTimer>,
    stall_reporter: StallReporter,
}

/// The properties of an assignment that never change.
#[derive(Clone, Debug)]
struct AssignmentInfo {
    job: JobId,
    /// The tasks of the assignment's chain with their attempts, by position.
    tasks: Vec<(TaskIndex, AttemptNumber)>,
    cgroup: Cgroup,
    /// The `NAME=value` environment entry that identifies the assignment's processes if it has no
    /// cgroup.
    environment_marker: String,
    /// Whether the job has several tasks.
    is_array: bool,
    node_rank: u32,
    first_rank: u32,
    rank_count: u32,
    gpu_uuids: Vec<String>,
    /// The constant usage of the assignment's GPUs, if they are fake and simulate a load.
    fake_gpus: Option<GpuSamples>,
    /// Whether the assignment shares its GPUs with no other assignment.
    has_exclusive_gpus: bool,
    /// The idle time after which a stall is reported; `None` if stalls are not reported.
    stall_threshold_ms: Option<u64>,
}

/// The usage of an assignment at one time.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Sample {
    /// When the sample was taken, by the boot clock.
    taken_at_ms: u64,
    /// The position of the running task in its chain.
    chain_position: u32,
    /// The totals that are reported to users.
    usage: CgroupUsage,
    /// The counters from which the idle timers detect activity.
    activity: ActivityCounters,
    is_traffic_sampled: bool,
    gpu_usage: Option<GpuUsage>,
    activity_by_rank: BTreeMap<u32, ActivityCounters>,
}

/// The combined usage of an assignment's GPUs.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct GpuUsage {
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
    /// The UUIDs of the attempt's exclusive GPUs whose utilization is zero. Always empty, except in
    /// the results of [`UsageSampler::latest_reports`].
    pub idle_gpus: Vec<String>,
    /// The running task.
    pub task: TaskIndex,
    /// The task's attempt.
    pub attempt: AttemptNumber,
    /// The age of the sample in milliseconds.
    pub age_ms: u64,
    /// The cumulative counters and the current memory use.
    pub usage: CgroupUsage,
    /// The rates between the last two samples; `None` until the task has two.
    pub rates: Option<UsageRates>,
    /// The GPU usage; `None` unless the attempt has exclusive GPUs.
    pub gpu_usage: Option<GpuUsage>,
    /// How long the attempt has shown no activity, in milliseconds.
    pub idle_ms: u64,
    /// Each rank that has a process, with its idle time in milliseconds.
    pub idle_ms_by_rank: Vec<(u32, u64)>,
    /// The progress in the attempt's logs; `None` if they show none. Always `None`, except in the
    /// results of [`UsageSampler::latest_reports`].
    pub progress: Option<ProgressSpan>,
}

/// Usage rates between two samples.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct UsageRates {
    /// CPU use in thousandths of a CPU.
    pub cpu_milli: u64,
    /// Bytes read per second.
    pub read_bytes_per_s: u64,
    /// Bytes written per second.
    pub write_bytes_per_s: u64,
    /// Bytes logged per second.
    pub log_bytes_per_s: u64,
    /// TCP bytes per second; `None` unless both samples include the TCP traffic.
    pub net_bytes_per_s: Option<u64>,
}

impl UsageSampler {
    /// A sampler without samples. `fake_gpu_load` is only for a node whose GPUs are fake.
    pub fn new(fake_gpu_load: Option<FakeGpuLoad>) -> UsageSampler {
        UsageSampler { state: Arc::default(), fake_gpu_load }
    }

    /// Samples the running task of each of these assignments, and forgets all other assignments.
    pub fn sample_all(
        &self,
        paths: &Paths,
        running_assignments: &[RunningAssignment],
        gpus: &GpuSamples,
    ) -> SamplingOutcome {
        let mut old_histories = take(&mut *self.lock_histories());
        let mut new_histories = BTreeMap::new();
        let progress = &self.state.progress;
        progress.retain(running_assignments);
        self.state.probe_usage.retain(running_assignments);
        let was_queried_recently = self.was_queried_recently(boot_clock_ms());
        let mut node_sample = NodeSample { gpus, bytes_by_socket_inode: None };
        let mut outcome = SamplingOutcome {
            stall_reports: Vec::new(),
            next_delay: Duration::from_millis(SAMPLE_INTERVAL_MS),
        };
        // The lock is not held while sampling, and the shared map is empty meanwhile. So a
        // concurrent query finds no sample, but does not block.
        for assignment in running_assignments.iter().take(SAMPLED_ASSIGNMENTS_MAX) {
            let mut old_history = old_histories.remove(&assignment.id);
            let known_info = old_history.as_ref().map(|history| history.info.clone());
            let read_info = || read_assignment_info(paths, assignment.id, self.fake_gpu_load);
            let Some(info) = known_info.or_else(|| read_info().map(Arc::new)) else { continue };
            let (trackers, sample) = SampleHistory::take_sample(
                paths,
                &info,
                assignment.chain_position,
                old_history.as_mut(),
                &mut node_sample,
                was_queried_recently,
            );
            // Checked after the sample, which may show a probe that has started meanwhile.
            if let Some(history) = &mut old_history
                && progress.was_probed_after(assignment.id, history.latest_sample.taken_at_ms)
            {
                history
                    .discount_probe_activity(self.probe_progress(paths, *assignment).output_age_ms);
            }
            let mut history = SampleHistory::append_sample(info, trackers, sample, old_history);
            // The progress of an array's task is tracked only from its second sample on, since most
            // such tasks are too short to be sampled twice.
            if history.previous_sample.is_some() || !history.info.is_array {
                progress.observe(paths, &history.info, *assignment);
            }
            let taken_at_ms = history.latest_sample.taken_at_ms;
            let stall_threshold_ms = history.info.stall_threshold_ms;
            let stall_report = history.stall_reporter.take_due_report(
                &history.idle_timer,
                taken_at_ms,
                stall_threshold_ms,
                assignment.is_reported_stalled,
            );
            outcome.stall_reports.extend(
                stall_report.map(|report| (assignment.id, assignment.chain_position, report)),
            );
            if stall_threshold_ms.is_some_and(|threshold_ms| threshold_ms < 2 * SAMPLE_INTERVAL_MS)
            {
                outcome.next_delay = Duration::from_millis(SHORT_SAMPLE_INTERVAL_MS);
            }
            new_histories.insert(assignment.id, history);
        }
        *self.lock_histories() = new_histories;
        outcome
    }

    /// Returns the latest usage of an assignment. The query also enables the sampling of TCP
    /// traffic for a short time.
    pub fn query_usage(&self, id: AssignmentId) -> Option<UsageReport> {
        let now_ms = boot_clock_ms();
        self.state.last_query_at_ms.store(now_ms, Ordering::Relaxed);
        self.lock_histories().get(&id)?.usage_report(now_ms)
    }

    /// The latest usage of all assignments. Unlike a query, this does not enable the sampling of
    /// TCP traffic.
    pub fn latest_reports(&self, gpus: &GpuSamples) -> Vec<UsageReport> {
        let now_ms = boot_clock_ms();
        let mut progress_histories = self.state.progress.histories();
        let build_report = |(id, history): (&AssignmentId, &SampleHistory)| {
            let gpus = history.info.fake_gpus.as_ref().unwrap_or(gpus);
            let is_idle = |uuid: &&String| {
                gpus.get(*uuid).is_some_and(|gpu| !gpu.is_partition && gpu.busy_percent == 0)
            };
            let exclusive_gpus =
                history.info.gpu_uuids.iter().filter(|_| history.info.has_exclusive_gpus);
            Some(UsageReport {
                idle_gpus: exclusive_gpus.filter(is_idle).cloned().collect(),
                progress: progress_histories.remove(id),
                ..history.usage_report(now_ms)?
            })
        };
        self.lock_histories().iter().filter_map(build_report).collect()
    }

    fn was_queried_recently(&self, now_ms: u64) -> bool {
        let last_query_at_ms = self.state.last_query_at_ms.load(Ordering::Relaxed);
        last_query_at_ms > 0
            && now_ms.saturating_sub(last_query_at_ms) < TRAFFIC_SAMPLING_AFTER_QUERY_MS
    }

    fn lock_histories(&self) -> MutexGuard<'_, BTreeMap<AssignmentId, SampleHistory>> {
        // No code panics under the lock, or leaves the map half updated.
        self.state.histories.lock()
    }
}

/// Node-wide data that is shared by the samples of one call of [`UsageSampler::sample_all`].
struct NodeSample<'a> {
    gpus: &'a GpuSamples,
    /// The bytes that each TCP connection has transferred, by socket inode. Read on first use.
    bytes_by_socket_inode: Option<BTreeMap<u64, u64>>,
}

impl NodeSample<'_> {
    fn bytes_by_socket_inode(&mut self) -> &BTreeMap<u64, u64> {
        self.bytes_by_socket_inode.get_or_insert_with(|| {
            sockets::read_bytes_by_inode().unwrap_or_else(|error| {
                // Without kernel support, stall detection relies on the other kinds of activity.
                tracing::debug!(target: LOG_TARGET, %error, "cannot read socket statistics");
                BTreeMap::new()
            })
        })
    }
}

impl AssignmentInfo {
    fn pids(&self) -> Vec<i32> {
        if self.cgroup.has_any_hierarchy() {
            return self.cgroup.pids();
        }
        let processes = process::find_marked_processes(&self.environment_marker).marked_processes;
        processes.into_iter().map(|(pid, _)| pid).collect()
    }
}

impl SampleHistory {
    /// Keeps a probe from counting as activity: each timer that currently shows idle time ignores
    /// the next sample's CPU time, I/O and traffic. A busy GPU still counts. So do new logs, if
    /// `output_age_ms`, which omits the lines that answer a probe, shows any since the last sample.
    fn discount_probe_activity(&mut self, output_age_ms: Option<u64>) {
        let sample_age_ms = boot_clock_ms().saturating_sub(self.latest_sample.taken_at_ms);
        let has_own_logs = output_age_ms.is_some_and(|age_ms| age_ms <= sample_age_ms);
        for timer in self.rank_idle_timers.values_mut().chain([&mut self.idle_timer]) {
            timer.discount_probe_activity();
            if !has_own_logs {
                timer.discount_probe_logs();
            }
        }
    }

    /// Takes a new sample with the trackers of `old_history`, if there is one, and returns both.
    fn take_sample(
        paths: &Paths,
        info: &AssignmentInfo,
        chain_position: u32,
        old_history: Option<&mut SampleHistory>,
        node_sample: &mut NodeSample<'_>,
        was_queried_recently: bool,
    ) -> ((ProcessRanks, TrafficCounter), Sample) {
        // A new task of the chain does not inherit the idle time of the previous one.
        let same_task_history = old_history
            .as_ref()
            .filter(|history| history.latest_sample.chain_position == chain_position);
        let idle_ms = same_task_history.map_or(0, |history| history.idle_timer.idle_ms());
        let take_trackers = |history: &mut SampleHistory| {
            (take(&mut history.process_ranks), take(&mut history.traffic_counter))
        };
        let (mut process_ranks, mut traffic_counter) =
            old_history.map(take_trackers).unwrap_or_default();
        let pids = info.pids();
        let process_sample = process_ranks.sample(&pids);
        let half_threshold_ms = info.stall_threshold_ms.unwrap_or(DEFAULT_STALL_THRESHOLD_MS) / 2;
        if was_queried_recently
            || idle_ms >= half_threshold_ms.min(TRAFFIC_SAMPLING_IDLE_THRESHOLD_MS)
        {
            traffic_counter
                .sample(&process_sample.pids_with_ranks, node_sample.bytes_by_socket_inode());
        } else {
            traffic_counter.pause();
        }
        let mut sample =
            Sample { taken_at_ms: boot_clock_ms(), chain_position, ..Sample::default() };
        sample.usage = info.cgroup.usage(&pids);
        sample.usage.process_count = u32::try_from(pids.len()).unwrap_or(u32::MAX);
        // If the cgroup has no disk counters, use the sums over the processes.
        sample.usage.read_bytes = sample.usage.read_bytes.or(Some(process_sample.disk_read_bytes));
        sample.usage.written_bytes =
            sample.usage.written_bytes.or(Some(process_sample.disk_written_bytes));
        (sample.gpu_usage, sample.activity.is_gpu_busy) = summarize_gpus(info, node_sample.gpus);
        sample.is_traffic_sampled = traffic_counter.is_sampling();
        sample.activity.cpu_us = sample.usage.cpu_us;
        sample.activity.io_bytes = process_sample.total_activity.io_bytes;
        sample.activity.net_bytes = traffic_counter.total_bytes();
        sample.activity_by_rank = process_sample.activity_by_rank;
        for (rank, activity) in &mut sample.activity_by_rank {
            activity.net_bytes = traffic_counter.rank_bytes(*rank);
        }
        add_log_bytes(paths, info, &mut sample);
        ((process_ranks, traffic_counter), sample)
    }

    /// Appends a sample to `old_history`, if there is one, and updates the idle timers. A new task
    /// of the chain starts with new timers.
    fn append_sample(
        info: Arc<AssignmentInfo>,
        (process_ranks, traffic_counter): (ProcessRanks, TrafficCounter),
        sample: Sample,
        old_history: Option<SampleHistory>,
    ) -> SampleHistory {
        let stall_reporter =
            old_history.as_ref().map(|history| history.stall_reporter).unwrap_or_default();
        let same_task_history = old_history
            .filter(|history| history.latest_sample.chain_position == sample.chain_position);
        let (previous_sample, idle_timer, mut old_rank_timers) = match same_task_history {
            Some(history) => {
                (Some(history.latest_sample), Some(history.idle_timer), history.rank_idle_timers)
            }
            None => (None, None, BTreeMap::new()),
        };
        let stall_threshold_ms = info.stall_threshold_ms.unwrap_or(DEFAULT_STALL_THRESHOLD_MS);
        let update_timer =
            |idle_timer: Option<IdleTimer>, activity: ActivityCounters, rank_count: u32| {
                let Some(mut idle_timer) = idle_timer else {
                    return IdleTimer::new(sample.taken_at_ms, activity);
                };
                let noise_scale = NoiseScale { rank_count, stall_threshold_ms };
                idle_timer.record_sample(sample.taken_at_ms, activity, noise_scale);
                idle_timer
            };
        let mut idle_timer = update_timer(idle_timer, sample.activity, info.rank_count);
        let mut rank_idle_timers = BTreeMap::new();
        for (rank, activity) in &sample.activity_by_rank {
            let rank_count = 1;
            let rank_timer = update_timer(old_rank_timers.remove(rank), *activity, rank_count);
            // One active rank makes the assignment active, even if its activity is below the noise
            // threshold of all ranks together.
            if rank_timer.was_active() {
                idle_timer.mark_active();
            }
            rank_idle_timers.insert(*rank, rank_timer);
        }
        SampleHistory {
            info,
            process_ranks,
            traffic_counter,
            latest_sample: sample,
            previous_sample,
            idle_timer,
            rank_idle_timers,
            stall_reporter,
        }
    }

    fn usage_report(&self, now_ms: u64) -> Option<UsageReport> {
        let (task, attempt) = *self.info.tasks.get(self.latest_sample.chain_position as usize)?;
        Some(UsageReport {
            job: self.info.job,
            first_rank: self.info.first_rank,
            idle_gpus: Vec::new(),
            task,
            attempt,
            age_ms: now_ms.saturating_sub(self.latest_sample.taken_at_ms),
            usage: self.latest_sample.usage,
            rates: self
                .previous_sample
                .as_ref()
                .and_then(|previous| rates_between(previous, &self.latest_sample)),
            gpu_usage: self.latest_sample.gpu_usage,
            idle_ms: self.idle_timer.idle_ms(),
            idle_ms_by_rank: self
                .rank_idle_timers
                .iter()
                .map(|(rank, idle_timer)| (*rank, idle_timer.idle_ms()))
                .collect(),
            progress: None,
        })
    }
}

fn rates_between(earlier: &Sample, later: &Sample) -> Option<UsageRates> {
    let elapsed_ms =
        later.taken_at_ms.checked_sub(earlier.taken_at_ms).filter(|elapsed_ms| *elapsed_ms > 0)?;
    // A counter decreases when a file is truncated or a process exits; that counts as zero.
    let per_s = |old_count: u64, new_count: u64| {
        new_count.saturating_sub(old_count).saturating_mul(1_000) / elapsed_ms
    };
    let optional_per_s = |old_count: Option<u64>, new_count: Option<u64>| {
        old_count.zip(new_count).map_or(0, |(old_count, new_count)| per_s(old_count, new_count))
    };
    let has_traffic_samples = earlier.is_traffic_sampled && later.is_traffic_sampled;
    Some(UsageRates {
        // CPU microseconds per millisecond are thousandths of a CPU.
        cpu_milli: later.usage.cpu_us.saturating_sub(earlier.usage.cpu_us) / elapsed_ms,
        read_bytes_per_s: optional_per_s(earlier.usage.read_bytes, later.usage.read_bytes),
        write_bytes_per_s: optional_per_s(earlier.usage.written_bytes, later.usage.written_bytes),
        log_bytes_per_s: per_s(earlier.activity.log_bytes, later.activity.log_bytes),
        net_bytes_per_s: has_traffic_samples
            .then(|| per_s(earlier.activity.net_bytes, later.activity.net_bytes)),
    })
}

fn read_assignment_info(
    paths: &Paths,
    id: AssignmentId,
    fake_gpu_load: Option<FakeGpuLoad>,
) -> Option<AssignmentInfo> {
    let shim_input_bytes_max = 2 * ASSIGNMENT_DETAIL_BYTES_MAX;
    let bytes =
        files::read(&paths.shim_dir(id).join(SHIM_INPUT_FILE), shim_input_bytes_max).ok()?;
    let shim_input = ShimInput::from_bytes(&bytes).ok()?;
    let assignment = &shim_input.assignment;
    let launch = assignment.launch_spec().ok();
    let env = launch.as_ref().map_or(&[][..], |launch| &launch.env);
    let gpu_uuids: Vec<String> = assignment.gpus.iter().map(|gpu| gpu.uuid.clone()).collect();
    Some(AssignmentInfo {
        job: assignment.job,
        is_array: assignment.task_count > 1,
        node_rank: assignment.node_rank,
        first_rank: assignment.first_rank(),
        tasks: shim_input.chain.tasks().collect(),
        cgroup: shim_input.settings.cgroups().cgroup_named(&assignment_tag(id)),
        environment_marker: assignment_marker(&shim_input.settings, &assignment_tag(id)),
        rank_count: assignment.this_node().map_or(1, |node| node.rank_count),
        fake_gpus: fake_gpu_load.map(|load| load.samples(assignment.job, env, &gpu_uuids)),
        gpu_uuids,
        has_exclusive_gpus: assignment.gpu_parts >= WHOLE_GPU_PARTS,
        stall_threshold_ms: launch.and_then(|launch| launch.stall_threshold_ms),
    })
}

/// The GPU usage of an assignment, and whether any of its GPUs is busy. The load of a shared GPU
/// cannot be attributed, so it counts as activity of every assignment that uses the GPU.
fn summarize_gpus(info: &AssignmentInfo, gpus: &GpuSamples) -> (Option<GpuUsage>, bool) {
    let gpus = info.fake_gpus.as_ref().unwrap_or(gpus);
    let assigned_gpus: Vec<&GpuSample> =
        info.gpu_uuids.iter().filter_map(|uuid| gpus.get(uuid)).collect();
    let Ok(count @ 1..) = u32::try_from(assigned_gpus.len()) else { return (None, false) };
    let is_any_busy = assigned_gpus.iter().any(|gpu| gpu.busy_percent > 0);
    if !info.has_exclusive_gpus {
        return (None, is_any_busy);
    }
    let busy_percent_sum =
        assigned_gpus.iter().fold(0u32, |sum, gpu| sum.saturating_add(gpu.busy_percent));
    let has_utilization = !assigned_gpus.iter().any(|gpu| gpu.is_partition);
    let busy_percent = has_utilization.then_some(busy_percent_sum / count);
    let used_bytes = assigned_gpus.iter().fold(0u64, |sum, gpu| sum.saturating_add(gpu.used_bytes));
    (Some(GpuUsage { count, busy_percent, used_bytes }), is_any_busy)
}

/// Adds the sizes of the task's stdout and stderr logs to the sample.
fn add_log_bytes(paths: &Paths, info: &AssignmentInfo, sample: &mut Sample) {
    let Some((task, attempt)) = info.tasks.get(sample.chain_position as usize) else { return };
    let streams = AttemptLogs::new(paths, info.job, *task, *attempt).streams();
    for stream in streams.iter().flatten() {
        // A job can give a file any size, so the sums saturate.
        let total_bytes = &mut sample.activity.log_bytes;
        *total_bytes = total_bytes.saturating_add(stream.size);
        if let WriterId::Rank(rank) = stream.writer
            && let Some(activity) = sample.activity_by_rank.get_mut(&rank)
        {
            activity.log_bytes = activity.log_bytes.saturating_add(stream.size);
        }
    }
}

#[cfg(test)]
mod tests;
