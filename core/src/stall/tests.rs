//! Tests of stall detection and reporting.

use super::*;
use proptest::prelude::*;

const THRESHOLD: StallThreshold = StallThreshold { ranks: 1, silence_ms: 600_000 };

fn timer_after(samples: &[(u64, Activity)], threshold: StallThreshold) -> IdleTimer {
    let mut timer = IdleTimer::new(samples[0].0, samples[0].1);
    for (at_ms, activity) in &samples[1..] {
        timer.look(*at_ms, *activity, threshold);
    }
    timer
}

/// One sample every five seconds, with the cumulative counters at that time.
fn every_5_s(count: u64, activity: impl Fn(u64) -> Activity) -> Vec<(u64, Activity)> {
    (0..count).map(|nth| (nth * 5_000, activity(nth))).collect()
}

#[test]
fn idle_time_accumulates_and_any_activity_resets_it() {
    let quiet = every_5_s(9, |_| Activity::default());
    assert_eq!(timer_after(&quiet, THRESHOLD).silent_ms(), 40_000);
    let activities = [
        Activity { log_bytes: 1, ..Activity::default() },
        Activity { cpu_us: 600_000, ..Activity::default() },
        Activity { io_bytes: 80_000, ..Activity::default() },
        Activity { net_bytes: 80_000, ..Activity::default() },
        Activity { gpu_busy: true, ..Activity::default() },
    ];
    for activity in activities {
        let mut timer = timer_after(&quiet, THRESHOLD);
        timer.look(45_000, activity, THRESHOLD);
        assert_eq!((timer.silent_ms(), timer.moved()), (0, true), "{activity:?}");
        timer.look(50_000, Activity { gpu_busy: false, ..activity }, THRESHOLD);
        assert_eq!((timer.silent_ms(), timer.moved()), (5_000, false), "{activity:?}");
    }
}

#[test]
fn heartbeats_count_as_noise_and_slow_work_as_activity() {
    // A polling thread uses 40 ms of CPU and 4 KiB every 5 s.
    let heartbeats = |nth| Activity {
        cpu_us: nth * 40_000,
        io_bytes: nth * 4_096,
        net_bytes: nth * 4_096,
        ..Activity::default()
    };
    assert_eq!(timer_after(&every_5_s(200, heartbeats), THRESHOLD).silent_ms(), 995_000);
    // Twice the noise threshold counts as activity.
    let slow = |nth| Activity { cpu_us: nth * 100_000, ..Activity::default() };
    assert!(timer_after(&every_5_s(200, slow), THRESHOLD).silent_ms() < 60_000);
    // The noise threshold scales with the number of ranks.
    let eight_ranks = StallThreshold { ranks: 8, ..THRESHOLD };
    assert_eq!(timer_after(&every_5_s(50, slow), eight_ranks).silent_ms(), 245_000);
}

#[test]
fn a_gap_between_samples_adds_limited_idle_time() {
    let mut timer = IdleTimer::new(0, Activity::default());
    timer.look(5_000, Activity::default(), THRESHOLD);
    // The node was suspended overnight.
    timer.look(36_000_000, Activity::default(), THRESHOLD);
    assert_eq!(timer.silent_ms(), 5_000 + STALL_GAP_MS_MAX);
    // A stopped clock adds no idle time, and a counter reset is not activity.
    timer.look(36_000_000, Activity::default(), THRESHOLD);
    let mut timer = IdleTimer::new(0, Activity { cpu_us: 9_000_000, ..Activity::default() });
    timer.look(5_000, Activity::default(), THRESHOLD);
    assert_eq!(timer.silent_ms(), 5_000);
}

#[test]
fn a_stall_and_its_end_are_each_reported_once() {
    let mut reporter = StallReporter::default();
    let mut timer = IdleTimer::new(0, Activity::default());
    let mut is_reported = false;
    let mut reports = Vec::new();
    let mut at_ms = 0;
    let mut sample = |activity: Activity, is_reported: &mut bool| {
        at_ms += 5_000;
        timer.look(at_ms, activity, THRESHOLD);
        if let Some(report) = reporter.news(&timer, at_ms, Some(20_000), *is_reported) {
            *is_reported = matches!(report, StallReport::Silent(_));
            reports.push((at_ms, report));
        }
    };
    for _ in 0..10 {
        sample(Activity::default(), &mut is_reported);
    }
    for log_bytes in [1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1, 1] {
        sample(Activity { log_bytes, ..Activity::default() }, &mut is_reported);
    }
    // The second stall reaches the threshold at 75 s, but its report is delayed, because the first
    // stall was reported at 20 s.
    let second = (80_000, StallReport::Silent(25_000));
    assert_eq!(
        reports,
        [(20_000, StallReport::Silent(20_000)), (55_000, StallReport::Active), second]
    );
}

