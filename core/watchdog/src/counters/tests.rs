//! Tests with the log formats of common training programs.

use super::*;

/// A log that repeats `template` with `{N}` replaced by each number from 10 to 20.
fn log_of(template: &str) -> String {
    let line = |value: u32| template.replace("{N}", &value.to_string()) + "\n";
    (10..=20).map(line).collect()
}

fn advance_count(log: &str) -> u64 {
    Counters::of(log).all.iter().map(|counter| counter.advance_count).sum()
}

fn shows_rhythm(log: &str) -> bool {
    Counters::of(log).all.iter().any(Counter::shows_rhythm)
}

#[test]
fn common_formats_give_the_step_and_a_rhythm() {
    for (template, step) in [
        ("step {N}", 20),
        ("Step: 1,2{N}", 1_220),
        ("2026-12-30 22:04:{N},123 INFO step={N} loss=0.5", 20),
        ("attempt 2 rank 0 step {N} retries 0", 20),
        ("iter {N}/60", 20),
        ("Iteration {N} of 60.", 20),
        ("[{N}/60] loss 0.1", 20),
        ("rank 0: [{N}/60] acc 0.9", 20),
        ("processed {N}/60 files", 20),
        ("global_step: {N}, max_steps: 900, step_time: 3", 20),
        (r#"{"time": 17987{N}, "loss": 0.5, "train/global_step": {N}}"#, 20),
        ("epoch {N} loss 0.3", 20),
        ("epoch 3 step {N}", 20),
        // The step is `epoch * epoch length + batch`. The length defaults to `UNKNOWN_EPOCH_LEN`.
        ("epoch 3 batch {N}/50", 170),
        ("epoch 3 batch {N}", 3_000_020),
        ("|    total_timesteps      | {N}00     |", 2_000),
        // tqdm, which the Hugging Face Trainer and Lightning use.
        ("\r 33%|███▎      | {N}/60 [00:03<00:06,  6.50it/s]", 20),
        ("\r\x1b[32mSteps\x1b[0m:  33%|###   | {N}/60 [1:00:03<00:06,  6.50s/it, lr=1e-4]", 20),
        ("\r{N}it [00:03,  6.50it/s]", 20),
        ("\rtrain: {N} batches [00:03,  6.50 batches/s]", 20),
        ("\rEpoch 2:  50%|█████     | {N}/40 [00:00<00:00,  8.06it/s, v_num=0, loss=-0.26]", 100),
        ("\rEpoch 0: |          | {N}/? [00:00<00:00,  8.06it/s]", 20),
        // Lightning with Rich.
        ("\x1b[2KEpoch 1/9  \x1b[35m━━━╸\x1b[0m━━━ {N}/40 0:00:02 • 0:00:02 8.08it/s loss: 1", 60),
        // Keras 3 and 2.
        ("Epoch 2/5\n\x1b[1m{N}/40\x1b[0m \x1b[32m━━━\x1b[0m 3s 50ms/step - loss: 0.4\x08\x08", 60),
        ("Epoch 1/5\n {N}/40 [=====>......] - ETA: 3s - loss: 0.4", 20),
        ("   {N}/Unknown 3s 50ms/step - loss: 0.4", 20),
        // Megatron, torchtitan, nanoGPT and torchvision.
        (
            " [2026-12-30 22:04:05] iteration       {N}/  500000 | consumed samples: {N}00 | \
             elapsed time per iteration (ms): 1{N}.4 | number of skipped iterations:   0 |",
            20,
        ),
        ("[titan] 2026-12-30 - INFO - \x1b[31mstep: {N}  \x1b[32mloss:  8.1  memory: 9.1GiB", 20),
        ("step 0: train loss 4.2, val loss 4.3\niter {N}: loss 2.4, time 31.5ms, mfu 3.1%", 20),
        ("Epoch: [1]  [ {N}/500]  eta: 0:01:10  lr: 0.1  loss: 6.9 (6.9)", 520),
        ("Train: 13 [ {N}/100 ( 50%)]  Loss: 4.21 (4.30)  Time: 0.1s", 1_320),
    ] {
        let log = log_of(template);
        assert_eq!(last_step(&log), Some(step), "{template}");
        assert!(shows_rhythm(&log), "{template}");
    }
}

#[test]
fn times_sizes_and_retries_are_not_counters() {
    for template in [
        "2026-12-30 22:04:{N} heartbeat",
        "12/{N}/2026 alive",
        "2026/12/{N} alive",
        "12/{N} 22:04:05 alive",
        "memory {N}/80",
        "used {N}/80 GiB",
        "connection refused, retry {N}/60",
        "attempt {N}/60 failed",
        "[{N}/60] retrying the request",
        "waiting for the lock, iteration {N}",
        "{N}/64 workers joined",
        "time per step: {N}",
        "tokens/step: {N}",
        "step {N} ms",
        "step: {N}.5",
        "step_time={N} batch_size={N}",
        "epoch 17987000{N}",
        "opened /data/{N}/60",
        "tried it {N} times",
        "model.bin:  3%|▎  | {N}.0M/548M [00:01<00:30, 17.1MB/s]",
    ] {
        assert_eq!(advance_count(&log_of(template)), 0, "{template}");
    }
}

#[test]
fn repeated_values_are_not_progress() {
    assert_eq!(advance_count(&log_of("\r 33%|███ | 20/60 [00:{N}<00:06,  6.50it/s]")), 0);
    // Two ranks that share a log have stopped at different steps.
    assert_eq!(advance_count(&log_of("rank 0 step 19\nrank 1 step 20")), 1);
}

#[test]
fn steps_that_are_repeated_after_a_restart_within_the_job_are_progress() {
    let log = log_of("step 1{N}");
    assert_eq!(advance_count(&format!("{log}step 112\nstep 113\nstep 114\n")), 12);
}

#[test]
fn evaluation_is_progress_but_does_not_change_the_step() {
    let training = log_of("\r 33%|███ | {N}/60 [00:03<00:06,  6.50it/s]");
    for evaluation in [
        "\r 5%|█ | {N}0/400 [00:03<00:06,  6.50it/s]\x1b[A\n\r 5%|█ | {N}5/400 [00:03<00:06]\x1b[A",
        "\rValidation DataLoader 0:  25%|█  | {N}/40 [00:00<00:00,  8.29it/s]",
        "eval step {N}00",
    ] {
        let log = training.clone() + &log_of(evaluation);
        assert_eq!(last_step(&log), Some(20), "{evaluation}");
        assert!(advance_count(&log) >= 20, "{evaluation}");
    }
}

#[test]
fn a_resumed_attempt_gives_the_same_step() {
    let epochs = |template: &str, first_epoch: u32| -> String {
        (first_epoch..4).map(|epoch| log_of(&template.replace("{E}", &epoch.to_string()))).collect()
    };
    for template in ["Epoch {E}: 5%|█ | {N}/20 [00:00<00:00, 8it/s]", "epoch {E} batch {N}"] {
        let step = last_step(&epochs(template, 0));
        assert!(step > Some(20) && step == last_step(&epochs(template, 3)), "{template}");
    }
    assert_eq!(last_step(&epochs("Epoch {E}: 5%|█ | {E}{N}/900 [00:00<00:00]", 1)), Some(320));
    assert_eq!(last_step(&epochs("epoch {E} step {N}/20", 0)), Some(80));
}

#[test]
fn preparation_logs_and_finished_non_training_bars_show_no_rhythm() {
    // Each bar finishes when `{N}` reaches its total of 20, although it still says 50%.
    for template in [
        "Loading checkpoint shards: 50%|█ | {N}/20 [00:03<00:06,  6.50it/s]",
        "Generating train split: {N}00 examples [00:03, 650 examples/s]",
        "Sanity Checking DataLoader 0: 50%|█ | {N}/20 [00:00<00:00,  8.28it/s]",
        "50%|█ | {N}/20 [00:03<00:06,  6.50it/s]",
        "[{N}/21] /usr/bin/nvcc -c kernel.cu",
    ] {
        assert!(!shows_rhythm(&log_of(template)), "{template}");
    }
    assert!(shows_rhythm(&log_of("Epoch 0: 50%|█ | {N}/20 [00:03<00:06,  6.50it/s]")));
}

#[test]
fn fractional_epochs_are_progress_without_a_step() {
    let log = log_of("{'loss': '0.69', 'learning_rate': '4e-05', 'epoch': '0.{N}'}");
    assert!(shows_rhythm(&log));
    assert_eq!(last_step(&log), None);
}

#[test]
fn banners_and_notes_of_trainyard_give_no_step() {
    for log in [
        "Num Epochs = 3\nGradient Accumulation steps = 1\nTotal optimization steps = 400\n",
        "Continuing training from epoch 1\nContinuing training from global step 40\nbatch: 32",
        "yard: resuming from step 2\n50%yard: the checkpoint of step 3 is safe\n",
    ] {
        assert_eq!(last_step(log), None, "{log}");
    }
    assert_eq!(last_step("backyard: step 399\nbackyard: step 400"), Some(400));
}

#[test]
fn logs_only_refine_the_step_of_the_metrics() {
    for (reported, logged, step) in [(200, 210, 210), (200, 40, 200), (200, 800, 200), (0, 7, 7)] {
        assert_eq!(reconcile_steps(Some(reported), Some(logged)), Some(step));
    }
}

#[test]
fn malformed_lines_and_many_counters_stay_within_the_limits() {
    let odd_lines = "\x1b[é1/2\x1b\nstep 99999999999999999999999/\n1,\n1.\nepoch 9 batch 9\x1b[\n";
    let many: String = (100..200).map(|total| format!("[1/{total}]\n")).collect();
    assert_eq!(Counters::of(&(many + odd_lines)).all.len(), COUNTERS_MAX);
}

/// Lightning 2.6 draws the new epoch's bar once with the number of the old epoch.
#[test]
fn lightnings_bars_give_its_global_step() {
    let bar = |label: &str, value: u32| format!("\r{label}: 5%|# | {value}/4 [00:00<00:00, 8it/s]");
    let mut log = String::from("\rSanity Checking: | | 0/? [00:00<?, ?it/s]\rTraining: | | 0/? [");
    for epoch in 0..2 {
        let label = format!("Epoch {epoch}");
        for value in 0..=4 {
            log += &bar(&label, value).repeat(2);
            assert_eq!(last_step(&log), Some((4 * epoch + value).into()));
        }
        log.extend((0..=4).map(|value| bar("\n\rValidation DataLoader 0", value) + "\x1b[A"));
        log += &(bar(&label, 4) + &bar(&label, 0));
        assert_eq!(last_step(&log), Some((4 * epoch + 4).into()));
    }
}
