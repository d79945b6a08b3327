//! Tests of the tracker with real log files, and a boot clock that the tests choose.

use super::*;
use crate::limits::PROGRESS_LOG_BYTES_MAX;
use std::ops::Range;
use yard_agent_base::logs::{StreamKind, WriterId};
use yard_metrics::recording::{Recording, SeriesKey};
use yard_metrics::series::{Point, Series};
use yard_watchdog::probe::Progress;

const START_MS: u64 = 1_000_000;

struct Node {
    directory: tempfile::TempDir,
    logs: AttemptLogs,
}

impl Node {
    fn new() -> Node {
        let directory = tempfile::tempdir().unwrap();
        let paths = Paths::new(directory.path());
        fs::create_dir_all(paths.attempt_logs(JobId(1), 0, AttemptNumber(1))).unwrap();
        Node { directory, logs: AttemptLogs::new(&paths, JobId(1), 0, AttemptNumber(1)) }
    }

    fn print_steps(&self, rank: u32, steps: Range<u64>) {
        let text: String = steps.map(|step| format!("step {step}\n")).collect();
        let path = self.logs.path(WriterId::Rank(rank), StreamKind::Stdout);
        let mut file = fs::File::options().append(true).create(true).open(path).unwrap();
        file.write_all(text.as_bytes()).unwrap();
    }

    fn observe(&self, task: &mut TaskTracker, boot_ms: u64) -> Option<Progress> {
        if task.observe(&self.logs, Vec::new(), self.directory.path(), boot_ms) {
            task.save(self.directory.path());
        }
        task.tracker.progress(task.observed_at_ms?)
    }
}

#[test]
fn a_restarted_agent_still_detects_a_hang_but_the_next_task_of_a_chain_gets_a_new_tracker() {
    let node = Node::new();
    node.print_steps(0, 0..20);
    assert!(!node.observe(&mut TaskTracker::default(), START_MS).unwrap().is_overdue());
    let restarted_at_ms = START_MS + 20_000;
    let chain_position = 0;
    let mut task = TaskTracker::load(node.directory.path(), chain_position, restarted_at_ms);
    let progress = node.observe(&mut task, restarted_at_ms).unwrap();
    assert!(progress.is_overdue() && progress.step == Some(19), "{progress:?}");
    let next_task = TaskTracker::load(node.directory.path(), chain_position + 1, restarted_at_ms);
    assert_eq!(next_task.tracker, Tracker::default());
}

#[test]
fn the_time_for_which_the_node_was_suspended_does_not_count() {
    let node = Node::new();
    node.print_steps(0, 0..20);
    let mut task = TaskTracker::default();
    let age_ms = node.observe(&mut task, START_MS).unwrap().age_ms;
    let resumed_at_ms = START_MS + 3_600_000;
    let mut task = task.with_suspension_recorded(resumed_at_ms);
    let progress = node.observe(&mut task, resumed_at_ms).unwrap();
    // A gap of this length is normal, so only the rest of the hour is treated as a suspension.
    assert_eq!(progress.age_ms, age_ms + OBSERVATION_GAP_MS_MAX);
}

#[test]
fn only_the_end_of_a_large_log_is_read_and_a_small_log_is_read_whole() {
    let node = Node::new();
    node.print_steps(0, 0..100_000);
    node.print_steps(1, 0..2);
    let mut offsets = BTreeMap::new();
    let chunks = logs::read_new_chunks(&node.logs, &mut offsets);
    let total_bytes: usize = chunks.iter().map(|chunk| chunk.bytes.len()).sum();
    assert_eq!(total_bytes as u64, PROGRESS_LOG_BYTES_MAX);
    assert!(chunks.iter().any(|chunk| chunk.bytes.ends_with(b"step 99999\n")));
    assert!(chunks.iter().any(|chunk| chunk.bytes == b"step 0\nstep 1\n" && !chunk.follows_gap));
    assert!(logs::read_new_chunks(&node.logs, &mut offsets).is_empty());
}

#[test]
fn only_new_steps_of_the_jobs_own_metrics_are_progress() {
    let file = SpoolFile::parse("1.0.1.0.1.more").unwrap();
    let source = (file.job, file.task, file.attempt, file.first_rank);
    let now_ms = 7;
    let mut metric_steps = MetricSteps::default();
    let mut new_steps = |name: &str, indexes_and_steps: &[(u64, u64)]| {
        let to_point = |&(index, step): &(u64, u64)| Point { index, step, wall_ms: 0, value: 0.5 };
        let points = indexes_and_steps.iter().map(to_point).collect();
        let key = SeriesKey { name: name.into(), rank: 0 };
        let series = [(key, Series { points, is_downsampled: false })].into();
        let unnumbered_names = Some(["temperature".to_string()].into());
        let recording = Recording { series, unnumbered_names, ..Recording::default() };
        metric_steps.record(&file, &recording.to_bytes(), now_ms);
        metric_steps.take(source, now_ms)
    };
    let points = [(0, 10), (1, 20), (2, 30)];
    let expected = ReportedSteps { step: 30, count: 3, at_ms: now_ms };
    assert_eq!(new_steps("temperature", &points), [(ReportKind::UnnumberedMetrics, expected)]);
    assert_eq!(new_steps("loss", &points), [(ReportKind::Metrics, expected)]);
    assert_eq!(new_steps("temperature", &[(3, 31)]), [], "the job numbers its training steps");
    assert_eq!(new_steps("loss", &points), [], "the upload is retried");
    assert_eq!(new_steps("loss", &[(3, 30)]), [], "the step is repeated");
    assert_eq!(new_steps("system/cpu", &points), []);
}
