//! Tests of the tracker, with scripted logs and reports.

use super::*;

/// The attempt's only log.
const LOG_ID: LogId = 0;

/// An attempt whose clock the test advances.
#[derive(Default)]
struct Attempt {
    tracker: Tracker,
    now_ms: u64,
}

impl Attempt {
    fn print(&mut self, after_ms: u64, text: &str) {
        self.now_ms += after_ms;
        let follows_gap = false;
        self.tracker.record_log(LOG_ID, text.as_bytes(), follows_gap, self.now_ms);
    }

    fn train(&mut self, steps: std::ops::Range<u64>, interval_ms: u64) {
        steps.for_each(|step| self.print(interval_ms, &format!("step {step}\n")));
    }

    fn draw_bar(&mut self, label: &str, last_value: u64, total: u64) {
        for value in 0..=last_value {
            self.print(1_000, &format!("\r{label}: 5%|█ | {value}/{total} [00:01<00:02, 1it/s]"));
        }
    }

    fn progress(&self) -> Progress {
        self.tracker.progress(self.now_ms).unwrap()
    }
}

#[test]
fn progress_is_overdue_after_three_intervals_and_at_least_15_seconds() {
    for (interval_ms, overdue_after_ms) in [(1_000, 15_000), (8_000, 24_000), (600_000, 1_800_000)]
    {
        let mut attempt = Attempt::default();
        attempt.train(0..3, interval_ms);
        assert_eq!(attempt.progress().interval_ms, None);
        attempt.train(3..6, interval_ms);
        assert_eq!(attempt.progress().interval_ms, Some(interval_ms));
        attempt.now_ms += overdue_after_ms - 1;
        assert!(!attempt.progress().is_overdue());
        attempt.now_ms += 1;
        assert!(attempt.progress().is_overdue());
    }
}

#[test]
fn steps_within_one_log_chunk_are_a_rhythm() {
    let lines: String = (1..=20).map(|step| format!("step {step}\n")).collect();
    let bar = "\r 0%| | 0/60 [00:00<?, ?it/s]\r33%|█ | 20/60 [00:00<00:00, 190it/s]";
    for text in [&lines, bar] {
        let mut attempt = Attempt::default();
        attempt.print(700, text);
        attempt.now_ms += 15_000;
        assert!(attempt.progress().is_overdue(), "{text}");
        assert_eq!(attempt.progress().step, Some(20));
    }
}

#[test]
fn earlier_pauses_raise_the_overdue_threshold_up_to_a_limit() {
    for (pause_ms, overdue_after_ms) in [(14_000, 21_000), (900_000, 28_000)] {
        let mut attempt = Attempt::default();
        attempt.train(0..10, 1_000);
        attempt.train(10..11, pause_ms);
        assert_eq!(attempt.progress().longest_pause_ms, pause_ms);
        assert_eq!(attempt.progress().overdue_after_ms(), Some(overdue_after_ms));
    }
}

#[test]
fn loading_and_compilation_are_neither_a_rhythm_nor_a_pause() {
    let mut attempt = Attempt::default();
    attempt.draw_bar("Loading checkpoint shards", 8, 8);
    attempt.now_ms += 300_000;
    assert!(!attempt.progress().is_overdue());
    assert_eq!(attempt.tracker.history(attempt.now_ms), None);
    attempt.train(40..50, 2_000);
    assert_eq!(attempt.progress().longest_pause_ms, 2_000);
    let expected = ProgressSpan {
        first_step: Some(41),
        step: Some(49),
        first_progress_age_ms: 16_000,
        age_ms: 0,
    };
    assert_eq!(attempt.tracker.history(attempt.now_ms), Some(expected));
}

#[test]
fn a_fast_evaluation_sets_the_interval_only_while_it_runs() {
    let mut attempt = Attempt::default();
    attempt.train(0..5, 30_000);
    attempt.draw_bar("Validation", 50, 60);
    let expected =
        Progress { step: Some(4), age_ms: 0, interval_ms: Some(1_000), longest_pause_ms: 30_000 };
    assert_eq!(attempt.progress(), expected);
    attempt.train(5..6, 30_000);
    assert_eq!(attempt.progress().interval_ms, Some(30_000));
}

#[test]
fn buffered_logs_have_the_interval_of_their_bursts() {
    let mut attempt = Attempt::default();
    for burst in 0..4 {
        let lines: String = (10..90).map(|step| format!("step {burst}{step}\n")).collect();
        attempt.print(40_000, &lines);
    }
    assert_eq!(attempt.progress().interval_ms, Some(40_000));
}

#[test]
fn metrics_and_checkpoints_are_progress() {
    for kind in [ReportKind::Metrics, ReportKind::Checkpoints] {
        let mut tracker = Tracker::default();
        for step in [100, 200, 300, 400] {
            let steps = ReportedSteps { step, count: 1, at_ms: step * 100 };
            tracker.record_steps(kind, steps);
        }
        let progress = tracker.progress(70_000).unwrap();
        assert_eq!((progress.step, progress.interval_ms), (Some(400), Some(10_000)));
        assert!(progress.is_overdue());
    }
}

#[test]
fn lines_that_differ_only_in_numbers_are_repeats() {
    let mut attempt = Attempt::default();
    attempt.print(1_000, "22:04:01 heartbeat 0x7fa3\n");
    attempt.print(1_000, "22:04:02 heartbeat 0x8bc1\n");
    let ages =
        |tracker: &Tracker| (tracker.novel_output_age_ms(9_000), tracker.output_age_ms(9_000));
    assert_eq!(ages(&attempt.tracker), (Some(8_000), Some(7_000)));
    attempt.print(1_000, "22:04:03 saving the model\n");
    assert_eq!(ages(&attempt.tracker), (Some(6_000), Some(6_000)));
}

