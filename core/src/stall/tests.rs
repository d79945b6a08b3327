//! Tests of stall detection and reporting. The *noise allowance* is the small amount of CPU time
//! and I/O that does not count as activity; [`NoiseScale`] determines its size.

use super::*;
use proptest::prelude::*;

const ONE_RANK_SCALE: NoiseScale = NoiseScale { rank_count: 1, stall_threshold_ms: 600_000 };
/// The idle time after which a stall is reported.
const REPORT_AFTER_MS: Option<u64> = Some(20_000);

/// A timer that has recorded these samples: pairs of a time and the counters at that time.
fn timer_after(samples: &[(u64, ActivityCounters)], scale: NoiseScale) -> IdleTimer {
    let (first_at_ms, first_counters) = samples[0];
    let mut timer = IdleTimer::new(first_at_ms, first_counters);
    for (at_ms, counters) in &samples[1..] {
        timer.record_sample(*at_ms, *counters, scale);
    }
    timer
}

/// `count` samples, five seconds apart. `counters_of` maps a sample's index to its cumulative
/// counters.
fn samples_every_5_s(
    count: u64,
    counters_of: impl Fn(u64) -> ActivityCounters,
) -> Vec<(u64, ActivityCounters)> {
    (0..count).map(|sample_index| (sample_index * 5_000, counters_of(sample_index))).collect()
}

#[test]
fn idle_time_accumulates_and_any_activity_resets_it() {
    let idle_samples = samples_every_5_s(9, |_| ActivityCounters::default());
    assert_eq!(timer_after(&idle_samples, ONE_RANK_SCALE).idle_ms(), 40_000);
    let activities = [
        ActivityCounters { log_bytes: 1, ..ActivityCounters::default() },
        ActivityCounters { cpu_us: 600_000, ..ActivityCounters::default() },
        ActivityCounters { io_bytes: 80_000, ..ActivityCounters::default() },
        ActivityCounters { net_bytes: 80_000, ..ActivityCounters::default() },
        ActivityCounters { is_gpu_busy: true, ..ActivityCounters::default() },
    ];
    for activity in activities {
        let mut timer = timer_after(&idle_samples, ONE_RANK_SCALE);
        timer.record_sample(45_000, activity, ONE_RANK_SCALE);
        assert_eq!((timer.idle_ms(), timer.was_active()), (0, true), "{activity:?}");
        timer.record_sample(
            50_000,
            ActivityCounters { is_gpu_busy: false, ..activity },
            ONE_RANK_SCALE,
        );
        assert_eq!((timer.idle_ms(), timer.was_active()), (5_000, false), "{activity:?}");
    }
}

#[test]
fn polling_counts_as_noise_and_slow_work_as_activity() {
    // A polling thread uses 40 ms of CPU and 4 KiB every 5 s.
    let polling = |sample_index| ActivityCounters {
        cpu_us: sample_index * 40_000,
        io_bytes: sample_index * 4_096,
        net_bytes: sample_index * 4_096,
        ..ActivityCounters::default()
    };
    assert_eq!(timer_after(&samples_every_5_s(200, polling), ONE_RANK_SCALE).idle_ms(), 995_000);
    // Twice the noise allowance counts as activity.
    let slow_work = |sample_index| ActivityCounters {
        cpu_us: sample_index * 100_000,
        ..ActivityCounters::default()
    };
    assert!(timer_after(&samples_every_5_s(200, slow_work), ONE_RANK_SCALE).idle_ms() < 60_000);
    // The noise allowance scales with the number of ranks.
    let eight_ranks = NoiseScale { rank_count: 8, ..ONE_RANK_SCALE };
    assert_eq!(timer_after(&samples_every_5_s(50, slow_work), eight_ranks).idle_ms(), 245_000);
}