#[test]
fn a_restarted_agent_reports_the_end_of_a_stall_only_after_activity() {
    let mut reporter = StallReporter::default();
    let mut timer = IdleTimer::new(0, Activity { log_bytes: 7, ..Activity::default() });
    assert_eq!(reporter.news(&timer, 0, Some(20_000), true), None);
    timer.look(5_000, Activity { log_bytes: 7, ..Activity::default() }, THRESHOLD);
    assert_eq!(reporter.news(&timer, 5_000, Some(20_000), true), None);
    timer.look(10_000, Activity { log_bytes: 8, ..Activity::default() }, THRESHOLD);
    assert_eq!(reporter.news(&timer, 10_000, Some(20_000), true), Some(StallReport::Active));
    assert_eq!(reporter.news(&timer, 10_000, None, false), None, "nobody wants to know");
}

#[test]
fn outlier_ranks_are_identified() {
    let outliers_of = |ranks: &[(u32, u64)]| outliers(ranks, 60_000);
    assert_eq!(outliers_of(&[]), Outliers::Nobody);
    assert_eq!(outliers_of(&[(0, 90_000)]), Outliers::Nobody);
    assert_eq!(outliers_of(&[(0, 0), (1, 5_000), (2, 0)]), Outliers::Nobody, "nobody is silent");
    assert_eq!(outliers_of(&[(0, 0), (1, 70_000), (2, 0)]), Outliers::Silent(vec![1]));
    assert_eq!(outliers_of(&[(0, 70_000), (1, 0), (2, 70_000)]), Outliers::Active(vec![1]));
    assert_eq!(outliers_of(&[(0, 70_000), (1, 0)]), Outliers::Silent(vec![0]));
    assert_eq!(
        outliers_of(&[(0, 70_000), (1, 71_000), (2, 130_000)]),
        Outliers::First { rank: 2, lead_ms: 59_000 }
    );
    assert_eq!(
        outliers_of(&[(0, 70_000), (1, 71_000), (2, 75_000)]),
        Outliers::Nobody,
        "all at once"
    );
    let hundred_ranks: Vec<_> =
        (0..100).map(|rank| (rank, if rank < 40 { 60_000 } else { 0 })).collect();
    assert_eq!(outliers_of(&hundred_ranks), Outliers::Silent((0..STALL_ODD_MAX as u32).collect()));
}

proptest! {
    /// A task whose activity exceeds three times the noise in every half of the stall timeout is
    /// never reported as stalled, for any kind of activity and any sampling times.
    #[test]
    fn an_active_task_is_never_reported(
        silence_ms in 2_000u64..900_000,
        gaps in prop::collection::vec(500u64..5_000, 1..200),
        kind in 0usize..5,
        ranks in 1u32..16,
    ) {
        let threshold = StallThreshold { ranks, silence_ms };
        let mut timer = IdleTimer::new(0, Activity::default());
        let mut reporter = StallReporter::default();
        let mut at_ms = 0;
        for (nth, gap_ms) in gaps.into_iter().enumerate() {
            at_ms += gap_ms.min(silence_ms / 4).max(1);
            let rank_count = u64::from(ranks);
            let activity = match kind {
                0 => Activity { log_bytes: nth as u64 + 1, ..Activity::default() },
                1 => {
                    let cpu_us = 3 * rank_count * STALL_CPU_MILLI * at_ms;
                    Activity { cpu_us, ..Activity::default() }
                }
                2 => Activity { io_bytes: 3 * rank_count * 2 * at_ms, ..Activity::default() },
                3 => Activity { net_bytes: 3 * rank_count * 2 * at_ms, ..Activity::default() },
                _ => Activity { gpu_busy: true, ..Activity::default() },
            };
            timer.look(at_ms, activity, threshold);
            let report = reporter.news(&timer, at_ms, Some(silence_ms), false);
            prop_assert_eq!(report, None, "at {} of {}", at_ms, silence_ms);
        }
    }

    #[test]
    fn an_idle_task_is_reported_exactly_once(
        silence_ms in 1_000u64..900_000,
        gaps in prop::collection::vec(1u64..5_000, 1..400),
    ) {
        let threshold = StallThreshold { ranks: 1, silence_ms };
        let mut timer = IdleTimer::new(0, Activity::default());
        let mut reporter = StallReporter::default();
        let mut at_ms = 0;
        let mut reports = Vec::new();
        for gap_ms in gaps {
            at_ms += gap_ms;
            timer.look(at_ms, Activity::default(), threshold);
            let is_reported = !reports.is_empty();
            reports.extend(reporter.news(&timer, at_ms, Some(silence_ms), is_reported));
        }
        let expected = usize::from(at_ms >= silence_ms);
        prop_assert_eq!(reports.len(), expected);
    }
}
