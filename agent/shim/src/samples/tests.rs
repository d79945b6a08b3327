//! Tests of rates, idle times and GPU usage, computed from fake samples.

use super::*;
use std::fs;
use std::io::Write;
use yard_agent_base::cgroup::CgroupSupport;
use yard_common::id::AllocationId;

/// A sample of the task at `chain_position` in its chain. `cpu_us` and `log_bytes` are totals so
/// far, and the task has read 10 bytes per microsecond of CPU time.
fn fake_sample(taken_at_ms: u64, chain_position: u32, cpu_us: u64, log_bytes: u64) -> Sample {
    let usage = CgroupUsage { cpu_us, read_bytes: Some(10 * cpu_us), ..CgroupUsage::default() };
    let activity = ActivityCounters { cpu_us, log_bytes, ..ActivityCounters::default() };
    Sample { taken_at_ms, chain_position, usage, activity, ..Sample::default() }
}

/// An assignment with eight ranks and two exclusive GPUs, whose chain consists of the tasks 3 to 5.
fn assignment_info() -> AssignmentInfo {
    AssignmentInfo {
        is_array: true,
        node_rank: 0,
        first_rank: 0,
        job: JobId(1),
        tasks: (3..6).map(|task| (task, AttemptNumber(1))).collect(),
        cgroup: CgroupSupport::none().cgroup_named("x"),
        environment_marker: String::new(),
        rank_count: 8,
        gpu_uuids: vec!["a".into(), "b".into()],
        fake_gpus: None,
        has_exclusive_gpus: true,
        stall_threshold_ms: Some(600_000),
    }
}

fn history_of(samples: &[Sample]) -> SampleHistory {
    let info = Arc::new(assignment_info());
    let mut history = None;
    for sample in samples {
        let unused_samplers = (ProcessRanks::default(), TrafficCounter::default());
        history = Some(SampleHistory::append_sample(
            info.clone(),
            unused_samplers,
            sample.clone(),
            history,
        ));
    }
    history.expect("at least one sample")
}

#[test]
fn rates_are_between_the_last_two_samples() {
    let report = history_of(&[fake_sample(1_000, 0, 0, 0), fake_sample(3_000, 0, 3_000_000, 500)])
        .usage_report(3_500);
    let report = report.expect("the position is in the chain");
    let expected_rates = UsageRates {
        cpu_milli: 1_500,
        read_bytes_per_s: 15_000_000,
        write_bytes_per_s: 0,
        log_bytes_per_s: 250,
        net_bytes_per_s: None,
    };
    assert_eq!((report.task, report.age_ms, report.rates), (3, 500, Some(expected_rates)));
    let single_sample_report = history_of(&[fake_sample(1_000, 0, 5, 5)]).usage_report(1_000);
    assert_eq!(single_sample_report.map(|report| report.rates), Some(None));
}

#[test]
fn the_network_rate_needs_two_traffic_samples() {
    let with_traffic = |taken_at_ms: u64, net_bytes: u64| {
        let mut sample = fake_sample(taken_at_ms, 0, 0, 0);
        sample.activity.net_bytes = net_bytes;
        sample.is_traffic_sampled = true;
        sample
    };
    let network_rate = |last_sample: Sample| {
        let report = history_of(&[with_traffic(1_000, 500), last_sample]).usage_report(2_000);
        report.and_then(|report| report.rates).and_then(|rates| rates.net_bytes_per_s)
    };
    assert_eq!(network_rate(with_traffic(2_000, 4_500)), Some(4_000));
    assert_eq!(
        network_rate(Sample { is_traffic_sampled: false, ..with_traffic(2_000, 4_500) }),
        None
    );
}

#[test]
fn a_new_task_of_a_chain_starts_without_rates_or_idle_time() {
    let history = history_of(&[fake_sample(1_000, 0, 0, 900), fake_sample(2_000, 1, 9_000_000, 1)]);
    let report = history.usage_report(2_000).expect("the position is in the chain");
    assert_eq!((report.task, report.rates, report.idle_ms), (4, None, 0));
}

#[test]
fn idle_time_is_counted_from_the_last_activity() {
    // Samples with 0.5% of a CPU, which is below the noise threshold, and no new log bytes.
    let idle_samples = |first_sample_at_ms: u64| {
        (0..4)
            .map(move |index| fake_sample(first_sample_at_ms + index * 1_000, 0, index * 5_000, 7))
    };
    let mut samples: Vec<Sample> = idle_samples(1_000).collect();
    assert_eq!(history_of(&samples).usage_report(4_000).map(|report| report.idle_ms), Some(3_000));
    samples.push(fake_sample(5_000, 0, 15_000, 8));
    assert_eq!(
        history_of(&samples).usage_report(5_000).map(|report| report.idle_ms),
        Some(0),
        "the job has logged a byte"
    );
    samples.push(fake_sample(6_000, 0, 15_000, 8));
    assert_eq!(history_of(&samples).usage_report(9_000).map(|report| report.idle_ms), Some(1_000));
}