#[test]
fn a_gap_between_samples_adds_limited_idle_time() {
    let mut timer = IdleTimer::new(0, ActivityCounters::default());
    timer.record_sample(5_000, ActivityCounters::default(), ONE_RANK_SCALE);
    // The node was suspended overnight.
    timer.record_sample(36_000_000, ActivityCounters::default(), ONE_RANK_SCALE);
    assert_eq!(timer.idle_ms(), 5_000 + STALL_SAMPLE_GAP_MS_MAX);
    // A second sample with the same time adds no idle time, and does not panic.
    timer.record_sample(36_000_000, ActivityCounters::default(), ONE_RANK_SCALE);
    // A counter reset is not activity.
    let mut timer =
        IdleTimer::new(0, ActivityCounters { cpu_us: 9_000_000, ..ActivityCounters::default() });
    timer.record_sample(5_000, ActivityCounters::default(), ONE_RANK_SCALE);
    assert_eq!(timer.idle_ms(), 5_000);
}

#[test]
fn a_stall_and_its_end_are_each_reported_once() {
    let mut reporter = StallReporter::default();
    let mut timer = IdleTimer::new(0, ActivityCounters::default());
    let mut is_reported_stalled = false;
    let mut reports = Vec::new();
    let mut now_ms = 0;
    let mut take_sample = |activity: ActivityCounters, is_reported_stalled: &mut bool| {
        now_ms += 5_000;
        timer.record_sample(now_ms, activity, ONE_RANK_SCALE);
        if let Some(report) =
            reporter.take_due_report(&timer, now_ms, REPORT_AFTER_MS, *is_reported_stalled)
        {
            *is_reported_stalled = matches!(report, StallReport::Stalled(_));
            reports.push((now_ms, report));
        }
    };
    for _ in 0..10 {
        take_sample(ActivityCounters::default(), &mut is_reported_stalled);
    }
    // The rank writes one byte, and then stalls again: its cumulative counter stays at 1.
    for _ in 0..14 {
        take_sample(
            ActivityCounters { log_bytes: 1, ..ActivityCounters::default() },
            &mut is_reported_stalled,
        );
    }
    // The second stall has lasted `REPORT_AFTER_MS` at 75 s. Its report is delayed until 80 s,
    // which is `STALL_REPORT_INTERVAL_MS` after the report of the first stall.
    let second_stall = (80_000, StallReport::Stalled(25_000));
    assert_eq!(
        reports,
        [(20_000, StallReport::Stalled(20_000)), (55_000, StallReport::Active), second_stall]
    );
}

#[test]
fn a_restarted_agent_reports_the_end_of_a_stall_only_after_activity() {
    let mut reporter = StallReporter::default();
    let mut timer =
        IdleTimer::new(0, ActivityCounters { log_bytes: 7, ..ActivityCounters::default() });
    let is_reported_stalled = true;
    assert_eq!(reporter.take_due_report(&timer, 0, REPORT_AFTER_MS, is_reported_stalled), None);
    timer.record_sample(
        5_000,
        ActivityCounters { log_bytes: 7, ..ActivityCounters::default() },
        ONE_RANK_SCALE,
    );
    assert_eq!(reporter.take_due_report(&timer, 5_000, REPORT_AFTER_MS, is_reported_stalled), None);
    timer.record_sample(
        10_000,
        ActivityCounters { log_bytes: 8, ..ActivityCounters::default() },
        ONE_RANK_SCALE,
    );
    assert_eq!(
        reporter.take_due_report(&timer, 10_000, REPORT_AFTER_MS, is_reported_stalled),
        Some(StallReport::Active)
    );
    let is_reported_stalled = false;
    assert_eq!(
        reporter.take_due_report(&timer, 10_000, None, is_reported_stalled),
        None,
        "stall reports are disabled"
    );
}

