//! Tests of rates, idle times and GPU usage, computed from fake samples.

use super::*;

fn sample(taken_at_ms: u64, position: u32, cpu_us: u64, log_bytes: u64) -> Sample {
    let usage = Usage { cpu_us, read_bytes: Some(10 * cpu_us), ..Usage::default() };
    let activity = Activity { cpu_us, log_bytes, ..Activity::default() };
    Sample { at_ms: taken_at_ms, position, usage, activity, ..Sample::default() }
}

/// An assignment with a chain of the tasks 3 to 5, eight ranks and two exclusive GPUs.
fn info() -> AssignmentInfo {
    AssignmentInfo {
        first_rank: 0,
        job: JobId(1),
        tasks: (3..6).map(|task| (task, AttemptNumber(1))).collect(),
        group: yard_agent_base::cgroup::CgroupSupport::none().find("x"),
        mark: String::new(),
        ranks: 8,
        gpus: vec!["a".into(), "b".into()],
        has_whole_gpus: true,
        silence_ms: Some(600_000),
    }
}

fn history(samples: &[Sample]) -> SampleHistory {
    let info = Arc::new(info());
    let mut history = None;
    for sample in samples {
        history = Some(SampleHistory::from_sample(
            info.clone(),
            Default::default(),
            sample.clone(),
            history,
        ));
    }
    history.expect("at least one sample")
}

#[test]
fn rates_are_between_the_last_two_samples() {
    let report = history(&[sample(1_000, 0, 0, 0), sample(3_000, 0, 3_000_000, 500)]).report(3_500);
    let report = report.expect("the position is in the chain");
    let expected_rates = Rates {
        cpu_milli: 1_500,
        read_bytes_per_s: 15_000_000,
        write_bytes_per_s: 0,
        log_bytes_per_s: 250,
        net_bytes_per_s: None,
    };
    assert_eq!((report.task, report.age_ms, report.rates), (3, 500, Some(expected_rates)));
    let single_sample_report = history(&[sample(1_000, 0, 5, 5)]).report(1_000);
    assert_eq!(single_sample_report.map(|report| report.rates), Some(None));
}

#[test]
fn the_network_rate_needs_two_traffic_samples() {
    let with_traffic = |taken_at_ms: u64, net_bytes: u64| {
        let mut sample = sample(taken_at_ms, 0, 0, 0);
        sample.activity.net_bytes = net_bytes;
        sample.has_net = true;
        sample
    };
    let network_rate = |last_sample: Sample| {
        let report = history(&[with_traffic(1_000, 500), last_sample]).report(2_000);
        report.and_then(|report| report.rates).and_then(|rates| rates.net_bytes_per_s)
    };
    assert_eq!(network_rate(with_traffic(2_000, 4_500)), Some(4_000));
    assert_eq!(network_rate(Sample { has_net: false, ..with_traffic(2_000, 4_500) }), None);
}

#[test]
fn the_next_task_of_a_chain_is_not_compared_with_the_one_before() {
    let history = history(&[sample(1_000, 0, 0, 900), sample(2_000, 1, 9_000_000, 1)]);
    let report = history.report(2_000).expect("the position is in the chain");
    assert_eq!((report.task, report.rates, report.idle_ms), (4, None, 0));
}

#[test]
fn idle_time_is_counted_from_the_last_activity() {
    // Samples with 0.5% of a CPU, which is below the noise threshold, and no new log bytes.
    let idle_samples = |start_at_ms: u64| {
        (0..4).map(move |index| sample(start_at_ms + index * 1_000, 0, index * 5_000, 7))
    };
    let mut samples: Vec<Sample> = idle_samples(1_000).collect();
    assert_eq!(history(&samples).report(4_000).map(|report| report.idle_ms), Some(3_000));
    samples.push(sample(5_000, 0, 15_000, 8));
    assert_eq!(
        history(&samples).report(5_000).map(|report| report.idle_ms),
        Some(0),
        "the job has logged a byte"
    );
    samples.push(sample(6_000, 0, 15_000, 8));
    assert_eq!(history(&samples).report(9_000).map(|report| report.idle_ms), Some(1_000));
}

#[test]
fn one_busy_rank_counts_as_activity_among_many_idle_ones() {
    // One of eight ranks uses 5% of a CPU. The noise threshold is 1% per rank.
    let sample_at = |index: u64| {
        let mut sample = sample(index * 5_000, 0, index * 250_000, 0);
        let busy_activity = Activity { cpu_us: index * 250_000, ..Activity::default() };
        sample.ranks = BTreeMap::from([(0, Activity::default()), (1, busy_activity)]);
        sample
    };
    let samples: Vec<Sample> = (0..40).map(sample_at).collect();
    let report = history(&samples).report(200_000).expect("the position is in the chain");
    assert!(report.idle_ms < 60_000, "{report:?}");
    assert_eq!(report.ranks[0], (0, 195_000));
    let (_, busy_rank_idle_ms) = report.ranks[1];
    assert!(busy_rank_idle_ms < 60_000, "{report:?}");
}

#[test]
fn gpu_usage_is_reported_only_for_exclusive_gpus() {
    let gpu = |busy_percent, used_bytes| Gpu { busy_percent, used_bytes, is_partition: false };
    let mut gpus =
        Gpus::from([("a".into(), gpu(100, 5)), ("b".into(), gpu(0, 7)), ("c".into(), gpu(9, 9))]);
    let combined_usage = GpuUse { count: 2, busy_percent: Some(50), used_bytes: 12 };
    assert_eq!(gpu_use(&info(), &gpus), (Some(combined_usage), true));
    let info_with_shared_gpus = AssignmentInfo { has_whole_gpus: false, ..info() };
    assert_eq!(
        gpu_use(&info_with_shared_gpus, &gpus),
        (None, true),
        "the load of a shared GPU cannot be attributed"
    );
    assert_eq!(gpu_use(&AssignmentInfo { gpus: Vec::new(), ..info() }, &gpus), (None, false));
    gpus.insert("a".into(), Gpu { is_partition: true, ..gpu(0, 5) });
    let usage_with_partition = GpuUse { busy_percent: None, ..combined_usage };
    assert_eq!(gpu_use(&info(), &gpus), (Some(usage_with_partition), false));
}

#[test]
fn a_usage_query_enables_traffic_sampling_temporarily() {
    let sampler = Samples::default();
    assert!(!sampler.was_queried(1), "there was no query yet");
    assert_eq!(
        sampler.latest(AssignmentId { allocation: yard_common::id::AllocationId(1), group: 0 }),
        None
    );
    assert!(sampler.was_queried(boot_ms()));
    assert!(!sampler.was_queried(boot_ms() + TRAFFIC_AFTER_QUERY_MS + 1_000));
}