#[test]
fn one_busy_rank_counts_as_activity_among_many_idle_ones() {
    // One of eight ranks uses 5% of a CPU. The noise threshold is 1% per rank, and thus 8% for the
    // whole assignment.
    let sample_at = |index: u64| {
        let mut sample = fake_sample(index * 5_000, 0, index * 250_000, 0);
        let busy_activity =
            ActivityCounters { cpu_us: index * 250_000, ..ActivityCounters::default() };
        sample.activity_by_rank =
            BTreeMap::from([(0, ActivityCounters::default()), (1, busy_activity)]);
        sample
    };
    let samples: Vec<Sample> = (0..40).map(sample_at).collect();
    let report = history_of(&samples).usage_report(200_000).expect("the position is in the chain");
    assert!(report.idle_ms < 60_000, "{report:?}");
    assert_eq!(report.idle_ms_by_rank[0], (0, 195_000));
    let (_, busy_rank_idle_ms) = report.idle_ms_by_rank[1];
    assert!(busy_rank_idle_ms < 60_000, "{report:?}");
}

#[test]
fn gpu_usage_is_reported_only_for_exclusive_gpus() {
    let gpu =
        |busy_percent, used_bytes| GpuSample { busy_percent, used_bytes, is_partition: false };
    let mut gpus = GpuSamples::from([
        ("a".into(), gpu(100, 5)),
        ("b".into(), gpu(0, 7)),
        ("c".into(), gpu(9, 9)),
    ]);
    let combined_usage = GpuUsage { count: 2, busy_percent: Some(50), used_bytes: 12 };
    // The second value of the summary is whether any of the assignment's GPUs is busy.
    assert_eq!(summarize_gpus(&assignment_info(), &gpus), (Some(combined_usage), true));
    let info_with_shared_gpus = AssignmentInfo { has_exclusive_gpus: false, ..assignment_info() };
    assert_eq!(
        summarize_gpus(&info_with_shared_gpus, &gpus),
        (None, true),
        "the load of a shared GPU cannot be attributed"
    );
    assert_eq!(
        summarize_gpus(&AssignmentInfo { gpu_uuids: Vec::new(), ..assignment_info() }, &gpus),
        (None, false)
    );
    gpus.insert("a".into(), GpuSample { is_partition: true, ..gpu(0, 5) });
    let usage_with_partition = GpuUsage { busy_percent: None, ..combined_usage };
    assert_eq!(summarize_gpus(&assignment_info(), &gpus), (Some(usage_with_partition), false));
}

#[test]
fn a_usage_query_enables_traffic_sampling_temporarily() {
    let sampler = UsageSampler::default();
    assert!(!sampler.was_queried_recently(1), "there was no query yet");
    assert_eq!(
        sampler.query_usage(AssignmentId { allocation: AllocationId(1), group_index: 0 }),
        None
    );
    assert!(sampler.was_queried_recently(boot_clock_ms()));
    assert!(
        !sampler.was_queried_recently(boot_clock_ms() + TRAFFIC_SAMPLING_AFTER_QUERY_MS + 1_000)
    );
}

#[test]
fn the_usage_that_a_probe_causes_does_not_count_as_activity() {
    let mut history = history_of(&[fake_sample(0, 0, 0, 0), fake_sample(5_000, 0, 0, 0)]);
    history.discount_probe_activity(/* output_age_ms */ None);
    for (taken_at_ms, cpu_us, idle_ms) in [(10_000, 9_000_000, 10_000), (15_000, 18_000_000, 0)] {
        let sample = fake_sample(taken_at_ms, 0, cpu_us, 0);
        let info = history.info.clone();
        let unused_samplers = (ProcessRanks::default(), TrafficCounter::default());
        history = SampleHistory::append_sample(info, unused_samplers, sample, Some(history));
        assert_eq!(history.idle_timer.idle_ms(), idle_ms);
    }
}

#[test]
fn a_probe_that_starts_during_a_sample_does_not_count_as_activity() {
    let directory = tempfile::tempdir().unwrap();
    let cgroups = CgroupSupport { v2_root: Some(directory.path().into()), ..CgroupSupport::none() };
    // A pipe holds up the sampler while it reads the CPU time.
    let cpu_stat = directory.path().join("job/cpu.stat");
    fs::create_dir(directory.path().join("job")).unwrap();
    nix::unistd::mkfifo(&cpu_stat, nix::sys::stat::Mode::S_IRWXU).unwrap();
    let mut history = history_of(&[fake_sample(0, 0, 0, 0), fake_sample(5_000, 0, 0, 0)]);
    history.info =
        Arc::new(AssignmentInfo { cgroup: cgroups.cgroup_named("job"), ..assignment_info() });
    let id = AssignmentId { allocation: AllocationId(1), group_index: 0 };
    let running = RunningAssignment { id, chain_position: 0, is_reported_stalled: true };
    let sampler = UsageSampler::default();
    sampler.lock_histories().insert(id, history);

    let outcome = std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut pipe = fs::File::options().write(true).open(&cpu_stat).unwrap();
            sampler.discount_probe_activity(id);
            writeln!(pipe, "usage_usec {}", u64::MAX / 2).unwrap();
        });
        sampler.sample_all(&Paths::new(directory.path()), &[running], &GpuSamples::new())
    });
    assert_eq!(outcome.stall_reports, []);
    assert_eq!(sampler.lock_histories()[&id].latest_sample.usage.cpu_us, u64::MAX / 2);
}