#[test]
fn outlier_ranks_are_identified() {
    let outliers_of = |idle_times: &[(u32, u64)]| find_outliers(idle_times, 60_000);
    assert_eq!(outliers_of(&[]), Outliers::None);
    assert_eq!(outliers_of(&[(0, 90_000)]), Outliers::None);
    assert_eq!(outliers_of(&[(0, 0), (1, 5_000), (2, 0)]), Outliers::None, "no rank is stalled");
    assert_eq!(outliers_of(&[(0, 0), (1, 70_000), (2, 0)]), Outliers::Stalled(vec![1]));
    assert_eq!(outliers_of(&[(0, 70_000), (1, 0), (2, 70_000)]), Outliers::Active(vec![1]));
    assert_eq!(outliers_of(&[(0, 70_000), (1, 0)]), Outliers::Stalled(vec![0]));
    assert_eq!(
        outliers_of(&[(0, 70_000), (1, 71_000), (2, 130_000)]),
        Outliers::FirstStalled { rank: 2, lead_ms: 59_000 }
    );
    assert_eq!(
        outliers_of(&[(0, 70_000), (1, 71_000), (2, 75_000)]),
        Outliers::None,
        "all ranks stalled at about the same time"
    );
    let hundred_ranks: Vec<_> =
        (0..100).map(|rank| (rank, if rank < 40 { 60_000 } else { 0 })).collect();
    assert_eq!(
        outliers_of(&hundred_ranks),
        Outliers::Stalled((0..STALL_OUTLIERS_MAX as u32).collect())
    );
}

proptest! {
    /// A task whose activity is at least three times the noise allowance is never reported as
    /// stalled, for any kind of activity and any sampling times.
    #[test]
    fn an_active_task_is_never_reported(
        threshold_ms in 2_000u64..900_000,
        gaps_ms in prop::collection::vec(500u64..5_000, 1..200),
        activity_index in 0usize..5,
        rank_count in 1u32..16,
    ) {
        let scale = NoiseScale { rank_count, stall_threshold_ms: threshold_ms };
        let mut timer = IdleTimer::new(0, ActivityCounters::default());
        let mut reporter = StallReporter::default();
        let mut now_ms = 0;
        for (sample_index, gap_ms) in gaps_ms.into_iter().enumerate() {
            now_ms += gap_ms.min(threshold_ms / 4).max(1);
            let noise_multiple = 3 * u64::from(rank_count);
            let cpu_us = noise_multiple * STALL_NOISE_CPU_MILLI * now_ms;
            // The noise allowance is less than 2 bytes per millisecond.
            let bytes = noise_multiple * 2 * now_ms;
            let log_bytes = sample_index as u64 + 1;
            let counters = match activity_index {
                0 => ActivityCounters { log_bytes, ..ActivityCounters::default() },
                1 => ActivityCounters { cpu_us, ..ActivityCounters::default() },
                2 => ActivityCounters { io_bytes: bytes, ..ActivityCounters::default() },
                3 => ActivityCounters { net_bytes: bytes, ..ActivityCounters::default() },
                _ => ActivityCounters { is_gpu_busy: true, ..ActivityCounters::default() },
            };
            timer.record_sample(now_ms, counters, scale);
            let is_reported_stalled = false;
            let report =
                reporter.take_due_report(&timer, now_ms, Some(threshold_ms), is_reported_stalled);
            prop_assert_eq!(report, None, "at {} ms, threshold {} ms", now_ms, threshold_ms);
        }
    }

    #[test]
    fn an_idle_task_is_reported_exactly_once(
        threshold_ms in 1_000u64..900_000,
        gaps_ms in prop::collection::vec(1u64..5_000, 1..400),
    ) {
        let scale = NoiseScale { rank_count: 1, stall_threshold_ms: threshold_ms };
        let mut timer = IdleTimer::new(0, ActivityCounters::default());
        let mut reporter = StallReporter::default();
        let mut now_ms = 0;
        let mut reports = Vec::new();
        for gap_ms in gaps_ms {
            now_ms += gap_ms;
            timer.record_sample(now_ms, ActivityCounters::default(), scale);
            let is_reported_stalled = !reports.is_empty();
            let report =
                reporter.take_due_report(&timer, now_ms, Some(threshold_ms), is_reported_stalled);
            reports.extend(report);
        }
        let expected_count = usize::from(now_ms >= threshold_ms);
        prop_assert_eq!(reports.len(), expected_count);
    }
}