#[test]
fn a_number_that_is_split_between_log_chunks_is_read_whole() {
    let mut attempt = Attempt::default();
    attempt.print(1_000, "step 1200\nstep 1201\nstep 12");
    attempt.print(1_000, "02\n");
    assert_eq!(attempt.progress().step, Some(1_202));
    let follows_gap = true;
    attempt.tracker.record_log(LOG_ID, b"step 3\nstep 1300\n", follows_gap, 3_000);
    assert_eq!(attempt.progress().step, Some(1_300));
}

#[test]
fn a_stored_tracker_continues_and_unobserved_time_is_no_pause() {
    let mut attempt = Attempt::default();
    attempt.train(0..10, 1_000);
    let restored: Tracker = minicbor::decode(&minicbor::to_vec(&attempt.tracker).unwrap()).unwrap();
    assert_eq!(restored, attempt.tracker);
    attempt.now_ms += 600_000;
    attempt.tracker.record_unobserved_time(attempt.now_ms);
    attempt.train(10..11, 0);
    assert_eq!(attempt.progress().longest_pause_ms, 1_000);
}

/// The epoch, step, total and loss that users see.
type Shown = (Option<u64>, Option<u64>, Option<u64>, Option<String>);

fn shown(tracker: &Tracker) -> Shown {
    let status = tracker.training_status(0).unwrap_or_default();
    (status.epoch, status.step, status.total_steps, status.loss)
}

#[test]
fn saves_give_a_rhythm_but_no_step() {
    let mut tracker = Tracker::default();
    for at_ms in [8_000, 16_000, 24_000, 32_000] {
        tracker.record_steps(ReportKind::Saves, ReportedSteps { step: 0, count: 1, at_ms });
    }
    let progress = tracker.progress(33_000).unwrap();
    assert_eq!((progress.step, progress.interval_ms), (None, Some(8_000)));
}

#[test]
fn users_see_the_position_of_a_bar_that_starts_again_in_each_epoch() {
    let mut tracker = Tracker::default();
    for batch in (0..=5).chain(0..=2) {
        let bar = format!("\rloss 0.4:  20%|##  | {batch}/5 [00:00<00:00,  9.06it/s]\r");
        tracker.record_log(0, bar.as_bytes(), false, 0);
    }
    assert_eq!(shown(&tracker), (None, Some(2), Some(5), Some("0.4".into())));
}

#[test]
fn the_announcement_of_the_next_epoch_does_not_change_the_shown_one() {
    let mut attempt = Attempt::default();
    attempt.print(1_000, "Epoch 1/26\n");
    for epoch in 2..=5 {
        attempt.print(1_000, &format!("4/4 - 1s - 9ms/step - loss: 0.4\nEpoch {epoch}/26\n"));
    }
    assert_eq!(shown(&attempt.tracker), (Some(4), Some(4), Some(4), Some("0.4".into())));
}

#[test]
fn users_see_the_step_and_the_loss_as_the_job_shows_them() {
    let loss = || Some("0.4".to_string());
    for (template, expected) in [
        ("\r5%|# | {N}/60 [00:03<00:06, 6it/s, loss=0.4]", (None, Some(9), Some(60), loss())),
        ("\rEpoch 2: 5%|# | {N}/40 [00:03<00:06, 6it/s]", (Some(2), Some(9), Some(40), None)),
        ("Epoch 2/5\n{N}/40 ━━━ 3s 5ms/step - loss: 0.4\n", (Some(2), Some(9), Some(40), loss())),
        ("epoch 3 batch {N} loss 0.4\n", (Some(3), Some(9), None, loss())),
        ("epoch {N} loss 0.4\n", (Some(9), None, None, loss())),
        ("\rLoading shards: 5%|# | {N}/60 [00:03<00:06, 6it/s]", (None, None, None, None)),
        ("\rPacking: 5%|# | {N}/60 [00:03<00:06, 6 examples/s]", (None, None, None, None)),
        ("\r5%|# | {N}/9 [00:03<00:06, 6it/s]", (None, None, None, None)),
    ] {
        let mut attempt = Attempt::default();
        (1..=9).for_each(|step| attempt.print(1_000, &template.replace("{N}", &step.to_string())));
        assert_eq!(shown(&attempt.tracker), expected, "{template}");
    }
}

/// The `Trainer` draws a bar without a label on stderr, and prints its loss on stdout.
#[test]
fn a_final_evaluation_does_not_replace_the_step_of_the_hugging_face_trainer() {
    let mut tracker = Tracker::default();
    let mut print = |id, text: &str| tracker.record_log(id, text.as_bytes(), false, 0);
    for step in 0..=6 {
        print(1, &format!("\r5%|# | {step}/6 [00:03<00:06, 6it/s]"));
        print(0, "{'loss': '0.4', 'epoch': '0.5'}\n");
    }
    print(0, "{'train_runtime': '3', 'train_loss': '0.9', 'epoch': '1'}\n");
    (0..20).for_each(|batch| print(1, &format!("\r5%|# | {batch}/50 [00:03<00:06, 6it/s]")));
    assert_eq!(shown(&tracker), (None, Some(6), Some(6), Some("0.4".into())));
}
